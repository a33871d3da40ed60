//! Applies and undoes stream mutations, and defines a stream's rows.
//!
//! A stream's rows in the store, as row name → value. Each name starts with a type byte:
//!
//! - 0 → the header: the last ID, the greatest deleted ID and the count of entries ever added
//! - 1, ID → the count of entries ever added up to this one, then the fields
//! - 2, group → the group's last delivered ID and count of entries read
//! - 3, length-prefixed group, consumer → when the consumer was last seen and last active
//! - 4, length-prefixed group, ID → a pending entry; if XNACK released it from its consumer, the
//!   value ends with its rank among the released entries
//!
//! Adding an entry does not rewrite the header's row. When the stream is loaded, an entry whose ID
//! exceeds the header's last ID updates that ID and the count of entries ever added.
//!
//! Invariant: a row is written exactly when its content has changed.

use smallvec::SmallVec;

use pontoon_common::write_batch::WriteBatch;

use super::edits::Edit;
use super::rows::{ELEMENT, RANGE_DELETE_MIN, element_row, put_element, set_element};
use super::undo::Undo;
use super::value::{Coll, Value};
use super::{Effects, Keyspace, digest};
use crate::mutation::Mutation;
use crate::mutation::codec::{get_bytes, get_id, get_option, get_u64};
use crate::mutation::codec::{put_bytes, put_id, put_option, put_u64};
use crate::types::Limits;
use crate::types::stream::{Consumer, Header, Id, OrderedGroup, Pending, Place, Stream, Trimmed};

/// The bytes to reserve for the value of a row about a group, which most of them fit in.
const TYPICAL_VALUE_LEN: usize = 64;

const HEADER: u8 = 0;
/// The type byte in the row key of a stream entry. It follows the stream's generation.
pub const ENTRY: u8 = 1;
/// The type byte in the row key of a consumer group. It follows the stream's generation.
pub const GROUP: u8 = 2;
const CONSUMER: u8 = 3;
const PENDING: u8 = 4;

/// A pending entry, and its position in the order in which XREADGROUP CLAIM takes entries.
type Placed = (Pending, Place);

/// The undo step of a stream mutation, which holds the previous state.
pub(crate) enum Step {
    /// The previous header, and the entries that were added or deleted.
    Entries {
        header: Header,
        added: Option<Id>,
        gone: Vec<(Id, Box<[u8]>)>,
    },
    /// A group's previous last delivered ID and count of entries read, or `None` if the group was
    /// created.
    Position {
        group: Box<[u8]>,
        was: Option<(Id, Option<u64>)>,
    },
    GroupGone {
        group: Box<[u8]>,
        was: Box<OrderedGroup>,
    },
    /// A consumer's previous seen and active times, or `None` if the consumer was created.
    Times {
        group: Box<[u8]>,
        consumer: Box<[u8]>,
        was: Option<(u64, Option<u64>)>,
    },
    ConsumerGone {
        group: Box<[u8]>,
        consumer: Box<[u8]>,
        was: Consumer,
        pending: Vec<(Id, Placed)>,
    },
    Pending {
        group: Box<[u8]>,
        id: Id,
        was: Option<Placed>,
    },
}

impl Step {
    /// Estimates the bytes of the entries and pending entries that the step owns.
    pub(crate) fn retained(&self) -> usize {
        let owned = match self {
            Step::Entries { gone, .. } => gone.iter().map(|(_, fields)| fields.len()).sum(),
            Step::GroupGone { was, .. } => was.group.cost(),
            Step::ConsumerGone { pending, .. } => size_of_val(&pending[..]),
            Step::Position { .. } | Step::Times { .. } | Step::Pending { .. } => 0,
        };
        size_of::<Step>() + owned
    }
}

// ---- rows ----------------------------------------------------------------------------------------

