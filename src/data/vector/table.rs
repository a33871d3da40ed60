//! A map from dense ids to values. It grows without moving values, and frees pages that are empty.

use pontoon_common::prefetch::prefetch;

const PAGE_LEN: usize = 64;

type Page<T> = [Option<T>; PAGE_LEN];

pub(crate) struct Table<T> {
    pages: Vec<Option<Box<Page<T>>>>,
}

impl<T> Table<T> {
    pub(crate) fn new() -> Self {
        Self { pages: Vec::new() }
    }

    pub(crate) fn prefetch(&self, id: u32) {
        if let Some(slot) = self.slot(id) {
            prefetch(slot);
        }
    }

    /// Locates a value without reading it.
    pub(crate) fn slot(&self, id: u32) -> Option<&Option<T>> {
        let page = self.pages.get(id as usize / PAGE_LEN)?.as_ref()?;
        Some(&page[id as usize % PAGE_LEN])
    }

    pub(crate) fn get(&self, id: u32) -> Option<&T> {
        self.slot(id)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        let page = self.pages.get_mut(id as usize / PAGE_LEN)?.as_mut()?;
        page[id as usize % PAGE_LEN].as_mut()
    }

    pub(crate) fn insert(&mut self, id: u32, value: T) {
        let number = id as usize / PAGE_LEN;
        if number >= self.pages.len() {
            self.pages.resize_with(number + 1, || None);
        }

        let page = self.pages[number].get_or_insert_with(|| Box::new([const { None }; PAGE_LEN]));
        page[id as usize % PAGE_LEN] = Some(value);
    }

    pub(crate) fn remove(&mut self, id: u32) -> Option<T> {
        let page = self.pages.get_mut(id as usize / PAGE_LEN)?;
        let value = page.as_mut()?[id as usize % PAGE_LEN].take();
        page.take_if(|slots| slots.iter().all(Option::is_none));
        value
    }

    /// The ids that have values, in order, starting at `first`.
    pub(crate) fn ids_from(&self, first: u32) -> impl Iterator<Item = u32> {
        let numbers = first as usize / PAGE_LEN..self.pages.len();
        numbers
            .filter(|&number| self.pages[number].is_some())
            .flat_map(|number| (number * PAGE_LEN) as u32..((number + 1) * PAGE_LEN) as u32)
            .filter(move |&id| id >= first && self.get(id).is_some())
    }
}
