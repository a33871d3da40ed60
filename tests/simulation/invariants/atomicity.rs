//! Atomicity: an atomic read never sees part of a transaction or script, and at most one of two
//! transactions that watched the same value commits.

use std::collections::BTreeSet;

use crate::multi_key::MultiKeyHistory;

pub(super) fn check(multi_key: &MultiKeyHistory, violations: &mut Vec<String>) {
    for (sum, source) in &multi_key.sums {
        if *sum != 0 {
            violations.push(format!(
                "whole: the sum of all accounts is {sum}, read {source}, and not 0"
            ));
        }
    }

    let mut replaced = BTreeSet::new();
    for value in &multi_key.exchanged {
        if !replaced.insert(value) {
            violations.push(format!("whole: {value} was replaced twice under WATCH"));
        }
    }
}