/// Builds the name of a stream's row, which is the part of the row key after the generation. It
/// consists of the type byte `kind`, the consumer group if any, and `rest` (an ID or a name).
fn name(kind: u8, group: Option<&[u8]>, rest: &[u8]) -> SmallVec<u8, 64> {
    let mut name = SmallVec::from([kind]);
    if let Some(group) = group {
        name.extend_from_slice_copy(&(group.len() as u32).to_be_bytes());
        name.extend_from_slice_copy(group);
    }
    name.extend_from_slice_copy(rest);
    name
}

fn position_value(last: Id, read: Option<u64>) -> Vec<u8> {
    let mut value = Vec::with_capacity(TYPICAL_VALUE_LEN);
    put_id(&mut value, last);
    put_option(&mut value, read);
    value
}

fn times_value(seen: u64, active: Option<u64>) -> Vec<u8> {
    let mut value = Vec::with_capacity(TYPICAL_VALUE_LEN);
    put_u64(&mut value, seen);
    put_option(&mut value, active);
    value
}

fn pending_value(pending: &Pending, release_rank: Option<u64>) -> Vec<u8> {
    let mut value = Vec::with_capacity(TYPICAL_VALUE_LEN);
    put_u64(&mut value, pending.time);
    put_u64(&mut value, pending.count);
    put_bytes(&mut value, &pending.consumer);
    if let Some(rank) = release_rank {
        put_u64(&mut value, rank);
    }
    value
}

fn delete_row(generation: u64, name: &[u8], rows: &mut WriteBatch) {
    set_element(generation, name, None, rows);
}

/// Deletes the rows of all consumers or of all pending entries of a group, depending on `kind`.
fn delete_group_rows(generation: u64, kind: u8, group: &[u8], rows: &mut WriteBatch) {
    let from = element_row(generation, &name(kind, Some(group), &[]));
    let mut to = from.to_vec();
    // Increment the prefix to get the end of the range. The kind byte is never 0xff, so this stops
    // before `to` is empty.
    while to.pop_if(|last| *last == 0xff).is_some() {}
    if let Some(last) = to.last_mut() {
        *last += 1;
    }
    rows.delete_range(&from, &to);
}

fn put_header(generation: u64, header: Header, rows: &mut WriteBatch) {
    rows.put_with(
        &[&[ELEMENT], &generation.to_be_bytes(), &[HEADER]],
        |value| {
            put_id(value, header.last);
            put_id(value, header.max_deleted);
            put_u64(value, header.added);
        },
    );
}

fn put_entry(generation: u64, id: Id, added: u64, fields: &[u8], rows: &mut WriteBatch) {
    let generation = generation.to_be_bytes();
    rows.put_with(
        &[&[ELEMENT], &generation, &[ENTRY], &id.to_be_bytes()],
        |value| {
            put_u64(value, added);
            value.extend_from_slice(fields);
        },
    );
}

fn place(stream: &Stream, group: &[u8], id: Id) -> Option<Place> {
    stream.order(group)?.place(id)
}

/// Visits the row of each group, consumer and pending entry.
fn for_each_group_row(stream: &Stream, mut visit: impl FnMut(&[u8], Vec<u8>)) {
    for (group, group_state) in stream.groups() {
        visit(
            &name(GROUP, None, group),
            position_value(group_state.last, group_state.read),
        );
        for (consumer, state) in &group_state.consumers {
            let times = times_value(state.seen, state.active);
            visit(&name(CONSUMER, Some(group), consumer), times);
        }
        for (id, pending) in &group_state.pending {
            let row = name(PENDING, Some(group), &id.to_be_bytes());
            let rank = place(stream, group, *id).and_then(Place::release_rank);
            visit(&row, pending_value(pending, rank));
        }
    }
}

/// Writes all rows of a stream.
pub(super) fn put_all(generation: u64, stream: &Stream, rows: &mut WriteBatch) {
    put_header(generation, stream.header, rows);
    for (id, fields) in stream.iter() {
        put_entry(generation, id, 0, fields, rows);
    }
    for_each_group_row(stream, |name, value| {
        put_element(generation, name, &value, rows);
    });
}

