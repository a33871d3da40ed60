//! Counts the requests that a service without shards would refuse if it had some.
//!
//! Invariants: a survey changes no reply, records no key, and ends by itself.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use pontoon_engine::shard;
use pontoon_net::shard_status::Survey;

use crate::Server;
use crate::dispatch::Exec;
use crate::dispatch::slots::{CROSS_SLOT, OTHER_DATABASE};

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
    let survey = &server.live.shards.get()?.survey;
    survey.is_running.load(Relaxed).then_some(survey)
}

/// Returns the current survey, with the connections that shards would fail although they are idle.
pub(super) fn report(state: &State, exec: &Exec<'_>) -> Survey {
    let mut survey = state.extend();
    if exec.server.live.redirects() {
        return survey;
    }

    let clients = exec.server.clients.list();
    let elsewhere = clients
        .iter()
        .filter(|client| client.about.lock().db != 0)
        .count();
    let kinds = [
        ("an open connection", OTHER_DATABASE, elsewhere),
        (
            "a blocked request",
            CROSS_SLOT,
            shard::blocked_across_slots(exec.core),
        ),
    ];
    for (what, error, count) in kinds.into_iter().filter(|(.., count)| *count > 0) {
        survey
            .standing
            .insert(format!("{what}: {}", error.as_str()), count as u64);
    }
    survey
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

    pub(crate) fn count_request(&self) {
        match &mut *self.counts.lock() {
            Some((survey, end)) if *end > Instant::now() => survey.requests += 1,
            _ => self.is_running.store(false, Relaxed),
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
