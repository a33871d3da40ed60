//! Recovery of a service that has permanently lost the disks of a majority of its nodes. Lists the
//! sources that can be recovered from (surviving disks and the archive), and recovers from the
//! chosen one.
//!
//! If a surviving disk may be newer than the archive, either choice can lose writes: the archive
//! may lack the disk's newest writes, and the disk may lack writes that only the lost nodes had.
//! The console therefore waits until a user has confirmed the source and its last log index.

use std::time::{Duration, Instant};

use pontoon_admin_client::topology::SILENCE;
use pontoon_common::time::stamp;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_control::model::{RecoveryOption, Service};
use pontoon_control::planner::ServiceStatus;

use crate::backups::Backups;

/// The maximum time that a node's status report spends in transit.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The recovery options for the surviving disks of responsive data nodes.
fn disks(observed: &ServiceStatus) -> impl Iterator<Item = RecoveryOption> {
    let nodes = observed.nodes.iter().filter(|n| !n.lost && !n.witness);
    nodes.filter_map(|n| Some(RecoveryOption::disk(n.id, n.last.filter(|last| *last > 0)?)))
}

/// Whether the log indexes that the surviving nodes report can no longer change. Once the nodes
/// with lost disks have stopped, the others cannot commit, so it suffices to wait for one more
/// status report from each. `since` tracks when that wait began.
pub fn is_quiet(since: &mut Option<Instant>, deployment: &Deployment) -> bool {
    if deployment
        .nodes
        .iter()
        .any(|n| (n.lost || n.damaged) && n.running)
    {
        *since = None;
        return false;
    }
    since.get_or_insert_with(Instant::now).elapsed() > SILENCE + REPORT_DELAY_MAX
}

impl Backups {
    /// Lists the recovery options of a service that has lost its majority. Also sets
    /// `observed.archived_to` if the newest timeline belongs to the current `cluster`.
    pub async fn recovery_options(
        &self,
        id: &str,
        cluster: &str,
        observed: &mut ServiceStatus,
        failures: &mut TaskFailures,
    ) -> Vec<RecoveryOption> {
        const UNREADABLE: &str = "cannot read the archive";
        // If the archive is too damaged to restore all of its writes, a user must choose.
        if let Some(obstacle) = self.restore_obstacle(id).await {
            let offer = obstacle.offer();
            let archive = offer.map(|point| RecoveryOption::archive(point.index, point.time_ms));
            let options: Vec<_> = disks(observed).chain(archive).collect();
            if !options.is_empty() {
                observed.archived = false;
                observed.archived_to = offer.map(|point| point.index);
                return options;
            }
        }

        let archive = match self.known_backups(id).await {
            // The last file may be a full backup from a lagging standby, so take the highest index
            // instead.
            Ok(files) => {
                failures.record(UNREADABLE, Ok(()));
                let newest = files.last().map(|b| b.timeline.clone());
                let files = files.into_iter();
                let of_newest = files.filter(|b| Some(&b.timeline) == newest.as_ref());
                of_newest.max_by_key(|b| b.last)
            }
            Err(error) => {
                if let Some(text) = failures.record(UNREADABLE, Err(error)) {
                    tracing::warn!(service = id, "{text}");
                }
                None
            }
        };

        // The indexes of an earlier timeline are not comparable with those of the surviving logs.
        let same = archive.as_ref().filter(|b| b.timeline == cluster);
        observed.archived_to = same.map(|b| b.last);
        let archive = archive.map(|b| RecoveryOption::archive(b.last, b.time_ms));
        disks(observed).chain(archive).collect()
    }

    /// Recovers a stopped service from the disk of `node`, whose log ends at `last`. Returns the
    /// text of the event.
    ///
    /// # Errors
    /// Fails if the disk is unusable or its log does not end at `last`.
    pub(crate) async fn recover_from_disk(
        &self,
        service: &Service,
        (node, last): (u64, u64),
    ) -> anyhow::Result<String> {
        let point = self
            .services
            .provider
            .recover(&service.id, node, last)
            .await?;
        self.begin_timeline(&service.id)?;

        let time = match point.time_ms {
            0 => String::new(),
            ms => format!(", {}", stamp(ms)),
        };
        let report = self.rules.report(&service.id);
        let rules = report.map_or_else(String::new, |r| format!("; {}", r.text("that disk")));
        Ok(format!(
            "recovered from the disk of node {node} up to log index {last}{time}; writes that \
             only the other nodes had are lost{rules}"
        ))
    }
}

/// Finds the recovery option that `confirm` selects.
///
/// # Errors
/// Fails if `options` is empty or has no option that matches `confirm`.
pub fn chosen<'a>(
    options: &'a [RecoveryOption],
    confirm: &str,
) -> Result<&'a RecoveryOption, Error> {
    if options.is_empty() {
        return Err(Error::Conflict(
            "there is nothing to recover from: the service still has a majority of its disks, or \
             no disk or backup is left"
                .into(),
        ));
    }

    let found = options.iter().find(|option| option.confirm == confirm);
    found.ok_or_else(|| {
        let all: Vec<_> = options
            .iter()
            .map(|option| option.confirm.as_str())
            .collect();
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
    fn an_option_is_confirmed_by_its_source_and_last_index() {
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

        let options: Vec<RecoveryOption> = disks(&observed)
            .chain([RecoveryOption::archive(1200, 0)])
            .collect();
        let confirm: Vec<_> = options
            .iter()
            .map(|option| option.confirm.as_str())
            .collect();
        assert_eq!(confirm, ["node-2@1234", "archive@1200"]);
        assert_eq!(chosen(&options, "archive@1200").unwrap().node, None);
        let node = chosen(&options, "node-2@1234").unwrap();
        assert_eq!(RecoveryOption::disk_of(&node.confirm), Some((2, 1234)));
        assert_eq!(RecoveryOption::disk_of("newest"), None);

        let later = chosen(&options, "node-2@1233").unwrap_err().to_string();
        assert!(later.contains("node-2@1234 and archive@1200"), "{later}");
        assert!(chosen(&[], "archive@1").is_err());
    }
}
