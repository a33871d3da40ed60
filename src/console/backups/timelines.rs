//! Describes a service's timelines to [`History`], which chooses the one that a restore or a fork
//! reads.
//!
//! Invariant: an archive is read only if no newer timeline has the requested point, so a corrupt
//! old archive does not block a restore from a newer one.

use serde::{Deserialize, Serialize};

use pontoon_backup::chain;
use pontoon_backup::history::{History, Timeline};
use pontoon_backup::target::{Target, out_of_range};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreChoice, RestoreTarget};

use crate::backups::Backups;

/// The per-service setting that stores when a restore or recovery last started a new timeline.
pub(crate) const RESTORED: &str = "restored";
/// The per-service setting that stores the [`Origin`].
const ORIGIN: &str = "origin";

/// The restore that created a service's cluster.
#[derive(Serialize, Deserialize)]
struct Origin {
    cluster: String,
    from_timeline: String,
    index: u64,
    shift_expiry: bool,
}

/// The archive and the point that a restore or fork reads.
pub struct Source {
    /// The timeline's cluster ID, and the number of the newest manifest that it must have.
    pub timeline: (String, u64),
    pub target: RestoreTarget,
    /// The last log index in the timeline.
    pub end: u64,
}

impl Backups {
    /// Finds the timeline that holds the chosen point, and checks that its manifests reach it.
    pub async fn timeline(&self, id: &str, choice: &RestoreChoice) -> Result<Source, Error> {
        let mut recorded = self.store.timelines(id)?;
        recorded.retain(|(name, _)| choice.timeline.as_ref().is_none_or(|wanted| wanted == name));

        // If the service's directory is gone, nothing has replaced its newest timeline.
        let current = choice
            .timeline
            .clone()
            .or_else(|| self.services.cluster_of(id));
        let current = current.or_else(|| Some(recorded.first()?.0.clone()));
        let origin = self.store.json::<Origin>(&format!("{ORIGIN}/{id}"))?;
        let origin = origin.filter(|origin| Some(&origin.cluster) == current.as_ref());
        let mut history = History {
            current: current.unwrap_or_default(),
            origin: origin
                .as_ref()
                .map(|o| (o.from_timeline.clone(), Target::Index(o.index))),
            // The plan was checked when the restore was requested.
            point_in_time: true,
            ..History::default()
        };

        let wanted = Target::from(&choice.target.moment);
        for (cluster, seen) in recorded {
            let inventory = self.remains(id, &cluster, seen).await?;
            let coverage = inventory.coverage();

            // A cluster that was recovered from a disk has no recorded origin, so use the newest
            // archive that has a full backup.
            if coverage.is_some() && history.origin.is_none() {
                history.origin = Some((cluster.clone(), Target::Newest));
            }
            let timeline = Timeline {
                until_ms: self.current_until_ms(id, &cluster, &history.current)?,
                cluster: cluster.clone(),
                coverage,
                ..Timeline::default()
            };
            history.timelines.insert(0, timeline);

            // The newer timelines did not have the point, so only this one can be chosen.
            let Some((_, point)) = history.choose(wanted) else {
                if inventory.may_have_lost(wanted) {
                    // Fail instead of trying an older timeline, which has different data at the
                    // same point.
                    chain::check(&inventory, wanted)?;
                }
                continue;
            };
            chain::check(&inventory, point)?;

            let mut target = choice.target.clone();
            if let Some(origin) = origin.filter(|_| point != wanted) {
                target.moment = PointInTime::Index(origin.index);
                target.shift_expiry |= origin.shift_expiry;
            }
            return Ok(Source {
                // After a rollback, the check above accepts only a point that does not depend on
                // the missing manifests.
                timeline: (cluster, inventory.newest),
                target,
                end: coverage.map_or(0, |range| range.to_index),
            });
        }

        Err(Error::Conflict(match history.window() {
            Some(window) => out_of_range(window),
            None => "the service has no backups yet".into(),
        }))
    }

    /// The time until which `cluster` held the service's data.
    pub(crate) fn current_until_ms(
        &self,
        id: &str,
        cluster: &str,
        current: &str,
    ) -> anyhow::Result<u64> {
        if cluster == current {
            return Ok(u64::MAX);
        }

        // Earlier releases recorded only the last restore.
        let restored_ms = self.store.setting(&format!("{RESTORED}/{id}"))?;
        let restored_ms = restored_ms.and_then(|text| text.parse().ok());
        let replaced_ms = self.replaced_ms(id, cluster)?.or(restored_ms);
        Ok(replaced_ms.unwrap_or(u64::MAX))
    }

    /// Records that the service's cluster was restored from `source` up to the log index `index`.
    /// Until the cluster has a backup of its own, that is its latest restorable state.
    pub(crate) fn record_origin(
        &self,
        id: &str,
        source: &Source,
        index: u64,
    ) -> anyhow::Result<()> {
        let origin = Origin {
            cluster: self.services.cluster_of(id).unwrap_or_default(),
            from_timeline: source.timeline.0.clone(),
            index,
            shift_expiry: source.target.shift_expiry,
        };
        self.store.set_json(&format!("{ORIGIN}/{id}"), &origin)
    }
}
