//! The requests with which a coordinator drives a part in its routed session, and their replies.
//!
//! A request is `TXN NAME ...`. A step has a binary header, which gives the meaning of the words
//! after it. Its reply is an array of strings: its receipt, the reply of each operation, and the
//! receipt's stamp, which is known only after the commit.
//!
//! A step also has a [`Clock`] and may have [`ScriptCall`]s, and its reply has a [`Reading`] after
//! those of the operations.
//!
//! Invariant: the encoding never changes, so that releases understand each other.

use std::borrow::Cow;

use bytes::Bytes;

use pontoon_common::limits::ARGS_MAX;
use pontoon_engine::command::{Args, CommandError};
pub(crate) use pontoon_engine::transactions::Receipt;
use pontoon_keyspace::locks::Mode;
use pontoon_keyspace::mutation::codec::{get_bytes, get_u64, put_bytes, put_u64};
use pontoon_keyspace::transactions::{Stamp, Ticket};
use pontoon_resp::number::parse_u64;

pub(crate) use super::calls::{Purpose, ScriptCall};

pub(super) const PREFIX: &[u8] = b"TXN";

// These replies are not errors, because the client never sees them.
pub(crate) const WATCH_FAILED: &[u8] = b"+WATCH-FAILED\r\n";
pub(crate) const LOCKED: &[u8] = b"+LOCKED\r\n";
pub(crate) const LOST: &[u8] = b"+LOST\r\n";
pub(crate) const PAUSED: &[u8] = b"+PAUSED\r\n";
pub(crate) const STALE: &[u8] = b"+STALE\r\n";
pub(crate) const OK: &[u8] = b"+OK\r\n";

pub(crate) const TOO_OLD: CommandError = CommandError::new(
    "CROSSSLOT transactions across shards need cluster version 5; upgrade all nodes of all shards, \
     or give the keys one hash tag",
);

const TOO_MANY_WORDS: CommandError = CommandError::new(
    "ERR a transaction across shards can have at most 1048576 arguments on each shard; nothing was \
     changed: split it, or give its keys one hash tag",
);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpKind {
    Command,
    /// See [`super::custom`].
    Custom,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Op<'a> {
    pub kind: OpKind,
    pub db: u32,
    pub words: Vec<&'a [u8]>,
    /// Set if the operation's command belongs to a script that runs at the coordinator.
    pub call: Option<ScriptCall>,
}

/// The time of a transaction, in cluster time; see `coordinator::time`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Clock {
    /// The time at which the step runs, or 0 for the shard's own.
    pub time_ms: u64,
    /// From this time, the step is [`STALE`] if it needs a further lock.
    pub valid_until_ms: u64,
}

/// What a shard reports about the keys that a step has added to its part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reading {
    /// When it has locked them, or 0 if there were none.
    pub locked_ms: u64,
    pub next_expiry_ms: u64,
}

impl Reading {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.locked_ms, self.next_expiry_ms]
            .map(u64::to_be_bytes)
            .concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Reading> {
        let (locked, next_expiry) = bytes.split_first_chunk()?;
        Some(Reading {
            locked_ms: u64::from_be_bytes(*locked),
            next_expiry_ms: u64::from_be_bytes(next_expiry.try_into().ok()?),
        })
    }
}

/// What becomes of a part after a step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Then {
    /// It keeps its locks for further steps.
    Hold,
    Prepare {
        decider: u16,
    },
    /// It decides the transaction, whose other parts must all be `prepared`.
    Commit {
        prepared: Vec<Receipt>,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Step<'a> {
    /// The step starts a new part.
    pub is_first: bool,
    /// The step locks the keys that the session watches, and fails if one has changed.
    pub checks_watch: bool,
    /// The longest wait for locks.
    pub wait_ms: u64,
    /// Keys to lock besides those of the commands.
    pub locks: Vec<(&'a [u8], Mode)>,
    pub ops: Vec<Op<'a>>,
    pub then: Then,
    pub clock: Clock,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request<'a> {
    Step(Step<'a>),
    /// Applies a prepared part. The receipt is that of the commit.
    Finish(Receipt),
    /// Ends an unprepared part that has only read, and confirms that it has kept its locks.
    Release,
    /// Discards a part. Its transaction must be certain never to commit.
    Abort,
    /// Replies once the shard is no longer paused.
    AwaitUnpause,
}

/// After any reply to a step but `Done`, the step has done nothing, and its part has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Done {
        replies: Vec<Bytes>,
        receipt: Receipt,
    },
    Ok,
    WatchFailed,
    /// The wait for locks has timed out.
    Locked,
    /// This part or a prepared one has lost its locks.
    Lost,
    /// CLIENT PAUSE holds back the step.
    Paused,
    /// See [`Clock::valid_until_ms`].
    Stale,
    /// The text of an error.
    Failed(Bytes),
}

