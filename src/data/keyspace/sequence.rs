//! Decides which batches in the log are applied. Every node uses the same check during replication,
//! when it replays the log at a restart, and in a restore.
//!
//! A batch is applied only if it belongs to the current epoch and has the next sequence number. All
//! nodes skip any other batch, such as one that a former primary appended after its epoch had
//! ended, or one whose predecessor is missing.

use crate::mutation::Header;

/// Tracks the current epoch and the last applied batch, which determine the batch that must come
/// next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sequence {
    /// The current epoch; 0 before the first.
    pub epoch: u64,
    /// The number of the last batch that took effect in the epoch.
    pub number: u64,
    /// The cluster time in milliseconds since 1970. Only an operator's correction decreases it.
    pub time_ms: u64,
}

impl Sequence {
    /// Starts an epoch.
    pub fn open(&mut self, epoch: u64, time_ms: u64) {
        self.epoch = epoch;
        self.number = 0;
        self.time_ms = self.time_ms.max(time_ms);
    }

    /// Whether the batch with this header must be applied: it is in the current epoch and has the
    /// next sequence number. Call [`Sequence::advance`] after applying the whole batch.
    pub fn accepts(&self, header: &Header) -> bool {
        header.epoch == self.epoch && header.sequence == self.number + 1
    }

    /// Records that a batch took effect.
    pub fn advance(&mut self, header: &Header) {
        self.number = header.sequence;
        self.time_ms = self.time_ms.max(header.time_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(epoch: u64, sequence: u64) -> Header {
        Header {
            epoch,
            sequence,
            time_ms: 100 * sequence,
            part: 0,
            more: false,
            cut: false,
            digest: 0,
        }
    }

    #[test]
    fn accepts_only_the_next_batch_of_the_current_epoch() {
        let mut sequence = Sequence::default();
        assert!(!sequence.accepts(&header(1, 1)), "no epoch is open");

        sequence.open(7, 50);
        assert!(sequence.accepts(&header(7, 1)));
        sequence.advance(&header(7, 1));
        assert!(
            !sequence.accepts(&header(7, 1)),
            "a batch that was applied already"
        );
        assert!(!sequence.accepts(&header(7, 3)), "a gap");
        assert!(!sequence.accepts(&header(6, 2)), "an older epoch");

        sequence.open(8, 10);
        assert_eq!(sequence.time_ms, 100, "cluster time never decreases");
        assert!(!sequence.accepts(&header(7, 2)), "the epoch that ended");
        assert!(sequence.accepts(&header(8, 1)));
    }
}
