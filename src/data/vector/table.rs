//! A map from dense ids to values. It grows without moving values, and frees pages that are empty.

const PAGE_LEN: usize = 64;

type Page<T> = [Option<T>; PAGE_LEN];

pub(crate) struct Table<T> {
    pages: Vec<Option<Box<Page<T>>>>,
}

impl<T> Table<T> {
    pub(crate) fn new() -> Self {
        Self { pages: Vec::new() }
    }

    /// Locates a value without reading it, so that the caller can prefetch it.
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

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.pages
            .iter()
            .flatten()
            .flat_map(|page| page.iter().flatten())
    }
}
