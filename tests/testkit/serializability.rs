//! Checks that transactions which read lists and append to them are strictly serializable.
//!
//! Each transaction appends its own index in the history, so the final lists show which have taken
//! effect, and in what order. That gives every dependency between two transactions without a
//! search. The history is strictly serializable if these and the order in real time have no cycle.

use std::collections::BTreeSet;

use crate::model::NEVER;

/// The transactions that have appended to a list, in order.
pub type List = Vec<usize>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The reply arrived at this time.
    Committed(u64),
    Aborted,
    /// The transaction may take effect at any time after its call, or never.
    Unknown,
}

/// A transaction, which first reads and then appends. Lists are identified by their index.
#[derive(Debug, Clone)]
pub struct Transaction {
    pub call: u64,
    pub outcome: Outcome,
    /// Empty unless the transaction has committed.
    pub reads: Vec<(usize, List)>,
    pub appends: Vec<usize>,
}

impl Transaction {
    fn end(&self) -> u64 {
        match self.outcome {
            Outcome::Committed(end) => end,
            Outcome::Aborted | Outcome::Unknown => NEVER,
        }
    }
}

/// Returns a violation in a `history` that has led to `lists`, if it has any.
pub fn check(history: &[Transaction], lists: &[List]) -> Option<String> {
    check_atomicity(history, lists, NEVER)
        .or_else(|| check_reads(history, lists))
        .or_else(|| check_order(history, lists))
}

/// Returns a violation unless `lists` have each transaction either once or not at all, and have
/// all that were acknowledged before the time `until`.
pub fn check_atomicity(history: &[Transaction], lists: &[List], until: u64) -> Option<String> {
    let mut found = vec![Vec::new(); history.len()];
    for (key, list) in lists.iter().enumerate() {
        for id in list {
            match found.get_mut(*id) {
                Some(keys) => keys.push(key),
                None => return Some(format!("list {key} has {id}, which was never sent")),
            }
        }
    }

    for (id, (transaction, keys)) in history.iter().zip(found).enumerate() {
        let mut appends = transaction.appends.clone();
        appends.sort_unstable();
        let outcome = transaction.outcome;

        let is_applied = keys == appends && outcome != Outcome::Aborted;
        let is_omitted = keys.is_empty() && transaction.end() >= until;
        if !is_applied && !is_omitted {
            return Some(format!(
                "transaction {id} ({outcome:?}) appends to the lists {appends:?}, but is in \
                 {keys:?}"
            ));
        }
    }
    None
}

fn check_reads(history: &[Transaction], lists: &[List]) -> Option<String> {
    for (id, transaction) in history.iter().enumerate() {
        for (key, seen) in &transaction.reads {
            if !lists[*key].starts_with(seen) {
                return Some(format!(
                    "transaction {id} has read list {key} as {seen:?}, but it is now {:?}",
                    lists[*key]
                ));
            }
        }
    }
    None
}

/// For each transaction, those that must precede it because of what they have read or written.
fn dependencies(history: &[Transaction], lists: &[List]) -> Vec<Vec<usize>> {
    let mut earlier = vec![Vec::new(); history.len()];
    for pair in lists.iter().flat_map(|list| list.windows(2)) {
        earlier[pair[1]].push(pair[0]);
    }

    for (id, transaction) in history.iter().enumerate() {
        for (key, seen) in &transaction.reads {
            earlier[id].extend(seen.last().copied());
            if let Some(next) = lists[*key].get(seen.len()).filter(|next| **next != id) {
                earlier[*next].push(id);
            }
        }
    }
    earlier
}

/// Builds a serial order by a depth-first search, and describes the cycle that prevents one.
fn check_order(history: &[Transaction], lists: &[List]) -> Option<String> {
    let earlier = dependencies(history, lists);
    let by_end = |id: usize| (history[id].end(), id);
    let mut unordered: BTreeSet<_> = (0..history.len()).map(by_end).collect();
    // Each transaction on the path must follow the next one.
    let mut path: Vec<usize> = Vec::new();

    while let Some(&(first_end, first)) = unordered.first() {
        let id = path.pop().unwrap_or(first);
        let mut by_data = earlier[id].iter().copied();
        let by_time = (first_end < history[id].call).then_some(first);
        let predecessor = by_data.find(|other| unordered.contains(&by_end(*other)));
        let Some(predecessor) = predecessor.or(by_time) else {
            unordered.remove(&by_end(id));
            continue;
        };

        path.push(id);
        if let Some(start) = path.iter().position(|other| *other == predecessor) {
            return Some(format!(
                "each of the transactions {:?} must follow the next, and the last the first",
                &path[start..]
            ));
        }
        path.push(predecessor);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Aborted, Committed, Unknown};
    use super::*;

    fn writer(outcome: Outcome, appends: &[usize]) -> Transaction {
        Transaction {
            call: 0,
            outcome,
            reads: Vec::new(),
            appends: appends.to_vec(),
        }
    }

    fn reader(call: u64, reads: &[(usize, List)]) -> Transaction {
        Transaction {
            call,
            reads: reads.to_vec(),
            ..writer(Committed(call + 1), &[])
        }
    }

    #[test]
    fn the_effects_must_match_the_outcome() {
        for (lists, accepted) in [
            ([vec![0], vec![0]], [true, false, true]),
            ([vec![], vec![]], [false, true, true]),
            ([vec![0], vec![]], [false; 3]),
            ([vec![0, 0], vec![0]], [false; 3]),
            ([vec![0, 7], vec![0]], [false; 3]),
        ] {
            let accepts = |outcome| check(&[writer(outcome, &[1, 0])], &lists).is_none();
            assert_eq!([Committed(9), Aborted, Unknown].map(accepts), accepted);
        }
    }

    #[test]
    fn readers_see_a_transaction_at_one_moment() {
        let accepts = |readers: &[Transaction]| {
            let mut history = vec![writer(Committed(9), &[0, 1])];
            history.extend_from_slice(readers);
            check(&history, &[vec![0], vec![0]]).is_none()
        };
        let sees = |call| reader(call, &[(0, vec![0])]);
        let misses = |call| reader(call, &[(1, vec![])]);

        assert!(accepts(&[misses(1), sees(3), misses(3), sees(10)]));
        assert!(!accepts(&[sees(1), misses(3)]));
        assert!(!accepts(&[misses(10)]));
        assert!(!accepts(&[reader(1, &[(0, vec![0]), (1, vec![])])]));
        assert!(!accepts(&[reader(1, &[(0, vec![5])])]));
    }

    #[test]
    fn opposite_orders_and_write_skew_are_cycles() {
        let both = [writer(Unknown, &[0, 1]), writer(Unknown, &[0, 1])];
        assert!(check(&both, &[vec![1, 0], vec![1, 0]]).is_none());
        assert!(check(&both, &[vec![0, 1], vec![1, 0]]).is_some());

        let update = |read, written| Transaction {
            appends: vec![written],
            ..reader(0, &[(read, vec![])])
        };
        assert!(check(&[update(0, 0), update(0, 1)], &[vec![0], vec![1]]).is_none());
        assert!(check(&[update(1, 0), update(0, 1)], &[vec![0], vec![1]]).is_some());
    }
}
