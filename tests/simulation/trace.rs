//! The ordered events of a run. They are hashed, so that two runs of a seed can be compared, and
//! optionally printed.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3Default;

/// The event trace of one simulation run. Clones share the same trace.
#[derive(Clone)]
pub(crate) struct Trace(Arc<Mutex<Inner>>);

struct Inner {
    hash: Xxh3Default,
    started: Instant,
    events: u64,
    print: bool,
}

impl Trace {
    /// Creates an empty trace. If `print` is true, events are also printed as they are recorded.
    pub(crate) fn new(print: bool) -> Trace {
        Trace(Arc::new(Mutex::new(Inner {
            hash: Xxh3Default::new(),
            started: Instant::now(),
            events: 0,
            print,
        })))
    }

    /// Records an event at the current time.
    pub(crate) fn record(&self, describe: impl FnOnce() -> String) {
        let mut inner = self.0.lock();
        let text = format!(
            "{:>10} {}\n",
            inner.started.elapsed().as_micros(),
            describe()
        );
        inner.hash.update(text.as_bytes());
        inner.events += 1;
        if inner.print {
            print!("{text}");
        }
    }

    /// Records bytes that crossed the network. They are hashed but not printed.
    pub(crate) fn record_bytes(&self, from: u64, to: u64, bytes: &[u8]) {
        let mut inner = self.0.lock();
        let at = inner.started.elapsed().as_micros() as u64;
        for number in [at, from, to] {
            inner.hash.update(&number.to_le_bytes());
        }
        inner.hash.update(bytes);
        inner.events += 1;
    }

    /// The hash of all events, and their number.
    pub(crate) fn digest(&self) -> (u64, u64) {
        let inner = self.0.lock();
        (inner.hash.digest(), inner.events)
    }
}
