//! Makes the shards' script caches look like one to plain clients.
//!
//! EVAL stores its script where it runs, and on the shard that its client is connected to. Any
//! other shard fetches the script when a request names it. Sending each script to all shards
//! instead would miss those that are down, and make EVAL wait for them.
//!
//! Invariant: a transaction fetches its scripts before any of its commands runs. It is refused if a
//! shard that may have one cannot be asked.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use smallvec::SmallVec;

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{self, Control, Flags, Properties, Spec};
use pontoon_keyspace::system::Table;
use pontoon_net::shard_directory::SHARDS_MAX;
use pontoon_net::shard_requests::ShardRequest;
use pontoon_resp::{ReplyBuffer, Value};

use super::link::Link;
use super::liveness::Peer;
use super::{Shards, maps};
use crate::dispatch::Exec;
use crate::limits::SCRIPTS_MAX;
use crate::scripts::commands::compile_and_store;
use crate::{Server, Session};

/// How long a request waits for the other shards' scripts.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A script's SHA-1, in lower-case hexadecimal digits.
type Sha = [u8; 40];

#[derive(Default)]
pub(super) struct State {
    /// The link to each shard, for which fetches take turns.
    links: [tokio::sync::Mutex<Option<Link>>; SHARDS_MAX as usize],
    /// For up to [`SCRIPTS_MAX`] scripts, whether their source names PUBLISH.
    publishing_scripts: Mutex<HashMap<Sha, bool>>,
    /// A version of the table of libraries, and whether any of them names PUBLISH.
    publishing_libraries: Mutex<(u64, bool)>,
}

/// Whether a command could be EXEC or concern a script. This is a quick test, not an exact one.
#[inline]
pub(crate) fn may_involve(spec: &Spec) -> bool {
    spec.has(Flags::NOSCRIPT)
}

