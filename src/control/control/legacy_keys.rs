//! Decides whether a controller gives the nodes of a service the admin keys of its shards. Release
//! 0.4.0 has no shard sessions, so it needs those keys, and other nodes need them to reach it.
//!
//! A controller records for each data node whether it has shard sessions, and discards that record
//! with the node's container.
//!
//! Invariant: a container that has reported a later release cannot get the keys by claiming 0.4.0.

/// Returns the new record of a node that reports this `version`, if the record changes.
pub fn revise(has_sessions: Option<bool>, version: &str) -> Option<bool> {
    let is_old = ["0.1.", "0.4."].iter().any(|old| version.starts_with(old));
    let new = has_sessions == Some(true) || !is_old;
    (has_sessions != Some(new)).then_some(new)
}

/// Whether the keys are needed, given the records of all data nodes. A node without a record
/// changes nothing, so the keys stay if they `are_given`.
pub fn are_needed(records: impl IntoIterator<Item = Option<bool>>, are_given: bool) -> bool {
    let needs_keys = |record: Option<bool>| record.map_or(are_given, |has_sessions| !has_sessions);
    records.into_iter().any(needs_keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_claim_of_an_old_release_is_ignored() {
        assert_eq!(revise(None, "0.4.0"), Some(false));
        assert_eq!(revise(Some(false), env!("CARGO_PKG_VERSION")), Some(true));
        assert_eq!(revise(Some(true), "0.4.0"), None);
    }

    #[test]
    fn a_silent_node_neither_gets_nor_loses_the_keys() {
        for are_given in [false, true] {
            assert_eq!(are_needed([Some(true), None], are_given), are_given);
            assert!(are_needed([Some(true), Some(false)], are_given));
            assert!(!are_needed([Some(true), Some(true)], are_given));
        }
    }
}
