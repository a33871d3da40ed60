//! Checkers for the order of queues and streams, and for the staleness of reads at standbys. Each
//! returns the violations that it finds. All times are in nanoseconds.
//!
//! An operation with an unknown outcome may have taken effect at any time after its call, or never.
//! A violation is reported only if the replies are wrong in all of these cases.

use std::collections::{HashMap, HashSet};

use crate::model::{NEVER, Op, Operation, Reply, Value};

/// A queue element or stream entry, with the send and reply times of the request that added or
/// removed it. `end` is [`NEVER`] if the outcome is unknown.
#[derive(Debug, Clone)]
pub struct Timed<T> {
    pub item: T,
    pub call: u64,
    pub end: u64,
}

/// The history of a list that clients push to at one end and pop from at the other.
#[derive(Debug, Default, Clone)]
pub struct Queue {
    pub pushed: Vec<Timed<String>>,
    /// The elements that pops returned.
    pub popped: Vec<Timed<String>>,
    /// The call times of pops with an unknown outcome. Each may have removed one element.
    pub unknown_pops: Vec<u64>,
    /// The elements that remain in the list at the end.
    pub left: Vec<String>,
}

/// The ID of a stream entry: milliseconds and sequence number.
pub type Id = (u64, u64);

/// The payload of an XADD, and the ID that it returned if its reply arrived.
pub type Added = Timed<(String, Option<Id>)>;

/// The history of a stream that several clients append to.
#[derive(Debug, Default, Clone)]
pub struct Stream {
    pub added: Vec<Added>,
    /// The entries of the stream at the end.
    pub held: Vec<(Id, String)>,
}

/// The result of looking up a write-once key at a standby, to test whether the write is visible
/// there.
#[derive(Debug, Clone)]
pub struct VisibilityProbe {
    pub found: bool,
    /// When the read was sent.
    pub call: u64,
    /// When the write was acknowledged.
    pub set_end: u64,
}

/// A value that was read at a standby, with the times of the read.
#[derive(Debug, Clone)]
pub struct StandbyRead {
    pub value: Value,
    pub call: u64,
    pub end: u64,
}

/// Checks that each element is delivered exactly once, in FIFO order.
pub fn check_queue(queue: &Queue) -> Vec<String> {
    let mut violations = Vec::new();
    let mut pop_times: HashMap<&str, (u64, u64)> = HashMap::new();
    for popped in &queue.popped {
        let twice = pop_times.insert(&popped.item, (popped.call, popped.end));
        if twice.is_some() {
            violations.push(format!("{} was popped twice", popped.item));
        }
    }
    for left in &queue.left {
        // A remaining element counts as popped after all others.
        if pop_times.insert(left, (NEVER, NEVER)).is_some() {
            violations.push(format!(
                "{left} is in the list and was popped, or is twice in it"
            ));
        }
    }

    let sent: HashSet<&str> = queue.pushed.iter().map(|p| p.item.as_str()).collect();
    for element in pop_times.keys().filter(|e| !sent.contains(**e)) {
        violations.push(format!("{element} was never pushed"));
    }

    let known = queue.pushed.iter().filter(|p| p.end != NEVER);
    let lost: Vec<&Timed<String>> = known
        .clone()
        .filter(|p| !pop_times.contains_key(p.item.as_str()))
        .collect();
    // An acknowledged element may be missing only if a pop with an unknown outcome removed it, and
    // each such pop explains one element. By FIFO order, that pop must have been sent before any
    // element that was pushed strictly later was delivered.
    let pop_deadline = |lost: &&Timed<String>| {
        let behind = queue.pushed.iter().filter(|p| p.call > lost.end);
        let delivered = behind.filter_map(|p| pop_times.get(p.item.as_str()));
        delivered.map(|(_, end)| *end).min().unwrap_or(NEVER)
    };

    let mut deadlines: Vec<u64> = lost.iter().map(pop_deadline).collect();
    let mut pops = queue.unknown_pops.clone();
    deadlines.sort_unstable();
    pops.sort_unstable();
    let explained = deadlines.iter().zip(&pops).take_while(|(by, pop)| pop < by);
    let explained = explained.count();
    if lost.len() > explained {
        let names: Vec<&str> = lost.iter().take(5).map(|p| p.item.as_str()).collect();
        violations.push(format!(
            "{} elements are gone, and {} pops without an answer can have taken only {explained}: {names:?}",
            lost.len(),
            pops.len()
        ));
    }

    // An element that was pushed strictly before another must not be popped strictly after it.
    let mut by_end: Vec<_> = known
        .filter_map(|p| Some((p, pop_times.get(p.item.as_str())?)))
        .collect();
    by_end.sort_by_key(|(p, _)| p.end);
    let mut by_call: Vec<_> = queue
        .pushed
        .iter()
        .filter_map(|p| Some((p, pop_times.get(p.item.as_str())?)))
        .collect();
    by_call.sort_by_key(|(p, _)| p.call);

    let mut next = 0;
    let mut latest: Option<(u64, &str)> = None;
    for (second, popped) in by_call {
        while next < by_end.len() && by_end[next].0.end < second.call {
            let (first, popped) = by_end[next];
            if latest.is_none_or(|(call, _)| popped.0 > call) {
                latest = Some((popped.0, &first.item));
            }
            next += 1;
        }
        if let Some((call, first)) = latest
            && call > popped.1
        {
            violations.push(format!(
                "{first} was pushed before {} and popped after it",
                second.item
            ));
        }
    }
    violations
}

