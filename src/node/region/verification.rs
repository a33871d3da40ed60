//! Decides at a standby whether its data belongs to the source's history, on one connection.
//!
//! The source normally finds that in its log (`history`). Otherwise the standby must apply one of
//! the source's batches, and arrive at that batch's digest. Even an idle source commits a batch
//! twice a second.
//!
//! Invariant: until a batch has been accepted, the connection advances neither the standby's
//! position nor its time. Until the check has passed, the link is not reported as up.

use tokio::sync::watch;

use pontoon_common::fault_injection;
use pontoon_engine::EngineState;
use pontoon_engine::region::mirror::Batch;
use pontoon_keyspace::region::HeldBatch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    AwaitsBatch,
    /// The batch with this index has been taken, but may still be held for the other shards.
    Took(u64),
    Passed,
}

pub(crate) struct Verification {
    state: watch::Sender<State>,
}

impl Verification {
    pub(crate) fn new() -> Verification {
        Verification {
            state: watch::Sender::new(State::AwaitsBatch),
        }
    }

    fn state(&self) -> State {
        *self.state.borrow()
    }

    /// Takes what the source's first message says about the standby's position.
    pub(crate) fn start(&self, is_verified: bool) {
        if is_verified || fault_injection::is("history-by-position") {
            self.state.send_replace(State::Passed);
        }
    }

    pub(crate) fn awaits_batch(&self) -> bool {
        self.state() == State::AwaitsBatch
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.state() == State::Passed
    }

    /// Records that `batches` have been applied or held.
    pub(crate) fn record(&self, batches: &[Batch]) {
        if let Some(first) = batches.first().filter(|_| self.awaits_batch()) {
            self.state.send_replace(State::Took(first.content.index));
        }
    }

    /// Passes the check once the first batch is applied, which has compared the digests.
    pub(crate) fn update(&self, core: &EngineState) {
        let State::Took(index) = self.state() else {
            return;
        };

        let oldest_held = HeldBatch::all(&core.ks.system).next();
        if oldest_held.is_none_or(|batch| batch.index > index) {
            self.state.send_replace(State::Passed);
        }
    }
}
