//! The truth about one timeline: every write, every file that was stored, and what happened to it.
//! It uses none of the code under test.

use std::collections::BTreeSet;

/// One log entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Write {
    pub value: u64,
    pub time_ms: u64,
    /// The data after this entry.
    pub data: u64,
}

/// The data after writing `value`. It depends on every write and on their order.
pub(super) fn apply(data: u64, value: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&value.to_be_bytes(), data)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Health {
    #[default]
    Intact,
    Corrupt,
    Deleted,
}

#[derive(Debug, Clone, Default)]
pub(super) struct File {
    pub number: u64,
    pub name: String,
    pub is_full: bool,
    pub first: u64,
    pub last: u64,
    pub content: Health,
    pub manifest: Health,
    /// A full backup that is authentic, but whose data does not match its digest.
    pub is_wrong: bool,
    pub is_verified: bool,
}

impl File {
    pub(super) fn is_intact(&self) -> bool {
        self.content == Health::Intact && self.manifest == Health::Intact && !self.is_wrong
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Truth {
    /// The log from index 0, including the entries that were inherited from another timeline.
    pub writes: Vec<Write>,
    /// Oldest first.
    pub files: Vec<File>,
    pub started_ms: u64,
    pub replaced_ms: Option<u64>,
}

impl Truth {
    pub(super) fn head(&self) -> u64 {
        self.writes.len() as u64 - 1
    }

    pub(super) fn at(&self, index: u64) -> Write {
        self.writes[index as usize]
    }

    /// The files from the oldest manifest on. What is missing before that looks pruned to anyone.
    fn retained(&self) -> impl Iterator<Item = &File> {
        let files = self.files.iter();
        files.skip_while(|file| file.manifest == Health::Deleted)
    }

    /// The last archived log index.
    pub(super) fn end(&self) -> Option<u64> {
        self.retained().map(|file| file.last).max()
    }

    /// Whether a reader can be sure of [`Truth::end`]: no manifest after the newest log is lost.
    pub(super) fn is_end_evident(&self) -> bool {
        let newest_first = self.files.iter().rev();
        let mut decisive = newest_first.filter(|f| !f.is_full || f.manifest != Health::Intact);
        decisive.next().is_none_or(|f| f.manifest == Health::Intact)
    }

    /// The log entries that an intact log file holds.
    fn logged(&self) -> BTreeSet<u64> {
        let logs = self.files.iter().filter(|f| !f.is_full && f.is_intact());
        logs.flat_map(|log| log.first..=log.last).collect()
    }

    /// Every log index that an intact full backup and the intact log after it lead to.
    pub(super) fn restorable(&self) -> BTreeSet<u64> {
        let logged = self.logged();
        let mut indexes = BTreeSet::new();
        for base in self.files.iter().filter(|f| f.is_full && f.is_intact()) {
            indexes.insert(base.last);
            indexes.extend((base.last + 1..).take_while(|index| logged.contains(index)));
        }
        indexes
    }

    /// The last archived entry at which cluster time was set back, or 0.
    pub(super) fn last_step_back(&self) -> u64 {
        let is_step = |index: &u64| self.at(*index).time_ms < self.at(index - 1).time_ms;
        let archived = self.files.iter().map(|file| file.last).max();
        (1..=archived.unwrap_or(0)).rfind(is_step).unwrap_or(0)
    }

    /// The last archived entry that is stamped `ms` or earlier.
    pub(super) fn index_at(&self, ms: u64) -> Option<u64> {
        (0..=self.end()?).rfind(|index| self.at(*index).time_ms <= ms)
    }

    /// Whether the manifests show that `ms` comes after the last step back of cluster time.
    pub(super) fn is_unambiguous(&self, ms: u64) -> bool {
        let step = self.last_step_back();
        let mut readable = self.files.iter().filter(|f| f.manifest == Health::Intact);
        step == 0 || readable.any(|file| file.last >= step && self.at(file.last).time_ms <= ms)
    }

    /// Whether the archive proves that a restore to a time or to the end stops at `index`.
    pub(super) fn shows_stop_at(&self, index: u64) -> bool {
        self.logged().contains(&(index + 1)) || Some(index) == self.end() && self.is_end_evident()
    }

    /// The newest full backup that passed a verification and is still intact.
    pub(super) fn newest_good_backup(&self) -> Option<&File> {
        let good = self.files.iter().filter(|f| f.is_verified && f.is_intact());
        good.max_by_key(|file| (file.last, file.number))
    }
}