/// Checks that each entry appears once, under the ID that XADD returned, and that the order of the
/// IDs agrees with the real-time order of the calls.
pub fn check_stream(stream: &Stream) -> Vec<String> {
    let mut violations = Vec::new();
    for pair in stream.held.windows(2).filter(|w| w[0].0 >= w[1].0) {
        violations.push(format!("{:?} is followed by {:?}", pair[0].0, pair[1].0));
    }

    let mut held: HashMap<&str, Id> = HashMap::new();
    for (id, item) in &stream.held {
        if held.insert(item, *id).is_some() {
            violations.push(format!("{item} is twice in the stream"));
        }
    }

    let mut entries: Vec<(Id, &Added)> = Vec::new();
    for added in &stream.added {
        let (item, returned_id) = &added.item;
        match (returned_id, held.remove(item.as_str())) {
            (Some(returned_id), Some(id)) if *returned_id != id => {
                violations.push(format!("{item} was added as {returned_id:?} and is {id:?}"));
            }
            (Some(returned_id), None) => violations.push(format!(
                "{item}, added as {returned_id:?}, is not in the stream"
            )),
            (_, Some(id)) => entries.push((id, added)),
            (None, None) => {}
        }
    }
    for item in held.keys() {
        violations.push(format!("{item} was never added"));
    }

    // Walk from the highest ID to the lowest. No entry may have been acknowledged before an entry
    // with a lower ID was sent.
    entries.sort_by_key(|(id, _)| std::cmp::Reverse(*id));
    let mut earliest: Option<(u64, &str)> = None;
    for (_, added) in entries {
        if let Some((end, later)) = earliest
            && end < added.call
        {
            violations.push(format!(
                "{later} was added before {} and comes after it",
                added.item.0
            ));
        }
        if earliest.is_none_or(|(end, _)| added.end < end) {
            earliest = Some((added.end, &added.item.0));
        }
    }
    violations
}

/// Reports a read at a standby that missed a write acknowledged more than `bound` earlier.
pub fn check_visibility(probe: &VisibilityProbe, bound: u64) -> Option<String> {
    let ms = |ns: u64| ns / 1_000_000;
    let age = probe.call.saturating_sub(probe.set_end);
    (!probe.found && age > bound).then(|| {
        format!(
            "a standby did not have what was acknowledged {} ms before, where {} are allowed",
            ms(age),
            ms(bound)
        )
    })
}

/// Returns the key's value after a write, if it can be derived. An append replies with the new
/// length, so the value is the prefix of that length of `longest`, the longest value that was read.
fn value_after(operation: &Operation, longest: &[u8]) -> Option<Vec<u8>> {
    let number = match &operation.reply {
        Some(Reply::Number(number)) => Some(*number),
        _ => None,
    };
    let len = match &operation.op {
        Op::Get => return None,
        Op::Set(value) | Op::Exchange { to: value, .. } => return Some(value.clone()),
        Op::Add(_) => return Some(number?.to_string().into_bytes()),
        Op::Append(_) => usize::try_from(number?).ok()?,
        Op::Push(_) => {
            // Each element ends with a space.
            let last = usize::try_from(number?).ok()?.checked_sub(1)?;
            let mut ends = (1..=longest.len()).filter(|at| longest[at - 1] == b' ');
            ends.nth(last)?
        }
    };
    longest.get(..len).map(<[u8]>::to_vec)
}

/// Checks the values of one key that were read at standbys. Each must have been written, and must
/// not have been overwritten more than `bound` before the read was sent.
pub fn check_staleness(history: &[Operation], reads: &[StandbyRead], bound: u64) -> Vec<String> {
    let texts = history
        .iter()
        .filter_map(|operation| match &operation.reply {
            Some(Reply::Read(value)) => value.as_deref(),
            _ => None,
        });
    let longest = texts.max_by_key(|text| text.len()).unwrap_or_default();

    // For each value, the call and end times of its writes. The key is absent at time 0.
    let mut writes: HashMap<Value, Vec<(u64, u64)>> = HashMap::from([(None, vec![(0, 0)])]);
    let mut has_unknown_values = false;
    for operation in history.iter().filter(|operation| operation.op != Op::Get) {
        match value_after(operation, longest) {
            Some(value) => writes
                .entry(Some(value))
                .or_default()
                .push((operation.call, operation.end)),
            None => has_unknown_values = true,
        }
    }

    let mut violations = Vec::new();
    for read in reads {
        let held = read.value.as_deref().unwrap_or(b"nothing");
        let text = String::from_utf8_lossy(&held[held.len().saturating_sub(60)..]);
        let candidates = writes.get(&read.value).into_iter().flatten();
        // A write with an unknown outcome ends at `NEVER`, so it never counts as overwritten.
        let Some(written) = candidates.filter(|w| w.0 < read.end).map(|w| w.1).max() else {
            if !has_unknown_values {
                violations.push(format!("a standby had {text}, which nobody had written"));
            }
            continue;
        };

        let after = writes.values().flatten().filter(|w| w.0 > written);
        let overwritten = after.map(|w| w.1).min().unwrap_or(NEVER);
        let age = read.call.saturating_sub(overwritten);
        if age > bound {
            violations.push(format!(
                "a standby had {text}, which was overwritten {} ms before, where {} are allowed",
                age / 1_000_000,
                bound / 1_000_000
            ));
        }
    }
    violations
}
