//! GROUPBY: collects rows by their keys. Groups leave in the order of their keys.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::mem;

use pontoon_module::Error;

use super::reducer::{Accumulator, Reducer};
use crate::budget::Budget;
use crate::value::{Value, total_bytes};

/// The memory of a group in the tree, without its key and its accumulators.
const GROUP_OVERHEAD: usize = 96;

pub(super) struct Groups {
    columns: Vec<usize>,
    reducers: Vec<Reducer>,
    groups: BTreeMap<Vec<Value>, Vec<Accumulator>>,
}

impl Groups {
    pub(super) fn new(columns: Vec<usize>, reducers: Vec<Reducer>) -> Groups {
        Groups {
            columns,
            reducers,
            groups: BTreeMap::new(),
        }
    }

    /// Adds a row to its group. A row with lists as keys joins a group for each combination.
    pub(super) fn add(&mut self, row: &[Value], budget: &Budget) -> Result<(), Error> {
        let lens = self
            .columns
            .iter()
            .map(|&column| row[column].elements().len().max(1));
        for mut combination in 0..lens.fold(1, usize::saturating_mul) {
            let mut key = Vec::with_capacity(self.columns.len());
            for &column in &self.columns {
                let elements = row[column].elements();
                let len = elements.len().max(1);
                key.push(
                    elements
                        .get(combination % len)
                        .map_or(Value::Null, Value::or_null),
                );
                combination /= len;
            }
            self.add_to(key, row, budget)?;
        }
        Ok(())
    }

    fn add_to(&mut self, key: Vec<Value>, row: &[Value], budget: &Budget) -> Result<(), Error> {
        let key_bytes = total_bytes(&key);
        budget.spend_bytes(key_bytes)?;
        let accumulators = match self.groups.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                budget.reserve(
                    GROUP_OVERHEAD + key_bytes + self.reducers.len() * size_of::<Accumulator>(),
                )?;
                entry.insert(self.reducers.iter().map(Reducer::start).collect())
            }
        };

        for (reducer, accumulator) in self.reducers.iter_mut().zip(accumulators) {
            reducer.add(accumulator, row, budget)?;
        }
        Ok(())
    }

    /// Takes the values of each group: its key, then the results of the reducers.
    pub(super) fn drain(&mut self) -> impl ExactSizeIterator<Item = Vec<Value>> + use<> {
        mem::take(&mut self.groups)
            .into_iter()
            .map(|(mut values, accumulators)| {
                values.extend(accumulators.into_iter().map(Accumulator::finish));
                values
            })
    }
}