/// Decodes a row of the store into the stream that is being loaded. Rows must arrive in key order.
/// Returns `None` if the row is malformed.
pub fn load_row(stream: &mut Stream, name: &[u8], mut value: &[u8], limits: &Limits) -> Option<()> {
    let (&kind, mut rest) = name.split_first()?;
    let value = &mut value;
    let mut group = || {
        let (len, tail) = rest.split_first_chunk::<4>()?;
        let (group, tail) = tail.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        rest = tail;
        Some(group)
    };

    match kind {
        HEADER => {
            stream.header = Header {
                last: get_id(value).ok()?,
                max_deleted: get_id(value).ok()?,
                added: get_u64(value).ok()?,
            };
        }
        ENTRY => {
            let id = Id::from_be_bytes(rest.try_into().ok()?);
            let added = get_u64(value).ok()?;
            if id > stream.header.last {
                stream.header.last = id;
                stream.header.added = added;
            }
            stream.insert(id, value, limits);
        }
        GROUP => {
            stream.set_group(rest, get_id(value).ok()?, get_option(value).ok()?);
        }
        CONSUMER => {
            let group = group()?;
            let seen = get_u64(value).ok()?;
            let active = get_option(value).ok()?;
            stream.set_consumer(group, rest, seen, active)?;
        }
        PENDING => {
            let group = group()?;
            let id = Id::from_be_bytes(rest.try_into().ok()?);
            let time = get_u64(value).ok()?;
            let count = get_u64(value).ok()?;
            let consumer = get_bytes(value).ok()?;
            let place = if value.is_empty() {
                stream.next_delivery(group, time)?
            } else {
                Place::released(get_u64(value).ok()?)
            };
            stream.put_pending(group, id, (consumer, time, count), place)?;
        }
        _ => return None,
    }
    Some(())
}

// ---- digest --------------------------------------------------------------------------------------

fn entry_digest(id: Id, fields: &[u8]) -> u64 {
    digest::element(&[&[ENTRY], &id.to_be_bytes(), fields])
}

fn position_digest(group: &[u8], (last, read): (Id, Option<u64>)) -> u64 {
    digest::element(&[&name(GROUP, None, group), &position_value(last, read)])
}

fn times_digest(group: &[u8], consumer: &[u8], (seen, active): (u64, Option<u64>)) -> u64 {
    let name = name(CONSUMER, Some(group), consumer);
    digest::element(&[&name, &times_value(seen, active)])
}

/// Returns the digest of a pending entry. For an entry released by XNACK, it omits the rank in the
/// release order, because DUMP and RESTORE renumber the ranks.
fn pending_digest(group: &[u8], id: Id, pending: &Pending, place: Option<Place>) -> u64 {
    let name = name(PENDING, Some(group), &id.to_be_bytes());
    let released = place.and_then(Place::release_rank).map(|_| 0);
    digest::element(&[&name, &pending_value(pending, released)])
}

/// Returns the sum of the digests of a group's position, consumers and pending entries, or 0 if the
/// group does not exist.
fn group_digest(stream: &Stream, group: &[u8]) -> u64 {
    let Some(group_state) = stream.group(group) else {
        return 0;
    };
    let mut sum = position_digest(group, (group_state.last, group_state.read));
    for (consumer, state) in &group_state.consumers {
        sum = sum.wrapping_add(times_digest(group, consumer, (state.seen, state.active)));
    }
    for (&id, pending) in &group_state.pending {
        sum = sum.wrapping_add(pending_digest(group, id, pending, place(stream, group, id)));
    }
    sum
}

/// Returns the sum of the digests of a stream's entries and consumer groups.
pub(super) fn sum(stream: &Stream) -> u64 {
    let entries = stream.iter().map(|(id, fields)| entry_digest(id, fields));
    let groups = stream.groups().map(|(name, _)| group_digest(stream, name));
    entries.chain(groups).fold(0, u64::wrapping_add)
}

// ---- changes -------------------------------------------------------------------------------------

