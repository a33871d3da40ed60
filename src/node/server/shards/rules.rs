//! Keeps the users and settings, together called the rules, equal on all shards. The definitions of
//! search indexes travel with them.
//!
//! Shard 0 holds the rules, and every change runs there. Each other primary copies them once a
//! second, and at once when the shard that received a change asks it to.
//!
//! Invariant: a copy never goes back in time. It is a linearizable read from shard 0, and a primary
//! makes one copy at a time and discards one that it began before a failover or reload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::join_all;
use tokio::sync::Mutex;

use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{Properties, Spec};
use pontoon_engine::command::{Args, CommandError, blocking};
use pontoon_engine::{EngineState, durability, tiering};
use pontoon_keyspace::indexing;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::system::Table;
use pontoon_net::shard_requests::ShardRequest;
use pontoon_resp::{ReplyBuffer, Value};

use super::link::Link;
use super::requests::reply_later_to;
use super::{Shards, UNSUPPORTED};
use crate::commands::{config, debug};
use crate::dispatch::Exec;

/// The number of the shard that holds the rules.
pub(super) const HOLDER: u16 = 0;
/// The newest cluster version on which a user or setting depends. Demanding the holder's own would
/// keep all changes from the shards that a rolling upgrade has not reached yet.
const NEEDED_VERSION_MAX: u32 = version::TIERING;
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// The bytes above which no user is added or changed. It leaves room in a copy for the change that
/// exceeds it, and for later changes of settings.
const BYTES_MAX: usize = debug::RULES_LEN_MAX / 2;
pub(super) const TOO_LARGE: &str =
    "users and settings exceed 16 MiB, which is the limit with shards; delete some users";

#[derive(Default)]
pub(super) struct State {
    /// Lets one change run at a time, which limits the sessions on other shards.
    changing: Mutex<()>,
    copier: Mutex<Copier>,
}

#[derive(Default)]
struct Copier {
    link: Option<Link>,
    /// The holder's version of the rules that were copied last.
    version: Vec<u8>,
    /// The versions of this node's tables after that copy.
    own_versions: [u64; 3],
}

fn table_versions(core: &EngineState) -> [u64; 3] {
    let [users, settings] = debug::RULE_TABLES;
    [users, settings, Table::Indexes].map(|table| core.ks.system.table(table).version())
}

pub(super) fn are_too_large(core: &EngineState) -> bool {
    debug::rules_len(core) > BYTES_MAX
}

/// Whether a command changes the rules.
#[inline]
pub(super) fn is_change(spec: &Spec) -> bool {
    spec.has_property(Properties::CHANGES_RULES)
}

/// Handles a client's command that changes the rules. It has passed this shard's ACL checks.
pub(super) fn change(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    _: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let shards = exec.server.shards().cloned().ok_or(UNSUPPORTED)?;
    let command = if is(args[0], "config") {
        blocking::own(&config::without_node_values(exec, args))
    } else {
        blocking::own(args)
    };

    reply_later_to(exec, Some(blocking::own(args)), async move {
        // Only the command's name is left.
        if command.len() == 2 {
            return Ok(Value::Null);
        }

        let command: Vec<&[u8]> = command.iter().map(|word| &word[..]).collect();
        let _turn = shards.rules.changing.lock().await;
        // Turning tiering off needs room on every shard, and removed databases must be empty there.
        let depends_on_data = sets(&command, tiering::SETTING) || sets(&command, "databases");
        if depends_on_data {
            shards.check_everywhere(&command).await?;
        }

        let reply = shards.run_at_holder(&command).await?;
        shards.sync_everywhere().await?;
        Ok(reply)
    })
}

/// Whether a command is a CONFIG SET that names `setting`.
fn sets(command: Args<'_>, setting: &str) -> bool {
    let mut names = command.iter().skip(2).step_by(2);
    is(command[0], "config") && names.any(|name| is(name, setting))
}

/// Replies with a version, the cluster version and the two tables, or with null if the rules still
/// have the `known` version.
///
/// If there are indexes, the reply is a pair of that and their definitions. Release 0.5.0 refuses
/// such a pair, so a shard that runs it gets no slots.
pub(super) fn write(
    exec: &mut Exec<'_>,
    known: &[u8],
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    // The tables' versions are unique only within a process.
    let [users, settings, indexes] = table_versions(exec.core);
    let version = format!("{}/{users}/{settings}/{indexes}", exec.server.live.run_id);
    if version.as_bytes() == known {
        out.null();
        return Ok(());
    }

    if exec.core.ks.system.table(Table::Indexes).size().0 == 0 {
        let needed = NEEDED_VERSION_MAX.min(exec.core.ks.system.cluster_version());
        return debug::write_rules(exec, &version, &[needed.into()], out);
    }

    out.array(2);
    debug::write_rules(exec, &version, &[version::SHARDED_SEARCH.into()], out)?;
    write_definitions(exec.core, out);
    Ok(())
}

