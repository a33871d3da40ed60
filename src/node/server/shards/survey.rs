//! Counts the requests that a service without shards would refuse if it had some, and those that
//! would cross shards. Only the keys that a request declares are considered.
//!
//! Invariants: a survey changes no reply, records no key, and ends by itself.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use pontoon_engine::command::table::{self, Control, Flags, Routing, Spec, key};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::shard::OTHER_DATABASE;
use pontoon_engine::{EngineState, borrow, indexes};
use pontoon_keyspace::mutation::version;
use pontoon_net::shard_status::Survey;
use pontoon_resp::slot;

use super::coordinator::undeclared;
use super::{gather, rules, slots};
use crate::dispatch::Exec;
use crate::shards::slots::{ALL_SHARDS, CROSS_SLOT};
use crate::{Server, Session};

/// How long a survey goes on after a controller has last asked for its counts.
const DURATION: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct State {
    is_running: AtomicBool,
    /// The counts, and when they end.
    counts: Mutex<Option<(Survey, Instant)>>,
}

/// Returns the survey of `server`, if one is running.
#[inline]
pub(crate) fn running(server: &Server) -> Option<&State> {
    let survey = &server.sharding.get()?.survey;
    survey.is_running.load(Relaxed).then_some(survey)
}

/// Whether the service would have only database 0 if it got shards now.
pub(crate) fn would_lack_databases(core: &EngineState) -> bool {
    core.ks.system.cluster_version() < version::SHARDED_DATABASES
}

/// Returns the current survey, with the connections that shards would fail although they are idle.
pub(super) fn report(state: &State, exec: &Exec<'_>) -> Survey {
    let mut survey = state.extend();
    if exec.server.live.redirects() || !would_lack_databases(exec.core) {
        return survey;
    }

    let clients = exec.server.clients.list();
    let elsewhere = clients
        .iter()
        .filter(|client| client.about.lock().db != 0)
        .count();
    if elsewhere > 0 {
        let name = format!("an open connection: {}", OTHER_DATABASE.as_str());
        survey.standing.insert(name, elsewhere as u64);
    }
    survey
}

/// The error of a command that passes dispatch with shards, but fails when it runs.
pub(crate) fn late_refusal(
    core: &EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    let covers_all_shards =
        rules::is_change(spec) || gather::needs_replies(spec, args) || indexes::handles(spec);
    if session.multi.is_some() && covers_all_shards {
        return Some(ALL_SHARDS);
    }

    let keys = table::keys(spec, args);
    // A script sends its commands to their keys, whatever their size is.
    if keys.len() < 2 || undeclared::is_script(spec) {
        return None;
    }
    let mut weights: BTreeMap<u16, usize> = BTreeMap::new();
    for found in keys {
        let weight = weights.entry(slot::of(args[found.at])).or_default();
        if found.flags & key::ACCESS != 0 {
            *weight += borrow::weight_of(&core.ks, session.db, args[found.at]);
        }
    }

    // The heaviest values stay. Any other slot can be on another shard, now or after a change.
    let heaviest = weights.values().copied().max().unwrap_or(0);
    let borrowed = weights.values().sum::<usize>() - heaviest;
    match spec.routing {
        Routing::Split(_) | Routing::FirstExisting | Routing::EachStream => None,
        Routing::OneShard => (weights.len() > 1).then_some(CROSS_SLOT),
        _ => (borrowed > borrow::WEIGHT_MAX).then_some(borrow::TOO_LARGE),
    }
}

/// Whether a request would need a transaction if its keys were on several shards.
fn is_atomic(session: &Session, spec: &Spec) -> bool {
    match (spec.control, spec.routing) {
        (Control::Exec, _) => true,
        (Control::Watch, _) => false,
        (_, Routing::FirstExisting | Routing::EachStream) if spec.has(Flags::BLOCKING) => false,
        _ => session.multi.is_none(),
    }
}

impl State {
    /// Starts a survey or prolongs the current one, and returns its counts.
    fn extend(&self) -> Survey {
        let now = Instant::now();
        let mut counts = self.counts.lock();
        let current = counts.take().filter(|(_, end)| *end > now);
        let survey = current.map(|(survey, _)| survey).unwrap_or_default();

        *counts = Some((survey.clone(), now + DURATION));
        self.is_running.store(true, Relaxed);
        survey
    }

    pub(crate) fn count_request(&self, session: &Session, spec: &Spec, args: Args<'_>) {
        let mut counts = self.counts.lock();
        let Some((survey, _)) = counts.as_mut().filter(|(_, end)| *end > Instant::now()) else {
            return self.is_running.store(false, Relaxed);
        };
        survey.requests += 1;

        let slots = slots::of_request(session, spec, args);
        if slots.len() < 2 || !is_atomic(session, spec) {
            return;
        }
        for count in 2..=slot::SHARDS_MAX {
            let owner = |slot: &u16| slot::layout(count)[usize::from(*slot)];
            if slots.iter().any(|slot| owner(slot) != owner(&slots[0])) {
                *survey.crossing.entry(count).or_default() += 1;
            }
        }
    }

    /// Counts a refusal. Both texts are from a fixed set, which limits the number of counts.
    pub(crate) fn count_refusal(&self, command: &str, error: &str) {
        if let Some((survey, _)) = &mut *self.counts.lock() {
            let name = format!("{}: {error}", command.to_uppercase().replace('|', " "));
            *survey.refused.entry(name).or_default() += 1;
        }
    }
}
