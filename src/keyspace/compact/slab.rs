//! A dense array of keys that need slots of one size, and that all expire or all do not.
//!
//! Invariant: the slots `0..len` are in use. A removal moves the last key into the gap, so a slab
//! never fragments, and only its last page has unused space.

use pontoon_common::prefetch::prefetch;

use super::record::{self, Record};
use super::times::Times;
use crate::keys::KeyRef;
use crate::types::alloc_size;
use crate::types::chunked::Chunked;
use crate::types::size::{reserve_class, shrink_class};
use crate::value::Entry;

/// Size classes of the allocator, in KiB. It can return each such block to the system on its own.
const PAGE_KIB: [usize; 9] = [16, 20, 24, 28, 32, 40, 48, 56, 64];
/// The first pages grow gradually, so that a small slab has little unused space.
const GRADUAL_PAGES: usize = 8;
/// The most bytes of a record that are prefetched.
const PREFETCH_LEN_MAX: usize = 512;

/// The slot size for a record: steps of 4 bytes up to 128, and then 16 steps to each doubling.
#[inline]
pub(crate) fn slot_len(record_len: usize) -> usize {
    let step = (record_len.next_power_of_two() / 32).max(4);
    (record_len + step - 1) & !(step - 1)
}

/// A key and its value, ready to be stored in a slab.
pub(crate) enum Item<'a> {
    Record(Record<'a>),
    Entry(Entry),
}

impl Item<'_> {
    #[inline]
    pub(crate) fn view(&self) -> KeyRef<'_> {
        match self {
            Item::Record(record) => KeyRef::Record(*record),
            Item::Entry(entry) => KeyRef::Entry(entry),
        }
    }
}

/// The properties that all keys of a slab share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Class {
    /// The slot size of its records, or 0 for entries.
    slot_len: u16,
    pub expires: bool,
}

impl Class {
    #[inline]
    pub(crate) fn of(key: KeyRef<'_>) -> Class {
        Class {
            slot_len: match key {
                KeyRef::Record(record) => slot_len(record.encoded_len()) as u16,
                KeyRef::Entry(_) => 0,
            },
            expires: key.expire_at() != 0,
        }
    }
}

pub(crate) struct Slab {
    pub class: Class,
    /// The keys' expiry times. Empty unless `class.expires` is set.
    pub times: Times,
    slots: Slots,
}

enum Slots {
    Records(Pages),
    Entries(Chunked<Entry>),
}

impl Slab {
    pub(crate) fn new(class: Class) -> Slab {
        Slab {
            class,
            times: Times::default(),
            slots: match class.slot_len {
                0 => Slots::Entries(Chunked::default()),
                slot_len => Slots::Records(Pages::new(slot_len.into())),
            },
        }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        match &self.slots {
            Slots::Records(pages) => pages.len,
            Slots::Entries(entries) => entries.len(),
        }
    }

    /// The bytes that a slab takes regardless of its keys, approximately.
    pub(crate) fn fixed_bytes(&self) -> usize {
        let vector_of_vectors = alloc_size(4 * size_of::<Chunked<u64>>());
        let vectors = if self.class.expires { 4 } else { 1 };
        size_of::<Slab>() + vectors * vector_of_vectors
    }

    /// The average unused space at the end of a slab of this length. The exact figure would change
    /// in steps of a page, so that most deletions would seem to free nothing.
    #[inline]
    pub(crate) fn slack_bytes(&self) -> usize {
        const SLACK_MAX: usize = 4096;
        (self.len() * usize::from(self.class.slot_len) / 8).min(SLACK_MAX)
    }

