//! The stored state of transactions across shards. `engine/transactions.rs` has the protocol.
//!
//! | Table | Name | Value |
//! | --- | --- | --- |
//! | `Intents` | a [`Ticket`] | an [`Intent`] |
//! | `Decisions` | a shard, and the ticket of its intent | empty: the transaction has committed |
//! | `Fences` | [`Ticket::cluster`] | the newest ticket of that group that can no longer commit |
//! | `Dependencies` | a shard | the newest [`Stamp`] of its log on which this data relies |
//!
//! Invariant: these encodings never change. Numbers of fixed width are big-endian.

use crate::clock_offset::ClockOffset;
use crate::locks::Mode;
use crate::mutation::Mutation;
use crate::mutation::codec::{Reader, Writer, get_bytes, get_u64, put_bytes, put_u64};
use crate::system::Table;
use crate::{Effects, Keyspace, System};

pub const TABLES: [Table; 4] = [
    Table::Intents,
    Table::Decisions,
    Table::Fences,
    Table::Dependencies,
];

/// Identifies one shard's part of a transaction. The tickets of a Raft group increase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    pub epoch: u64,
    pub serial: u64,
    /// See [`crate::shard::Ownership::cluster`]. A pair of regions mixes its generation in.
    pub cluster: u64,
}

impl Ticket {
    pub const LEN: usize = 24;

    pub fn encode(self) -> Vec<u8> {
        [self.epoch, self.serial, self.cluster]
            .map(u64::to_be_bytes)
            .concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Ticket> {
        let [epoch, serial, cluster] = numbers(bytes)?;
        Some(Ticket {
            epoch,
            serial,
            cluster,
        })
    }
}

/// The cluster time and the index of an entry in a shard's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stamp {
    pub time_ms: u64,
    pub index: u64,
}

impl Stamp {
    pub const LEN: usize = 16;

    pub fn encode(self) -> Vec<u8> {
        [self.time_ms, self.index].map(u64::to_be_bytes).concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Stamp> {
        let [time_ms, index] = numbers(bytes)?;
        Some(Stamp { time_ms, index })
    }

    /// Whether a log that ends here lacks the entry `other`. Neither field suffices: a restore
    /// takes the index back, and a correction of the clock the time.
    pub fn precedes(self, other: Stamp) -> bool {
        self.time_ms <= other.time_ms && self.index < other.index
    }
}

fn numbers<const N: usize>(mut bytes: &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        let (first, rest) = bytes.split_first_chunk()?;
        *number = u64::from_be_bytes(*first);
        bytes = rest;
    }
    bytes.is_empty().then_some(numbers)
}

/// The locks of a prepared part, and the mutations to apply if its transaction commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent<'a> {
    /// The shard that decides the transaction.
    pub decider: u16,
    pub locks: Vec<(&'a [u8], Mode)>,
    pub mutations: &'a [u8],
}

impl<'a> Intent<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut entry = Vec::new();
        put_u64(&mut entry, self.decider.into());
        put_u64(&mut entry, self.locks.len() as u64);
        for (key, mode) in &self.locks {
            put_bytes(&mut entry, key);
            entry.push(u8::from(*mode == Mode::Exclusive));
        }
        entry.extend_from_slice(self.mutations);
        entry
    }

    pub fn decode(mut entry: &'a [u8]) -> Option<Intent<'a>> {
        let decider = get_u64(&mut entry).ok()?.try_into().ok()?;

        let mut locks = Vec::new();
        for _ in 0..get_u64(&mut entry).ok()? {
            let key = get_bytes(&mut entry).ok()?;
            let mode = match get_u64(&mut entry).ok()? {
                0 => Mode::Shared,
                _ => Mode::Exclusive,
            };
            locks.push((key, mode));
        }
        Some(Intent {
            decider,
            locks,
            mutations: entry,
        })
    }
}

pub fn intents(system: &System) -> impl Iterator<Item = (Ticket, Intent<'_>)> {
    let entries = system.table(Table::Intents).iter();
    entries.filter_map(|(name, entry)| Ticket::decode(name).zip(Intent::decode(entry)))
}

pub fn decision_name(participant: u16, ticket: Ticket) -> Vec<u8> {
    [participant.to_be_bytes().to_vec(), ticket.encode()].concat()
}

