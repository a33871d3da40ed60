//! A stream: its entries in ID order, stored in chunks, and its consumer groups.
//!
//! Invariants: no entry has an ID above `last`. A chunk holds at least one entry, and [`Limits`]
//! sets how many it receives. A pending entry's consumer exists and has the entry in its own set,
//! unless the entry was released (XNACK): then no consumer has it, its consumer's name is empty and
//! its delivery time is 0.

mod claim_order;
mod memory;
mod trim;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::Limits;
use super::size::reserve_class;
pub(crate) use claim_order::{ClaimOrder, OrderedGroup, Place};
pub(crate) use trim::Trimmed;

/// An entry's id: milliseconds in the upper half, a sequence number in the lower.
pub type Id = u128;

/// Entries that one chunk is given, at most, and bytes of fields after which it takes no more, whatever
/// the limits are: deleting an entry moves what lies behind it.
const CHUNK_ENTRIES_MAX: usize = 10_000;
const CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// Estimated heap bytes of an entry beside its fields, a chunk, a group or consumer beside its
/// name, and a pending entry.
const ENTRY_COST: usize = 24;
const CHUNK_COST: usize = 176;
const NAMED_COST: usize = 192;
const PENDING_COST: usize = 224;

/// Entries next to each other.
#[derive(Debug, Clone, Default)]
struct Chunk {
    ids: Vec<Id>,
    /// Where the fields of each entry end in `bytes`.
    ends: Vec<u32>,
    bytes: Vec<u8>,
    /// Entries that it was ever given: deleted ones leave no room behind.
    given: usize,
}

impl Chunk {
    fn fields(&self, i: usize) -> &[u8] {
        &self.bytes[self.start(i)..self.ends[i] as usize]
    }

    fn start(&self, i: usize) -> usize {
        i.checked_sub(1)
            .map_or(0, |before| self.ends[before] as usize)
    }

    fn insert(&mut self, i: usize, id: Id, fields: &[u8]) {
        let at = self.start(i);
        reserve_class(&mut self.bytes, fields.len());
        reserve_class(&mut self.ids, 1);
        reserve_class(&mut self.ends, 1);
        self.bytes.splice(at..at, fields.iter().copied());
        self.ids.insert(i, id);
        self.ends.insert(i, at as u32);
        for end in &mut self.ends[i..] {
            *end += fields.len() as u32;
        }
        self.given += 1;
    }

    fn remove(&mut self, i: usize) -> Box<[u8]> {
        let fields: Box<[u8]> = self.fields(i).into();
        let at = self.start(i);
        self.bytes.drain(at..at + fields.len());
        self.ids.remove(i);
        self.ends.remove(i);
        for end in &mut self.ends[i..] {
            *end -= fields.len() as u32;
        }
        self.shrink();
        fields
    }

    /// Whether another entry is to go into the next chunk.
    fn full(&self, fields: usize, limits: &Limits) -> bool {
        let max = |limit: usize, most: usize| if limit == 0 { most } else { limit.min(most) };
        self.given >= max(limits.stream_node_max_entries, CHUNK_ENTRIES_MAX)
            || self.bytes.len() + fields >= max(limits.stream_node_max_bytes, CHUNK_BYTES_MAX)
    }

    fn iter(&self, from: usize, to: usize) -> impl DoubleEndedIterator<Item = (Id, &[u8])> {
        (from..to).map(|i| (self.ids[i], self.fields(i)))
    }
}

/// A delivered entry that was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    pub consumer: Arc<[u8]>,
    /// When it was last delivered, milliseconds since 1970.
    pub time: u64,
    /// How often it was delivered.
    pub count: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Consumer {
    /// When it last tried to read, and last read something; milliseconds since 1970.
    pub seen: u64,
    pub active: Option<u64>,
    /// What is pending with it.
    pub pending: BTreeSet<Id>,
}

#[derive(Debug, Clone, Default)]
pub struct Group {
    /// The last id that was delivered.
    pub last: Id,
    /// Entries read, counted from the stream's first; `None` where nobody knows.
    pub read: Option<u64>,
    pub pending: BTreeMap<Id, Pending>,
    pub consumers: BTreeMap<Arc<[u8]>, Consumer>,
}

