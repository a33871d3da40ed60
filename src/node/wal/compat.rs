//! Items that exist only because a past release exported them. Product code must not use them.

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;

use pontoon_common::forward;

use crate::{Done, Entry, Error, Id, Options, Space, Stats};

/// The released form of [`crate::Log`].
#[derive(Clone)]
pub struct Log(crate::Log);

pub fn to_current(log: &Log) -> crate::Log {
    log.0.clone()
}

pub fn to_released(log: crate::Log) -> Log {
    Log(log)
}

impl Log {
    pub fn open(dir: impl Into<PathBuf>, options: Options) -> Result<Log, Error> {
        crate::Log::open(dir, options).map(Log)
    }

    fn current(&self) -> &crate::Log {
        &self.0
    }

    forward! {
        fn append(&self, entries: Vec<Entry>, done: Done) -> Result<(), Error>;
        fn bounds(&self) -> (Option<Id>, Option<Id>);
        fn close(&self);
        fn committed(&self) -> Option<Id>;
        fn entry_len(&self) -> usize;
        fn first_index(&self) -> Option<u64>;
        fn flush(&self, done: Done) -> Result<(), Error>;
        fn free_above_mark(&self) -> u64;
        fn last(&self) -> Option<Id>;
        fn last_of_terms(&self, range: Range<u64>) -> Vec<Id>;
        fn purge(&self, id: Id) -> Result<(), Error>;
        fn purged(&self) -> Option<Id>;
        fn read(&self, range: Range<u64>, max: usize) -> Result<Vec<Entry>, Error>;
        fn read_memory(&self, range: Range<u64>, max: usize) -> Option<Vec<Entry>>;
        fn save_committed(&self, id: Option<Id>) -> Result<(), Error>;
        fn save_vote(&self, vote: Bytes, done: Done) -> Result<(), Error>;
        fn scrub(&self) -> Result<u64, Error>;
        fn space(&self) -> Space;
        fn stats(&self) -> Stats;
        fn supersede(&self, committed: Id) -> Result<bool, Error>;
        fn truncate(&self, index: u64) -> Result<(), Error>;
        fn vote(&self) -> Option<Bytes>;
    }

    pub fn note_others_space(&self, space: Space) {
        self.0.set_follower_space(space)
    }

    pub async fn room(&self) {
        self.0.wait_for_room().await
    }

    pub fn spare(&self) -> u64 {
        self.0.spare_bytes()
    }
}