impl<'a> Request<'a> {
    pub(crate) fn encode(&self) -> Result<Vec<Cow<'a, [u8]>>, CommandError> {
        let mut words = vec![Cow::Borrowed(PREFIX)];
        let name = |name: &'static str| Cow::Borrowed(name.as_bytes());
        match self {
            Request::Step(step) => {
                words.extend([name("TIMED-STEP"), Cow::Owned(step.header())]);
                words.extend(step.locks.iter().map(|(key, _)| Cow::Borrowed(*key)));
                words.extend(
                    step.ops
                        .iter()
                        .flat_map(|op| &op.words)
                        .map(|word| Cow::Borrowed(*word)),
                );
            }
            Request::Finish(receipt) => {
                words.extend([name("FINISH"), Cow::Owned(encode_receipt(receipt))])
            }
            Request::Release => words.push(name("RELEASE")),
            Request::Abort => words.push(name("ABORT")),
            Request::AwaitUnpause => words.push(name("AWAIT-UNPAUSE")),
        }

        if words.len() > ARGS_MAX {
            return Err(TOO_MANY_WORDS);
        }
        Ok(words)
    }

    pub(crate) fn decode(words: Args<'a>) -> Option<Request<'a>> {
        match words {
            [PREFIX, b"TIMED-STEP", header, rest @ ..] => {
                Step::decode(header, rest).map(Request::Step)
            }
            [PREFIX, b"FINISH", receipt] => decode_receipt(receipt).map(Request::Finish),
            [PREFIX, b"RELEASE"] => Some(Request::Release),
            [PREFIX, b"ABORT"] => Some(Request::Abort),
            [PREFIX, b"AWAIT-UNPAUSE"] => Some(Request::AwaitUnpause),
            _ => None,
        }
    }
}

impl<'a> Step<'a> {
    fn header(&self) -> Vec<u8> {
        let mut header = vec![u8::from(self.is_first), u8::from(self.checks_watch)];
        put_u64(&mut header, self.wait_ms);
        put_u64(&mut header, self.clock.time_ms);
        put_u64(&mut header, self.clock.valid_until_ms);

        put_u64(&mut header, self.locks.len() as u64);
        header.extend(
            self.locks
                .iter()
                .map(|(_, mode)| u8::from(*mode == Mode::Exclusive)),
        );

        put_u64(&mut header, self.ops.len() as u64);
        for op in &self.ops {
            let is_custom = op.kind == OpKind::Custom;
            put_u64(&mut header, u64::from(op.db) << 1 | u64::from(is_custom));
            put_u64(&mut header, op.words.len() as u64);
            ScriptCall::encode(op.call, &mut header);
        }

        match &self.then {
            Then::Hold => header.push(0),
            Then::Prepare { decider } => {
                header.push(1);
                put_u64(&mut header, u64::from(*decider));
            }
            Then::Commit { prepared } => {
                header.push(2);
                for receipt in prepared {
                    put_bytes(&mut header, &encode_receipt(receipt));
                }
            }
        }
        header
    }

