//! The rows that pair a service with a standby service in another region.
//!
//! A standby's data is an exact copy of its source's, including the [`Pairing`]. Its own state is
//! the [`Following`] row and its [`HeldBatch`]es, which have no part in the digest.
//!
//! Invariants: after the same batch of the source, both services have the same digest. A service
//! that has a [`Following`] row accepts no writes.

use bytes::Bytes;

use crate::mutation::codec::{Error, get_bytes, get_u64, put_bytes, put_u64};
use crate::system::Table;
use crate::{Effects, Keyspace, Sequence, System};

/// The name of the [`Pairing`] in `Table::Pairing`, and of the [`Following`] in `Table::Following`.
pub const NAME: &[u8] = b"region";
/// The name of an entry in `Table::Following` that exists while some nodes may not know that the
/// internal time has been set back. It holds the size of that step, or nothing in release 0.5.0.
pub const STEPPED_BACK: &[u8] = b"stepped-back";
/// What precedes the log index in the name of a [`HeldBatch`], which is in `Table::Following`.
const HELD_PREFIX: &[u8] = b"held";

/// The last entry of a source's log that a standby has applied. It is never inside a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Position {
    /// The ID of the cluster that wrote the log. A restore starts another log.
    pub cluster_id: String,
    pub term: u64,
    pub index: u64,
    /// The epoch and number of the last batch, and the source's internal time up to which the
    /// standby has all changes.
    pub sequence: Sequence,
}

/// What the source records about the pair.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pairing {
    /// The ID in the two services' link files.
    pub link: u64,
    /// Increases with each promotion.
    pub generation: u64,
    /// The token of the standby that this generation was handed to, or 0 if there was no handover.
    pub handover: u64,
    /// The ID of the source's cluster, to whose log the following fields refer.
    pub cluster_id: String,
    /// Where the previous source starts to follow, after a handover.
    pub start: Option<Position>,
    /// The standby has the log up to this index, so the source keeps what follows.
    pub claim: u64,
    /// The internal time of that entry.
    pub claim_time_ms: u64,
    /// The newest cluster version that the standby supports.
    pub standby_version: u32,
    /// The endpoint that the service which was created as the standby has announced.
    pub second_endpoint: String,
    /// The other service cannot follow before it takes a copy, as after a forced promotion.
    pub awaits_copy: bool,
    /// The source refuses writes until the other service has reported its generation.
    pub is_suspended: bool,
}

/// Why a service accepts no writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It follows from its position.
    Follows = 0,
    /// It was the source, and has yet to apply a batch of its successor.
    HandedOver = 1,
    /// The other service was promoted by force. This one may have writes that it lacks.
    Superseded = 2,
    /// An operator has asked for a new copy.
    Outdated = 3,
    /// It is shard 0, and completes a forced promotion once the other shards have.
    Promoting = 4,
}

/// The state of a standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Following {
    pub stage: Stage,
    pub position: Position,
    /// The random number with which this standby has asked for a handover, or 0. It keeps a copy
    /// of the standby's directory from taking the same handover.
    pub token: u64,
    pub hold: Hold,
}

/// How far a shard of a standby has advanced. All times are cluster times in the source's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Hold {
    /// The number of shards that advance together. With fewer than two, no batch is held.
    pub shards: u16,
    /// Every batch up to this time is held or applied.
    pub received_ms: u64,
    /// Batches up to this time may be applied. At [`Stage::Promoting`], no later one will be.
    pub released_ms: u64,
    /// The time of the copy that the data started from, or 0 once all shards have passed it.
    pub copied_ms: u64,
    /// The generation that [`Stage::Promoting`] leads to.
    pub next_generation: u64,
}

/// A batch of the source that a shard has stored, and applies once all shards have reached its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldBatch {
    /// The index of its last part in the source's log.
    pub index: u64,
    pub time_ms: u64,
    /// The digest of the data after it.
    pub digest: u128,
    pub mutations: Bytes,
}

impl HeldBatch {
    /// All held batches, in the order of the source's log.
    pub fn all(system: &System) -> impl Iterator<Item = HeldBatch> {
        let rows = system.table(Table::Following).iter();
        rows.filter_map(|(name, row)| HeldBatch::decode(name, row))
    }