fn set_position(
    stream: &mut Coll<Stream>,
    group: &[u8],
    to: (Id, Option<u64>),
) -> Option<(Id, Option<u64>)> {
    let old = stream.data.set_group(group, to.0, to.1);
    stream.remove_term(|_| old.map_or(0, |old| position_digest(group, old)));
    stream.add_term(|_| position_digest(group, to));
    old
}

fn set_times(
    stream: &mut Coll<Stream>,
    group: &[u8],
    consumer: &[u8],
    to: (u64, Option<u64>),
) -> Option<Option<(u64, Option<u64>)>> {
    let old = stream.data.set_consumer(group, consumer, to.0, to.1)?;
    stream.remove_term(|_| old.map_or(0, |old| times_digest(group, consumer, old)));
    stream.add_term(|_| times_digest(group, consumer, to));
    Some(old)
}

fn set_pending(
    stream: &mut Coll<Stream>,
    group: &[u8],
    id: Id,
    (to, at): &Placed,
) -> Option<Option<Placed>> {
    let old_place = place(&stream.data, group, id);
    let state = (&*to.consumer, to.time, to.count);
    let old = stream.data.put_pending(group, id, state, *at)?;
    if let Some(old) = &old {
        stream.remove_term(|_| pending_digest(group, id, old, old_place));
    }
    stream.add_term(|_| pending_digest(group, id, to, Some(*at)));
    Some(old.zip(old_place))
}

/// Sets a pending entry and writes its row.
fn write_pending(
    stream: &mut Coll<Stream>,
    group: &[u8],
    id: Id,
    to: &Placed,
    rows: &mut WriteBatch,
) -> Option<Step> {
    let old = set_pending(stream, group, id, to)?;
    if stream.is_stored() {
        let name = name(PENDING, Some(group), &id.to_be_bytes());
        let value = pending_value(&to.0, to.1.release_rank());
        put_element(stream.generation, &name, &value, rows);
    }
    let group = group.into();
    Some(Step::Pending {
        group,
        id,
        was: old,
    })
}

fn remove_pending(stream: &mut Coll<Stream>, group: &[u8], id: Id) -> Option<Placed> {
    let at = place(&stream.data, group, id)?;
    let old = stream.data.remove_pending(group, id)?;
    stream.remove_term(|_| pending_digest(group, id, &old, Some(at)));
    Some((old, at))
}

fn remove_consumer(
    stream: &mut Coll<Stream>,
    group: &[u8],
    consumer: &[u8],
) -> Option<(Consumer, Vec<(Id, Placed)>)> {
    let owned = &stream.data.group(group)?.consumers.get(consumer)?.pending;
    let ids: Vec<Id> = owned.iter().copied().collect();
    let remove = |id| Some((id, remove_pending(stream, group, id)?));
    let pending = ids.into_iter().filter_map(remove).collect();
    let (old, _) = stream.data.remove_consumer(group, consumer)?;
    stream.remove_term(|_| times_digest(group, consumer, (old.seen, old.active)));
    Some((old, pending))
}

fn remove_group(stream: &mut Coll<Stream>, group: &[u8]) -> Option<Box<OrderedGroup>> {
    stream.remove_term(|data| group_digest(data, group));
    stream.data.take_group(group)
}

fn remove_entry(stream: &mut Coll<Stream>, id: Id) -> Option<Box<[u8]>> {
    let fields = stream.data.remove(id)?;
    stream.remove_term(|_| entry_digest(id, &fields));
    Some(fields)
}

