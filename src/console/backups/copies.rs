//! Continues the backups of a service whose supervisor has replaced its data with a copy from
//! another region. Like a restore in place, that ends one timeline and starts another.
//!
//! Invariant: the supervisor's own archive of the replaced data is deleted only after the service's
//! backup store has all of that data.

use std::io::ErrorKind;

use anyhow::Context;

use pontoon_supervisor::region::{UNREPLICATED_ID, UNREPLICATED_KEY, UNREPLICATED_STORE};
use pontoon_supervisor::{archive_key, replaced, shards};

use crate::backups::Backups;

impl Backups {
    /// Records that a copy has replaced the timeline `replaced`, and makes a full backup due. All
    /// shards of a service must get the same `at_ms`.
    pub fn record_copy(&self, id: &str, replaced: &str, at_ms: i64) -> anyhow::Result<()> {
        self.record_replacement(id, replaced, at_ms)?;
        self.begin_timeline(id)
    }

    /// The timeline that the supervisor has archived because it may hold unreplicated writes.
    pub fn superseded_timeline(&self, id: &str) -> Option<String> {
        let path = self.cluster_dir(id).ok()?.join(UNREPLICATED_ID);
        std::fs::read_to_string(path).ok()
    }

    /// Deletes the supervisor's archive, if it is no longer needed.
    pub(crate) async fn remove_supervisor_archive(&self, id: &str) -> anyhow::Result<()> {
        let Some(timeline) = self.superseded_timeline(id) else {
            return Ok(());
        };
        let dir = self.cluster_dir(id)?;
        let pairs = &self.services.pairs;

        let is_reported = pairs
            .unreplicated(id)?
            .is_some_and(|u| u.timeline == timeline);
        let is_recorded = self.store.timelines(id)?.iter().any(|t| t.0 == timeline);
        let has_own_writes = |old: &replaced::ReplacedCluster| !old.unarchived_nodes().is_empty();
        let mut is_complete = true;
        for shard in shards::dirs(&dir)? {
            is_complete &= !replaced::list(&shard)?.iter().any(has_own_writes);
        }
        // The supervisor may be adding to its archive.
        let is_in_use = pairs.get(id)?.is_some_and(|pair| pair.needs_copy);
        if !is_reported || !is_recorded || !is_complete || is_in_use {
            return Ok(());
        }

        // Delete the file with the ID last, so that an interrupted deletion is repeated.
        let results = [
            tokio::fs::remove_dir_all(dir.join(UNREPLICATED_STORE)).await,
            tokio::fs::remove_file(dir.join(UNREPLICATED_KEY)).await,
            tokio::fs::remove_dir_all(dir.join(archive_key::DATA_KEY_DIR)).await,
        ];
        let mut errors = results.into_iter().filter_map(Result::err);
        let removed = match errors.find(|error| error.kind() != ErrorKind::NotFound) {
            Some(error) => Err(error),
            None => tokio::fs::remove_file(dir.join(UNREPLICATED_ID)).await,
        };
        removed.context("cannot delete the supervisor's archive of the replaced data")
    }
}