    /// Returns `None` for the other entries of `Table::Following`.
    pub fn decode(name: &[u8], row: &Bytes) -> Option<HeldBatch> {
        let index = name.strip_prefix(HELD_PREFIX)?.try_into().ok()?;
        let (time_ms, rest) = row.split_first_chunk()?;
        let (digest, mutations) = rest.split_first_chunk()?;
        Some(HeldBatch {
            index: u64::from_be_bytes(index),
            time_ms: u64::from_be_bytes(*time_ms),
            digest: u128::from_be_bytes(*digest),
            mutations: row.slice_ref(mutations),
        })
    }

    pub fn name(&self) -> Vec<u8> {
        [HELD_PREFIX, &self.index.to_be_bytes()].concat()
    }

    pub fn encode(&self) -> Vec<u8> {
        let time_ms = self.time_ms.to_be_bytes();
        [&time_ms[..], &self.digest.to_be_bytes(), &self.mutations].concat()
    }
}

/// Makes restored data that of a service without another region. Returns a message for the user if
/// it had one.
pub fn unpair(keyspace: &mut Keyspace, effects: &mut Effects) -> Option<String> {
    let held = HeldBatch::all(&keyspace.system).map(|batch| batch.name());
    for name in held.chain([STEPPED_BACK.into()]).collect::<Vec<_>>() {
        keyspace.update_system_entry(Table::Following as u8, &name, None, effects);
    }

    let removed = [Table::Pairing, Table::Following]
        .map(|table| keyspace.update_system_entry(table as u8, NAME, None, effects));
    removed.iter().any(Option::is_some).then(|| {
        "the restored service accepts writes, and is no longer paired with another region; if it \
         needs a standby region, create a new one"
            .into()
    })
}

fn get_text(rest: &mut &[u8]) -> Result<String, Error> {
    Ok(String::from_utf8_lossy(get_bytes(rest)?).into())
}

impl Position {
    fn put(&self, row: &mut Vec<u8>) {
        let Sequence {
            epoch,
            number,
            time_ms,
        } = self.sequence;
        put_bytes(row, self.cluster_id.as_bytes());
        for field in [self.term, self.index, epoch, number, time_ms] {
            put_u64(row, field);
        }
    }

    fn get(rest: &mut &[u8]) -> Result<Position, Error> {
        Ok(Position {
            cluster_id: get_text(rest)?,
            term: get_u64(rest)?,
            index: get_u64(rest)?,
            sequence: Sequence {
                epoch: get_u64(rest)?,
                number: get_u64(rest)?,
                time_ms: get_u64(rest)?,
            },
        })
    }
}

impl Pairing {
    #[inline]
    pub fn of(system: &System) -> Option<&Pairing> {
        system.pairing.as_deref()
    }

    /// Returns the pairing if the cluster with this ID keeps its log for the standby.
    pub fn in_log<'a>(system: &'a System, cluster_id: &str) -> Option<&'a Pairing> {
        Pairing::of(system).filter(|pairing| pairing.cluster_id == cluster_id)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        for field in [self.link, self.generation, self.handover] {
            put_u64(&mut row, field);
        }
        put_bytes(&mut row, self.cluster_id.as_bytes());
        for field in [self.claim, self.claim_time_ms, self.standby_version.into()] {
            put_u64(&mut row, field);
        }
        put_bytes(&mut row, self.second_endpoint.as_bytes());
        put_u64(&mut row, self.awaits_copy.into());

        put_u64(&mut row, self.start.is_some().into());
        if let Some(start) = &self.start {
            start.put(&mut row);
        }
        if self.is_suspended {
            put_u64(&mut row, 1);
        }
        row
    }

    /// Ignores further bytes, in which a later release can add fields.
    pub(crate) fn decode(mut row: &[u8]) -> Result<Pairing, Error> {
        let rest = &mut row;
        Ok(Pairing {
            link: get_u64(rest)?,
            generation: get_u64(rest)?,
            handover: get_u64(rest)?,
            cluster_id: get_text(rest)?,
            claim: get_u64(rest)?,
            claim_time_ms: get_u64(rest)?,
            standby_version: get_u64(rest)?.try_into().map_err(|_| Error::Number)?,
            second_endpoint: get_text(rest)?,
            awaits_copy: get_u64(rest)? != 0,
            start: match get_u64(rest)? {
                0 => None,
                _ => Some(Position::get(rest)?),
            },
            is_suspended: !rest.is_empty() && get_u64(rest)? != 0,
        })
    }
}

impl Following {
    #[inline]
    pub fn of(system: &System) -> Option<&Following> {
        system.following.as_deref()
    }

