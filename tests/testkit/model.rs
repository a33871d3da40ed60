//! The sequential specification of one key, against which histories are checked.
//!
//! An operation with an unknown outcome has no reply. It may take effect at any time after its
//! call, or never.

use std::fmt;

/// The value of a key, or `None` if the key does not exist.
pub type Value = Option<Vec<u8>>;

/// The end time of an operation whose reply never arrived.
pub const NEVER: u64 = u64::MAX;

/// A request on one key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Op {
    /// GET
    Get,
    /// SET
    Set(Vec<u8>),
    /// INCRBY
    Add(i64),
    /// APPEND
    Append(Vec<u8>),
    /// RPUSH of an element whose only space is its last byte. The model's value of a list is the
    /// concatenation of its elements.
    Push(Vec<u8>),
    /// A compare-and-swap from `from` to `to`: WATCH, GET, MULTI, SET and an EXEC that did not
    /// abort.
    Exchange { from: Value, to: Vec<u8> },
}

/// The reply to an [`Op`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The value that was read.
    Read(Value),
    /// OK
    Done,
    /// The new value of the counter, or the new length.
    Number(i64),
}

/// One operation of a history. Times are nanoseconds of the harness's clock.
#[derive(Debug, Clone)]
pub struct Operation {
    /// The client's number, which is only used in reports.
    pub client: usize,
    pub op: Op,
    /// The server's reply, or `None` if the outcome is unknown.
    pub reply: Option<Reply>,
    /// The time just before the request was sent.
    pub call: u64,
    /// The time just after the reply arrived, or [`NEVER`] if the outcome is unknown.
    pub end: u64,
}

/// The state after `op` is applied to `state`, or `None` if `reply` is impossible in that state.
pub(crate) fn step(state: &Value, op: &Op, reply: Option<&Reply>) -> Option<Value> {
    let replied = |expected: Reply| reply.is_none_or(|r| *r == expected);
    match op {
        Op::Get => replied(Reply::Read(state.clone())).then(|| state.clone()),
        Op::Set(value) => replied(Reply::Done).then(|| Some(value.clone())),
        Op::Add(by) => {
            let current = state.as_deref().unwrap_or(b"0");
            let sum = std::str::from_utf8(current).ok()?.parse::<i64>().ok()? + by;
            replied(Reply::Number(sum)).then(|| Some(sum.to_string().into_bytes()))
        }
        Op::Append(tail) => {
            let mut value = state.clone().unwrap_or_default();
            value.extend_from_slice(tail);
            replied(Reply::Number(value.len() as i64)).then_some(Some(value))
        }
        Op::Push(element) => {
            let mut value = state.clone().unwrap_or_default();
            value.extend_from_slice(element);
            let count = value.iter().filter(|b| **b == b' ').count();
            replied(Reply::Number(count as i64)).then_some(Some(value))
        }
        Op::Exchange { from, to } => {
            (state == from && replied(Reply::Done)).then(|| Some(to.clone()))
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |v: &[u8]| {
            let text = String::from_utf8_lossy(v);
            match text.len() {
                0..=40 => text.into_owned(),
                n => format!("…{} ({n} bytes)", &text[text.floor_char_boundary(n - 24)..]),
            }
        };
        let value = |v: &Value| v.as_deref().map_or("nothing".to_string(), text);
        let ms = |t: u64| t as f64 / 1e6;

        write!(f, "{:>10.3}", ms(self.call))?;
        match self.end {
            NEVER => write!(f, "      …   ")?,
            end => write!(f, " {:>10.3}", ms(end))?,
        }

        write!(f, " client {:>2}: ", self.client)?;
        match &self.op {
            Op::Get => write!(f, "get")?,
            Op::Set(v) => write!(f, "set {}", text(v))?,
            Op::Add(by) => write!(f, "add {by}")?,
            Op::Append(v) => write!(f, "append {}", text(v))?,
            Op::Push(v) => write!(f, "push {}", text(v))?,
            Op::Exchange { from, to } => write!(f, "exchange {} for {}", value(from), text(to))?,
        }

        match &self.reply {
            None => write!(f, ": outcome unknown"),
            Some(Reply::Done) => write!(f, ": done"),
            Some(Reply::Number(n)) => write!(f, ": {n}"),
            Some(Reply::Read(v)) => write!(f, ": {}", value(v)),
        }
    }
}
