//! What verification and pruning need from a host: its record, and access to its archives.

use tokio::sync::Semaphore;

use pontoon_backup::history::History;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::retention::{self, Anchor, Period};
use pontoon_backup::{Error, Repository};

use super::Record;

/// What an event is about. Each host maps this to the kinds or reasons that it has released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Verified,
    Pruned,
}

/// A cluster's timelines and its retention period, as they were at one time.
pub struct Retention<T, E> {
    pub days: u32,
    pub period: Period,
    pub history: History,
    /// The location of each timeline in `history`.
    pub timelines: Vec<T>,
    /// Why a timeline could not be described. `history` must protect it from deletion.
    pub unreadable: Option<E>,
}

/// The host of one cluster's backups. Every call can be repeated.
pub trait Platform: Sized {
    type Error: From<Error>;
    type Timeline;
    type Archive: Archive;
    type Guard;

    fn record(&self) -> Result<Record, Self::Error>;

    /// Changes the record. [`Record::last`] is not saved, because only backups change it. Unless
    /// the save is atomic, [`Record::is_prune_due`] must be saved first.
    async fn change(&self, change: impl Fn(&mut Record)) -> Result<(), Self::Error>;

    async fn report(&self, event: Event, text: String);

    /// Limits the concurrent calls of [`Platform::load`] for all clusters.
    fn loaders(&self) -> &Semaphore;

    /// Loads the unverified full backup `name` in another process, which checks it. Returns its log
    /// index and its number of keys, or `None` if the record no longer has that backup.
    async fn load(&self, name: &str) -> Result<Option<(u64, u64)>, Self::Error>;

    async fn retention(&self) -> Result<RetentionOf<Self>, Self::Error>;

    /// Opens a timeline's archive. Returns `None` if the cluster may not change it.
    async fn open(&self, timeline: &Self::Timeline) -> Result<Option<Self::Archive>, Self::Error>;

    /// Keeps backups away from the archives. Returns `None` if a restore or a fork may be reading
    /// them, or if `retention` no longer applies.
    async fn lock(&self, retention: &RetentionOf<Self>)
    -> Result<Option<Self::Guard>, Self::Error>;

    /// Reports the damage that is known in an archive, if any.
    async fn report_damage(&self, archive: &Self::Archive) -> Result<(), Self::Error>;

    /// Records the files that remain in an archive, for a host that lists them in its record.
    async fn record_files(
        &self,
        _timeline: &Self::Timeline,
        _archive: &Self::Archive,
    ) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Records that the timeline at the position `at` has expired, so that no restore chooses it.
    async fn expire(&self, retention: &RetentionOf<Self>, at: usize) -> Result<(), Self::Error>;

    /// Deletes the archives of expired timelines, for a host that has no other task for that.
    async fn clean_up(&self, _period: Period) -> Result<(), Self::Error> {
        Ok(())
    }
}

pub type RetentionOf<P> = Retention<<P as Platform>::Timeline, <P as Platform>::Error>;

/// The functions of [`retention`] on one archive, which the crash test replaces.
pub trait Archive {
    type Anchor;

    async fn is_secured(&mut self) -> Result<bool, Error>;

    async fn find_anchor(&mut self, period: Period) -> Result<Option<Self::Anchor>, Error>;

    /// Returns the number of backup files that were deleted.
    async fn delete_before(&mut self, anchor: Option<Self::Anchor>) -> Result<usize, Error>;
}

/// An archive in a backup store.
pub struct OpenArchive {
    pub repository: Repository,
    pub inventory: Inventory,
}

impl Archive for OpenArchive {
    type Anchor = Anchor;

    async fn is_secured(&mut self) -> Result<bool, Error> {
        retention::is_secured(&self.repository, &mut self.inventory).await
    }

    async fn find_anchor(&mut self, period: Period) -> Result<Option<Anchor>, Error> {
        retention::find_anchor(&self.repository, &mut self.inventory, period).await
    }

    async fn delete_before(&mut self, anchor: Option<Anchor>) -> Result<usize, Error> {
        // Backups may have added files while the anchor was read.
        let current = Inventory::read(&self.repository, self.inventory.newest).await?;
        let deleted = retention::prune(&self.repository, &current, anchor).await?;
        self.inventory = Inventory::read(&self.repository, current.newest).await?;
        Ok(deleted)
    }
}