impl Group {
    fn cost(&self) -> usize {
        let names = self.consumers.keys().map(|name| NAMED_COST + name.len());
        NAMED_COST + names.sum::<usize>() + PENDING_COST * self.pending.len()
    }
}

/// What a stream knows beside its entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Header {
    pub last: Id,
    pub max_deleted: Id,
    /// Entries that were ever added.
    pub added: u64,
}

/// Which of a stream's first entries are too many.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// Those that make it longer than this.
    Len(u64),
    /// Those with a smaller id.
    Id(Id),
}

#[derive(Debug, Clone, Default)]
pub struct Stream {
    pub header: Header,
    /// By an id not above the first entry's and above all before.
    chunks: BTreeMap<Id, Chunk>,
    /// Boxed, because a map's node has room for eleven values and most streams have one group.
    groups: BTreeMap<Box<[u8]>, Box<OrderedGroup>>,
    /// No pending entry has a greater ID, so adding an entry need not visit the groups.
    pending_max: Id,
    len: usize,
    heap: usize,
    /// The consumers of all groups.
    consumers: usize,
}

impl Stream {
    pub fn new() -> Self {
        Stream::default()
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Estimated heap bytes, constant time.
    pub fn heap_bytes(&self) -> usize {
        self.heap
    }

    pub fn encoding(&self) -> &'static str {
        "stream"
    }

    /// Chunks of entries.
    pub fn chunks(&self) -> usize {
        self.chunks.len()
    }

    /// The IDs of each chunk, in order.
    pub fn chunk_ids(&self) -> impl Iterator<Item = &[Id]> {
        self.chunks.values().map(|chunk| &chunk.ids[..])
    }

    // ---- entries ---------------------------------------------------------------------------------

    /// Puts an entry in its place; its id is not there yet. The header stays as it is.
    pub fn insert(&mut self, id: Id, fields: &[u8], limits: &Limits) {
        self.place(id, fields, |chunk| !chunk.full(fields.len(), limits));
    }

    /// Puts an entry back that was taken out: into the chunk that was given it before.
    pub fn put_back(&mut self, id: Id, fields: &[u8], limits: &Limits) {
        self.place(id, fields, |chunk| {
            let had = chunk.ids.len() < chunk.given;
            chunk.given -= usize::from(had);
            had || !chunk.full(fields.len(), limits)
        });
    }

    /// Puts an entry into the chunk it lies in, or the one before it where that has room.
    fn place(&mut self, id: Id, fields: &[u8], room: impl FnOnce(&mut Chunk) -> bool) {
        self.set_in_stream(id..=id, true);
        self.len += 1;
        self.heap += ENTRY_COST + fields.len();
        if let Some((_, chunk)) = self.chunks.range_mut(..=id).next_back() {
            let at = chunk.ids.partition_point(|&other| other < id);
            if room(chunk) || at < chunk.ids.len() {
                chunk.insert(at, id, fields);
                return;
            }
        }
        let mut chunk = Chunk::default();
        chunk.insert(0, id, fields);
        self.chunks.insert(id, chunk);
        self.heap += CHUNK_COST;
    }

    /// Takes the entry out that was added last, as if its chunk had never been given it.
    pub fn take_back(&mut self, id: Id) -> Option<Box<[u8]>> {
        let chunks = self.chunks.len();
        let fields = self.remove(id)?;
        if self.chunks.len() == chunks
            && let Some(mut chunk) = self.chunks.last_entry()
        {
            let chunk = chunk.get_mut();
            chunk.given = (chunk.given - 1).max(chunk.ids.len());
        }
        Some(fields)
    }

    /// Takes an entry out; its fields.
    pub fn remove(&mut self, id: Id) -> Option<Box<[u8]>> {
        let (&name, chunk) = self.chunks.range_mut(..=id).next_back()?;
        let at = chunk.ids.binary_search(&id).ok()?;
        let fields = chunk.remove(at);
        if chunk.ids.is_empty() {
            self.chunks.remove(&name);
            self.heap -= CHUNK_COST;
        }
        self.set_in_stream(id..=id, false);
        self.len -= 1;
        self.heap -= ENTRY_COST + fields.len();
        Some(fields)
    }

    /// Takes the first `n` entries out, of which there are as many.
    pub fn pop_front(&mut self, n: usize) -> Vec<(Id, Box<[u8]>)> {
        let trimmed = self.trim(n);
        let entries = trimmed.iter();
        entries.map(|(id, fields)| (id, fields.into())).collect()
    }

