//! Reads values with the commands of their types, for a source whose DUMP cannot be used.
//!
//! The first requests for a batch of keys are pipelined. Keys that need more are then completed one
//! at a time, so that only one large value is in memory.
//!
//! **Invariant**: a key that no client writes meanwhile is read whole, with its fields' expiry
//! times and its consumer groups, or is reported as unreadable.

use pontoon_keyspace::mutation::codec::put_bytes;
use pontoon_keyspace::rdb::{PRODUCER_STATE, Value};
use pontoon_keyspace::types::stream::{Header, Id};
use pontoon_keyspace::types::{Hash, Limits, List, Set, Str, Stream, ZSet};
use pontoon_resp::Value as Reply;
use pontoon_resp::number::parse_f64;

use super::fetch::Fetched;
use crate::cli::import::control::{field, optional_reply, text};
use crate::cli::redis::Conn;

/// Elements that are requested at once.
const PAGE: usize = 1000;
/// Pipelined requests for each key: enough for the type, a small value and its details.
const PIPELINED_ROUNDS: usize = 3;

/// What to request next for a key.
enum Step {
    Type,
    String,
    List(List),
    /// These three have the scan's cursor.
    Set(Set, Vec<u8>),
    ZSet(ZSet, Vec<u8>),
    Hash(Hash, Vec<u8>),
    /// The expiry times of the fields that are listed, the last page first.
    FieldExpiry(Hash, Vec<Vec<u8>>),
    /// Entries from this ID on.
    Entries(Stream, Id),
    /// The header and the groups, with at most so many pending entries each.
    Groups(Stream, u64),
}

/// The outcome of one request.
enum Next {
    More(Step),
    Done(Fetched),
}

/// A key of a type that Pontoon lacks.
pub fn unsupported(type_name: &str) -> Fetched {
    Fetched::Unreadable(format!("unsupported value of type {type_name}"))
}

/// Reads keys of the selected database, and passes each to `sink` with its index, without expiry.
pub fn read(
    conn: &mut Conn,
    keys: &[&[u8]],
    lacks_field_expiry: &mut bool,
    sink: &mut dyn FnMut(usize, Fetched) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut round = |open: Vec<(usize, Step)>| -> anyhow::Result<Vec<(usize, Step)>> {
        for (at, step) in &open {
            step.request(conn, keys[*at]);
        }
        conn.send()?;
        let mut unfinished = Vec::new();
        for (at, step) in open {
            let next = match (step, optional_reply(conn)?) {
                (step, Ok(reply)) => step.accept(&reply, *lacks_field_expiry),
                (Step::FieldExpiry(hash, _), Err(error)) if error.contains("unknown command") => {
                    *lacks_field_expiry = true;
                    Some(done(Value::Hash(hash)))
                }
                // A client has just replaced or deleted the key, which the caller will notice.
                (_, Err(error)) if error.starts_with("WRONGTYPE") || error == "ERR no such key" => {
                    Some(Next::Done(Fetched::Absent))
                }
                (_, Err(error)) => Some(Next::Done(Fetched::Unreadable(error))),
            };
            match next {
                Some(Next::More(step)) => unfinished.push((at, step)),
                Some(Next::Done(fetched)) => sink(at, fetched)?,
                None => sink(at, Fetched::Unreadable("unexpected reply".into()))?,
            }
        }
        Ok(unfinished)
    };
    let mut open: Vec<_> = (0..keys.len()).map(|at| (at, Step::Type)).collect();
    for _ in 0..PIPELINED_ROUNDS {
        open = round(open)?;
    }
    for key in open {
        let mut one = vec![key];
        while !one.is_empty() {
            one = round(one)?;
        }
    }
    Ok(())
}

fn done(value: Value) -> Next {
    if value.is_empty() {
        return Next::Done(Fetched::Absent);
    }
    Next::Done(Fetched::Present {
        value,
        expiry: None,
        dropped: None,
    })
}

