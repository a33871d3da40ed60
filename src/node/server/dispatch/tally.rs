//! Counts executed commands. A pipeline's counts are collected in a thread-local buffer and added
//! to the shared counters together, because each atomic update stalls the CPU until its store
//! buffer has drained.
//!
//! Invariant: a command is counted before its reply is sent, and before a later command of the same
//! pipeline can read or reset the statistics.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pontoon_engine::command::table::{CommandId, Spec};

use crate::Server;

/// Maximum number of calls that a thread collects before it adds them to the server's statistics.
const CALLS_MAX: usize = 128;

thread_local! {
    static IS_COLLECTING: Cell<bool> = const { Cell::new(false) };
    /// Each call's command, and its duration in nanoseconds.
    static CALLS: RefCell<Vec<(CommandId, u64)>> = const { RefCell::new(Vec::new()) };
}

/// A guard that makes this thread buffer its command counts, and publishes them when it is dropped.
/// It must not be held across an `await`.
pub(crate) struct Tally<'a>(&'a Server);

impl Tally<'_> {
    pub(crate) fn start(server: &Server) -> Tally<'_> {
        debug_assert!(!IS_COLLECTING.get(), "a thread has one tally at a time");
        IS_COLLECTING.set(true);
        Tally(server)
    }
}

impl Drop for Tally<'_> {
    fn drop(&mut self) {
        IS_COLLECTING.set(false);
        publish(self.0);
    }
}

/// Counts a command that ran, also within a transaction or a script.
#[inline]
pub(super) fn count(server: &Server, spec: &Spec, took: Duration, is_failure: bool) {
    if is_failure {
        let [_, _, failed, _] = server.counters.calls.at(spec.id);
        failed.fetch_add(1, Relaxed);
    }

    let collected = CALLS.with_borrow_mut(|calls| {
        calls.push((spec.id, took.as_nanos() as u64));
        calls.len()
    });
    if collected >= CALLS_MAX || !IS_COLLECTING.get() {
        publish(server);
    }
}

/// Adds this thread's collected calls to the server's statistics.
pub(crate) fn publish(server: &Server) {
    CALLS.with_borrow_mut(|calls| {
        if calls.is_empty() {
            return;
        }

        let counters = &server.counters;
        for run in calls.chunk_by(|a, b| a.0 == b.0) {
            let [count, usec, ..] = counters.calls.at(run[0].0);
            let nanos: u64 = run.iter().map(|(_, nanos)| nanos).sum();
            count.fetch_add(run.len() as u64, Relaxed);
            usec.fetch_add(nanos / 1000, Relaxed);
        }
        server.stats.record_latencies(calls);
        counters.commands.fetch_add(calls.len() as u64, Relaxed);
        calls.clear();
    });
}

#[cfg(test)]
mod tests {
    use pontoon_engine::command::table::by_name;

    use super::*;
    use crate::testing::{Shell, server};

    #[test]
    fn a_pipeline_is_counted_in_order_with_a_reset_inside_it() {
        let server = server(|_| {});
        let mut shell = Shell::of(&server);
        let get = by_name(b"get").unwrap().id;
        let gets = || server.counters.calls.at(get)[0].load(Relaxed);

        let tally = Tally::start(&server);
        for _ in 0..=CALLS_MAX {
            shell.run("get key");
        }
        assert_eq!(gets(), CALLS_MAX as u64);

        shell.run("config resetstat");
        shell.run("get key");
        drop(tally);
        assert_eq!(gets(), 1);

        shell.run("get key");
        assert_eq!(gets(), 2);
        assert_eq!(server.stats.histogram(get).unwrap().len(), 2);
    }
}
