//! Makes a plain client's commands about the server cover all shards: INFO, CLIENT LIST and others.
//!
//! The client's node checks such a command, runs it, and sends it to the other primaries. Each
//! returns its `part`, and `merge` combines those.
//!
//! Invariants:
//! - The command is counted and logged only at the client's node, and no effect is repeated.
//! - Without the part of some shard, INFO says so and any other command fails, unless it has found
//!   its only target.

mod info;
mod merge;
mod part;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{self, Spec};
use pontoon_engine::command::{Args, CommandError, blocking};
use pontoon_engine::{EngineState, durability};
use pontoon_keyspace::shard::Ownership;
use pontoon_net::shard_directory::SHARDS_MAX;
use pontoon_net::shard_requests::ShardRequest;
use pontoon_resp::{ReplyBuffer, Value, slot};

pub(crate) use self::info::note_missing;
use self::part::Part;
pub(super) use self::part::{close_routed, serve, serve_during_script};
use super::link::Link;
use super::liveness::Peer;
use super::requests::NOT_PRIMARY;
use super::router::{Caller, Procedure};
use super::{Shards, UNSUPPORTED, speaks_cluster};
use crate::clients::Client;
use crate::dispatch::{self, Exec};
use crate::{Server, Session, commands};

/// How long a command waits for the link to a shard, and then for that shard's part.
const PART_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for INFO, which many drivers send before they use a connection.
const INFO_TIMEOUT: Duration = Duration::from_secs(2);
/// The commands of transactions that can be on their way to other shards.
const NESTED_MAX: usize = 64;

const NOT_NESTED: CommandError = CommandError::new(
    "ERR this command covers all shards, so send it outside a transaction or script",
);

/// What a command's replies are, and so how they are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The command only has an effect, and all shards reply alike.
    Effect,
    Info,
    ClientList,
    ClientKill,
    /// The command concerns one client, which at most one shard has.
    OneClient,
    Unblock,
    Monitor,
    LogEntries,
    LogLen,
    AclLog,
    LatestLatencies,
    LatencyHistory,
    LatencyHistogram,
    /// A number of names that most shards have in common.
    Highest,
    MemoryStats,
    /// A text for people, with a heading for each shard.
    Report,
    ScriptKill,
    FunctionKill,
    FunctionStats,
    /// See [`DEBUG_SUBCOMMANDS`].
    Debug,
    Digest,
    /// The owners of the keys after the subcommand have the answer.
    ByOwner,
}

const COMMANDS: &[(&str, Kind)] = &[
    ("acl|log", Kind::AclLog),
    ("bgsave", Kind::Effect),
    ("client|kill", Kind::ClientKill),
    ("client|list", Kind::ClientList),
    ("client|pause", Kind::Effect),
    ("client|unblock", Kind::Unblock),
    ("client|unpause", Kind::Effect),
    ("commandlog|get", Kind::LogEntries),
    ("commandlog|len", Kind::LogLen),
    ("commandlog|reset", Kind::Effect),
    ("config|resetstat", Kind::Effect),
    ("debug", Kind::Debug),
    ("function|kill", Kind::FunctionKill),
    ("function|stats", Kind::FunctionStats),
    ("info", Kind::Info),
    ("latency|doctor", Kind::Report),
    ("latency|graph", Kind::Report),
    ("latency|histogram", Kind::LatencyHistogram),
    ("latency|history", Kind::LatencyHistory),
    ("latency|latest", Kind::LatestLatencies),
    ("latency|reset", Kind::Highest),
    ("memory|doctor", Kind::Report),
    ("memory|malloc-stats", Kind::Report),
    ("memory|purge", Kind::Effect),
    ("memory|stats", Kind::MemoryStats),
    ("monitor", Kind::Monitor),
    ("save", Kind::Effect),
    ("script|kill", Kind::ScriptKill),
    ("slowlog|get", Kind::LogEntries),
    ("slowlog|len", Kind::LogLen),
    ("slowlog|reset", Kind::Effect),
];

const DEBUG_SUBCOMMANDS: &[(&str, Kind)] = &[
    ("digest", Kind::Digest),
    ("digest-value", Kind::ByOwner),
    ("htstats", Kind::Report),
    ("htstats-key", Kind::ByOwner),
    ("listpack", Kind::ByOwner),
    ("loadaof", Kind::Effect),
    ("object", Kind::ByOwner),
    ("quicklist", Kind::ByOwner),
    ("reload", Kind::Effect),
    ("sdslen", Kind::ByOwner),
    ("set-active-expire", Kind::Effect),
    ("set-disable-deny-scripts", Kind::Effect),
];

