//! Slows writers down to the pace at which large documents are indexed.
//!
//! Such a write returns before its document is indexed. Without these limits, the backlog would
//! grow, and the searches that wait for it would never run.

use pontoon_keyspace::indexing;

use crate::EngineState;

/// With this many large documents waiting, writes to indexed keys and background expiry wait too.
const DOCUMENTS_MAX: usize = 256;
/// With this many bytes of text waiting, or while a search waits, only large writes do.
const WORK_MAX: usize = 4 << 20;
const LARGE_WRITE_LEN: usize = 16 << 10;

/// Whether large documents wait to be indexed, so that [`must_delay_write`] can be true.
#[inline]
pub fn has_large_backlog(state: &EngineState) -> bool {
    let indexes = &state.indexes;
    // Without memory, only deletions help.
    indexes.large_documents > 0 && indexes.worker.is_some() && !indexes.lacks_memory
}

/// Whether a write with these arguments must be tried again later.
pub fn must_delay_write<'a>(
    state: &EngineState,
    db: u32,
    args: impl Iterator<Item = &'a [u8]> + Clone,
) -> bool {
    let is_large = || args.clone().map(<[u8]>::len).sum::<usize>() >= LARGE_WRITE_LEN;
    let is_behind = || state.indexes.large_work >= WORK_MAX || state.indexes.is_awaited(None);

    has_large_backlog(state)
        && (is_congested(state) || is_large() && is_behind())
        && args
            .clone()
            .any(|arg| indexing::is_watched(&state.ks, db, arg))
}

pub(crate) fn is_congested(state: &EngineState) -> bool {
    has_large_backlog(state) && state.indexes.large_documents >= DOCUMENTS_MAX
}
