//! Maps from dense ids to values, stored in pages. An empty page holds no memory.

use roaring::RoaringBitmap;

use super::allocation;

const PAGE_LEN: usize = 256;

struct Page<T> {
    slots: Vec<Option<T>>,
    occupied: usize,
}

/// At most one value for each id.
pub(crate) struct Column<T> {
    pages: Vec<Page<T>>,
    slot_count: usize,
}

impl<T> Default for Column<T> {
    fn default() -> Self {
        Column {
            pages: Vec::new(),
            slot_count: 0,
        }
    }
}

impl<T> Column<T> {
    #[inline]
    pub(crate) fn get(&self, id: u32) -> Option<&T> {
        let page = self.pages.get(id as usize / PAGE_LEN)?;
        page.slots.get(id as usize % PAGE_LEN)?.as_ref()
    }

    fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        let page = self.pages.get_mut(id as usize / PAGE_LEN)?;
        page.slots.get_mut(id as usize % PAGE_LEN)?.as_mut()
    }

    /// Stores a value, and returns the previous one.
    pub(crate) fn set(&mut self, id: u32, value: T) -> Option<T> {
        let number = id as usize / PAGE_LEN;
        if number >= self.pages.len() {
            self.pages.resize_with(number + 1, || Page {
                slots: Vec::new(),
                occupied: 0,
            });
        }

        let page = &mut self.pages[number];
        let offset = id as usize % PAGE_LEN;
        if offset >= page.slots.len() {
            let len = (offset + 1).next_power_of_two();
            self.slot_count += len - page.slots.len();
            page.slots.resize_with(len, || None);
        }

        let previous = page.slots[offset].replace(value);
        page.occupied += usize::from(previous.is_none());
        previous
    }

    pub(crate) fn take(&mut self, id: u32) -> Option<T> {
        let page = self.pages.get_mut(id as usize / PAGE_LEN)?;
        let value = page.slots.get_mut(id as usize % PAGE_LEN)?.take()?;

        page.occupied -= 1;
        if page.occupied == 0 {
            self.slot_count -= page.slots.len();
            page.slots = Vec::new();
        }
        Some(value)
    }

    /// The size of the slots when `ids` ids are in use, whether or not they have a value here.
    pub(crate) fn bytes(&self, ids: usize) -> usize {
        self.slot_count.min(ids) * size_of::<Option<T>>()
    }
}

/// A list for each id. A list of one value, which is the usual case, needs no allocation.
#[derive(Default)]
pub(crate) struct ListColumn<T> {
    single: Column<T>,
    multiple: Column<Box<[T]>>,
    list_bytes: usize,
}

impl<T: Copy> ListColumn<T> {
    pub(crate) fn get(&self, id: u32) -> &[T] {
        match self.single.get(id) {
            Some(value) => std::slice::from_ref(value),
            None => self.multiple.get(id).map_or(&[], |values| values),
        }
    }

    pub(crate) fn set(&mut self, id: u32, values: &[T]) {
        if let Some(previous) = self.multiple.take(id) {
            self.list_bytes -= allocation(&previous);
        }
        if let [value] = values {
            self.single.set(id, *value);
            return;
        }

        self.single.take(id);
        if !values.is_empty() {
            self.list_bytes += allocation(values);
            self.multiple.set(id, values.into());
        }
    }

    pub(crate) fn bytes(&self, ids: usize) -> usize {
        self.single.bytes(ids) + self.multiple.bytes(ids) + self.list_bytes
    }
}

/// A column that assigns the ids itself. It reuses the lowest vacant id, to keep them dense.
pub(crate) struct Slab<T> {
    values: Column<T>,
    vacant: RoaringBitmap,
    len: u32,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab {
            values: Column::default(),
            vacant: RoaringBitmap::new(),
            len: 0,
        }
    }
}

impl<T> Slab<T> {
    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    pub(crate) fn get(&self, id: u32) -> &T {
        self.values.get(id).expect("the id is in use")
    }

    pub(crate) fn get_mut(&mut self, id: u32) -> &mut T {
        self.values.get_mut(id).expect("the id is in use")
    }

    pub(crate) fn insert(&mut self, value: T) -> u32 {
        let id = self.vacant.min().unwrap_or(self.len);
        self.vacant.remove(id);
        self.values.set(id, value);
        self.len += 1;
        id
    }

    pub(crate) fn remove(&mut self, id: u32) -> T {
        self.vacant.insert(id);
        self.len -= 1;
        self.values.take(id).expect("the id is in use")
    }

    pub(crate) fn bytes(&self) -> usize {
        self.values.bytes(self.len())
    }
}