/// The committed intents that other shards may not have applied yet, each with its shard.
pub fn decisions(system: &System) -> impl Iterator<Item = (u16, Ticket)> {
    let entries = system.table(Table::Decisions).iter();
    entries.filter_map(|(name, _)| decode_decision(name))
}

fn decode_decision(name: &[u8]) -> Option<(u16, Ticket)> {
    let (participant, ticket) = name.split_first_chunk()?;
    Some((u16::from_be_bytes(*participant), Ticket::decode(ticket)?))
}

/// Encodes the [`decisions`] for a message. The lists of several shards can be concatenated.
pub fn encode_decisions(system: &System) -> Vec<u8> {
    let entries = system.table(Table::Decisions).iter();
    entries.flat_map(|(name, _)| name).copied().collect()
}

pub fn decode_decisions(list: &[u8]) -> impl Iterator<Item = (u16, Ticket)> {
    list.chunks(2 + Ticket::LEN).filter_map(decode_decision)
}

pub fn is_committed(system: &System, participant: u16, ticket: Ticket) -> bool {
    let name = decision_name(participant, ticket);
    system.table(Table::Decisions).get(&name).is_some()
}

/// Whether this shard has promised not to commit the transaction of `ticket` from now on.
pub fn is_fenced(system: &System, ticket: Ticket) -> bool {
    let fence = system
        .table(Table::Fences)
        .get(&ticket.cluster.to_be_bytes());
    fence.and_then(|fence| Ticket::decode(fence)) >= Some(ticket)
}

/// The entries that the logs of other shards must have, or some transaction is incomplete.
pub fn dependencies(system: &System) -> impl Iterator<Item = (u16, Stamp)> {
    system
        .table(Table::Dependencies)
        .iter()
        .filter_map(|(name, stamp)| {
            Some((
                u16::from_be_bytes(name.try_into().ok()?),
                Stamp::decode(stamp)?,
            ))
        })
}

/// Returns the keys that a mutation needs or changes.
pub fn keys_of<'a>(mutation: &Mutation<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    qualified_keys_of(mutation).map(|(_, key)| key)
}

/// Like [`keys_of`], with the database of each key.
pub fn qualified_keys_of<'a>(
    mutation: &Mutation<'a>,
) -> impl Iterator<Item = (u32, &'a [u8])> + use<'a> {
    let destination = match *mutation {
        Mutation::Rename { to_db, to, .. } | Mutation::Copy { to_db, to, .. } => Some((to_db, to)),
        _ => None,
    };
    mutation.key().into_iter().chain(destination)
}

/// Delays the expiry times in all intents, as [`Keyspace::shift_expiry`] does for the keys.
pub(crate) fn shift_expiry(keyspace: &mut Keyspace, by_ms: u64, effects: &mut Effects) {
    let shift = ClockOffset(by_ms.cast_signed());
    let mut shifted = Vec::new();
    for (ticket, intent) in intents(&keyspace.system) {
        let mut writer = Writer::default();
        for mutation in Reader::new(intent.mutations).flatten() {
            let mutation = match mutation {
                Mutation::StreamPending { .. } | Mutation::StreamConsumer { .. } => mutation,
                _ => shift.mutation_to_cluster(mutation),
            };
            mutation.append_to(&mut writer);
        }

        let mutations = writer.bytes();
        shifted.push((
            ticket.encode(),
            Intent {
                mutations,
                ..intent
            }
            .encode(),
        ));
    }

    for (name, entry) in shifted {
        keyspace.update_system_entry(Table::Intents as u8, &name, Some(&entry), effects);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_bytes_are_fixed() {
        let intent = Intent {
            decider: 2,
            locks: vec![(&b"a"[..], Mode::Exclusive), (&b"b"[..], Mode::Shared)],
            mutations: b"\x03\x00\x01a",
        };
        let entry = b"\x02\x02\x01a\x01\x01b\x00\x03\x00\x01a";
        assert_eq!(intent.encode(), entry);
        assert_eq!(Intent::decode(entry), Some(intent));

        let ticket = Ticket {
            epoch: 1,
            serial: 2,
            cluster: 3,
        };
        assert_eq!(
            hex::encode(decision_name(4, ticket)),
            "0004000000000000000100000000000000020000000000000003"
        );
        assert_eq!(Ticket::decode(&ticket.encode()), Some(ticket));

        let stamp = Stamp {
            time_ms: 5,
            index: 6,
        };
        assert_eq!(
            hex::encode(stamp.encode()),
            "00000000000000050000000000000006"
        );
    }
}