    /// How many of the first entries are beyond a bound. With `whole`, no more than so many, and only
    /// those that fill chunks: what is cheap to take out.
    pub fn beyond(&self, bound: Bound, whole: Option<usize>) -> usize {
        let mut count = 0;
        for chunk in self.chunks.values() {
            let excess = match bound {
                Bound::Len(max) => {
                    let max = usize::try_from(max).unwrap_or(usize::MAX);
                    (self.len - count).saturating_sub(max).min(chunk.ids.len())
                }
                Bound::Id(min) => chunk.ids.partition_point(|&id| id < min),
            };
            let part = excess < chunk.ids.len();
            if whole.is_some_and(|limit| part || count + excess > limit) {
                break;
            }
            count += excess;
            if part {
                break;
            }
        }
        count
    }

    /// The id of the first entry that is there.
    pub fn first(&self) -> Option<Id> {
        self.chunks.first_key_value()?.1.ids.first().copied()
    }

    /// The id of the last entry that is there.
    pub fn top(&self) -> Option<Id> {
        self.chunks.last_key_value()?.1.ids.last().copied()
    }

    /// The fields of an entry.
    pub fn get(&self, id: Id) -> Option<&[u8]> {
        let (_, chunk) = self.chunks.range(..=id).next_back()?;
        let at = chunk.ids.binary_search(&id).ok()?;
        Some(chunk.fields(at))
    }

    /// Entries from `from` to `to`, both included, in order or from the last on.
    pub fn range(&self, from: Id, to: Id) -> impl DoubleEndedIterator<Item = (Id, &[u8])> {
        let none = from > to;
        let to = to.max(from);
        let first = self
            .chunks
            .range(..=from)
            .next_back()
            .map_or(from, |(&name, _)| name);
        self.chunks.range(first..=to).flat_map(move |(_, c)| {
            let start = c.ids.partition_point(|&id| id < from);
            let end = if none {
                start
            } else {
                c.ids.partition_point(|&id| id <= to)
            };
            c.iter(start, end.max(start))
        })
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Id, &[u8])> {
        self.range(0, Id::MAX)
    }

    // ---- groups ----------------------------------------------------------------------------------

    pub fn groups(&self) -> impl Iterator<Item = (&[u8], &Group)> {
        self.groups.iter().map(|(name, g)| (&**name, &g.group))
    }

    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    pub fn group(&self, name: &[u8]) -> Option<&Group> {
        self.groups.get(name).map(|g| &g.group)
    }

    fn group_mut(&mut self, name: &[u8]) -> Option<&mut Group> {
        self.groups.get_mut(name).map(|g| &mut g.group)
    }

    /// Makes a group or moves it; where it stood before.
    pub fn set_group(
        &mut self,
        name: &[u8],
        last: Id,
        read: Option<u64>,
    ) -> Option<(Id, Option<u64>)> {
        if let Some(group) = self.group_mut(name) {
            let was = (group.last, group.read);
            (group.last, group.read) = (last, read);
            return Some(was);
        }
        let group = Group {
            last,
            read,
            ..Group::default()
        };
        self.put_group(name, group);
        None
    }

    /// Puts a whole group where there is none of that name. Pending entries that no consumer has
    /// are released in ID order.
    pub fn put_group(&mut self, name: &[u8], group: Group) {
        let mut order = ClaimOrder::default();
        for (&id, pending) in &group.pending {
            let place = match group.consumers.get(&pending.consumer) {
                Some(owner) if owner.pending.contains(&id) => order.next_delivery(pending.time),
                _ => order.next_release(),
            };
            order.insert(id, place, self.get(id).is_some());
            self.pending_max = self.pending_max.max(id);
        }
        self.restore_group(name, Box::new(OrderedGroup { group, order }));
    }

    /// Reverses [`Stream::take_group`]. The stream has the same entries as it had then.
    pub(crate) fn restore_group(&mut self, name: &[u8], group: Box<OrderedGroup>) {
        self.consumers += group.group.consumers.len();
        self.heap += group.group.cost() + name.len();
        self.groups.insert(name.into(), group);
    }

    pub fn remove_group(&mut self, name: &[u8]) -> Option<Group> {
        self.take_group(name).map(|g| g.group)
    }

