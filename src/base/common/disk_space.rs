//! The free-space state of the log's disk, shared with the components that must react to it.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

/// Whether the disk has room for data to grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// There is enough free space.
    Ok,
    /// Commands that add data are refused. Deletes, votes and compaction can continue, if necessary
    /// in the space reserved by the ballast file.
    Low,
    /// The space reserved by the ballast file is nearly used up too. All writes that can be refused
    /// are refused, including deletes.
    Full,
}

impl From<u8> for Space {
    fn from(number: u8) -> Space {
        match number {
            0 => Space::Ok,
            1 => Space::Low,
            _ => Space::Full,
        }
    }
}

/// The result of the latest check of free space.
#[derive(Debug, Default)]
pub struct DiskSpace {
    local: AtomicU8,
    /// On the leader, the disk state of the followers that are needed for a quorum.
    followers: AtomicU8,
    room: AtomicU64,
}

impl DiskSpace {
    /// The state of this node's disk.
    pub fn get(&self) -> Space {
        self.local.load(Ordering::Relaxed).into()
    }

    /// Returns the disk state that decides whether a command may write. It is the worse of this
    /// node's state and that of the followers needed for a quorum, because a write must fit on a
    /// majority of disks.
    pub fn for_commands(&self) -> Space {
        let followers = self.followers.load(Ordering::Relaxed).into();
        self.get().max(followers)
    }

    /// The free bytes on this node's disk above the low-space threshold. 0 unless the state is
    /// `Ok`.
    pub fn room(&self) -> u64 {
        match self.get() {
            Space::Ok => self.room.load(Ordering::Relaxed),
            _ => 0,
        }
    }

    /// Records the free bytes above the low-space threshold.
    pub fn set_room(&self, room: u64) {
        self.room.store(room, Ordering::Relaxed);
    }

    /// Records the state of this node's disk.
    pub fn set(&self, space: Space) {
        self.local.store(space as u8, Ordering::Relaxed);
    }

    /// On a leader, records the disk state of the followers that it needs for a majority.
    pub fn set_others(&self, space: Space) {
        self.followers.store(space as u8, Ordering::Relaxed);
    }
}