    /// The state of a standby that has no position in its source's log.
    pub fn at_stage(stage: Stage) -> Following {
        Following {
            stage,
            position: Position::default(),
            token: 0,
            hold: Hold::default(),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        put_u64(&mut row, self.stage as u64);
        put_u64(&mut row, self.token);
        self.position.put(&mut row);

        let hold = &self.hold;
        for field in [
            hold.shards.into(),
            hold.received_ms,
            hold.released_ms,
            hold.copied_ms,
            hold.next_generation,
        ] {
            put_u64(&mut row, field);
        }
        row
    }

    /// A malformed row still keeps the service from writing, as one without a position.
    pub fn decode(mut row: &[u8]) -> Following {
        let read = |rest: &mut &[u8]| {
            let stage = match get_u64(rest)? {
                0 => Stage::Follows,
                1 => Stage::HandedOver,
                2 => Stage::Superseded,
                3 => Stage::Outdated,
                4 => Stage::Promoting,
                _ => return Err(Error::Number),
            };
            Ok(Following {
                stage,
                token: get_u64(rest)?,
                position: Position::get(rest)?,
                hold: Hold {
                    shards: get_u64(rest)?.try_into().map_err(|_| Error::Number)?,
                    received_ms: get_u64(rest)?,
                    released_ms: get_u64(rest)?,
                    copied_ms: get_u64(rest)?,
                    next_generation: get_u64(rest)?,
                },
            })
        };
        read(&mut row).unwrap_or_else(|_| Following::at_stage(Stage::Follows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation::Mutation;
    use crate::types::Seed;

    fn position() -> Position {
        Position {
            cluster_id: "c".into(),
            term: 2,
            index: 3,
            sequence: Sequence {
                epoch: 4,
                number: 5,
                time_ms: 6,
            },
        }
    }

    #[test]
    fn the_stored_bytes_stay_the_same() {
        let pairing = Pairing {
            link: 7,
            generation: 8,
            handover: 9,
            cluster_id: "d".into(),
            start: Some(position()),
            claim: 10,
            claim_time_ms: 11,
            standby_version: 5,
            second_endpoint: "e".into(),
            awaits_copy: false,
            is_suspended: false,
        };
        let row = [
            7, 8, 9, 1, b'd', 10, 11, 5, 1, b'e', 0, 1, 1, b'c', 2, 3, 4, 5, 6,
        ];
        assert_eq!(pairing.encode(), row);
        assert_eq!(Pairing::decode(&row), Ok(pairing.clone()));
        assert!(Pairing::decode(&row[..12]).is_err());

        let suspended = Pairing {
            is_suspended: true,
            ..pairing
        };
        assert_eq!(suspended.encode(), [&row[..], &[1]].concat());
        assert_eq!(Pairing::decode(&suspended.encode()), Ok(suspended));

        let following = Following {
            stage: Stage::Superseded,
            position: position(),
            token: 9,
            hold: Hold {
                shards: 10,
                received_ms: 11,
                released_ms: 12,
                copied_ms: 13,
                next_generation: 14,
            },
        };
        let row = [2, 9, 1, b'c', 2, 3, 4, 5, 6, 10, 11, 12, 13, 14];
        assert_eq!(following.encode(), row);
        assert_eq!(Following::decode(&row), following);

        let held = HeldBatch {
            index: 1,
            time_ms: 2,
            digest: 3,
            mutations: Bytes::from_static(&[4]),
        };
        assert_eq!(held.name(), b"held\0\0\0\0\0\0\0\x01");
        assert_eq!(
            hex::encode(held.encode()),
            "00000000000000020000000000000000000000000000000304"
        );
    }

    #[test]
    fn only_the_pairing_counts_toward_the_digest() {
        let mut keyspace = Keyspace::new(1, Seed::default());
        let mut put = |table: Table, value: &[u8]| {
            let put = Mutation::SystemPut {
                table: table as u8,
                name: NAME,
                value,
            };
            keyspace.mutate(&put, &mut Effects::default()).unwrap();
            assert_eq!(keyspace.digest(), keyspace.digest_slow());
            assert_eq!(keyspace.digest_without_version(), 0);
            keyspace.digest()
        };

        assert_eq!(put(Table::Following, b"malformed"), 0);
        assert_ne!(put(Table::Pairing, &Pairing::default().encode()), 0);
        assert!(Following::of(&keyspace.system).is_some());
    }
}
