//! Transactions and scripts are done whole or not at all, wherever all that they changed is read at once; of two that watched
//! the same value at most one is done.

use std::collections::BTreeSet;

use crate::multi_key::Together;

pub fn look(together: &Together, wrong: &mut Vec<String>) {
    for (sum, how) in &together.sums {
        if *sum != 0 {
            wrong.push(format!(
                "whole: the sum of all accounts is {sum}, read {how}, and not 0"
            ));
        }
    }
    let mut before = BTreeSet::new();
    for value in &together.exchanged {
        if !before.insert(value) {
            wrong.push(format!("whole: {value} was replaced twice under WATCH"));
        }
    }
}
