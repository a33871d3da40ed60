//! Checks whether the history of one key is linearizable. The algorithm is Wing and Gong's search
//! with Lowe's state cache, as described by Horn and Kroening and implemented in Porcupine.
//!
//! The checker never returns a wrong verdict: if it reaches its time or memory limit, it returns
//! `Undecided`. An operation with an unknown outcome may take effect at any time after its call, or
//! never. A history of 500 operations by 8 clients, with 10 unknown outcomes, is normally decided
//! within seconds.
//!
//! The search builds a sequential order of the operations. It prunes as follows, which never
//! changes the verdict:
//!
//! - If a read may come next and returned the current value, no alternative is tried.
//! - If all written values are distinct, a value is not overwritten while a remaining operation
//!   must still observe it (see [`Needs`]).
//! - A write whose value is never observed is placed as early as possible.
//! - If a key is only appended to, each of its values must be a prefix or an extension of the
//!   longest value that was read.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use crate::model::{NEVER, Op, Operation, Reply, Value, step};

/// The result of a linearizability check.
#[derive(Debug)]
pub enum Verdict {
    /// There is an order of the operations that explains every reply.
    Linearizable,
    /// No order of the operations explains every reply.
    Violation(Violation),
    /// Time or memory ran out.
    Undecided,
}

/// Describes where the search failed: at the end of the longest valid ordering of operations that
/// it found.
#[derive(Debug)]
pub struct Violation {
    /// The number of completed operations in the longest valid ordering.
    pub explained: usize,
    /// The key's value after the longest valid ordering.
    pub held: Value,
    /// The operation that could not be added to the ordering, the operations concurrent with it,
    /// and later operations that must observe the value `held`.
    pub blocked: Vec<Operation>,
}

/// The maximum number of entries in the cache of visited states.
const CACHE_MAX: usize = 4_000_000;
/// The number of search steps between two checks of the deadline.
const DEADLINE_CHECK_STEPS: u64 = 4096;

/// Checks the history of a key that initially did not exist. `history` may be in any order.
pub fn check(history: &[Operation], deadline: Instant) -> Verdict {
    let observed = observed_values(history);
    let matters = |operation: &&Operation| match &operation.op {
        _ if operation.reply.is_some() => true,
        Op::Get => false,
        // A write with an unknown outcome can be dropped if its value was never observed: even if
        // it took effect, no reply depends on it.
        Op::Set(value) | Op::Exchange { to: value, .. } => observed
            .as_ref()
            .is_none_or(|observed| observed.contains(value.as_slice())),
        Op::Add(_) | Op::Append(_) | Op::Push(_) => true,
    };

    let ops: Vec<&Operation> = history.iter().filter(matters).collect();
    Search::new(&ops).run(deadline)
}

/// The values that were observed by operations that are known to have taken effect. Returns `None`
/// if the history has increments or appends, which depend on a value without revealing it.
fn observed_values(history: &[Operation]) -> Option<HashSet<&[u8]>> {
    let mut observed = HashSet::new();
    for operation in history {
        match (&operation.op, &operation.reply) {
            (Op::Add(_) | Op::Append(_) | Op::Push(_), _) => return None,
            (Op::Get, Some(Reply::Read(value))) | (Op::Exchange { from: value, .. }, Some(_)) => {
                observed.extend(value.as_deref());
            }
            _ => {}
        }
    }

    // If the new value of a compare-and-swap with an unknown outcome was observed, the swap took
    // effect, so its expected old value counts as observed too. Repeat until nothing is added.
    loop {
        let before = observed.len();
        for operation in history {
            if let (Op::Exchange { from, to }, None) = (&operation.op, &operation.reply)
                && observed.contains(to.as_slice())
            {
                observed.extend(from.as_deref());
            }
        }
        if observed.len() == before {
            return Some(observed);
        }
    }
}

