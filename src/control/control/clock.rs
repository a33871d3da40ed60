//! What a primary reports about cluster time and the voters' wall clocks, read from `INFO pontoon`.
//!
//! Invariant: a node whose release does not report its clocks has no status, and so no problem.

use std::collections::BTreeMap;

use serde::Serialize;

/// Clocks that differ by more than this disagree.
const SKEW_MAX_MS: u64 = 1000;

/// How cluster time compares with the voters' wall clocks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ClockStatus {
    /// How far cluster time is ahead of a majority of the wall clocks; negative if it is behind.
    pub error_ms: i64,
    /// How far each reachable voter's wall clock is ahead of cluster time, by node ID.
    pub skews_ms: BTreeMap<u64, i64>,
}

impl ClockStatus {
    /// Reads INFO output. Returns `None` if it lacks the clock fields.
    pub fn from_info(info: &str) -> Option<ClockStatus> {
        let field = |name: &str| {
            let mut lines = info.lines();
            lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        };
        let skews = field("voter_clock_skews_ms")?
            .split(',')
            .filter_map(|item| {
                let (node, skew) = item.strip_prefix("node")?.split_once('=')?;
                Some((node.parse().ok()?, skew.parse().ok()?))
            });
        Some(ClockStatus {
            error_ms: field("cluster_time_error_ms")?.parse().ok()?,
            skews_ms: skews.collect(),
        })
    }

    /// Whether cluster time disagrees with a majority of the wall clocks.
    pub fn needs_correction(&self) -> bool {
        disagrees(self.error_ms)
    }

    /// Describes that disagreement, if there is one. `command` is how the reader corrects it.
    pub fn error_text(&self, command: &str) -> Option<String> {
        self.needs_correction().then(|| {
            format!(
                "cluster time is {} a majority of the nodes' clocks; if they are right, run \
                 `{command}`",
                difference(self.error_ms)
            )
        })
    }

    /// Returns the ID and skew of each voter whose wall clock disagrees with cluster time.
    pub fn skewed_nodes(&self) -> impl Iterator<Item = (u64, i64)> {
        let skews = self.skews_ms.iter().map(|(node, skew)| (*node, *skew));
        skews.filter(|(_, skew)| disagrees(*skew))
    }
}

/// Whether two clocks that differ by `difference_ms` disagree.
pub fn disagrees(difference_ms: i64) -> bool {
    difference_ms.unsigned_abs() > SKEW_MAX_MS
}

/// Formats how far one clock is ahead of another, as in "5 s ahead of" or "5 s behind".
pub fn difference(ahead_ms: i64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!("{} s {direction}", (ahead_ms.unsigned_abs() + 500) / 1000)
}

/// Describes the result of a correction that moved cluster time by `step_ms`.
pub fn correction_text(step_ms: i64) -> String {
    let seconds = step_ms.unsigned_abs() as f64 / 1000.0;
    match step_ms {
        0 => "cluster time agrees with the nodes' clocks; nothing was changed".into(),
        1.. => format!("cluster time was set forward by {seconds:.1} s"),
        _ => format!("cluster time was set back by {seconds:.1} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_above_a_second_are_problems() {
        let info = "cluster_time_error_ms:-900\r\nvoter_clock_skews_ms:node1=900,node3=-4000\r\n";
        let mut status = ClockStatus::from_info(info).unwrap();
        assert_eq!(status.error_text("fix"), None);
        assert_eq!(Vec::from_iter(status.skewed_nodes()), [(3, -4000)]);

        status.error_ms = -59_990;
        let text = status.error_text("fix").unwrap();
        assert!(text.starts_with("cluster time is 60 s behind"), "{text}");
        assert_eq!(ClockStatus::from_info("node_id:1\r\n"), None);
    }
}
