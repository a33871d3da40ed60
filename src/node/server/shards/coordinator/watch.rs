//! WATCH on the keys of other shards. The client's routed sessions watch those, and its own session
//! watches the keys of its shard.
//!
//! Invariant: EXEC fails if a routed session has ended since it began to watch a key.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Bytes, BytesMut};

use pontoon_engine::EngineState;
use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{Args, blocking};
use pontoon_resp::slot;

use super::Interruption;
use crate::Session;
use crate::session::{Watch, Watchers};
use crate::shards::router::{Call, Caller, Procedure};

/// Starts a WATCH that names a key of another shard.
pub(crate) fn start(
    caller: Caller,
    _: &mut EngineState,
    session: &mut Session,
    _: &'static Spec,
    args: Args<'_>,
) -> Procedure {
    let watchers = session.watchers.get_or_insert_default().clone();
    let dirty = session.watch.dirty.clone();
    let args = blocking::own(args);
    Box::pin(async move {
        let reply = watch(&caller, &watchers, &args).await;
        // A transaction that was pipelined behind this must not run without its watches.
        dirty.fetch_or(reply.starts_with(b"-"), Relaxed);
        Some(reply)
    })
}

async fn watch(caller: &Caller, watchers: &Watchers, args: &[Bytes]) -> BytesMut {
    loop {
        let mut sessions = watchers.lock().clone();
        let error = match collect(send(caller, &mut sessions, args)).await {
            Ok(reply) => {
                *watchers.lock() = sessions;
                return reply;
            }
            Err(Interruption::Failed(error)) => Some(error),
            Err(_) => caller.reload_map().await.err(),
        };
        if let Some(error) = error {
            return Caller::error(error.as_str());
        }
    }
}

/// Sends each owner its keys. An entry of `sessions` is never replaced, so EXEC notices a new one.
fn send(caller: &Caller, sessions: &mut BTreeMap<u16, u64>, args: &[Bytes]) -> Vec<Call> {
    let map = caller.map();
    let mut requests = BTreeMap::<u16, Vec<&Bytes>>::new();
    for key in &args[1..] {
        let request = requests.entry(map.owner(slot::of(key)));
        request.or_insert_with(|| vec![&args[0]]).push(key);
    }

    let mut calls = Vec::new();
    for (shard, words) in requests {
        let session = caller.session(shard);
        sessions.entry(shard).or_insert_with(|| {
            // The session still watches the keys of an earlier transaction.
            drop(session.send(&["UNWATCH"]));
            session.id
        });
        calls.push(session.send(&words));
    }
    calls
}

/// Returns the first error, or else any reply.
async fn collect(calls: Vec<Call>) -> Result<BytesMut, Interruption> {
    let mut reply = BytesMut::new();
    for call in calls {
        reply = call.await?;
        if reply.starts_with(b"-") {
            break;
        }
    }
    Ok(reply)
}

/// Checks the keys that the client's own session watches, once they are locked.
pub(super) async fn check_own(caller: &Caller, watch: &Watch) -> Result<(), Interruption> {
    let core = caller.server.engine.locked().await;
    let mut keys = watch.keys.iter();
    let has_changed = watch.dirty()
        || watch.era != core.era()
        || keys.any(|(db, key)| core.expired_since_watch(*db, key, &watch.dirty));
    if has_changed {
        return Err(Interruption::WatchFailed);
    }
    Ok(())
}
