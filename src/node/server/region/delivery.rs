//! Delays the reply to a command that may remove a user's access until the standby region has the
//! change, so that no forced promotion can undo an acknowledged removal.
//!
//! Invariant: the change applies at the source at once, whether or not the standby is reachable.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;

use pontoon_engine::command::Args;
use pontoon_engine::command::blocking::{BlockedReply, ReplySlot};
use pontoon_engine::command::table::{Properties, Spec};
use pontoon_engine::region::{self, Role};
use pontoon_engine::transactions::SKEW_MAX_MS;
use pontoon_engine::{Engine, EngineState, durability};
use pontoon_keyspace::region::Pairing;
use pontoon_keyspace::system::Table;
use pontoon_net::region_link::NOT_DELIVERED;
use pontoon_resp::ReplyBuffer;

use crate::Server;
use crate::dispatch::hooks::RegionHooks;
use crate::session::Blocked;

/// Long enough for a failover in either region, and shorter than the controllers wait for a reply.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RegionHooks for Server {
    fn needs_delivery(&self, core: &EngineState, spec: &Spec, args: Args<'_>) -> bool {
        if !spec.has_property(Properties::CHANGES_RULES) || region::role(core) != Role::Source {
            return false;
        }

        let users = core.ks.system.table(Table::Users);
        let exists = |user: &[u8]| user == b"default" || users.get(user).is_some();
        let may_remove_access = spec.has_property(Properties::DELETES_USERS)
            || spec.has_property(Properties::SETS_USER) && exists(args[2]);
        // After a forced promotion, there is no standby until the old source has taken a new copy.
        may_remove_access && Pairing::of(&core.ks.system).is_some_and(|own| !own.awaits_copy)
    }

    #[cold]
    fn await_delivery(
        &self,
        core: &mut EngineState,
        spec: &Spec,
        (out, from): (&mut ReplyBuffer, usize),
        blocked: Option<Blocked>,
    ) -> Option<Blocked> {
        // A transaction with a slow script runs on a thread that has no runtime.
        let Some(runtime) = self.region.runtime.get() else {
            return blocked;
        };

        let earlier = blocked.map(|blocked| blocked.reply_slot);
        let earlier = earlier.unwrap_or_else(|| {
            let slot = Arc::<ReplySlot>::default();
            slot.deliver(BlockedReply {
                reply: BytesMut::from(&out.as_slice()[from..]),
                era: core.era(),
                wait: region::uncommitted(core).map_or(0, |(_, batch)| batch),
                ran: None,
                unserved: None,
            });
            out.truncate(from);
            slot
        });

        // The shard that has stored the change may have a clock that is ahead of this one's.
        let margin_ms = self.shards().map_or(0, |_| SKEW_MAX_MS);
        let engine = self.engine.clone();
        let reply_slot = Arc::<ReplySlot>::default();
        let later = reply_slot.clone();
        runtime.spawn(async move {
            let mut reply =
                poll_fn(|cx| earlier.take(cx.waker()).map_or(Poll::Pending, Poll::Ready)).await;
            // If the outcome of the batch is unknown, the connection closes instead of replying.
            let is_stored = !reply.reply.starts_with(b"-")
                && (reply.wait == 0 || durability::committed(&engine, reply.era, reply.wait).await);

            let delivery = await_standby(&engine, margin_ms);
            if is_stored
                && tokio::time::timeout(DELIVERY_TIMEOUT, delivery)
                    .await
                    .is_err()
            {
                let error = format!(
                    "-{NOT_DELIVERED}, which gets it once it follows again; if you promote the \
                     standby by force before then, repeat the change there\r\n"
                );
                reply.reply = error.as_str().into();
            }
            later.deliver(reply);
        });

        Some(Blocked {
            reply_slot,
            command: spec.id,
            timeout_ms: 0,
            requires_commit: false,
        })
    }
}

/// Waits until the standby has committed all changes up to `margin_ms` from now.
async fn await_standby(engine: &Engine, margin_ms: u64) {
    let target_ms = region::time_us(&*engine.locked().await) / 1000 + margin_ms;
    while region::link_mut(&mut *engine.locked().await).current_ms <= target_ms {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