/// Visits the commands that a request runs: those of its transaction, or else its own.
pub(crate) fn each_command(
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
    mut visit: impl FnMut(&Spec, Args<'_>),
) {
    if let Some(step) = super::participant::step_of(session, args) {
        let commands = step.ops.iter().filter_map(|op| op.command());
        return commands.for_each(|(spec, args)| visit(spec, args));
    }

    let queue = match &session.multi {
        None if spec.accepts(args.len()) => return visit(spec, args),
        Some(multi) if spec.control == Control::Exec => &multi.queue,
        _ => return,
    };

    for command in queue {
        let args: SmallVec<&[u8], 16> = command.iter().map(|arg| &arg[..]).collect();
        if let Ok(spec) = table::resolve(&args) {
            visit(spec, &args);
        }
    }
}

fn parse_sha(arg: &[u8]) -> Option<Sha> {
    let mut sha = Sha::try_from(arg).ok()?;
    sha.make_ascii_lowercase();
    Some(sha)
}

/// Stores the scripts of a request that another shard is about to run.
pub(crate) fn store_routed(
    server: &Server,
    core: &mut EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) {
    each_command(session, spec, args, |spec, args| {
        if spec.control == Control::Eval {
            // The shard that runs the script reports what is wrong with it.
            let _ = compile_and_store(server, core, args[1]);
        }
    });
}

/// The scripts that a request names and this shard lacks, up to as many as it can store.
pub(crate) fn missing(
    core: &EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> BTreeSet<Sha> {
    let stored = core.ks.system.table(Table::Scripts);
    let mut missing = BTreeSet::new();
    each_command(session, spec, args, |spec, args| {
        let named = match spec.control {
            Control::EvalSha => &args[1..2],
            _ if spec.has_property(Properties::NAMES_SCRIPTS) => &args[2..],
            _ => return,
        };

        let named = named.iter().filter_map(|arg| parse_sha(arg));
        let room = SCRIPTS_MAX - missing.len();
        missing.extend(named.filter(|sha| stored.get(sha).is_none()).take(room));
    });
    missing
}

/// Answers another shard that asks for a script.
pub(super) fn write(exec: &Exec<'_>, sha: &[u8], out: &mut ReplyBuffer) {
    match crate::region::find_script(exec.server, exec.core, sha) {
        Some(source) => out.bulk(&source),
        None => out.null(),
    }
}

fn names_publish(source: &[u8]) -> bool {
    const NAME: &str = "publish";
    source.windows(NAME.len()).any(|word| is(word, NAME))
}

impl Shards {
    /// Copies those of the `scripts` that an available shard has. Returns whether the others are
    /// known not to exist.
    pub(crate) async fn fetch_scripts(self: Arc<Self>, era: u64, scripts: BTreeSet<Sha>) -> bool {
        let fetch = async {
            let server = self.server()?;
            let mut is_complete = true;
            for sha in &scripts {
                let found = self.find_script(sha).await;
                is_complete &= found.is_ok();
                if let Ok(Some(source)) = found {
                    let mut core = maps::lock_in_any_region(&server.engine, era).await?;
                    compile_and_store(&server, &mut core, &source).map_err(maps::refusal)?;
                }
            }
            anyhow::Ok(is_complete)
        };

        let result = tokio::time::timeout(FETCH_TIMEOUT, fetch).await;
        let result = result.context("a shard does not answer").flatten();
        result.unwrap_or_else(|error| {
            tracing::debug!("cannot fetch a script: {error:#}");
            false
        })
    }

    async fn find_script(&self, sha: &Sha) -> anyhow::Result<Option<Vec<u8>>> {
        let mut answers = FuturesUnordered::new();
        for number in self.others() {
            let answer = self.ask_for_script(number, sha);
            answers.push(self.peer(number).unless(Peer::is_unavailable, answer));
        }

        let mut have_all_answered = true;
        while let Some(answer) = answers.next().await {
            match answer {
                Some(Ok(Value::Bulk(source))) => return Ok(Some(source)),
                None | Some(Err(_) | Ok(Value::Error(_))) => have_all_answered = false,
                Some(Ok(_)) => {}
            }
        }

        ensure!(have_all_answered, "a shard does not answer");
        Ok(None)
    }

    async fn ask_for_script(&self, number: u16, sha: &Sha) -> anyhow::Result<Value> {
        let mut known = self.scripts.links[usize::from(number)].lock().await;
        let mut link = match self.reuse_link(known.take(), number).await {
            Ok(link) => link,
            // Only a shard that is failing over may have the script.
            Err(_) => self.await_link(number).await?,
        };

        let reply = link.ask(ShardRequest::Script { sha }).await?;
        *known = Some(link);
        Ok(reply)
    }

    /// Whether a transaction, script or function may publish a message. Code is judged by its text
    /// and arguments, because otherwise no two scripts of a pipeline could run concurrently.
    #[inline]
    pub(crate) fn may_publish(
        &self,
        core: &EngineState,
        session: &Session,
        spec: &Spec,
        args: Args<'_>,
    ) -> bool {
        let mut may_publish = false;
        if may_involve(spec) {
            each_command(session, spec, args, |spec, args| {
                may_publish = may_publish || self.scripts.may_publish(core, spec, args);
            });
        }
        may_publish
    }
}

impl State {
    fn may_publish(&self, core: &EngineState, spec: &Spec, args: Args<'_>) -> bool {
        let is_in_code = match spec.control {
            Control::Eval => names_publish(args[1]),
            Control::EvalSha => self.script_publishes(core, args[1]).unwrap_or(true),
            Control::Fcall => self.library_publishes(core),
            _ => return spec.has_property(Properties::PUBLISHES),
        };
        is_in_code
            || args
                .iter()
                .any(|arg| is(arg, "publish") || is(arg, "spublish"))
    }

    /// Returns `None` for an unknown script.
    fn script_publishes(&self, core: &EngineState, sha: &[u8]) -> Option<bool> {
        let sha = parse_sha(sha)?;
        let source = core.ks.system.table(Table::Scripts).get(&sha)?;

        let mut known = self.publishing_scripts.lock();
        if known.len() > SCRIPTS_MAX {
            known.clear();
        }
        Some(*known.entry(sha).or_insert_with(|| names_publish(source)))
    }

    fn library_publishes(&self, core: &EngineState) -> bool {
        let libraries = core.ks.system.table(Table::Libraries);
        let (version, publishes) = &mut *self.publishing_libraries.lock();
        if *version != libraries.version() {
            *version = libraries.version();
            *publishes = libraries.iter().any(|(_, code)| names_publish(code));
        }
        *publishes
    }
}