impl Step {
    fn request(&self, conn: &mut Conn, key: &[u8]) {
        let page = PAGE.to_string();
        let page = page.as_bytes();
        match self {
            Step::Type => conn.queue(&[b"TYPE", key]),
            Step::String => conn.queue(&[b"GET", key]),
            Step::List(list) => {
                let [from, to] = [list.len(), list.len() + PAGE - 1].map(|at| at.to_string());
                conn.queue(&[b"LRANGE", key, from.as_bytes(), to.as_bytes()]);
            }
            Step::Set(_, cursor) => conn.queue(&[b"SSCAN", key, cursor, b"COUNT", page]),
            Step::ZSet(_, cursor) => conn.queue(&[b"ZSCAN", key, cursor, b"COUNT", page]),
            Step::Hash(_, cursor) => conn.queue(&[b"HSCAN", key, cursor, b"COUNT", page]),
            Step::FieldExpiry(_, fields) => {
                let fields = &fields[fields.len().saturating_sub(PAGE)..];
                let count = fields.len().to_string();
                let mut words: Vec<&[u8]> = vec![b"HPEXPIRETIME", key, b"FIELDS", count.as_bytes()];
                words.extend(fields.iter().map(Vec::as_slice));
                conn.queue(&words);
            }
            Step::Entries(_, from) => {
                let from = format!("{}-{}", from >> 64, *from as u64);
                conn.queue(&[b"XRANGE", key, from.as_bytes(), b"+", b"COUNT", page]);
            }
            Step::Groups(_, count) => {
                let count = count.to_string();
                conn.queue(&[
                    b"XINFO",
                    b"STREAM",
                    key,
                    b"FULL",
                    b"COUNT",
                    count.as_bytes(),
                ]);
            }
        }
    }

    /// `None` if the reply does not have the documented form.
    fn accept(self, reply: &Reply, lacks_field_expiry: bool) -> Option<Next> {
        let limits = &Limits::default();
        let start = || b"0".to_vec();
        Some(match self {
            Step::Type => Next::More(match &text(reply)[..] {
                "none" => return Some(Next::Done(Fetched::Absent)),
                "string" => Step::String,
                "list" => Step::List(List::new()),
                "set" => Step::Set(Set::new(), start()),
                "zset" => Step::ZSet(ZSet::new(), start()),
                "hash" => Step::Hash(Hash::new(), start()),
                "stream" => Step::Entries(Stream::new(), 0),
                other => return Some(Next::Done(unsupported(other))),
            }),
            Step::String => match reply.as_bytes() {
                Some(bytes) => done(Value::Str(Str::new(bytes))),
                None => Next::Done(Fetched::Absent),
            },
            Step::List(mut list) => {
                let elements = strings(reply)?;
                for element in &elements {
                    list.push_back(element, limits);
                }
                if elements.len() < PAGE {
                    return Some(done(Value::List(list)));
                }
                Next::More(Step::List(list))
            }
            Step::Set(mut set, _) => {
                let (cursor, members) = scanned(reply)?;
                for member in members {
                    set.insert(member, limits);
                }
                match cursor {
                    Some(cursor) => Next::More(Step::Set(set, cursor)),
                    None => done(Value::Set(set)),
                }
            }
            Step::ZSet(mut zset, _) => {
                let (cursor, words) = scanned(reply)?;
                for pair in words.chunks(2) {
                    zset.insert(pair[0], parse_f64(pair.get(1)?)?, limits);
                }
                match cursor {
                    Some(cursor) => Next::More(Step::ZSet(zset, cursor)),
                    None => done(Value::ZSet(zset)),
                }
            }
            Step::Hash(mut hash, _) => {
                let (cursor, words) = scanned(reply)?;
                for pair in words.chunks(2) {
                    hash.set(pair[0], pair.get(1)?, limits);
                }
                match cursor {
                    Some(cursor) => Next::More(Step::Hash(hash, cursor)),
                    None if lacks_field_expiry || hash.is_empty() => done(Value::Hash(hash)),
                    None => {
                        let fields = hash.iter().map(|(name, _)| name.to_vec()).collect();
                        Next::More(Step::FieldExpiry(hash, fields))
                    }
                }
            }
            Step::FieldExpiry(mut hash, mut fields) => {
                let asked = fields.split_off(fields.len().saturating_sub(PAGE));
                let times = reply
                    .as_slice()
                    .filter(|times| times.len() == asked.len())?;
                for (name, time) in asked.iter().zip(times) {
                    match time.as_int()? {
                        -1 => {}
                        -2 => drop(hash.remove(name)),
                        at => _ = hash.set_expiry(name, u64::try_from(at).ok()?),
                    }
                }
                if fields.is_empty() {
                    return Some(done(Value::Hash(hash)));
                }
                Next::More(Step::FieldExpiry(hash, fields))
            }
            Step::Entries(mut stream, from) => {
                let (entries, mut next) = (reply.as_slice()?, Some(from));
                for entry in entries {
                    let [id, fields] = entry.as_slice()? else {
                        return None;
                    };
                    let id = stream_id(id).filter(|id| next.is_some_and(|next| *id >= next))?;
                    stream.insert(id, &packed(&strings(fields)?), limits);
                    (stream.header.last, next) = (id, id.checked_add(1));
                }
                Next::More(match next.filter(|_| entries.len() >= PAGE) {
                    Some(next) => Step::Entries(stream, next),
                    None => Step::Groups(stream, 1),
                })
            }
            Step::Groups(mut stream, count) => {
                let groups = field(reply, "groups")?.as_slice()?;
                let pending = groups.iter().filter_map(|group| number(group, "pel-count"));
                if let Some(most) = pending.max().filter(|most| *most > count) {
                    // With room to spare, because consumers may still be reading.
                    return Some(Next::More(Step::Groups(stream, most.saturating_mul(2))));
                }
                let id = |name: &str| field(reply, name).and_then(stream_id);
                // Redis 6.2 has neither of the last two.
                stream.header = Header {
                    last: id("last-generated-id")?.max(stream.header.last),
                    max_deleted: id("max-deleted-entry-id").unwrap_or(0),
                    added: number(reply, "entries-added")
                        .unwrap_or(0)
                        .max(stream.len() as u64),
                };
                for group in groups {
                    add_group(&mut stream, group)?;
                }
                let has_producers = number(reply, "pids-tracked").is_some_and(|count| count > 0);
                Next::Done(Fetched::Present {
                    value: Value::Stream(stream),
                    expiry: None,
                    dropped: has_producers.then_some(PRODUCER_STATE),
                })
            }
        })
    }
}

