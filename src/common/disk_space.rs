//! The free-space state of the log's disk, shared with the components that must react to it.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

/// Whether the disk has room for data to grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// It has.
    Ok,
    /// Commands that grow must be refused; deletes, votes and compaction still have room, at the last that of the ballast.
    Low,
    /// The ballast is nearly used up too: nothing that can be refused may be written.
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

/// The space as of the last look.
#[derive(Debug, Default)]
pub struct DiskSpace {
    own: AtomicU8,
    /// At a leader: what a majority has.
    others: AtomicU8,
    room: AtomicU64,
}

impl DiskSpace {
    /// What the last look at this node's disk found.
    pub fn get(&self) -> Space {
        self.own.load(Ordering::Relaxed).into()
    }

    /// What there is for a command: the disks of a majority have to take what it writes. For those that look at each command.
    pub fn for_commands(&self) -> Space {
        let others = self.others.load(Ordering::Relaxed).into();
        self.get().max(others)
    }

    /// Free bytes of this node's disk above the mark below which data may not grow; 0 while they may not.
    pub fn room(&self) -> u64 {
        match self.get() {
            Space::Ok => self.room.load(Ordering::Relaxed),
            _ => 0,
        }
    }

    /// Writes down how much is free above the mark, bytes.
    pub fn set_room(&self, room: u64) {
        self.room.store(room, Ordering::Relaxed);
    }

    /// Writes down what was found.
    pub fn set(&self, space: Space) {
        self.own.store(space as u8, Ordering::Relaxed);
    }

    /// Writes down what the leader's followers said, as far as a majority needs them.
    pub fn set_others(&self, space: Space) {
        self.others.store(space as u8, Ordering::Relaxed);
    }
}
