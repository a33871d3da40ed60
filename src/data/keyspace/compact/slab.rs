//! A slab: a dense array of keys in equally sized slots. Either all of its keys have an expiry
//! time, or none has. They also share their [`Tier`], unless defragmentation has resized a value.
//!
//! Invariant: the slots `0..len` are in use. A removal moves the last key into the gap, so a slab
//! never fragments, and only its last page has unused space.

use pontoon_common::prefetch::prefetch;

use super::record::{self, Record};
use super::times::Times;
use crate::keys::KeyRef;
use crate::tiering::Tier;
use crate::types::alloc_size;
use crate::types::chunked::Chunked;
use crate::types::size::{reserve_class, shrink_class};
use crate::value::Entry;

/// The possible sizes of a slab's pages, in KiB. They are size classes whose blocks the allocator
/// can return to the system individually.
const PAGE_KIB: [usize; 9] = [16, 20, 24, 28, 32, 40, 48, 56, 64];
/// Number of pages at the start of a slab that grow as they fill, instead of being allocated in
/// full. This keeps the unused space of a small slab low.
const GRADUAL_PAGES: usize = 8;
/// Maximum number of bytes of a record that are prefetched.
const PREFETCH_LEN_MAX: usize = 512;

/// Rounds a record's length up to a slot size. Slot sizes are multiples of 4 bytes up to 128, and
/// above that there are 16 sizes per power of two.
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
    /// The slot size in bytes for a slab of packed records, or 0 for a slab of [`Entry`] values.
    slot_len: u16,
    pub expires: bool,
    pub tier: Tier,
}

impl Class {
    #[inline]
    pub(crate) fn of(key: KeyRef<'_>) -> Class {
        Class {
            slot_len: match key {
                KeyRef::Record(record) => slot_len(record.encoded_len()) as u16,
                _ => 0,
            },
            expires: key.expire_at() != 0,
            tier: Tier::of(key),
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

    /// Returns the approximate fixed memory overhead of this slab, in bytes.
    pub(crate) fn fixed_bytes(&self) -> usize {
        let vector_of_vectors = alloc_size(4 * size_of::<Chunked<u64>>());
        let vectors = if self.class.expires { 4 } else { 1 };
        size_of::<Slab>() + vectors * vector_of_vectors
    }

    /// Returns an estimate of the unused bytes at the end of this slab. The exact figure would make
    /// memory usage change a page at a time, so that most deletions would seem to free nothing.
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

    /// Returns the name of the key in a slot. Unlike [`Slab::at`], it does not read the expiry
    /// time, which saves a cache miss.
    #[inline(always)]
    pub(crate) fn name(&self, index: usize) -> &[u8] {
        match &self.slots {
            Slots::Records(pages) => record::read_key(pages.slot(index)),
            Slots::Entries(entries) => &entries.at(index).key,
        }
    }

    /// Returns the entry in a slot, or `None` if the slab holds packed records or `index` is out of
    /// range.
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

    /// Prefetches a slot, except for the bytes of a packed record, which it passes to `defer`.
    #[inline]
    pub(crate) fn prefetch<'a>(&'a self, index: usize, defer: impl FnOnce(&'a [u8])) {
        match &self.slots {
            Slots::Records(pages) => {
                defer(&pages.slot(index)[..pages.slot_len.min(PREFETCH_LEN_MAX)]);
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

    /// Appends a key, which must have this slab's [`Class`]: the same slot size, and an expiry time
    /// only if the other keys have one.
    pub(crate) fn push(&mut self, item: Item<'_>) {
        debug_assert_eq!(Class::of(item.view()), self.class);
        if self.class.expires {
            self.times.push(item.view().expire_at());
        }
        match (&mut self.slots, item) {
            (Slots::Records(pages), Item::Record(record)) => record.write(pages.push()),
            (Slots::Entries(entries), Item::Entry(entry)) => entries.push(entry),
            _ => unreachable!("the item belongs to another class"),
        }
    }

    /// Replaces the key in slot `index` with `item`, which must have this slab's [`Class`].
    #[inline(always)]
    pub(crate) fn overwrite(&mut self, index: usize, item: Item<'_>) {
        debug_assert_eq!(Class::of(item.view()), self.class);
        if self.class.expires {
            self.times.set(index, item.view().expire_at());
        }
        match (&mut self.slots, item) {
            (Slots::Records(pages), Item::Record(record)) => record.write(pages.slot_mut(index)),
            (Slots::Entries(entries), Item::Entry(entry)) => *entries.at_mut(index) = entry,
            _ => unreachable!("the item belongs to another class"),
        }
    }

    /// Removes a key, and moves the last key into its slot. Returns the removed [`Entry`], or
    /// `None` if the key was a packed record.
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

/// An array of equally sized slots, allocated in pages. No page is empty, and all but the last are
/// full.
struct Pages {
    pages: Vec<Vec<u8>>,
    slot_len: usize,
    slots_per_page: usize,
    /// 2^64 / `slots_per_page`, rounded up. It lets `locate` replace a division with a
    /// multiplication and a shift, which is exact for any 32-bit index.
    reciprocal: u64,
    len: usize,
}

impl Pages {
    fn new(slot_len: usize) -> Pages {
        // Choose the smallest page size that leaves less than 1/128 of a page unused after the last
        // slot, or else the least wasteful size.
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

    /// Returns the number of the page that holds a slot, and the slot's byte offset in that page.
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
            // Keep room for one more slot, so that alternating deletions and insertions do not
            // reallocate the page.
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