    pub(crate) fn take_group(&mut self, name: &[u8]) -> Option<Box<OrderedGroup>> {
        let group = self.groups.remove(name)?;
        self.consumers -= group.group.consumers.len();
        self.heap -= group.group.cost() + name.len();
        Some(group)
    }

    /// Makes a consumer or sets its times; those before. `None` where the group is absent.
    pub fn set_consumer(
        &mut self,
        group: &[u8],
        name: &[u8],
        seen: u64,
        active: Option<u64>,
    ) -> Option<Option<(u64, Option<u64>)>> {
        let group = self.group_mut(group)?;
        if let Some(consumer) = group.consumers.get_mut(name) {
            let was = (consumer.seen, consumer.active);
            (consumer.seen, consumer.active) = (seen, active);
            return Some(Some(was));
        }
        let consumer = Consumer {
            seen,
            active,
            pending: BTreeSet::new(),
        };
        group.consumers.insert(name.into(), consumer);
        self.consumers += 1;
        self.heap += NAMED_COST + name.len();
        Some(None)
    }

    /// Takes a consumer out, and all that is pending with it.
    pub fn remove_consumer(
        &mut self,
        group: &[u8],
        name: &[u8],
    ) -> Option<(Consumer, Vec<(Id, Pending)>)> {
        let OrderedGroup { group, order } = &mut **self.groups.get_mut(group)?;
        let consumer = group.consumers.remove(name)?;
        let mut pending = Vec::with_capacity(consumer.pending.len());
        for id in &consumer.pending {
            order.remove(*id);
            pending.extend(group.pending.remove_entry(id));
        }
        self.consumers -= 1;
        self.heap -= NAMED_COST + name.len() + PENDING_COST * pending.len();
        Some((consumer, pending))
    }

    /// Says with whom an entry is pending; what was said before. `None` where group or consumer is absent.
    pub fn set_pending(
        &mut self,
        group: &[u8],
        id: Id,
        consumer: &[u8],
        time: u64,
        count: u64,
    ) -> Option<Option<Pending>> {
        let place = self.next_delivery(group, time)?;
        self.put_pending(group, id, (consumer, time, count), place)
    }

    /// Makes an entry pending without a consumer, last in the release order (XNACK). Returns its
    /// previous state, or `None` if the group does not exist.
    pub fn release(&mut self, group: &[u8], id: Id, count: u64) -> Option<Option<Pending>> {
        let place = self.order(group)?.next_release();
        self.put_pending(group, id, (b"", 0, count), place)
    }

    /// Sets a pending entry's consumer, delivery time and count, at a place that is free.
    pub(crate) fn put_pending(
        &mut self,
        group: &[u8],
        id: Id,
        (consumer, time, count): (&[u8], u64, u64),
        place: Place,
    ) -> Option<Option<Pending>> {
        let in_stream = self.get(id).is_some();
        let OrderedGroup { group, order } = &mut **self.groups.get_mut(group)?;
        let owner = match place.release_rank() {
            Some(_) => None,
            None => Some(group.consumers.get_key_value(consumer)?.0.clone()),
        };
        let pending = Pending {
            consumer: owner.clone().unwrap_or_default(),
            time,
            count,
        };
        let was = group.pending.insert(id, pending);
        match &was {
            Some(was) => {
                order.remove(id);
                if let Some(before) = group.consumers.get_mut(&was.consumer) {
                    before.pending.remove(&id);
                }
            }
            None => self.heap += PENDING_COST,
        }
        if let Some(consumer) = owner.and_then(|name| group.consumers.get_mut(&name)) {
            consumer.pending.insert(id);
        }
        order.insert(id, place, in_stream);
        self.pending_max = self.pending_max.max(id);
        Some(was)
    }

    /// An entry is not pending any more.
    pub fn remove_pending(&mut self, group: &[u8], id: Id) -> Option<Pending> {
        let OrderedGroup { group, order } = &mut **self.groups.get_mut(group)?;
        let was = group.pending.remove(&id)?;
        order.remove(id);
        if let Some(consumer) = group.consumers.get_mut(&was.consumer) {
            consumer.pending.remove(&id);
        }
        self.heap -= PENDING_COST;
        Some(was)
    }

    // ---- the claim order -------------------------------------------------------------------------

