//! Translates mutations into commands, for requests that a Redis replica cannot run unchanged.
//!
//! Invariant: every generated command exists in Redis 6.2, except HPEXPIREAT and HPERSIST, whose
//! syntax both Redis 7.4 and Valkey 9 accept, and the option ENTRIESREAD of Redis 7.0.
//!
//! Commands that write a document or a filter never come here, because their mutations hold stored
//! bytes that only Pontoon can read.

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::get_bytes;
use pontoon_resp::number::{Text, format_double, format_stream_id, format_u64};

use super::Commands;
use crate::command::hash::REDIS_EXPIRE_AT_MAX;

/// Maximum number of arguments when consecutive changes of elements are merged into one command.
/// Further elements start a new command.
const MERGED_ARGS_MAX: usize = 1024;

/// A word of a command.
#[derive(Clone, Copy)]
enum Word<'a> {
    Bytes(&'a [u8]),
    Number(Text),
}

impl AsRef<[u8]> for Word<'_> {
    fn as_ref(&self) -> &[u8] {
        match self {
            Word::Bytes(bytes) => bytes,
            Word::Number(text) => text,
        }
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Word<'a> {
    fn from(bytes: &'a T) -> Self {
        Word::Bytes(bytes.as_ref())
    }
}

impl From<Text> for Word<'_> {
    fn from(text: Text) -> Self {
        Word::Number(text)
    }
}

/// Translates mutations into commands. If they trim a stream, `stream_len` is that stream's length
/// after all of them.
pub(super) fn translate<'a>(changes: &[Mutation<'a>], stream_len: usize, out: &mut Commands) {
    use Mutation::*;
    let claims = changes.iter().filter_map(|m| match *m {
        StreamPending { key, group, .. } => Some((key, group)),
        _ => None,
    });
    let claimed: hashbrown::HashSet<_> = claims.collect();
    let moves = changes.iter().filter_map(|m| match *m {
        StreamGroup {
            key, group, last, ..
        } => Some(((key, group), last)),
        _ => None,
    });
    let last_ids: hashbrown::HashMap<_, _> = moves.collect();

    let mut last = (0, Vec::<Word<'a>>::new());
    let mut words = Vec::<Word<'a>>::new();
    macro_rules! put {
        ($($word:expr),*) => { words.extend([$(Word::from($word)),*]) };
    }

    for (index, change) in changes.iter().enumerate() {
        let Some((db, key)) = change.key() else {
            continue;
        };
        words.clear();

        match *change {
            StrSet {
                value, expire_at, ..
            } => {
                put!("SET", key, value);
                if expire_at != 0 {
                    put!("PXAT", format_u64(expire_at));
                }
            }
            StrRange { offset, bytes, .. } => put!("SETRANGE", key, format_u64(offset), bytes),
            Del { .. } => put!("DEL", key),
            Expire { at: 0, .. } => put!("PERSIST", key),
            Expire { at, .. } => put!("PEXPIREAT", key, format_u64(at)),
            HashSet { field, value, .. } => put!("HSET", key, field, value),
            HashDel { field, .. } => put!("HDEL", key, field),
            HashExpire { field, at: 0, .. } => put!("HPERSIST", key, "FIELDS", "1", field),
            HashExpire { field, at, .. } => {
                let at = format_u64(at.min(REDIS_EXPIRE_AT_MAX));
                put!("HPEXPIREAT", key, at, "FIELDS", "1", field);
            }
            SetAdd { member, .. } => put!("SADD", key, member),
            ZSetAdd { member, score, .. } => put!("ZADD", key, format_double(score), member),
            ListPush { front, value, .. } => {
                put!(if front { "LPUSH" } else { "RPUSH" }, key, value)
            }
            StreamAdd { id, mut fields, .. } => {
                put!("XADD", key, format_stream_id(id));
                while let Ok(item) = get_bytes(&mut fields) {
                    put!(item);
                }
            }
            StreamDel { id, .. } => put!("XDEL", key, format_stream_id(id)),
            StreamTrim { .. } => {
                let len = len_before(&changes[index + 1..], stream_len);
                put!("XTRIM", key, "MAXLEN", format_u64(len));
            }
            StreamAck { group, id, .. } => put!("XACK", key, group, format_stream_id(id)),
            StreamPending {
                group,
                consumer,
                id,
                time,
                count,
                ..
            } => {
                put!("XCLAIM", key, group, consumer, "0", format_stream_id(id));
                put!("TIME", format_u64(time), "RETRYCOUNT", format_u64(count));
                put!("FORCE", "JUSTID");
                if let Some(last) = last_ids.get(&(key, group)) {
                    put!("LASTID", format_stream_id(*last));
                }
            }
            // XCLAIM already creates the consumer and sets the group's last ID.
            StreamGroup { group, .. } | StreamConsumer { group, .. }
                if claimed.contains(&(key, group)) =>
            {
                continue;
            }
            StreamGroup {
                group, last, read, ..
            } => {
                put!("XGROUP", "SETID", key, group, format_stream_id(last));
                if let Some(read) = read {
                    put!("ENTRIESREAD", format_u64(read));
                }
            }
            StreamConsumer {
                group, consumer, ..
            } => put!("XGROUP", "CREATECONSUMER", key, group, consumer),
            _ => continue,
        }

        if last.0 != db || !merge(&mut last.1, &words) {
            put_command(&last, out);
            last.0 = db;
            std::mem::swap(&mut last.1, &mut words);
        }
    }
    put_command(&last, out);
}

fn put_command((db, words): &(u32, Vec<Word<'_>>), out: &mut Commands) {
    if !words.is_empty() {
        out.push(*db, words);
    }
}

/// Returns the length that a stream had before `changes`, given its length `len` after them.
fn len_before(changes: &[Mutation<'_>], len: usize) -> u64 {
    let undo = |len: u64, change: &Mutation<'_>| match *change {
        Mutation::StreamAdd { .. } => len.saturating_sub(1),
        Mutation::StreamDel { .. } => len + 1,
        Mutation::StreamTrim { count, .. } => len + count,
        _ => len,
    };
    changes.iter().rev().fold(len as u64, undo)
}

/// Merges the command `next` into `last` if the two differ only in their elements. Returns whether
/// they were merged.
fn merge<'a>(last: &mut Vec<Word<'a>>, next: &[Word<'a>]) -> bool {
    // The number of leading words that must match, and whether a field count follows them.
    let (shared, counted) = match next[0].as_ref() {
        b"HSET" | b"HDEL" | b"SADD" | b"ZADD" | b"LPUSH" | b"RPUSH" => (2, false),
        b"HPERSIST" => (3, true),
        b"HPEXPIREAT" => (4, true),
        _ => return false,
    };
    let is_same = |at: usize| last[at].as_ref() == next[at].as_ref();
    if !(shared..MERGED_ARGS_MAX).contains(&last.len()) || !(0..shared).all(is_same) {
        return false;
    }

    last.extend_from_slice(&next[shared + usize::from(counted)..]);
    if counted {
        last[shared] = format_u64((last.len() - shared - 1) as u64).into();
    }
    true
}
