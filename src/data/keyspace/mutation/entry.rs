//! The encoding of a log entry's payload. An entry starts an epoch, holds a batch of mutations or,
//! after a restore, delays the keys' expiry times.
//!
//! The first byte is the encoding's version. Whether a batch is applied or skipped is decided from
//! its header (see `keyspace::Sequence`), so all nodes reach the same decision.

use super::codec::{Error as CodecError, get_u64, put_u64};

const VERSION: u8 = 1;
const KIND_OPEN: u8 = 1;
const KIND_BATCH: u8 = 2;
const KIND_SHIFT: u8 = 3;
const FLAG_MORE: u8 = 1;
const FLAG_CUT: u8 = 2;

/// An error in decoding a log entry.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("unknown log entry version {0} or kind {1}; this node supports version 1: upgrade it")]
    Unknown(u8, u8),
    #[error("the log entry is truncated or malformed: {0}")]
    Malformed(#[from] CodecError),
}

/// The header that precedes a batch's mutations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The epoch in which the batch was executed.
    pub epoch: u64,
    /// The batch's number within the epoch. Numbers start at 1 and have no gaps.
    pub sequence: u64,
    /// The cluster time of the batch, in milliseconds since 1970.
    pub time_ms: u64,
    /// A large batch is split into several log entries (parts). This is the zero-based number of
    /// this part, used to detect a missing one.
    pub part: u64,
    /// Whether more parts of the same batch follow. The batch takes effect only with its last part.
    pub more: bool,
    /// This part ends in the middle of a mutation, which continues in the next part.
    pub cut: bool,
    /// The leader's digest of the data set after the batch. It is 0 if `more` is set.
    pub digest: u128,
}

/// A decoded entry, borrowing its mutations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A leader starts an epoch. The data set adopts `seed` as its hash seed if it has none.
    Open {
        epoch: u64,
        time_ms: u64,
        seed: [u64; 2],
    },
    /// The encoded mutations of a batch; see `codec::Reader`. An empty batch only advances the
    /// cluster time.
    Batch(Header, &'a [u8]),
    /// Delays expiry times by `by_ms` after a restore. The entry belongs to no epoch and follows
    /// all restored entries. Keys are divided by hash into `of` slices, and the entry applies to
    /// the one numbered `slice`.
    Shift { by_ms: u64, slice: u64, of: u64 },
}

/// Encodes the entry that opens an epoch.
pub fn encode_open(epoch: u64, time_ms: u64, seed: [u64; 2]) -> Vec<u8> {
    let mut buf = vec![VERSION, KIND_OPEN];
    for n in [epoch, time_ms, seed[0], seed[1]] {
        put_u64(&mut buf, n);
    }
    buf
}

/// Encodes an [`Entry::Shift`], which delays the expiry times of a subset of the keys.
pub fn encode_shift(by_ms: u64, slice: u64, of: u64) -> Vec<u8> {
    let mut buf = vec![VERSION, KIND_SHIFT];
    for n in [by_ms, slice, of] {
        put_u64(&mut buf, n);
    }
    buf
}

/// Encodes a batch, or a part of one.
pub fn encode_batch(header: &Header, mutations: &[u8]) -> Vec<u8> {
    let mut buf = Vec::with_capacity(mutations.len() + 48);
    let flags = u8::from(header.more) * FLAG_MORE + u8::from(header.cut) * FLAG_CUT;
    buf.extend_from_slice(&[VERSION, KIND_BATCH, flags]);
    for n in [header.epoch, header.sequence, header.time_ms, header.part] {
        put_u64(&mut buf, n);
    }
    buf.extend_from_slice(&header.digest.to_be_bytes());
    buf.extend_from_slice(mutations);
    buf
}

/// The cluster time of an encoded entry in Unix milliseconds, if it has one.
pub fn time_in(bytes: &[u8]) -> Result<Option<u64>, Error> {
    Ok(match decode(bytes)? {
        Entry::Open { time_ms, .. } => Some(time_ms),
        Entry::Batch(header, _) => Some(header.time_ms),
        Entry::Shift { .. } => None,
    })
}

/// Decodes an entry's header. Its mutations stay encoded.
pub fn decode(bytes: &[u8]) -> Result<Entry<'_>, Error> {
    let (&[version, kind], mut rest) = bytes.split_first_chunk::<2>().ok_or(CodecError::Short)?;
    match (version, kind) {
        (VERSION, KIND_OPEN) => Ok(Entry::Open {
            epoch: get_u64(&mut rest)?,
            time_ms: get_u64(&mut rest)?,
            seed: [get_u64(&mut rest)?, get_u64(&mut rest)?],
        }),
        (VERSION, KIND_BATCH) => {
            let (&flags, tail) = rest.split_first().ok_or(CodecError::Short)?;
            rest = tail;
            let epoch = get_u64(&mut rest)?;
            let sequence = get_u64(&mut rest)?;
            let time_ms = get_u64(&mut rest)?;
            let part = get_u64(&mut rest)?;
            let (digest, mutations) = rest.split_first_chunk::<16>().ok_or(CodecError::Short)?;

            let more = flags & FLAG_MORE != 0;
            let cut = flags & FLAG_CUT != 0;
            let digest = u128::from_be_bytes(*digest);
            Ok(Entry::Batch(
                Header {
                    epoch,
                    sequence,
                    time_ms,
                    part,
                    more,
                    cut,
                    digest,
                },
                mutations,
            ))
        }
        (VERSION, KIND_SHIFT) => Ok(Entry::Shift {
            by_ms: get_u64(&mut rest)?,
            slice: get_u64(&mut rest)?,
            of: get_u64(&mut rest)?,
        }),
        _ => Err(Error::Unknown(version, kind)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        let open = encode_open(7, 1_700_000_000_000, [u64::MAX, 1]);
        assert_eq!(
            decode(&open).unwrap(),
            Entry::Open {
                epoch: 7,
                time_ms: 1_700_000_000_000,
                seed: [u64::MAX, 1]
            }
        );

        let header = Header {
            epoch: 9,
            sequence: 300,
            time_ms: 5,
            part: 3,
            more: true,
            cut: true,
            digest: 1 << 100,
        };
        assert_eq!(
            decode(&encode_batch(&header, b"abc")).unwrap(),
            Entry::Batch(header, b"abc")
        );

        let shift = Entry::Shift {
            by_ms: 86_400_000,
            slice: 3,
            of: 4,
        };
        assert_eq!(decode(&encode_shift(86_400_000, 3, 4)).unwrap(), shift);

        assert!(matches!(decode(&[2, 1]), Err(Error::Unknown(2, 1))));
        assert!(matches!(
            decode(&[1]),
            Err(Error::Malformed(CodecError::Short))
        ));
    }
}