static KINDS: LazyLock<Vec<Option<Kind>>> = LazyLock::new(|| table::handlers(&[COMMANDS]));

impl Kind {
    #[inline]
    fn of(spec: &Spec, args: Args<'_>) -> Option<Kind> {
        match (KINDS[spec.id.index()]?, args) {
            (Kind::Debug, [_, name, ..]) => {
                let mut known = DEBUG_SUBCOMMANDS.iter();
                known.find_map(|(word, kind)| is(name, word).then_some(*kind))
            }
            (Kind::AclLog, [_, _, word]) if is(word, "reset") => Some(Kind::Effect),
            (Kind::ClientKill, [_, _, _]) => Some(Kind::OneClient),
            (Kind::ClientKill, [_, _, filter, _]) if is(filter, "id") => Some(Kind::OneClient),
            (kind, _) => Some(kind),
        }
    }

    /// Whether the command has one target, and is complete once any shard has found that.
    fn is_search(self) -> bool {
        use Kind::*;
        matches!(self, OneClient | Unblock | ScriptKill | FunctionKill)
    }

    /// Whether some shards may fail although the command is valid.
    fn tolerates_errors(self) -> bool {
        self.is_search() || matches!(self, Kind::Report | Kind::ByOwner)
    }
}

pub(super) struct State {
    /// One link to each shard, which the commands of all clients use in turn.
    links: [Mutex<Option<Link>>; SHARDS_MAX as usize],
    /// Enforces [`NESTED_MAX`].
    nested: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> State {
        State {
            links: Default::default(),
            nested: Arc::new(Semaphore::new(NESTED_MAX)),
        }
    }
}

/// The part of the shard with this number is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("shard {0} is unavailable")]
struct Missing(u16);

/// A command for all shards.
struct Request {
    kind: Kind,
    args: Vec<Bytes>,
    /// The client's shard, and the others.
    origin: u16,
    others: Vec<u16>,
    /// For [`Kind::ByOwner`], the shard of each key.
    owners: Vec<u16>,
    /// The database of those keys.
    db: u32,
    /// The client has connected to the replica endpoint.
    sees_replica: bool,
}

/// Whether a session takes this shard for a whole service.
pub(crate) fn sees_service(server: &Server, core: &EngineState, session: &Session) -> bool {
    server.shards().is_some()
        && Ownership::of(&core.ks.system).is_some()
        && !session.client.operator
        && !speaks_cluster(server, session)
}