fn trim(stream: &mut Coll<Stream>, count: usize, rows: &mut WriteBatch) -> Option<Trimmed> {
    let left = stream.data.len().checked_sub(count)?;
    let trimmed = stream.data.trim(count);
    if !stream.is_stored() {
        return Some(trimmed);
    }

    let row = |id: Id| element_row(stream.generation, &name(ENTRY, None, &id.to_be_bytes()));
    match trimmed.bounds() {
        Some((first, last)) if count >= RANGE_DELETE_MIN => {
            rows.delete_range(&row(first), &[&row(last)[..], &[0]].concat());
        }
        _ => trimmed.iter().for_each(|(id, _)| rows.delete(&row(id))),
    }
    put_header(stream.generation, stream.data.header, rows);

    // Update the digest sum in the cheaper way: either subtract the removed entries, or recompute
    // it from the remaining entries and groups.
    let mut in_groups = stream
        .data
        .groups()
        .map(|(_, g)| 1 + g.consumers.len() + g.pending.len());
    let spare = count.checked_sub(left);
    let remains_less = spare.and_then(|spare| in_groups.try_fold(spare, usize::checked_sub));
    stream.sum = match remains_less {
        Some(_) => sum(&stream.data),
        None => stream.sum.wrapping_sub(trimmed_sum(&trimmed)),
    };
    Some(trimmed)
}

pub(super) fn untrim(stream: &mut Coll<Stream>, trimmed: Trimmed, limits: &Limits) {
    stream.add_term(|_| trimmed_sum(&trimmed));
    stream.data.untrim(trimmed, limits);
}

fn trimmed_sum(trimmed: &Trimmed) -> u64 {
    let terms = trimmed.iter().map(|(id, fields)| entry_digest(id, fields));
    terms.fold(0, u64::wrapping_add)
}

impl Step {
    /// Restores the stream's previous state.
    pub(super) fn undo(self, stream: &mut Coll<Stream>, limits: &Limits) {
        match self {
            Step::Entries {
                header,
                added,
                gone,
            } => {
                if let Some((id, fields)) =
                    added.and_then(|id| Some((id, stream.data.take_back(id)?)))
                {
                    stream.remove_term(|_| entry_digest(id, &fields));
                }
                for (id, fields) in gone {
                    stream.data.put_back(id, &fields, limits);
                    stream.add_term(|_| entry_digest(id, &fields));
                }
                stream.data.header = header;
            }
            Step::Position { group, was: old } => match old {
                Some(old) => drop(set_position(stream, &group, old)),
                None => drop(remove_group(stream, &group)),
            },
            Step::GroupGone { group, was: old } => {
                stream.data.restore_group(&group, old);
                stream.add_term(|data| group_digest(data, &group));
            }
            Step::Times {
                group,
                consumer,
                was: old,
            } => match old {
                Some(old) => drop(set_times(stream, &group, &consumer, old)),
                None => drop(remove_consumer(stream, &group, &consumer)),
            },
            Step::ConsumerGone {
                group,
                consumer,
                was: old,
                pending,
            } => {
                set_times(stream, &group, &consumer, (old.seen, old.active));
                for (id, p) in pending {
                    set_pending(stream, &group, id, &p);
                }
            }
            Step::Pending {
                group,
                id,
                was: old,
            } => match old {
                Some(old) => drop(set_pending(stream, &group, id, &old)),
                None => drop(remove_pending(stream, &group, id)),
            },
        }
    }
}

