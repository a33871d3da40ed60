//! The file with the role that a paired service's primary last reported. A restore and a resync
//! read it when no node can be asked.
//!
//! Invariant: a report never replaces one of a later generation on the same link, so a status that
//! was read just before a promotion does not hide it.

use std::path::Path;

use serde::{Deserialize, Serialize};

use pontoon_control::pair::LastRole;
use pontoon_proto::RegionStatus;

use crate::spec;

const FILE: &str = "region-role.json";

#[derive(Serialize, Deserialize)]
struct Record {
    /// The ID of the link to which the role belongs.
    link: u64,
    role: LastRole,
}

/// The last role of the service in `root` on its current link. Without a usable file, as in a
/// directory of release 0.5.0, callers must assume the worst.
pub fn read(root: &Path) -> Option<LastRole> {
    let link = super::link(root).ok()??;
    let text = std::fs::read(root.join(FILE)).ok()?;
    let record: Record = serde_json::from_slice(&text).ok()?;
    (record.link == link.id).then_some(record.role)
}

/// Replaces the last role of the service in `root`, if that has a link.
pub fn write(root: &Path, role: LastRole) -> anyhow::Result<()> {
    let Some(link) = super::link(root)? else {
        return Ok(());
    };

    let record = Record {
        link: link.id,
        role,
    };
    spec::replace(&root.join(FILE), &serde_json::to_vec(&record)?, true)
}

/// Records the `status` that the primary of the service in `root` has reported.
pub fn record(root: &Path, status: &RegionStatus) -> anyhow::Result<()> {
    let before = read(root);
    let mut role = LastRole {
        generation: status.generation,
        is_writable: status.role != "standby",
        is_superseded: status.superseded,
        peer: status.peer.clone(),
    };

    if let Some(before) = before {
        // A primary knows the address only after its first call.
        if role.peer.is_empty() {
            role.peer.clone_from(&before.peer);
        }
        if role == before || role.generation < before.generation {
            return Ok(());
        }
    }
    write(root, role)
}

/// Records that the standby in `root`, which had the status `before`, has been promoted. Its nodes
/// could be lost before the supervisor next asks them.
pub(crate) fn record_promotion(root: &Path, before: &RegionStatus) -> anyhow::Result<()> {
    let promoted = RegionStatus {
        role: "source".into(),
        generation: before.generation + 1,
        peer: before.peer.clone(),
        ..RegionStatus::default()
    };
    record(root, &promoted)
}

#[cfg(test)]
mod tests {
    use pontoon_net::region_link::Link;

    use super::*;
    use crate::region::link_path;

    #[test]
    fn a_late_report_does_not_hide_a_promotion() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let new_link = || Link::create("a:1", "").unwrap().0.write(&link_path(root));
        new_link().unwrap();
        let standby = RegionStatus {
            role: "standby".into(),
            generation: 1,
            ..RegionStatus::default()
        };

        record(root, &standby).unwrap();
        assert!(!read(root).unwrap().may_have_own_writes());
        record_promotion(root, &standby).unwrap();
        record(root, &standby).unwrap();
        assert!(read(root).unwrap().may_have_own_writes());

        new_link().unwrap();
        assert_eq!(read(root), None);
    }
}
