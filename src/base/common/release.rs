//! Decides which releases may run side by side. Stored data of every release opens, so only running
//! nodes limit an upgrade.

/// The major and minor number of the oldest release beside which this one runs.
const OLDEST_PEER: (u32, u32) = (0, 6);

/// An upgrade would skip a release while the named node or region runs.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} runs a release before 0.6.0, and an upgrade cannot skip a release while nodes run; \
     upgrade one release at a time, or stop all nodes and start them with the new release"
)]
pub struct SkippedRelease(pub String);

fn numbers(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.trim_start_matches('v').split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// Whether a node that reports this `version` is too old to run beside this release.
pub fn is_too_old(version: &str) -> bool {
    numbers(version).is_some_and(|numbers| numbers < OLDEST_PEER)
}

/// Whether a node of this `version` refuses to run beside one that [`is_too_old`]. False for an
/// image tag that is no version, so the node itself must refuse.
pub fn refuses_old_peers(version: &str) -> bool {
    numbers(version).is_some_and(|numbers| numbers > OLDEST_PEER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_step_across_the_latest_release_is_refused() {
        for (version, is_old, refuses) in [
            ("0.1.0", true, false),
            ("0.5.0", true, false),
            ("0.6.0", false, false),
            (env!("CARGO_PKG_VERSION"), false, true),
            ("v0.10.1@sha256:00", false, true),
            ("latest", false, false),
            ("", false, false),
        ] {
            assert_eq!(is_too_old(version), is_old, "{version}");
            assert_eq!(refuses_old_peers(version), refuses, "{version}");
        }
    }
}
