//! Injected bugs, which prove that the chaos tests can detect them. They are compiled only with the
//! `planted-bugs` feature and selected by `PONTOON_PLANTED_BUG`.

#[cfg(feature = "planted-bugs")]
fn is_enabled(name: &str) -> bool {
    static ENABLED: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("PONTOON_PLANTED_BUG").unwrap_or_default());
    *ENABLED == name
}

#[cfg(not(feature = "planted-bugs"))]
const fn is_enabled(_: &str) -> bool {
    false
}

/// How long [`reply_before_sync`] leaves entries unsynced.
pub(super) const LATE_SYNC_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);

/// Whether to inject the bug that reports entries as durable before they are written, and syncs
/// them only some time later.
pub(super) fn reply_before_sync() -> bool {
    is_enabled("reply-before-sync")
}

/// Whether to inject the bug that reports a vote as durable at once, but writes it only with the
/// next entries.
pub(super) fn vote_not_synced() -> bool {
    is_enabled("vote-not-synced")
}

/// Whether to inject the bug that, after a restart, rewrites the last page without its records.
pub(super) fn last_page_forgotten() -> bool {
    is_enabled("last-page-forgotten")
}