/// Whether a command must reach the other shards too. As on a service without shards, a standby
/// that answers such a command itself reports on its own node.
#[inline]
pub(crate) fn applies(
    server: &Server,
    core: &EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> bool {
    Kind::of(spec, args).is_some_and(|kind| {
        let is_ignored = kind == Kind::Monitor && session.monitor;
        !is_ignored && server.engine.leading() && sees_service(server, core, session)
    })
}

/// Runs a command for which [`applies`] holds, and which has passed all checks.
pub(crate) fn start(
    caller: Caller,
    core: &mut EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
) -> Procedure {
    let kind = Kind::of(spec, args).expect("dispatch has chosen the command");
    let request = Request::new(&caller.shards, core, session, kind, args);
    session.last_command = spec.full_name;

    let started = Instant::now();
    let mut exec = Exec::new(&caller.server, core, session);
    let own = Part::own(&mut exec, request.origin, kind, spec, args);
    let batch = exec.wait.max(exec.core.gate.system());
    let era = core.era();
    dispatch::record(&caller.server, core, session, spec, args, started.elapsed());

    Box::pin(async move {
        if batch > 0 && !durability::committed(&caller.server.engine, era, batch).await {
            return None;
        }

        let server = caller.server.clone();
        let completing = complete(
            server,
            caller.shards.clone(),
            caller.client.clone(),
            request,
            own,
        );
        let reply = match kind {
            // An effect must reach all shards even if the client's connection fails meanwhile.
            Kind::Effect | Kind::ClientKill => tokio::spawn(completing).await.ok()?,
            _ => completing.await,
        };
        if let Some(error) = reply.as_error() {
            dispatch::record_failure(&caller.server, spec, error);
        }
        let mut out = ReplyBuffer::new(caller.proto);
        part::encode(&reply, &mut out);
        Some(out.take())
    })
}

/// Collects the other parts, and returns the client's reply.
async fn complete(
    server: Arc<Server>,
    shards: Arc<Shards>,
    client: Arc<Client>,
    request: Request,
    own: Part,
) -> Value {
    if own.reply.as_error().is_some() && !request.kind.tolerates_errors() {
        return own.reply;
    }

    let mut parts = vec![own];
    let mut missing = Vec::new();
    for result in shards.ask_others(&request).await {
        match result {
            Ok(part) => parts.push(part),
            Err(reason) => missing.push(reason),
        }
    }
    parts.sort_by_key(|part| part.shard);

    if request.kind == Kind::Monitor {
        let notices = missing.iter().map(Missing::to_string);
        server.monitors.begin(&client, notices);
        return Value::Simple("OK".into());
    }

    // A killed client's blocked request must not take an element after this reply.
    let killed: Vec<u64> = parts.iter().flat_map(|p| p.notes.killed.clone()).collect();
    if !killed.is_empty() {
        close_routed(&server, &killed);
        let mut closing = Vec::new();
        for part in &parts {
            if part.shard != request.origin {
                closing.push(shards.close_routed_at(part.shard, &killed));
            }
        }
        let _ = timeout(PART_TIMEOUT, join_all(closing)).await;
    }
    merge::apply(&request, parts, &missing)
}

/// Whether [`run_nested`] may refuse a command, because its reply depends on other shards.
pub(super) fn needs_replies(spec: &Spec, args: Args<'_>) -> bool {
    Kind::of(spec, args).is_some_and(|kind| !matches!(kind, Kind::Info | Kind::Effect))
}

/// Handles a command of a transaction or script, which cannot wait for other shards. An effect
/// reaches them afterwards, but before the reply is sent.
pub(super) fn run_nested(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let shards = exec.server.shards().cloned().ok_or(UNSUPPORTED)?;
    let spec = table::resolve(args).map_err(|_| CommandError::SYNTAX)?;
    let handler = commands::handler_of(spec).ok_or(UNSUPPORTED)?;
    let kind = Kind::of(spec, args).ok_or(UNSUPPORTED)?;
    let request = Request::new(&shards, exec.core, exec.session, kind, args);

    let is_local = match kind {
        Kind::Info | Kind::Monitor => true,
        Kind::ByOwner => request.others.is_empty(),
        // An earlier attempt has sent the command.
        Kind::Effect => !exec.session.should_count(),
        _ => false,
    };
    if is_local {
        return handler(exec, args, out);
    }

    // The thread for slow scripts has no runtime.
    if kind != Kind::Effect || Handle::try_current().is_err() {
        return Err(NOT_NESTED);
    }
    let permit = shards.gather.nested.clone().try_acquire_owned();
    let permit = permit.map_err(|_| NOT_NESTED)?;
    if let Some(shard) = request.others.iter().find(|shard| shards.is_down(**shard)) {
        let reason = Missing(*shard);
        return Err(CommandError::text(format!("CLUSTERDOWN {reason}")));
    }

    handler(exec, args, out)?;
    exec.session.client.awaits_shards.store(true, Relaxed);
    exec.session.client.start_shard_task(async move {
        let results = shards.ask_others(&request).await;
        for reason in results.into_iter().filter_map(Result::err) {
            tracing::warn!("{} has not reached all shards: {reason}", spec.full_name);
        }
        drop(permit);
    });
    Ok(())
}

impl Request {
    fn new(
        shards: &Shards,
        core: &EngineState,
        session: &Session,
        kind: Kind,
        args: Args<'_>,
    ) -> Request {
        let mut others = shards.others_in_use(core);
        let mut owners = Vec::new();
        if let (Kind::ByOwner, Some(own)) = (kind, Ownership::of(&core.ks.system)) {
            owners.extend(args[2..].iter().map(|key| own.map.owner(slot::of(key))));
            others.retain(|shard| owners.contains(shard));
        }

        Request {
            kind,
            args: blocking::own(args),
            origin: shards.number,
            others,
            owners,
            db: if kind == Kind::ByOwner { session.db } else { 0 },
            sees_replica: session.client.uses_replica_endpoint.load(Relaxed),
        }
    }
}

impl Shards {
    /// The other shards, without those that are still starting or are about to be deleted.
    pub(crate) fn others_in_use(&self, core: &EngineState) -> Vec<u16> {
        let count = Ownership::of(&core.ks.system).map_or(0, |own| own.map.slot_counts().len());
        let is_in_use = |shard: &u16| usize::from(*shard) < count;
        self.others().filter(is_in_use).collect()
    }

    /// Ends the blocked request of this node's client `id` as a timeout would, wherever it waits.
    pub(crate) async fn unblock_everywhere(&self, id: u64) {
        let Ok(server) = self.server() else {
            return;
        };
        let others = {
            let mut core = server.engine.locked().await;
            commands::client::unblock_sessions(&server, &mut core, id, false);
            self.others_in_use(&core)
        };

        let request = Request {
            kind: Kind::Unblock,
            args: vec!["CLIENT".into(), "UNBLOCK".into(), id.to_string().into()],
            origin: self.number,
            others,
            owners: Vec::new(),
            db: 0,
            sees_replica: false,
        };
        self.ask_others(&request).await;
    }

    async fn ask_others(&self, request: &Request) -> Vec<Result<Part, Missing>> {
        let mut asking = Vec::new();
        for shard in &request.others {
            asking.push(self.ask_for_part(*shard, request));
        }
        join_all(asking).await
    }

    async fn ask_for_part(&self, shard: u16, request: &Request) -> Result<Part, Missing> {
        let is_info = request.kind == Kind::Info;
        let limit = if is_info { INFO_TIMEOUT } else { PART_TIMEOUT };
        let is_futile: fn(&Peer) -> bool = if is_info {
            Peer::is_down
        } else {
            Peer::is_unavailable
        };

        // With one deadline for both steps, a long queue would break the link at every turn.
        let asking = async {
            let turn = self.gather.links[usize::from(shard)].lock();
            let mut known = timeout(limit, turn).await.ok()?;
            let exchange = self.exchange_part(shard, &mut known, request);
            timeout(limit, exchange).await.ok()
        };
        let result = self.peer(shard).unless(is_futile, asking).await;
        result.flatten().unwrap_or(Err(Missing(shard)))
    }

    async fn exchange_part(
        &self,
        shard: u16,
        known: &mut Option<Link>,
        request: &Request,
    ) -> Result<Part, Missing> {
        // INFO can be repeated, so its link need not be probed first.
        let term = self.peer(shard).term();
        if request.kind == Kind::Info
            && let Some(link) = known.take_if(|link| link.term >= term)
            && let Ok(part) = self.ask_over(link, shard, known, request).await
        {
            return Ok(part);
        }

        let link = match self.reuse_link(known.take(), shard).await {
            Ok(link) => Ok(link),
            Err(_) => self.await_link(shard).await,
        };
        let link = link.map_err(|_| Missing(shard))?;
        self.ask_over(link, shard, known, request).await
    }

    /// Sends the request, and keeps the `link` in `known` unless it fails.
    async fn ask_over(
        &self,
        mut link: Link,
        shard: u16,
        known: &mut Option<Link>,
        request: &Request,
    ) -> Result<Part, Missing> {
        let unavailable = Missing(shard);
        let db = request.db.to_string();
        let mut command: Vec<&[u8]> = Vec::new();
        if request.db != 0 {
            command.extend([part::IN_DATABASE, db.as_bytes()]);
        }
        command.extend(request.args.iter().map(|word| &word[..]));

        let asking = link.ask(ShardRequest::Gather {
            origin: self.number,
            command: &command,
        });
        let part = match asking.await.map_err(|_| unavailable)? {
            Value::Error(error) if error == NOT_PRIMARY.as_str() => Err(unavailable),
            reply => Ok(Part::decode(shard, reply)),
        };
        *known = Some(link);
        part
    }

    /// If this fails, the sessions end when their routers have noticed that the clients are gone.
    async fn close_routed_at(&self, shard: u16, clients: &[u64]) {
        let mut known = self.gather.links[usize::from(shard)].lock().await;
        let request = ShardRequest::CloseRouted(clients.to_vec());
        if let Some(mut link) = known.take()
            && link.ask(request).await.is_ok()
        {
            *known = Some(link);
        }
    }
}
