//! A dense array with a row of words for each id.
//!
//! - The array grows and shrinks by pages, so no change copies more than one page.
//! - It has no holes: the last row takes the place of a removed one. So evictions free memory,
//!   whichever vectors they choose.

use std::num::NonZeroU32;

use crate::table::Table;

const PAGE_WORDS: usize = (64 << 10) / size_of::<u32>();

pub(crate) struct Rows {
    /// The position of each id's row, counted from one.
    positions: Table<NonZeroU32>,
    pages: Vec<Vec<u32>>,
    /// The words of a row, and one after them for its id.
    stride: usize,
    rows_per_page: u32,
    len: u32,
}

/// Where a row is until the next removal.
#[derive(Clone, Copy)]
pub(crate) struct Location {
    page: u32,
    start: u32,
}

impl Rows {
    /// The words for a row's id and position.
    pub(crate) const OVERHEAD_WORDS: usize = 2;

    pub(crate) fn new(width: usize) -> Self {
        let stride = width + 1;
        Self {
            positions: Table::new(),
            pages: Vec::new(),
            stride,
            rows_per_page: (PAGE_WORDS / stride).max(1) as u32,
            len: 0,
        }
    }

    pub(crate) fn prefetch_location(&self, id: u32) {
        self.positions.prefetch(id);
    }

    pub(crate) fn locate(&self, id: u32) -> Option<Location> {
        Some(self.location(*self.positions.get(id)?))
    }

    fn location(&self, position: NonZeroU32) -> Location {
        let number = position.get() - 1;
        Location {
            page: number / self.rows_per_page,
            start: number % self.rows_per_page * self.stride as u32,
        }
    }

    pub(crate) fn at(&self, location: Location) -> &[u32] {
        &self.pages[location.page as usize][location.start as usize..][..self.stride - 1]
    }

    pub(crate) fn get(&self, id: u32) -> Option<&[u32]> {
        Some(self.at(self.locate(id)?))
    }

    pub(crate) fn get_mut(&mut self, id: u32) -> &mut [u32] {
        let location = self.locate(id).expect("the id has a row");
        &mut self.pages[location.page as usize][location.start as usize..][..self.stride - 1]
    }

    /// Adds a row of zeros for a new id.
    pub(crate) fn add(&mut self, id: u32) -> &mut [u32] {
        if self.len.is_multiple_of(self.rows_per_page) {
            // The first page grows with its rows, so that a small index stays small.
            let rows = self.len.min(self.rows_per_page) as usize;
            self.pages.push(Vec::with_capacity(rows * self.stride));
        }

        let page = self.pages.last_mut().expect("a page has room");
        page.resize(page.len() + self.stride - 1, 0);
        page.push(id);

        self.positions
            .insert(id, NonZeroU32::MIN.saturating_add(self.len));
        self.len += 1;
        self.get_mut(id)
    }

    pub(crate) fn remove(&mut self, id: u32) {
        let position = self.positions.remove(id).expect("the id has a row");
        let page = self.pages.last_mut().expect("a page has the last row");
        let last = page.split_off(page.len() - self.stride);
        self.pages.pop_if(|page| page.is_empty());
        self.len -= 1;

        let last_id = last[self.stride - 1];
        if last_id != id {
            let hole = self.location(position);
            let page = &mut self.pages[hole.page as usize];
            page[hole.start as usize..][..self.stride].copy_from_slice(&last);
            self.positions.insert(last_id, position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_removals_free_pages_and_keep_the_other_rows() {
        let mut rows = Rows::new(PAGE_WORDS / 4 - 1);
        (0..40).for_each(|id| rows.add(id).fill(id));
        assert_eq!(rows.pages.len(), 10);

        (0..40)
            .filter(|id| id % 4 > 0)
            .for_each(|id| rows.remove(id));
        assert_eq!(rows.pages.len(), 3);
        for id in (0..40).step_by(4) {
            assert!(rows.get(id).unwrap().iter().all(|&word| word == id));
            assert!(rows.get(id + 1).is_none());
            rows.remove(id);
        }
        assert!(rows.pages.is_empty());
    }
}