    #[inline(always)]
    pub(crate) fn at(&self, index: usize) -> KeyRef<'_> {
        match &self.slots {
            Slots::Records(pages) => {
                let expire_at = self.class.expires.then(|| *self.times.at(index));
                KeyRef::Record(Record::read(pages.slot(index), expire_at.unwrap_or(0)))
            }
            Slots::Entries(entries) => KeyRef::Entry(entries.at(index)),
        }
    }

    /// A key's name, without a cache miss for its expiry time.
    #[inline(always)]
    pub(crate) fn name(&self, index: usize) -> &[u8] {
        match &self.slots {
            Slots::Records(pages) => record::read_key(pages.slot(index)),
            Slots::Entries(entries) => &entries.at(index).key,
        }
    }

    /// The entry in a slot; `None` for a record, and beyond the last slot.
    #[inline]
    pub(crate) fn entry_mut(&mut self, index: usize) -> Option<&mut Entry> {
        match &mut self.slots {
            Slots::Entries(entries) if index < entries.len() => Some(entries.at_mut(index)),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn access(&self, index: usize) -> u32 {
        match &self.slots {
            Slots::Records(pages) => record::read_access(pages.slot(index)),
            Slots::Entries(entries) => entries.at(index).access,
        }
    }

    #[inline]
    pub(crate) fn set_access(&mut self, index: usize, access: u32) {
        match &mut self.slots {
            Slots::Records(pages) => record::write_access(pages.slot_mut(index), access),
            Slots::Entries(entries) => entries.at_mut(index).access = access,
        }
    }

    #[inline]
    pub(crate) fn prefetch(&self, index: usize) {
        match &self.slots {
            Slots::Records(pages) => {
                prefetch(&pages.slot(index)[..pages.slot_len.min(PREFETCH_LEN_MAX)]);
            }
            Slots::Entries(entries) => prefetch(entries.at(index)),
        }
        if self.class.expires {
            prefetch(self.times.at(index));
        }
    }

    #[inline]
    pub(crate) fn prefetch_access(&self, index: usize) {
        match &self.slots {
            Slots::Records(pages) => prefetch(&pages.slot(index)[0]),
            Slots::Entries(entries) => prefetch(&entries.at(index).access),
        }
    }

    /// Appends an item of this slab's class.
    pub(crate) fn push(&mut self, item: Item<'_>) {
        if self.class.expires {
            self.times.push(item.view().expire_at());
        }
        match (&mut self.slots, item) {
            (Slots::Records(pages), Item::Record(record)) => record.write(pages.push()),
            (Slots::Entries(entries), Item::Entry(entry)) => entries.push(entry),
            _ => unreachable!("the item belongs to another class"),
        }
    }

    /// Replaces a key by an item of this slab's class.
    #[inline]
    pub(crate) fn overwrite(&mut self, index: usize, item: Item<'_>) {
        if self.class.expires {
            self.times.set(index, item.view().expire_at());
        }
        match (&mut self.slots, item) {
            (Slots::Records(pages), Item::Record(record)) => record.write(pages.slot_mut(index)),
            (Slots::Entries(entries), Item::Entry(entry)) => *entries.at_mut(index) = entry,
            _ => unreachable!("the item belongs to another class"),
        }
    }

    /// Removes a key, and moves the last one to its slot. Returns it if it is an entry.
    pub(crate) fn swap_remove(&mut self, index: usize) -> Option<Entry> {
        if self.class.expires {
            self.times.swap_remove(index);
        }
        match &mut self.slots {
            Slots::Records(pages) => {
                pages.swap_remove(index);
                None
            }
            Slots::Entries(entries) => Some(entries.swap_remove(index)),
        }
    }
}

/// Slots of one size. No page is empty, and all but the last are full.
struct Pages {
    pages: Vec<Vec<u8>>,
    slot_len: usize,
    slots_per_page: usize,
    /// 2^64 / `slots_per_page`, rounded up. Multiplying by it divides any 32-bit index exactly.
    reciprocal: u64,
    len: usize,
}

impl Pages {
    fn new(slot_len: usize) -> Pages {
        // The smallest page that wastes less than 1/128 at its end, or else the least wasteful.
        let page_lens = PAGE_KIB.iter().map(|kib| kib * 1024);
        let page_len = page_lens.min_by_key(|len| len % slot_len * 128 / len);
        let slots_per_page = page_len.expect("there are page sizes") / slot_len;

        Pages {
            pages: Vec::new(),
            slot_len,
            slots_per_page,
            reciprocal: u64::MAX / slots_per_page as u64 + 1,
            len: 0,
        }
    }

    /// The page of a slot, and its offset there.
    #[inline]
    fn locate(&self, index: usize) -> (usize, usize) {
        let page = ((u128::from(self.reciprocal) * index as u128) >> 64) as usize;
        (page, (index - page * self.slots_per_page) * self.slot_len)
    }

    #[inline]
    fn slot(&self, index: usize) -> &[u8] {
        let (page, offset) = self.locate(index);
        &self.pages[page][offset..offset + self.slot_len]
    }

    #[inline]
    fn slot_mut(&mut self, index: usize) -> &mut [u8] {
        let (page, offset) = self.locate(index);
        &mut self.pages[page][offset..offset + self.slot_len]
    }

    /// Appends a slot and returns it.
    fn push(&mut self) -> &mut [u8] {
        let (page, offset) = self.locate(self.len);
        if offset == 0 {
            let slots = match page {
                0..GRADUAL_PAGES => 1,
                _ => self.slots_per_page,
            };
            self.pages.push(Vec::with_capacity(slots * self.slot_len));
        }
        self.len += 1;

        let page = &mut self.pages[page];
        reserve_class(page, self.slot_len);
        page.resize(offset + self.slot_len, 0);
        &mut page[offset..]
    }

    fn swap_remove(&mut self, index: usize) {
        self.len -= 1;
        let (page, offset) = self.locate(index);
        let (last_page, last_offset) = self.locate(self.len);

        let (last, others) = self.pages.split_last_mut().expect("a slot is in use");
        match others.get_mut(page) {
            Some(page) => page[offset..][..self.slot_len].copy_from_slice(&last[last_offset..]),
            None => last.copy_within(last_offset.., offset),
        }
        last.truncate(last_offset);

        if last.is_empty() {
            self.pages.pop();
            shrink_class(&mut self.pages);
        } else if last_page < GRADUAL_PAGES {
            // Room for one more slot, so that a deletion and an insertion in turn copy nothing.
            last.shrink_to(alloc_size(last.len() + self.slot_len));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reciprocal_divides_exactly_for_every_slot_size() {
        for len in (1..=record::RECORD_LEN_MAX).map(slot_len) {
            let pages = Pages::new(len);
            let slots = pages.slots_per_page;
            let last_page = u32::MAX as usize / slots * slots;

            for index in [0, slots - 1, slots, last_page - 1, last_page] {
                assert_eq!(pages.locate(index), (index / slots, index % slots * len));
            }
        }
    }
}