/// Writes the database, name and value of each definition. Rows are stored under a number that
/// SWAPDB may have changed on this shard alone.
fn write_definitions(core: &EngineState, out: &mut ReplyBuffer) {
    out.array(3 * core.ks.system.table(Table::Indexes).size().0);
    for (slot, definitions) in indexing::definitions(&core.ks) {
        for (name, value) in definitions {
            out.int(indexing::database_in(&core.ks, slot).into());
            out.bulk(name);
            out.bulk(value);
        }
    }
}

/// Makes the definitions equal to the `words` from [`write_definitions`].
fn install_definitions(core: &mut EngineState, words: &[Value]) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for definition in words.chunks(3) {
        let [Value::Int(db), Value::Bulk(name), Value::Bulk(value)] = definition else {
            bail!("shard {HOLDER} sent malformed definitions of indexes");
        };
        let slot = indexing::slot_of(&core.ks, u32::try_from(*db)?);
        rows.push((indexing::entry_name(slot, name), value));
    }

    let wanted = rows.iter().map(|(name, value)| (&name[..], &value[..]));
    replace_table(core, Table::Indexes, &wanted.collect())
        .map_err(|error| anyhow!("{}", error.as_str()))
}

/// Makes the tables equal to those in a `reply` from [`write`], and returns its version.
pub(super) fn install(core: &mut EngineState, reply: &Value) -> anyhow::Result<Vec<u8>> {
    let (reply, definitions) = match reply.as_slice() {
        Some([rules, Value::Array(definitions)]) => (rules, &definitions[..]),
        _ => (reply, &[][..]),
    };

    let Some(
        [
            Value::Bulk(version),
            Value::Int(needed),
            Value::Array(users),
            Value::Array(settings),
        ],
    ) = reply.as_slice()
    else {
        bail!("shard {HOLDER} sent malformed rules");
    };
    ensure!(
        i64::from(core.ks.system.cluster_version()) >= *needed,
        "shard {HOLDER} has cluster version {needed}; upgrade the nodes of this shard"
    );

    for (table, words) in debug::RULE_TABLES.into_iter().zip([users, settings]) {
        let pairs = words.as_chunks::<2>().0.iter();
        let entries = pairs.map(|pair| pair[0].as_bytes().zip(pair[1].as_bytes()));
        let entries: Option<_> = entries.collect();
        let entries = entries.with_context(|| format!("shard {HOLDER} sent malformed rules"))?;
        replace_table(core, table, &entries).map_err(|error| anyhow!("{}", error.as_str()))?;
    }

    install_definitions(core, definitions)?;

    config::adopt_changes(core);
    core.make_room();
    Ok(version.clone())
}

fn replace_table(
    core: &mut EngineState,
    table: Table,
    wanted: &BTreeMap<&[u8], &[u8]>,
) -> Result<(), CommandError> {
    let current = core.ks.system.table(table);
    let names = current.iter().map(|(name, _)| name);
    let removed: Vec<_> = names
        .filter(|name| !wanted.contains_key(name))
        .map(Vec::from)
        .collect();
    let mut changed = wanted.clone();
    changed.retain(|name, value| current.get(name).is_none_or(|old| old[..] != **value));

    let table = table as u8;
    for name in &removed {
        core.ctx(0).mutate(Mutation::SystemDel { table, name })?;
    }
    for (name, value) in changed {
        core.ctx(0)
            .mutate(Mutation::SystemPut { table, name, value })?;
    }
    Ok(())
}

fn unavailable(number: u16) -> CommandError {
    CommandError::text(format!(
        "CLUSTERDOWN nothing was changed, because shard {number} is unavailable; try again once it \
         has a primary"
    ))
}

impl Shards {
    /// The number of shards that serve clients, or soon may. Any others are being added or removed.
    async fn involved(&self) -> u16 {
        let Ok(server) = self.server() else {
            return self.listed();
        };
        let core = server.engine.locked().await;
        let own = Ownership::of(&core.ks.system);
        own.map_or(self.listed(), |own| {
            self.listed().min(own.map.slot_counts().len() as u16)
        })
    }

