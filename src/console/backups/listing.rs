//! Lists the backups of a service's timelines.
//!
//! Invariant: a replaced timeline that cannot be opened does not hide the others. If the newest one
//! cannot be opened, only a [`Listing`] has the others, so that no caller takes an older state for
//! the latest one.

use std::sync::Arc;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_common::time::stamp;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Backup;
use pontoon_control::shards::split;

use crate::backups::Backups;

/// A timeline whose archive is missing, or has another master key.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct UnreadableTimeline {
    /// The name of the timeline.
    pub timeline: String,
    /// True if no later timeline has backups.
    pub newest: bool,
    /// Which backups are affected and why, in words.
    pub description: String,
}

/// The backups of a service that can be read, and the timelines that cannot.
#[derive(Default)]
pub struct Listing {
    /// Oldest first.
    pub files: Vec<Backup>,
    pub unreadable: Vec<UnreadableTimeline>,
}

impl Listing {
    /// Returns the files, unless those of the newest timeline are missing from them.
    fn up_to_date(self) -> Result<Vec<Backup>, Error> {
        match self.unreadable.into_iter().find(|timeline| timeline.newest) {
            Some(timeline) => Err(Error::Conflict(timeline.description)),
            None => Ok(self.files),
        }
    }
}

/// Whether a listing may use the manifests that were read before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cache {
    Use,
    Bypass,
}

impl Backups {
    /// Lists a service's backup files, oldest first, after validating their manifests.
    ///
    /// # Errors
    /// Fails if the newest archive cannot be opened, or any was rolled back. A damaged manifest is
    /// left out.
    pub async fn list(&self, id: &str) -> Result<Vec<Backup>, Error> {
        self.backups_in(id, None).await
    }

    /// Like [`Backups::list`], but if `only` names a timeline, reads just that one, so that a
    /// corrupt archive of another timeline causes no error.
    pub(crate) async fn backups_in(
        &self,
        id: &str,
        only: Option<&str>,
    ) -> Result<Vec<Backup>, Error> {
        let listing = self.read_timelines(id, only, Cache::Bypass).await?;
        match listing.unreadable.first() {
            Some(named) if only.is_some() => Err(Error::Conflict(named.description.clone())),
            _ => listing.up_to_date(),
        }
    }

    /// Lists a service's backup files for display. Uses the cached manifests unless files have been
    /// added, so it may miss tampering. That is detected by the next backup, or when all manifests
    /// are read again after the daily pruning.
    pub async fn listing(&self, id: &str) -> Result<Listing, Error> {
        self.read_timelines(id, None, Cache::Use).await
    }

    /// The files of [`Backups::listing`]. Fails if the newest archive cannot be opened.
    pub async fn known_backups(&self, id: &str) -> Result<Vec<Backup>, Error> {
        self.listing(id).await?.up_to_date()
    }

    async fn read_timelines(
        &self,
        id: &str,
        only: Option<&str>,
        cache: Cache,
    ) -> Result<Listing, Error> {
        let mut listing = Listing::default();
        if let Some(remote) = self.services.remotes.of(id) {
            listing.files = remote.backups()?;
            return Ok(listing);
        }

        for (age, (cluster, seen)) in self.store.timelines(id)?.into_iter().enumerate().rev() {
            if only.is_some_and(|timeline| timeline != cluster) {
                continue;
            }

            let cached = self.cached_inventory(&cluster, seen);
            let inventory = match cached.filter(|_| cache == Cache::Use) {
                Some(cached) => Ok(cached),
                None => self.inventory(id, &cluster, seen).await.map(Arc::new),
            };
            match inventory {
                Ok(inventory) => {
                    let files = inventory.manifests.iter().map(Backup::from);
                    listing.files.extend(files);
                }
                Err(Error::Conflict(cause)) => listing.unreadable.push(UnreadableTimeline {
                    description: self.describe_unreadable(id, &cluster, &cause)?,
                    timeline: cluster,
                    newest: age == 0,
                }),
                Err(error) => return Err(error),
            }
        }
        Ok(listing)
    }

    fn describe_unreadable(&self, id: &str, cluster: &str, cause: &str) -> Result<String, Error> {
        let mut text = match self.replaced_ms(id, cluster)? {
            Some(ms) => format!("the backups from before the restore of {}", stamp(ms)),
            None => "the backups".into(),
        };
        text += &format!(" in timeline {cluster}");
        if let (_, number @ 1..) = split(id) {
            text += &format!(" of shard {number}");
        }
        Ok(format!("{text} cannot be opened: {cause}"))
    }
}
