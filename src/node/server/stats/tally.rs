//! Counts executed commands and socket calls.
//!
//! A pipeline's counts are collected in a thread-local buffer, because each atomic update stalls
//! the CPU until its store buffer has drained. A client thread then keeps them as its
//! [`Unpublished`] counts until it is idle or has many, because threads that update the same
//! counters all the time wait for each other.
//!
//! Invariant: a command is among those counts before its reply is sent. Whatever reports or resets
//! the statistics calls [`publish_all`] first, and so sees every command that has been answered.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pontoon_engine::command::table::{CommandId, Spec};

use crate::Server;

/// The number of calls at which a thread empties its buffer.
const CALLS_MAX: usize = 128;
/// The number of unpublished calls, or of socket calls, at which a busy thread publishes them.
const UNPUBLISHED_MAX: usize = 512;

/// A command, and the duration of one call in nanoseconds.
type Call = (CommandId, u64);

thread_local! {
    static IS_COLLECTING: Cell<bool> = const { Cell::new(false) };
    static CALLS: RefCell<Vec<Call>> = const { RefCell::new(Vec::new()) };
    /// The thread calls [`publish_own`] before it sleeps.
    static PUBLISHES_WHEN_IDLE: Cell<bool> = const { Cell::new(false) };
}

/// What one thread has yet to add to the server's statistics.
#[derive(Default)]
pub(crate) struct Unpublished {
    calls: Vec<Call>,
    reads: u64,
    bytes_in: u64,
    writes: u64,
    bytes_out: u64,
}

impl Unpublished {
    fn publish(&mut self, server: &Server) {
        let counters = &server.counters;
        for (counter, count) in [
            (&counters.reads, &mut self.reads),
            (&counters.bytes_in, &mut self.bytes_in),
            (&counters.writes, &mut self.writes),
            (&counters.bytes_out, &mut self.bytes_out),
        ] {
            if *count > 0 {
                counter.fetch_add(std::mem::take(count), Relaxed);
            }
        }
        if self.calls.is_empty() {
            return;
        }

        for run in self.calls.chunk_by(|a, b| a.0 == b.0) {
            let [count, usec, ..] = counters.calls.at(run[0].0);
            let nanos: u64 = run.iter().map(|(_, nanos)| nanos).sum();
            count.fetch_add(run.len() as u64, Relaxed);
            usec.fetch_add(nanos / 1000, Relaxed);
        }
        server.stats.record_latencies(&self.calls);
        counters
            .commands
            .fetch_add(self.calls.len() as u64, Relaxed);
        self.calls.clear();
    }
}

/// Adds to this thread's unpublished counts.
#[inline]
fn add(server: &Server, change: impl FnOnce(&mut Unpublished)) {
    let mut own = server.stats.unpublished.own().lock();
    change(&mut own);

    let count = own.calls.len().max((own.reads + own.writes) as usize);
    if count >= UNPUBLISHED_MAX || !PUBLISHES_WHEN_IDLE.get() {
        own.publish(server);
    }
}

/// A guard that makes this thread buffer its command counts until it is dropped. It must not be
/// held across an `await`.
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
        empty_buffer(self.0);
    }
}

/// Counts a command that ran, also within a transaction or a script.
#[inline]
pub(crate) fn count(server: &Server, spec: &Spec, took: Duration, is_failure: bool) {
    if is_failure {
        let [_, _, failed, _] = server.counters.calls.at(spec.id);
        failed.fetch_add(1, Relaxed);
    }

    let collected = CALLS.with_borrow_mut(|calls| {
        calls.push((spec.id, took.as_nanos() as u64));
        calls.len()
    });
    if collected >= CALLS_MAX || !IS_COLLECTING.get() {
        empty_buffer(server);
    }
}

/// Counts a read of `len` bytes from a client's socket.
#[inline]
pub(crate) fn count_read(server: &Server, len: usize) {
    add(server, |own| {
        own.reads += 1;
        own.bytes_in += len as u64;
    });
}

/// Counts a write of `len` bytes to a client's socket.
#[inline]
pub(crate) fn count_write(server: &Server, len: usize) {
    add(server, |own| {
        own.writes += 1;
        own.bytes_out += len as u64;
    });
}

fn empty_buffer(server: &Server) {
    CALLS.with_borrow_mut(|calls| {
        if !calls.is_empty() {
            add(server, |own| own.calls.append(calls));
        }
    });
}

/// Lets this thread keep its counts for a while. It must call [`publish_own`] before it sleeps.
pub(crate) fn defer_on_this_thread() {
    PUBLISHES_WHEN_IDLE.set(true);
}

/// Adds this thread's counts to the server's statistics.
pub(crate) fn publish_own(server: &Server) {
    server.stats.unpublished.own().lock().publish(server);
}

/// Adds the counts of all threads to the server's statistics.
pub(crate) fn publish_all(server: &Server) {
    empty_buffer(server);
    for counts in server.stats.unpublished.iter() {
        counts.lock().publish(server);
    }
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

    #[test]
    fn reports_include_the_counts_that_another_thread_keeps() {
        let server = server(|_| {});
        let get_on_client_thread = || {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    defer_on_this_thread();
                    Shell::of(&server).run("get key");
                    count_read(&server, 9);
                });
            });
        };
        let mut shell = Shell::of(&server);

        get_on_client_thread();
        let info = shell.run("info all");
        assert!(info.contains("cmdstat_get:calls=1,"), "{info}");
        assert!(info.contains("total_reads_processed:1"), "{info}");

        get_on_client_thread();
        shell.run("config resetstat");
        assert!(!shell.run("info all").contains("cmdstat_get"));
    }
}