/// Applies a mutation, writes its rows, and returns its undo step. Returns `None`, with nothing
/// changed, if the mutation cannot be applied.
fn apply_mutation(
    stream: &mut Coll<Stream>,
    mutation: &Mutation<'_>,
    rows: &mut WriteBatch,
    limits: &Limits,
) -> Option<Step> {
    use Mutation::*;
    let header = stream.data.header;
    let generation = stream.generation;
    let entry_row = |id: Id| name(ENTRY, None, &id.to_be_bytes());
    let entries = |added, gone| Step::Entries {
        header,
        added,
        gone,
    };

    Some(match *mutation {
        StreamAdd { id, fields, .. } => {
            if id <= header.last {
                return None;
            }
            stream.data.insert(id, fields, limits);
            stream.add_term(|_| entry_digest(id, fields));
            stream.data.header.last = id;
            stream.data.header.added = header.added.wrapping_add(1);
            put_entry(generation, id, stream.data.header.added, fields, rows);
            entries(Some(id), Vec::new())
        }
        StreamDel { id, .. } => {
            let fields = remove_entry(stream, id)?;
            delete_row(generation, &entry_row(id), rows);
            put_header(generation, header, rows);
            entries(None, vec![(id, fields)])
        }
        StreamSet {
            last,
            max_deleted,
            added,
            ..
        } => {
            if stream.data.top().is_some_and(|top| last < top) {
                return None;
            }
            stream.data.header = Header {
                last,
                max_deleted,
                added,
            };
            put_header(generation, stream.data.header, rows);
            entries(None, Vec::new())
        }
        StreamGroup {
            group, last, read, ..
        } => {
            let old = set_position(stream, group, (last, read));
            let value = position_value(last, read);
            put_element(generation, &name(GROUP, None, group), &value, rows);
            Step::Position {
                group: group.into(),
                was: old,
            }
        }
        StreamGroupDel { group, .. } => {
            let old = remove_group(stream, group)?;
            delete_row(generation, &name(GROUP, None, group), rows);
            delete_group_rows(generation, CONSUMER, group, rows);
            delete_group_rows(generation, PENDING, group, rows);
            Step::GroupGone {
                group: group.into(),
                was: old,
            }
        }
        StreamConsumer {
            group,
            consumer,
            seen,
            active,
            ..
        } => {
            let old = set_times(stream, group, consumer, (seen, active))?;
            let name = name(CONSUMER, Some(group), consumer);
            put_element(generation, &name, &times_value(seen, active), rows);
            Step::Times {
                group: group.into(),
                consumer: consumer.into(),
                was: old,
            }
        }
        StreamConsumerDel {
            group, consumer, ..
        } => {
            let (old, pending) = remove_consumer(stream, group, consumer)?;
            delete_row(generation, &name(CONSUMER, Some(group), consumer), rows);
            for (id, _) in &pending {
                let name = name(PENDING, Some(group), &id.to_be_bytes());
                delete_row(generation, &name, rows);
            }
            Step::ConsumerGone {
                group: group.into(),
                consumer: consumer.into(),
                was: old,
                pending,
            }
        }
        StreamPending {
            group,
            consumer,
            id,
            time,
            count,
            ..
        } => {
            let pending = Pending {
                consumer: consumer.into(),
                time,
                count,
            };
            let place = stream.data.next_delivery(group, time)?;
            write_pending(stream, group, id, &(pending, place), rows)?
        }
        StreamNack {
            group, id, count, ..
        } => {
            let pending = Pending {
                consumer: Default::default(),
                time: 0,
                count,
            };
            let place = stream.data.order(group)?.next_release();
            write_pending(stream, group, id, &(pending, place), rows)?
        }
        StreamAck { group, id, .. } => {
            let old = remove_pending(stream, group, id)?;
            let name = name(PENDING, Some(group), &id.to_be_bytes());
            delete_row(generation, &name, rows);
            Step::Pending {
                group: group.into(),
                id,
                was: Some(old),
            }
        }
        _ => return None,
    })
}

impl Keyspace {
    /// Applies a stream mutation to an existing stream.
    pub(super) fn update_stream(
        &mut self,
        mutation: &Mutation<'_>,
        effects: &mut Effects,
    ) -> Option<()> {
        let (db, key) = mutation.key()?;
        let limits = self.limits;
        self.change(db, key, |entry| {
            let Value::Stream(stream) = &mut entry.value else {
                return None;
            };

            if let Mutation::StreamTrim { count, .. } = *mutation {
                let trimmed = trim(stream, count.try_into().ok()?, &mut effects.rows)?;
                effects.record(db, key, Edit::StreamTrimmed(trimmed));
                return Some(());
            }

            let step = apply_mutation(stream, mutation, &mut effects.rows, &limits)?;
            effects.record_element_undo(key, |key| Undo::Stream {
                db,
                key,
                step: Box::new(step),
            });
            Some(())
        })?
    }
}