    pub(crate) fn order(&self, group: &[u8]) -> Option<&ClaimOrder> {
        self.groups.get(group).map(|g| &g.order)
    }

    pub(crate) fn next_delivery(&mut self, group: &[u8], time: u64) -> Option<Place> {
        Some(self.groups.get_mut(group)?.order.next_delivery(time))
    }

    fn set_in_stream(&mut self, ids: RangeInclusive<Id>, in_stream: bool) {
        if *ids.start() <= self.pending_max {
            for group in self.groups.values_mut() {
                group.order.set_in_stream(ids.clone(), in_stream);
            }
        }
    }

    /// A group's released entries, in the order of their release.
    pub fn released(&self, group: &[u8]) -> impl Iterator<Item = Id> + use<'_> {
        self.order(group).into_iter().flat_map(ClaimOrder::released)
    }

    /// Whether an entry is pending in a group without a consumer.
    pub fn is_released(&self, group: &[u8], id: Id) -> bool {
        let place = self.order(group).and_then(|order| order.place(id));
        place.and_then(Place::release_rank).is_some()
    }

    /// Whether any group has a released entry.
    pub fn has_released(&self) -> bool {
        let mut groups = self.groups.values();
        groups.any(|g| g.order.released().next().is_some())
    }

    /// The pending entries that XREADGROUP CLAIM may take, in order. Deleted entries are left out.
    pub fn claimable(
        &self,
        group: &[u8],
        now: u64,
        min_idle: u64,
    ) -> impl Iterator<Item = Id> + use<'_> {
        let order = self.order(group).into_iter();
        order.flat_map(move |order| order.claimable(now, min_idle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_in_order_whatever_order_they_came_in_and_cost_nothing_once_gone() {
        let limits = &Limits::default();
        let mut s = Stream::new();
        let ids: Vec<Id> = (1..=250).collect();
        for &id in &ids {
            s.insert(id, &id.to_be_bytes(), limits);
        }
        assert_eq!((s.len(), s.chunks()), (250, 3));
        for id in (2..=250).step_by(2) {
            assert_eq!(s.remove(id).as_deref(), Some(&id.to_be_bytes()[..]));
        }
        assert!(s.remove(2).is_none() && s.get(2).is_none());
        for id in (2..=250).rev().step_by(2) {
            s.insert(id, &id.to_be_bytes(), limits);
        }
        assert!(s.iter().map(|(id, _)| id).eq(ids.iter().copied()));
        assert!(s.iter().all(|(id, f)| f == id.to_be_bytes()));
        let back: Vec<Id> = s.range(99, 102).rev().map(|(id, _)| id).collect();
        assert_eq!(back, [102, 101, 100, 99]);
        assert_eq!(s.range(9, 3).count(), 0);
        assert_eq!((s.first(), s.top()), (Some(1), Some(250)));
        for &id in &ids {
            assert!(s.remove(id).is_some());
        }
        assert_eq!((s.len(), s.heap_bytes(), s.chunks()), (0, 0, 0));
    }

    #[test]
    fn the_front_is_taken_off_by_length_or_id_in_whole_chunks_or_exactly() {
        let mut limits = Limits {
            stream_node_max_entries: 10,
            ..Limits::default()
        };
        let mut s = Stream::new();
        for id in 1..=95 {
            s.insert(id, b"fields", &limits);
        }
        assert_eq!(s.chunks(), 10);
        for (bound, whole, count) in [
            (Bound::Len(100), None, 0),
            (Bound::Len(42), None, 53),
            (Bound::Len(42), Some(1000), 50),
            (Bound::Len(45), Some(1000), 50),
            (Bound::Len(0), Some(1000), 95),
            (Bound::Len(0), Some(29), 20),
            (Bound::Len(0), Some(0), 0),
            (Bound::Id(1), None, 0),
            (Bound::Id(12), None, 11),
            (Bound::Id(12), Some(1000), 10),
            (Bound::Id(11), Some(1000), 10),
            (Bound::Id(10), Some(1000), 0),
            (Bound::Id(1000), None, 95),
            (Bound::Id(1000), Some(1000), 95),
        ] {
            assert_eq!(s.beyond(bound, whole), count, "{bound:?} {whole:?}");
        }
        let gone = s.pop_front(25);
        assert!(gone.iter().map(|(id, _)| *id).eq(1..=25));
        assert!(gone.iter().all(|(_, fields)| **fields == *b"fields"));
        assert_eq!((s.first(), s.len(), s.chunks()), (Some(26), 70, 8));
        assert_eq!(s.get(26), Some(&b"fields"[..]));
        s.pop_front(70);
        assert_eq!((s.first(), s.top(), s.heap_bytes()), (None, None, 0));
        // Without limits chunks are bounded all the same.
        limits.stream_node_max_entries = 0;
        limits.stream_node_max_bytes = 0;
        for id in 1..=10_001 {
            s.insert(id, b"", &limits);
        }
        assert_eq!(s.chunks(), 2);
        // An entry that alone is too long has a chunk for itself.
        limits.stream_node_max_bytes = 10;
        for id in 20_000..20_003 {
            s.insert(id, &[0; 20], &limits);
        }
        assert_eq!(s.chunks(), 5);
    }

    #[test]
    fn what_is_undone_leaves_chunks_as_they_were() {
        let limits = &Limits {
            stream_node_max_entries: 10,
            ..Limits::default()
        };
        let mut s = Stream::new();
        for id in 1..=30 {
            s.insert(id, b"f", limits);
            assert!(s.take_back(id).is_some());
            s.insert(id, b"f", limits);
            s.remove(id);
            s.put_back(id, b"f", limits);
        }
        for (id, fields) in s.pop_front(15) {
            s.put_back(id, &fields, limits);
        }
        let lens: Vec<usize> = s.chunks.values().map(|c| c.ids.len()).collect();
        assert_eq!(lens, [10, 10, 10]);
    }

    #[test]
    fn a_pending_entry_is_with_one_consumer() {
        let mut s = Stream::new();
        assert!(s.set_pending(b"g", 1, b"c", 0, 1).is_none());
        s.set_group(b"g", 0, None);
        s.set_consumer(b"g", b"c", 5, None);
        s.set_consumer(b"g", b"d", 5, None);
        s.set_pending(b"g", 1, b"c", 5, 1);
        s.set_pending(b"g", 1, b"d", 6, 2);
        let g = s.group(b"g").expect("made");
        assert!(g.consumers[&b"c"[..]].pending.is_empty());
        assert_eq!(g.consumers[&b"d"[..]].pending.len(), 1);
        let (_, pending) = s.remove_consumer(b"g", b"d").expect("made");
        assert_eq!(pending.len(), 1);
        assert!(s.remove_pending(b"g", 1).is_none());
        s.remove_group(b"g");
        assert_eq!(s.heap_bytes(), 0);
    }

    #[test]
    fn released_entries_are_claimed_first_and_deleted_ones_never() {
        let limits = &Limits::default();
        let mut s = Stream::new();
        s.set_group(b"g", 0, None);
        s.set_consumer(b"g", b"", 5, None);
        for id in [6, 5, 4, 3, 2, 1] {
            s.insert(id, b"f", limits);
            s.set_pending(b"g", id, b"", if id == 6 { 20 } else { 10 }, 1);
        }
        for id in [2, 1, 3, 2] {
            s.release(b"g", id, 0);
        }
        let claimable = |s: &Stream, min_idle| s.claimable(b"g", 20, min_idle).collect::<Vec<_>>();
        assert_eq!(claimable(&s, 0), [1, 3, 2, 5, 4, 6]);
        assert_eq!(claimable(&s, 10), [1, 3, 2, 5, 4]);
        assert_eq!(claimable(&s, 20), [1, 3, 2]);
        assert!(claimable(&s, 21).is_empty());
        s.remove(5);
        s.pop_front(1);
        assert_eq!(claimable(&s, 0), [3, 2, 4, 6]);
        s.put_back(5, b"f", limits);
        assert_eq!(claimable(&s, 0), [3, 2, 5, 4, 6]);
        // A consumer with an empty name does not own the released entries.
        let (_, pending) = s.remove_consumer(b"g", b"").expect("made");
        assert_eq!(pending.len(), 3);
        assert!(s.released(b"g").eq([1, 3, 2]));
        let group = s.remove_group(b"g").expect("made");
        assert!(!s.has_released());
        s.put_group(b"g", group);
        assert!(s.has_released() && s.is_released(b"g", 1));
    }
}
