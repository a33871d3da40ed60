//! Recovery of a service that permanently lost a majority of its disks: lists the surviving sources
//! and recovers from the chosen one.
//!
//! If a surviving disk may be newer than the archive, the console never chooses by itself. It
//! discards that disk for the archive, or continues from it without the writes that only the other
//! nodes had, only after an operator has confirmed the source and its last log index.

use std::time::{Duration, Instant};

use pontoon_admin_client::Topology;
use pontoon_admin_client::topology::SILENCE;
use pontoon_common::time::stamp;
use pontoon_control::model::{RecoveryOption, Service};
use pontoon_control::planner::ServiceStatus;

use super::backups::Troubles;
use super::provider::Deployment;
use super::{Console, Error};

/// How long what a node says may be on its way.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The disks of nodes with data that answer.
fn disks(observed: &ServiceStatus) -> impl Iterator<Item = RecoveryOption> {
    let nodes = observed.nodes.iter().filter(|n| !n.lost && !n.witness);
    nodes.filter_map(|n| Some(RecoveryOption::disk(n.id, n.last.filter(|l| *l > 0)?)))
}

/// Whether for so long no primary can have written that each node that answers has said since how far its log reaches: those whose
/// disks are gone have ended, and the others are too few to elect one.
pub fn is_quiet(since: &mut Option<Instant>, place: &Deployment) -> bool {
    if place
        .nodes
        .iter()
        .any(|n| (n.lost || n.damaged) && n.running)
    {
        *since = None;
        return false;
    }
    since.get_or_insert_with(Instant::now).elapsed() > SILENCE + REPORT_DELAY_MAX
}

/// The last index of a node's log, while it answers.
pub fn last_of(view: &Topology, id: u64) -> Option<u64> {
    let seen = view.nodes.get(&id).filter(|o| o.answers(Instant::now()))?;
    seen.status.as_ref().map(|s| s.last_log)
}

impl Console {
    /// What a service without a majority of its disks can go on with. Notes in `observed` up to where the log of `cluster`, which it
    /// is, is archived.
    pub(super) async fn left(
        &self,
        id: &str,
        cluster: &str,
        observed: &mut ServiceStatus,
        failures: &mut Troubles,
    ) -> Vec<RecoveryOption> {
        const UNREADABLE: &str = "cannot read the archive";
        let archive = match self.known_backups(id).await {
            // The last part may be a base of a standby that lagged: the log before it reaches further.
            Ok(parts) => {
                failures.news(UNREADABLE, Ok(()));
                let newest = parts.last().map(|b| b.timeline.clone());
                let parts = parts.into_iter();
                let of = parts.filter(|b| Some(&b.timeline) == newest.as_ref());
                of.max_by_key(|b| b.last)
            }
            Err(error) => {
                if let Some(text) = failures.news(UNREADABLE, Err(error)) {
                    tracing::warn!(service = id, "{text}");
                }
                None
            }
        };
        // A timeline before this one says nothing of the log that is left.
        let same = archive.as_ref().filter(|b| b.timeline == cluster);
        observed.archived_to = same.map(|b| b.last);
        let archive = archive.map(|b| RecoveryOption::archive(b.last, b.time_ms));
        disks(observed).chain(archive).collect()
    }

    /// Has a stopped service go on with the disk of `node` alone, whose log ends at `last`; what was done, for people.
    ///
    /// # Errors
    /// When that disk holds something else, or cannot be used; then nothing was decided.
    pub(super) async fn go_on_with(
        &self,
        service: &Service,
        (node, last): (u64, u64),
    ) -> anyhow::Result<String> {
        let done = self.provider.recover(&service.id, node, last).await?;
        self.begin_timeline(&service.id)?;
        let time = match done.time_ms {
            0 => String::new(),
            ms => format!(", {}", stamp(ms)),
        };
        let report = self.rules_report(&service.id);
        let rules = report.map_or_else(String::new, |r| format!("; {}", r.text("that disk")));
        Ok(format!(
            "recovered from the disk of node {node} up to log index {last}{time}; writes that \
             only the other nodes had are lost{rules}"
        ))
    }
}

/// What is left that `confirm` names.
///
/// # Errors
/// Where nothing has to be chosen, or that is none of it.
pub fn chosen<'a>(left: &'a [RecoveryOption], confirm: &str) -> Result<&'a RecoveryOption, Error> {
    if left.is_empty() {
        return Err(Error::Conflict(
            "there is nothing to recover from: the service still has a majority of its disks, or \
             no disk or backup is left"
                .into(),
        ));
    }
    let found = left.iter().find(|l| l.confirm == confirm);
    found.ok_or_else(|| {
        let all: Vec<_> = left.iter().map(|l| l.confirm.as_str()).collect();
        Error::Conflict(format!(
            "{confirm:?} is not a recovery option; the options are {}. Nothing was changed",
            all.join(" and ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use pontoon_control::planner::NodeStatus;

    use super::*;

    #[test]
    fn what_is_left_is_chosen_by_how_far_it_reaches() {
        let node = |id, last, lost, witness| NodeStatus {
            id,
            last,
            lost,
            witness,
            ..NodeStatus::default()
        };
        let observed = ServiceStatus {
            nodes: vec![
                node(1, None, true, false),
                node(2, Some(1234), false, false),
                node(3, Some(1234), false, true),
                node(4, None, false, false),
                node(5, Some(0), false, false),
            ],
            ..ServiceStatus::default()
        };
        let left: Vec<RecoveryOption> = disks(&observed)
            .chain([RecoveryOption::archive(1200, 0)])
            .collect();
        let confirm: Vec<_> = left.iter().map(|l| l.confirm.as_str()).collect();
        assert_eq!(confirm, ["node-2@1234", "archive@1200"]);
        assert_eq!(chosen(&left, "archive@1200").unwrap().node, None);
        let node = chosen(&left, "node-2@1234").unwrap();
        assert_eq!(RecoveryOption::disk_of(&node.confirm), Some((2, 1234)));
        assert_eq!(RecoveryOption::disk_of("newest"), None);
        let later = chosen(&left, "node-2@1233").unwrap_err().to_string();
        assert!(later.contains("node-2@1234 and archive@1200"), "{later}");
        assert!(chosen(&[], "archive@1").is_err());
    }
}
