//! The store's position: the last log entry whose changes the store holds, and the state that a
//! node needs to resume applying the log after that entry.
//!
//! Invariant: a position is written to the same file as the rows that it describes, so both reach
//! the disk together or not at all. Its encoding starts with a version byte.

use bytes::Bytes;

/// The version byte of the encoding below.
const VERSION: u8 = 1;
/// The size of the fixed fields: the version byte, five numbers and the digest.
const FIXED_LEN: usize = 1 + 5 * 8 + 16;

/// The last applied entry, and the replicated state that is not stored in rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Position {
    /// Raft index of the last applied entry.
    pub index: u64,
    /// Raft term of the last applied entry.
    pub term: u64,
    /// The current epoch as of the last applied entry.
    pub epoch: u64,
    /// Sequence number of the last batch applied in `epoch`.
    pub sequence: u64,
    /// The cluster time as of the last applied entry, in Unix milliseconds.
    pub service_time_ms: u64,
    /// The digest of the data set as of the last applied entry.
    pub digest: u128,
    /// The last applied Raft membership and its log id, encoded by the caller.
    pub membership: Bytes,
    /// Other replicated state, such as the hash seed and the cluster version, encoded by the
    /// caller.
    pub extra: Bytes,
}

impl Position {
    /// Encodes the position for storage.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FIXED_LEN + 8 + self.membership.len() + self.extra.len());
        out.push(VERSION);
        for number in [
            self.index,
            self.term,
            self.epoch,
            self.sequence,
            self.service_time_ms,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.digest.to_le_bytes());

        for part in [&self.membership, &self.extra] {
            let length = u32::try_from(part.len()).expect("a membership is shorter than 4 GiB");
            out.extend_from_slice(&length.to_le_bytes());
            out.extend_from_slice(part);
        }
        out
    }
}

/// Why some bytes are not an encoded [`Position`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the position record is empty")]
    Empty,
    #[error("the position record has version {0}, but this binary reads version {VERSION}")]
    Version(u8),
    #[error("the position record is truncated at {0} bytes")]
    Truncated(usize),
    #[error("the position record has {0} trailing bytes")]
    TrailingBytes(usize),
}

impl TryFrom<&[u8]> for Position {
    type Error = DecodeError;

    /// Reads what [`Position::encode`] wrote.
    fn try_from(bytes: &[u8]) -> Result<Self, DecodeError> {
        match bytes.first() {
            Some(&VERSION) => {}
            Some(&other) => return Err(DecodeError::Version(other)),
            None => return Err(DecodeError::Empty),
        }

        let mut rest = &bytes[1..];
        let mut take = |count: usize| -> Result<&[u8], DecodeError> {
            let split = rest.split_at_checked(count);
            let (head, tail) = split.ok_or(DecodeError::Truncated(bytes.len()))?;
            rest = tail;
            Ok(head)
        };

        let mut numbers = [0u64; 5];
        for number in &mut numbers {
            *number = u64::from_le_bytes(array(take(8)?));
        }
        let digest = u128::from_le_bytes(array(take(16)?));
        let mut parts = [Bytes::new(), Bytes::new()];
        for part in &mut parts {
            let length = u32::from_le_bytes(array(take(4)?)) as usize;
            *part = Bytes::copy_from_slice(take(length)?);
        }
        if !rest.is_empty() {
            return Err(DecodeError::TrailingBytes(rest.len()));
        }

        let [index, term, epoch, sequence, service_time_ms] = numbers;
        let [membership, extra] = parts;
        Ok(Self {
            index,
            term,
            epoch,
            sequence,
            service_time_ms,
            digest,
            membership,
            extra,
        })
    }
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(bytes);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_round_trip_and_invalid_encodings_are_rejected() {
        let position = Position {
            index: 7,
            term: u64::MAX,
            epoch: 3,
            sequence: 4,
            service_time_ms: 5,
            digest: u128::MAX - 6,
            membership: Bytes::from_static(b"members"),
            extra: Bytes::from_static(b"x"),
        };
        let bytes = position.encode();
        assert_eq!(Position::try_from(&bytes[..]), Ok(position));

        for cut in 0..bytes.len() {
            assert!(Position::try_from(&bytes[..cut]).is_err(), "cut at {cut}");
        }

        let mut long = bytes.clone();
        long.push(0);
        assert!(Position::try_from(&long[..]).is_err());

        let mut newer = bytes;
        newer[0] = 2;
        assert!(
            Position::try_from(&newer[..])
                .unwrap_err()
                .to_string()
                .contains("version 2")
        );
    }
}
