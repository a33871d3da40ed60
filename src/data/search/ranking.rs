//! Keeps the first items of a stream in sorted order, within a budget.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use pontoon_module::Error;

use crate::budget::Budget;
use crate::value::Value;

/// A value with a direction. Null sorts last in both directions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SortKey {
    Ascending(Value),
    Descending(Reverse<Value>),
    Last,
}

impl SortKey {
    pub(crate) fn new(value: Value, descending: bool) -> SortKey {
        if value.is_null() {
            SortKey::Last
        } else if descending {
            SortKey::Descending(Reverse(value))
        } else {
            SortKey::Ascending(value)
        }
    }
}

pub(crate) struct Ranking<T> {
    /// Each item with its size. Unlike a sort, work on a heap can stop at the deadline.
    heap: BinaryHeap<(T, usize)>,
    capacity: usize,
}

impl<T: Ord> Ranking<T> {
    pub(crate) fn new(capacity: usize) -> Ranking<T> {
        Ranking {
            heap: BinaryHeap::new(),
            capacity,
        }
    }

    /// Offers an item that owns `bytes` of other memory.
    pub(crate) fn offer(&mut self, item: T, bytes: usize, budget: &Budget) -> Result<(), Error> {
        let bytes = bytes + size_of::<(T, usize)>();
        if self.heap.len() < self.capacity {
            self.heap.push((item, bytes));
            return budget.reserve(bytes);
        }

        match self.heap.peek_mut() {
            Some(mut last) if item < last.0 => {
                budget.release(last.1);
                *last = (item, bytes);
                budget.reserve(bytes)
            }
            _ => budget.spend_bytes(bytes),
        }
    }

    pub(crate) fn finish(mut self, budget: &Budget) -> Result<Vec<T>, Error> {
        let mut items = Vec::with_capacity(self.heap.len());
        while let Some((item, bytes)) = self.heap.pop() {
            budget.spend_bytes(bytes)?;
            items.push(item);
        }
        items.reverse();
        Ok(items)
    }
}