/// Adds a group as XINFO STREAM FULL describes it.
fn add_group(stream: &mut Stream, group: &Reply) -> Option<()> {
    let name = field(group, "name")?.as_bytes()?;
    let last = stream_id(field(group, "last-delivered-id")?)?;
    stream.set_group(name, last, number(group, "entries-read"));
    for consumer in field(group, "consumers")?.as_slice()? {
        let seen = number(consumer, "seen-time")?;
        let active = field(consumer, "active-time").map_or(Some(seen), unsigned);
        stream.set_consumer(name, field(consumer, "name")?.as_bytes()?, seen, active);
    }
    for entry in field(group, "pending")?.as_slice()? {
        let [id, consumer, time, count, ..] = entry.as_slice()? else {
            return None;
        };
        let (id, time, count) = (stream_id(id)?, unsigned(time)?, unsigned(count)?);
        match consumer.as_bytes()? {
            // XNACK has released it.
            [] if time == 0 => stream.release(name, id, count)?,
            consumer => stream.set_pending(name, id, consumer, time, count)?,
        };
    }
    Some(())
}

/// An entry's names and values, as a stream stores them.
fn packed(items: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    for item in items {
        put_bytes(&mut out, item);
    }
    out
}

fn strings(reply: &Reply) -> Option<Vec<&[u8]>> {
    reply.as_slice()?.iter().map(Reply::as_bytes).collect()
}

/// The cursor of a scan that has more pages.
type Cursor = Option<Vec<u8>>;

fn scanned(reply: &Reply) -> Option<(Cursor, Vec<&[u8]>)> {
    let [cursor, words] = reply.as_slice()? else {
        return None;
    };
    let cursor = cursor.as_bytes()?;
    Some(((cursor != b"0").then(|| cursor.to_vec()), strings(words)?))
}

fn unsigned(reply: &Reply) -> Option<u64> {
    u64::try_from(reply.as_int()?).ok()
}

fn number(pairs: &Reply, name: &str) -> Option<u64> {
    unsigned(field(pairs, name)?)
}

fn stream_id(reply: &Reply) -> Option<Id> {
    let text = text(reply);
    let (ms, sequence) = text.split_once('-')?;
    let half = |text: &str| text.parse::<u64>().ok().map(Id::from);
    Some((half(ms)? << 64) | half(sequence)?)
}
