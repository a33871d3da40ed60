//! Keeps a removed member's late reply from deposing a node that commits directly.
//!
//! Raft steps down for a higher vote in any reply, and would then reject the report of the direct
//! commits. Dropping such a reply is always safe, because the network could have lost it.
//!
//! Invariant: a series of direct commits and a higher vote exclude each other. The first one wins.

use parking_lot::Mutex;

/// Shared by the proposers and the network.
#[derive(Default)]
pub(crate) struct VoteFilter(Mutex<State>);

#[derive(Default)]
struct State {
    is_in_series: bool,
    /// The highest term that was passed to Raft, which may not have handled it yet.
    admitted_term: u64,
}

impl VoteFilter {
    /// Returns whether a reply with a higher vote of `term` may be passed to Raft.
    pub(crate) fn admit(&self, term: u64) -> bool {
        let mut state = self.0.lock();
        if !state.is_in_series {
            state.admitted_term = state.admitted_term.max(term);
        }
        !state.is_in_series
    }

    /// Refuses higher votes from now on. Returns false if one is about to end `term`.
    pub(crate) fn start_series(&self, term: u64) -> bool {
        let mut state = self.0.lock();
        state.is_in_series = state.admitted_term <= term;
        state.is_in_series
    }

    /// Admits higher votes again. Raft must know all entries of the series.
    pub(crate) fn end_series(&self) {
        self.0.lock().is_in_series = false;
    }
}