/// A set of operation indexes.
#[derive(Clone, PartialEq, Eq, Hash)]
struct BitSet(Box<[u64]>);

impl BitSet {
    fn set(&mut self, i: usize, on: bool) {
        let word = i / 64;
        let bit = 1 << (i % 64);
        if on {
            self.0[word] |= bit;
        } else {
            self.0[word] &= !bit;
        }
    }
}

/// The call or the return of an operation.
struct Event {
    op: usize,
    call: bool,
}

/// Interns values, so that the cache can store small IDs instead.
#[derive(Default)]
struct Interner {
    numbers: HashMap<Value, u32>,
    values: Vec<Value>,
}

impl Interner {
    fn intern(&mut self, value: Value) -> u32 {
        let next = self.values.len() as u32;
        let number = *self.numbers.entry(value.clone()).or_insert(next);
        if number == next {
            self.values.push(value);
        }
        number
    }
}

/// For each value, the number of reads and compare-and-swaps that observe it and that the search
/// has not yet linearized.
///
/// This is only tracked if all written values are distinct and there are no increments or appends.
/// An overwritten value can then never reappear, so the search must not overwrite a value whose
/// count is above zero.
struct Needs(HashMap<Value, usize>);

impl Needs {
    fn of(ops: &[&Operation]) -> Option<Needs> {
        let mut needs = HashMap::new();
        let mut written = HashSet::new();
        for operation in ops {
            let (needed, to) = match (&operation.op, &operation.reply) {
                (Op::Add(_) | Op::Append(_) | Op::Push(_), _) => return None,
                (Op::Get, Some(Reply::Read(value))) => (Some(value), None),
                (Op::Get, _) => (None, None),
                (Op::Set(to), _) => (None, Some(to)),
                // A compare-and-swap with an unknown outcome is in `ops` only if it must have taken
                // effect.
                (Op::Exchange { from, to }, _) => (Some(from), Some(to)),
            };

            if let Some(needed) = needed {
                *needs.entry(needed.clone()).or_insert(0) += 1;
            }
            if to.is_some_and(|to| !written.insert(to)) {
                return None;
            }
        }
        Some(Needs(needs))
    }

    fn count(&self, value: &Value) -> usize {
        self.0.get(value).copied().unwrap_or(0)
    }

    /// Updates the counts when `op` is added to the order, or removed from it by backtracking.
    fn set_ordered(&mut self, op: &Operation, is_ordered: bool) {
        let needed = match (&op.op, &op.reply) {
            (Op::Get, Some(Reply::Read(value))) => value,
            (Op::Exchange { from, .. }, _) => from,
            _ => return,
        };
        if let Some(n) = self.0.get_mut(needed) {
            *n = if is_ordered { *n - 1 } else { *n + 1 };
        }
    }
}

/// The longest value that was read, if the history has only reads and appends.
fn longest_read(ops: &[&Operation]) -> Option<Vec<u8>> {
    let mut longest_read: &[u8] = b"";
    for operation in ops {
        match (&operation.op, &operation.reply) {
            (Op::Append(_) | Op::Push(_), _) => {}
            (Op::Get, Some(Reply::Read(value))) => {
                let value = value.as_deref().unwrap_or_default();
                if value.len() > longest_read.len() {
                    longest_read = value;
                }
            }
            _ => return None,
        }
    }
    Some(longest_read.to_vec())
}

struct Search<'a> {
    ops: &'a [&'a Operation],
    events: Vec<Event>,
    /// A circular doubly linked list of the events that are not yet ordered. The last index is the
    /// sentinel.
    next: Vec<usize>,
    prev: Vec<usize>,
    /// For each operation, the indexes of its call and its return in `events`.
    call_at: Vec<usize>,
    end_at: Vec<Option<usize>>,
    values: Interner,
    needs: Option<Needs>,
    longest_read: Option<Vec<u8>>,
}

