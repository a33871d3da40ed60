//! What must hold of more than one key or element at once: a queue, a stream, and what standbys answer.
//!
//! Always: an operation whose outcome is not known may have taken effect at any time after its call, or never. What is reported
//! is a contradiction between replies, whatever became of those. Proven in `tests/checker.rs`.

use std::collections::{HashMap, HashSet};

use crate::model::{NEVER, Op, Operation, Reply, Value};

/// An operation's element with its time, nanoseconds; `end` is [`NEVER`] where its outcome is not known.
#[derive(Debug, Clone)]
pub struct Timed<T> {
    pub what: T,
    pub call: u64,
    pub end: u64,
}

/// A list that some push to at one end and others pop from at the other, with what is left of it.
#[derive(Debug, Default, Clone)]
pub struct Queue {
    pub pushed: Vec<Timed<String>>,
    /// Elements whose pop was answered.
    pub popped: Vec<Timed<String>>,
    /// When those pops were sent whose outcome is not known: each may have taken one element.
    pub unknown_pops: Vec<u64>,
    pub left: Vec<String>,
}

/// A stream's id: milliseconds and number.
pub type Id = (u64, u64);

/// What was appended; the id where it was told.
pub type Added = Timed<(String, Option<Id>)>;

/// A stream that several append to, with what is in it at the end.
#[derive(Debug, Default, Clone)]
pub struct Stream {
    pub added: Vec<Added>,
    pub held: Vec<(Id, String)>,
}

/// A read at a standby of a key that is set once.
#[derive(Debug, Clone)]
pub struct Look {
    pub found: bool,
    /// When the read was sent.
    pub call: u64,
    /// When the write was acknowledged.
    pub set_end: u64,
}

/// A key's value that was read at a standby, with the time of the read, nanoseconds.
#[derive(Debug, Clone)]
pub struct Seen {
    pub value: Value,
    pub call: u64,
    pub end: u64,
}

/// First in, first out, and each element once.
pub fn queue(q: &Queue) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut where_is: HashMap<&str, (u64, u64)> = HashMap::new();
    for popped in &q.popped {
        let twice = where_is.insert(&popped.what, (popped.call, popped.end));
        if twice.is_some() {
            wrong.push(format!("{} was popped twice", popped.what));
        }
    }
    for left in &q.left {
        // It would be popped after all that was.
        if where_is.insert(left, (NEVER, NEVER)).is_some() {
            wrong.push(format!(
                "{left} is in the list and was popped, or is twice in it"
            ));
        }
    }
    let sent: HashSet<&str> = q.pushed.iter().map(|p| p.what.as_str()).collect();
    for element in where_is.keys().filter(|e| !sent.contains(**e)) {
        wrong.push(format!("{element} was never pushed"));
    }
    let known = q.pushed.iter().filter(|p| p.end != NEVER);
    let lost: Vec<&Timed<String>> = known
        .clone()
        .filter(|p| !where_is.contains_key(p.what.as_str()))
        .collect();
    // Each was taken by another pop, sent before anybody had an element that was certainly pushed after it.
    let gone_by = |lost: &&Timed<String>| {
        let behind = q.pushed.iter().filter(|p| p.call > lost.end);
        let had = behind.filter_map(|p| where_is.get(p.what.as_str()));
        had.map(|(_, end)| *end).min().unwrap_or(NEVER)
    };
    let mut gone: Vec<u64> = lost.iter().map(gone_by).collect();
    let mut pops = q.unknown_pops.clone();
    gone.sort_unstable();
    pops.sort_unstable();
    let explained = gone.iter().zip(&pops).take_while(|(by, pop)| pop < by);
    let explained = explained.count();
    if lost.len() > explained {
        let names: Vec<&str> = lost.iter().take(5).map(|p| p.what.as_str()).collect();
        wrong.push(format!(
            "{} elements are gone, and {} pops without an answer can have taken only {explained}: {names:?}",
            lost.len(),
            pops.len()
        ));
    }
    // One that was certainly pushed before another is not popped certainly after it.
    let mut firsts: Vec<_> = known
        .filter_map(|p| Some((p, where_is.get(p.what.as_str())?)))
        .collect();
    firsts.sort_by_key(|(p, _)| p.end);
    let mut seconds: Vec<_> = q
        .pushed
        .iter()
        .filter_map(|p| Some((p, where_is.get(p.what.as_str())?)))
        .collect();
    seconds.sort_by_key(|(p, _)| p.call);
    let mut next = 0;
    let mut latest: Option<(u64, &str)> = None;
    for (second, popped) in seconds {
        while next < firsts.len() && firsts[next].0.end < second.call {
            let (first, popped) = firsts[next];
            if latest.is_none_or(|(call, _)| popped.0 > call) {
                latest = Some((popped.0, &first.what));
            }
            next += 1;
        }
        if let Some((call, first)) = latest
            && call > popped.1
        {
            wrong.push(format!(
                "{first} was pushed before {} and popped after it",
                second.what
            ));
        }
    }
    wrong
}