    /// Fails unless every shard would accept the CONFIG SET in `command`.
    async fn check_everywhere(&self, command: Args<'_>) -> Result<(), CommandError> {
        let check = async |number| {
            let mut link = self
                .await_link(number)
                .await
                .map_err(|_| unavailable(number))?;
            match link.ask(ShardRequest::CheckSettings { command }).await {
                Ok(Value::Error(error)) => {
                    Err(CommandError::text(format!("{error} (shard {number})")))
                }
                Ok(_) => Ok(()),
                Err(_) => Err(unavailable(number)),
            }
        };
        join_all((0..self.involved().await).map(check))
            .await
            .into_iter()
            .collect()
    }

    async fn run_at_holder(&self, command: Args<'_>) -> Result<Value, CommandError> {
        let mut link = self
            .await_link(HOLDER)
            .await
            .map_err(|_| unavailable(HOLDER))?;
        match link.ask(ShardRequest::ChangeRules { command }).await {
            Ok(Value::Error(error)) => Err(CommandError::text(error)),
            Ok(reply) => Ok(reply),
            Err(_) => Err(CommandError::text(format!(
                "ERR shard {HOLDER} did not confirm the change, which may or may not apply; repeat \
                 the command"
            ))),
        }
    }

    /// Has every shard copy the rules. The error names those that did not confirm it.
    async fn sync_everywhere(&self) -> Result<(), CommandError> {
        let sync = async |number: u16| {
            let synced = async {
                self.await_link(number)
                    .await?
                    .require(ShardRequest::SyncRules)
                    .await
            };
            let error = synced.await.err()?;
            tracing::warn!(
                shard = number,
                "a change of users, settings or indexes is late: {error:#}"
            );
            Some(format!("shard {number}"))
        };

        let late = join_all((HOLDER + 1..self.involved().await).map(sync)).await;
        let late: Vec<String> = late.into_iter().flatten().collect();
        if late.is_empty() {
            return Ok(());
        }
        Err(CommandError::text(format!(
            "ERR the change is stored, but has not reached {}; a shard adopts it as soon as it is \
             available",
            late.join(", ")
        )))
    }

    /// Has every shard copy the definitions of indexes. A shard that fails to do so gives no wrong
    /// answer, because each query checks its definition.
    pub(super) async fn spread_definitions(&self) {
        let _turn = self.rules.changing.lock().await;
        let _ = self.sync_everywhere().await;
    }

    /// Like [`Shards::spread_definitions`], but shares the work among the queries that have met an
    /// outdated copy. The shards of a standby region get their definitions from the source.
    pub(super) async fn repair_definitions(&self) {
        match self.rules.changing.try_lock() {
            Ok(_turn) if !self.is_standby_region().await => drop(self.sync_everywhere().await),
            Ok(_) => {}
            Err(_) => drop(self.rules.changing.lock().await),
        }
    }

    /// Copies the rules regularly while this node is a primary.
    pub(super) async fn follow_rules(self: Arc<Self>) {
        let mut has_failed = false;
        while let Some(is_primary) = self.is_primary() {
            if is_primary && !self.is_standby_region().await {
                let copied = self.copy_rules().await;
                if let (Err(error), false) = (&copied, has_failed) {
                    tracing::warn!("cannot copy users and settings from shard {HOLDER}: {error:#}");
                }
                has_failed = copied.is_err();
            } else {
                self.rules.copier.lock().await.link = None;
            }
            tokio::time::sleep(COPY_INTERVAL).await;
        }
    }

    /// Copies the current rules from their holder, and waits until the copy is committed.
    pub(super) async fn copy_rules(&self) -> anyhow::Result<()> {
        let server = self.server()?;
        let engine = &server.engine;
        let mut copier = self.rules.copier.lock().await;

        let era = {
            let core = engine.locked().await;
            // A failover or a reload may have undone the last copy.
            if table_versions(&core) != copier.own_versions {
                copier.version.clear();
            }
            core.era()
        };
        let mut link = self.reuse_link(copier.link.take(), HOLDER).await?;
        let known_version = &copier.version;
        let reply = link
            .require(ShardRequest::GetRules { known_version })
            .await?;
        copier.link = Some(link);

        let batch = {
            let mut core = engine.locked().await;
            ensure!(
                core.era() == era && core.is_serving(),
                "this node is no longer the primary"
            );
            if reply != Value::Null {
                core.tick();
                copier.version = install(&mut core, &reply)?;
                copier.own_versions = table_versions(&core);
            }
            core.gate.system()
        };
        let is_committed = durability::committed(engine, era, batch).await;
        ensure!(is_committed, "this node is no longer the primary");
        Ok(())
    }
}