impl<'a> Search<'a> {
    fn new(ops: &'a [&'a Operation]) -> Search<'a> {
        let mut times: Vec<(u64, bool, usize)> = Vec::new();
        for (i, operation) in ops.iter().enumerate() {
            times.push((operation.call, false, i));
            if operation.reply.is_some() && operation.end != NEVER {
                times.push((operation.end, true, i));
            }
        }
        // At equal times calls sort before returns, so that the operations count as concurrent.
        times.sort_unstable();

        let mut call_at = vec![0; ops.len()];
        let mut end_at = vec![None; ops.len()];
        let mut events = Vec::with_capacity(times.len());
        for (at, &(_, end, op)) in times.iter().enumerate() {
            if end {
                end_at[op] = Some(at);
            } else {
                call_at[op] = at;
            }
            events.push(Event { op, call: !end });
        }

        let head = events.len();
        let next = (0..=head).map(|i| if i == head { 0 } else { i + 1 });
        let prev = (0..=head).map(|i| if i == 0 { head } else { i - 1 });
        Search {
            ops,
            next: next.collect(),
            prev: prev.collect(),
            events,
            call_at,
            end_at,
            values: Interner::default(),
            needs: Needs::of(ops),
            longest_read: longest_read(ops),
        }
    }

    fn head(&self) -> usize {
        self.events.len()
    }

    fn unlink(&mut self, at: usize) {
        let p = self.prev[at];
        let n = self.next[at];
        self.next[p] = n;
        self.prev[n] = p;
    }

    fn link(&mut self, at: usize) {
        let p = self.prev[at];
        let n = self.next[at];
        self.next[p] = at;
        self.prev[n] = at;
    }

    /// Removes an operation's call and return from the list of unordered events. Backtracking must
    /// undo these removals with [`Search::restore`], in reverse order.
    fn lift(&mut self, op: usize) {
        self.unlink(self.call_at[op]);
        if let Some(end) = self.end_at[op] {
            self.unlink(end);
        }
        if let Some(needs) = &mut self.needs {
            needs.set_ordered(self.ops[op], true);
        }
    }

    fn restore(&mut self, op: usize) {
        if let Some(end) = self.end_at[op] {
            self.link(end);
        }
        self.link(self.call_at[op]);
        if let Some(needs) = &mut self.needs {
            needs.set_ordered(self.ops[op], false);
        }
    }

    /// Whether the search can linearize `op` next without having to try any alternative. `before`
    /// and `after` are the interned IDs of the key's value before and after `op`.
    fn is_safe_choice(&self, op: usize, before: u32, after: u32) -> bool {
        match (&self.ops[op].op, &self.needs) {
            (Op::Get, _) => before == after,
            // If no remaining operation observes the old or the new value, the next operation must
            // be another write, so ordering this one first changes no reply.
            (Op::Set(to), Some(needs)) => needs.count(&Some(to.clone())) == 0,
            _ => false,
        }
    }

    /// Returns the index of the event to try first in `state`: a call that passes `is_safe_choice`
    /// if there is one, and otherwise the earliest unordered event.
    fn first_candidate(&mut self, state: u32) -> usize {
        let mut at = self.next[self.head()];
        while at != self.head() && self.events[at].call {
            let op = self.events[at].op;
            if matches!(self.ops[op].op, Op::Get | Op::Set(_))
                && let Some(after) = self.step(op, state)
                && self.is_safe_choice(op, state, after)
            {
                return at;
            }
            at = self.next[at];
        }
        self.next[self.head()]
    }

    fn run(mut self, deadline: Instant) -> Verdict {
        let mut remaining = self.end_at.iter().flatten().count();
        let total = remaining;
        let mut ordered = BitSet(vec![0; self.ops.len().div_ceil(64)].into());
        let mut cache: HashSet<(BitSet, u32)> = HashSet::new();

        // The operations linearized so far, each with the key's value before it and whether
        // backtracking must try alternatives to it.
        let mut stack: Vec<(usize, u32, bool)> = Vec::new();
        let mut state = self.values.intern(None);
        let mut best: Option<Violation> = None;
        let mut at = self.first_candidate(state);
        let mut steps = 0u64;

        while remaining > 0 {
            steps += 1;
            if cache.len() >= CACHE_MAX
                || (steps.is_multiple_of(DEADLINE_CHECK_STEPS) && Instant::now() >= deadline)
            {
                return Verdict::Undecided;
            }

            let Event { op, call } = self.events[at];
            if call {
                let Some(after) = self.step(op, state) else {
                    at = self.next[at];
                    continue;
                };

                let has_alternatives = !self.is_safe_choice(op, state, after);
                ordered.set(op, true);
                if cache.insert((ordered.clone(), after)) {
                    stack.push((op, state, has_alternatives));
                    state = after;
                    self.lift(op);
                    remaining -= usize::from(self.end_at[op].is_some());
                    at = self.first_candidate(state);
                    continue;
                }

                ordered.set(op, false);
                if has_alternatives {
                    at = self.next[at];
                    continue;
                }
            } else if best
                .as_ref()
                .is_none_or(|b| b.explained < total - remaining)
            {
                // This is the return of an operation that is not linearized yet, so the current
                // order is a dead end. Remember the longest such order for the report.
                best = Some(self.violation_at(at, total - remaining, state));
            }

            // Backtrack to the latest choice that has alternatives.
            loop {
                let Some((op, before, has_alternatives)) = stack.pop() else {
                    return Verdict::Violation(
                        best.unwrap_or_else(|| self.violation_at(at, 0, state)),
                    );
                };
                ordered.set(op, false);
                state = before;
                self.restore(op);
                remaining += usize::from(self.end_at[op].is_some());
                at = self.next[self.call_at[op]];
                if has_alternatives {
                    break;
                }
            }
        }
        Verdict::Linearizable
    }

    /// Returns the interned ID of the key's value after `op`, or `None` if `op` cannot be
    /// linearized next.
    fn step(&mut self, op: usize, state: u32) -> Option<u32> {
        let operation = self.ops[op];
        let current = &self.values.values[state as usize];
        let after = step(current, &operation.op, operation.reply.as_ref())?;

        if let (Some(needs), Op::Set(_) | Op::Exchange { .. }) = (&self.needs, &operation.op) {
            let own = usize::from(matches!(operation.op, Op::Exchange { .. }));
            if needs.count(current) > own {
                return None;
            }
        }

        if let (Some(longest_read), Some(text)) = (&self.longest_read, &after) {
            let common = text.len().min(longest_read.len());
            if text[..common] != longest_read[..common] {
                return None;
            }
        }
        Some(self.values.intern(after))
    }

    /// Builds the report for a search that got stuck at the return event `at`. It lists the
    /// operations that were called before that event and are not linearized yet.
    fn violation_at(&self, at: usize, explained: usize, state: u32) -> Violation {
        let mut blocked = Vec::new();
        let mut cursor = self.next[self.head()];
        while cursor != self.head() {
            let event = &self.events[cursor];
            if event.call {
                blocked.push(self.ops[event.op].clone());
            }
            if cursor == at {
                break;
            }
            cursor = self.next[cursor];
        }

        // Add the later operations that prevent the value from being overwritten.
        let current = self.values.values[state as usize].clone();
        while self.needs.is_some() && cursor != self.head() {
            let Event { op, call } = self.events[cursor];
            let operation = self.ops[op];
            let needs_it = operation.reply == Some(Reply::Read(current.clone()))
                || matches!(&operation.op, Op::Exchange { from, .. } if *from == current);
            if call && needs_it {
                blocked.push(operation.clone());
            }
            cursor = self.next[cursor];
        }

        Violation {
            explained,
            held: current,
            blocked,
        }
    }
}