/// Each entry once, under the id that was told, and ids in the order of what is certainly before what.
pub fn stream(s: &Stream) -> Vec<String> {
    let mut wrong = Vec::new();
    for pair in s.held.windows(2).filter(|w| w[0].0 >= w[1].0) {
        wrong.push(format!("{:?} is followed by {:?}", pair[0].0, pair[1].0));
    }
    let mut held: HashMap<&str, Id> = HashMap::new();
    for (id, what) in &s.held {
        if held.insert(what, *id).is_some() {
            wrong.push(format!("{what} is twice in the stream"));
        }
    }
    let mut at: Vec<(Id, &Added)> = Vec::new();
    for added in &s.added {
        let (what, told) = &added.what;
        match (told, held.remove(what.as_str())) {
            (Some(told), Some(id)) if *told != id => {
                wrong.push(format!("{what} was added as {told:?} and is {id:?}"));
            }
            (Some(told), None) => {
                wrong.push(format!("{what}, added as {told:?}, is not in the stream"))
            }
            (_, Some(id)) => at.push((id, added)),
            (None, None) => {}
        }
    }
    for what in held.keys() {
        wrong.push(format!("{what} was never added"));
    }
    // From the last on: none that comes later in the stream had ended before this one was sent.
    at.sort_by_key(|(id, _)| std::cmp::Reverse(*id));
    let mut earliest: Option<(u64, &str)> = None;
    for (_, added) in at {
        if let Some((end, later)) = earliest
            && end < added.call
        {
            wrong.push(format!(
                "{later} was added before {} and comes after it",
                added.what.0
            ));
        }
        if earliest.is_none_or(|(end, _)| added.end < end) {
            earliest = Some((added.end, &added.what.0));
        }
    }
    wrong
}

/// What is wrong with a read at a standby: it lacks what was acknowledged more than `bound` ns before it was sent.
pub fn look(l: &Look, bound: u64) -> Option<String> {
    let ms = |ns: u64| ns / 1_000_000;
    let age = l.call.saturating_sub(l.set_end);
    (!l.found && age > bound).then(|| {
        format!(
            "a standby did not have what was acknowledged {} ms before, where {} are allowed",
            ms(age),
            ms(bound)
        )
    })
}

/// What a key held after an operation that took effect, where its reply tells that. `longest`: the longest text that was read, of
/// which a shorter one is the beginning.
fn held_after(o: &Operation, longest: &[u8]) -> Option<Vec<u8>> {
    let number = match &o.reply {
        Some(Reply::Number(number)) => Some(*number),
        _ => None,
    };
    let len = match &o.op {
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

/// What is wrong with a key's values that were read at standbys: one that it had not had yet, or that was replaced more than `bound` ns
/// before it was asked for.
pub fn seen(history: &[Operation], seen: &[Seen], bound: u64) -> Vec<String> {
    let texts = history.iter().filter_map(|o| match &o.reply {
        Some(Reply::Read(value)) => value.as_deref(),
        _ => None,
    });
    let longest = texts.max_by_key(|text| text.len()).unwrap_or_default();
    // Call and end of what made it so. In the beginning there was nothing.
    let mut writes: HashMap<Value, Vec<(u64, u64)>> = HashMap::from([(None, vec![(0, 0)])]);
    let mut untold = false;
    for o in history.iter().filter(|o| o.op != Op::Get) {
        match held_after(o, longest) {
            Some(value) => writes.entry(Some(value)).or_default().push((o.call, o.end)),
            None => untold = true,
        }
    }
    let mut wrong = Vec::new();
    for s in seen {
        let held = s.value.as_deref().unwrap_or(b"nothing");
        let text = String::from_utf8_lossy(&held[held.len().saturating_sub(60)..]);
        let made = writes.get(&s.value).into_iter().flatten();
        // Where its outcome is not known it may have come after any other.
        let Some(written) = made.filter(|w| w.0 < s.end).map(|w| w.1).max() else {
            if !untold {
                wrong.push(format!("a standby had {text}, which nobody had written"));
            }
            continue;
        };
        let after = writes.values().flatten().filter(|w| w.0 > written);
        let overwritten = after.map(|w| w.1).min().unwrap_or(NEVER);
        let age = s.call.saturating_sub(overwritten);
        if age > bound {
            wrong.push(format!(
                "a standby had {text}, which was overwritten {} ms before, where {} are allowed",
                age / 1_000_000,
                bound / 1_000_000
            ));
        }
    }
    wrong
}