    fn decode(mut header: &[u8], mut words: Args<'a>) -> Option<Step<'a>> {
        let mut number = || get_u64(&mut header).ok();
        let is_first = number()? != 0;
        let checks_watch = number()? != 0;
        let wait_ms = number()?;
        let clock = Clock {
            time_ms: number()?,
            valid_until_ms: number()?,
        };

        let mut locks = Vec::new();
        for _ in 0..number()? {
            let mode = if number()? == 0 {
                Mode::Shared
            } else {
                Mode::Exclusive
            };
            locks.push((*words.split_off_first()?, mode));
        }

        let mut ops = Vec::new();
        for _ in 0..number()? {
            let db_and_kind = number()?;
            let kind = if db_and_kind & 1 == 0 {
                OpKind::Command
            } else {
                OpKind::Custom
            };
            let len = number().filter(|len| *len > 0)? as usize;
            ops.push(Op {
                kind,
                db: (db_and_kind >> 1).try_into().ok()?,
                words: words.split_off(..len)?.to_vec(),
                call: ScriptCall::decode(&mut number)?,
            });
        }

        let then = match number()? {
            0 => Then::Hold,
            1 => Then::Prepare {
                decider: number()?.try_into().ok()?,
            },
            2 => {
                let mut prepared = Vec::new();
                while !header.is_empty() {
                    prepared.push(decode_receipt(get_bytes(&mut header).ok()?)?);
                }
                Then::Commit { prepared }
            }
            _ => return None,
        };
        Some(Step {
            is_first,
            checks_watch,
            wait_ms,
            locks,
            ops,
            then,
            clock,
        })
    }
}

/// Encodes a receipt without its stamp.
pub(crate) fn receipt_head(shard: u16, has_changes: bool, ticket: Ticket) -> Vec<u8> {
    let mut head = shard.to_be_bytes().to_vec();
    head.push(has_changes.into());
    head.extend(ticket.encode());
    head
}

fn encode_receipt(receipt: &Receipt) -> Vec<u8> {
    [
        receipt_head(receipt.shard, receipt.has_changes, receipt.ticket),
        receipt.stamp.encode(),
    ]
    .concat()
}

fn decode_receipt(bytes: &[u8]) -> Option<Receipt> {
    let (shard, rest) = bytes.split_first_chunk()?;
    let (has_changes, rest) = rest.split_first()?;
    let (ticket, stamp) = rest.split_at_checked(Ticket::LEN)?;
    Some(Receipt {
        shard: u16::from_be_bytes(*shard),
        has_changes: *has_changes != 0,
        ticket: Ticket::decode(ticket)?,
        stamp: Stamp::decode(stamp)?,
    })
}

impl Reply {
    pub(crate) fn decode(raw: Bytes) -> Reply {
        let failed = |text: &str| Reply::Failed(Bytes::copy_from_slice(text.as_bytes()));
        match &raw[..] {
            OK => Reply::Ok,
            WATCH_FAILED => Reply::WatchFailed,
            LOCKED => Reply::Locked,
            LOST => Reply::Lost,
            PAUSED => Reply::Paused,
            STALE => Reply::Stale,
            [b'-', text @ ..] => Reply::Failed(raw.slice_ref(text.trim_ascii_end())),
            _ => decode_done(&raw).unwrap_or_else(|| failed("ERR malformed reply from a shard")),
        }
    }
}

fn decode_done(raw: &Bytes) -> Option<Reply> {
    let mut rest = &raw[..];
    let count = take_length(&mut rest)?.checked_sub(2)?;
    let head = take_string(&mut rest)?;

    let mut replies = Vec::new();
    for _ in 0..count {
        replies.push(raw.slice_ref(take_string(&mut rest)?));
    }

    let receipt = decode_receipt(&[head, take_string(&mut rest)?].concat())?;
    Some(Reply::Done { replies, receipt })
}

/// Reads the first line of an array or a bulk string.
fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let end = rest.iter().position(|byte| *byte == b'\r')?;
    let line = rest.split_off(..end + 2)?;
    parse_u64(line.get(1..end)?)?.try_into().ok()
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_length(rest)?;
    rest.split_off(..len.checked_add(2)?)?.get(..len)
}

#[cfg(test)]
mod tests {
    use pontoon_resp::{Proto, ReplyBuffer};

    use super::*;
    use crate::scripts::seeds::Seed;

    const RECEIPT: Receipt = Receipt {
        shard: 1,
        has_changes: true,
        ticket: Ticket {
            epoch: 2,
            serial: 3,
            cluster: 4,
        },
        stamp: Stamp {
            time_ms: 5,
            index: 6,
        },
    };

    #[test]
    fn requests_are_decoded_as_they_were_encoded() {
        let step = |then, is_called: bool| {
            let call = ScriptCall {
                purpose: Purpose::Check,
                has_written: true,
                seed: Seed(u64::MAX),
                ..ScriptCall::default()
            };
            Request::Step(Step {
                is_first: true,
                checks_watch: false,
                wait_ms: 10_000,
                locks: vec![(&b"a"[..], Mode::Exclusive)],
                ops: vec![Op {
                    kind: OpKind::Command,
                    db: 300,
                    words: vec![&b"get"[..], &b"b"[..]],
                    call: is_called.then_some(call),
                }],
                then,
                clock: Clock {
                    time_ms: 1,
                    valid_until_ms: u64::MAX,
                },
            })
        };

        for request in [
            step(Then::Hold, false),
            step(Then::Hold, true),
            step(Then::Prepare { decider: 7 }, false),
            step(
                Then::Commit {
                    prepared: vec![RECEIPT; 2],
                },
                true,
            ),
            Request::AwaitUnpause,
            Request::Finish(RECEIPT),
            Request::Release,
            Request::Abort,
        ] {
            let encoded = request.encode().expect("small");
            let words: Vec<&[u8]> = encoded.iter().map(|word| &word[..]).collect();
            assert_eq!(Request::decode(&words), Some(request));
            assert_eq!(Request::decode(&words[..words.len() - 1]), None);
        }
    }

    #[test]
    fn a_reply_has_its_receipt_at_both_ends() {
        let mut out = ReplyBuffer::new(Proto::Resp2);
        out.array(4);
        out.bulk(&receipt_head(1, true, RECEIPT.ticket));
        out.bulk(b":1\r\n");
        out.bulk(b"");
        out.bulk(&RECEIPT.stamp.encode());

        let replies = vec![Bytes::from_static(b":1\r\n"), Bytes::new()];
        assert_eq!(
            Reply::decode(out.take().freeze()),
            Reply::Done {
                replies,
                receipt: RECEIPT
            }
        );
    }
}
