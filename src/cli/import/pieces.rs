//! Splits a value that is too large for one RESTORE into the commands of its type.
//!
//! **Invariant**: the commands, run in order, leave exactly the value, whatever the key held before.

use pontoon_keyspace::rdb::file::Key;
use pontoon_keyspace::rdb::{Value, ValueRef, payload, stream};
use pontoon_keyspace::types::{Hash, Limits, Stream};
use pontoon_resp::number::format_double;

/// Elements or bytes of a value above which it is written in pieces.
const WHOLE_ELEMENTS_MAX: usize = 100_000;
const WHOLE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes of one piece of a collection, and of a string.
const PIECE_LEN: usize = 512 * 1024;
const STRING_PIECE_LEN: usize = 8 * 1024 * 1024;

/// Sends one command.
type Request<'a> = &'a mut dyn FnMut(&[&[u8]]) -> anyhow::Result<()>;

/// Whether a value is written in pieces.
pub fn is_large(value: &Value) -> bool {
    let (elements, bytes) = match value {
        Value::Str(v) => (1, v.len()),
        Value::List(v) => (v.len(), v.heap_bytes()),
        Value::Set(v) => (v.len(), v.heap_bytes()),
        Value::Hash(v) => (v.len(), v.heap_bytes()),
        Value::ZSet(v) => (v.len(), v.heap_bytes()),
        // RESTORE is much faster than one XADD for each entry, so only the size counts.
        Value::Stream(v) => (1, v.heap_bytes()),
    };
    elements > WHOLE_ELEMENTS_MAX || bytes > WHOLE_BYTES_MAX
}

/// Passes the commands that write `key` to `send`.
pub fn write(key: &Key, send: Request<'_>) -> anyhow::Result<()> {
    let name = &key.key[..];
    send(&[b"DEL", name])?;
    match &key.value {
        Value::Str(string) => {
            let bytes = string.as_bytes();
            let mut pieces = bytes.chunks(STRING_PIECE_LEN);
            pieces.try_for_each(|piece| send(&[b"APPEND", name, piece]))?;
        }
        Value::List(list) => batched(b"RPUSH", name, list.iter().map(|e| [e.to_vec()]), send)?,
        Value::Set(set) => batched(b"SADD", name, set.iter().map(|m| [m.to_vec()]), send)?,
        Value::ZSet(zset) => {
            let text = |score| format_double(score).as_str().as_bytes().to_vec();
            let pairs = zset.iter().map(|(m, score)| [text(score), m.to_vec()]);
            batched(b"ZADD", name, pairs, send)?;
        }
        Value::Hash(hash) => write_hash(name, hash, send)?,
        Value::Stream(stream) => write_stream(name, stream, send)?,
    }
    if key.expire_at != 0 {
        send(&[b"PEXPIREAT", name, key.expire_at.to_string().as_bytes()])?;
    }
    Ok(())
}

/// Sends `command name elements...` for about [`PIECE_LEN`] bytes of elements at a time.
fn batched<const N: usize>(
    command: &[u8],
    name: &[u8],
    elements: impl Iterator<Item = [Vec<u8>; N]>,
    send: Request<'_>,
) -> anyhow::Result<()> {
    let (mut elements, mut piece, mut len) = (elements.peekable(), Vec::new(), 0);
    while let Some(element) = elements.next() {
        len += element.iter().map(|word| word.len() + 16).sum::<usize>();
        piece.extend(element);
        if len >= PIECE_LEN || elements.peek().is_none() {
            let mut words = vec![command, name];
            words.extend(piece.iter().map(Vec::as_slice));
            send(&words)?;
            piece.clear();
            len = 0;
        }
    }
    Ok(())
}

fn write_hash(name: &[u8], hash: &Hash, send: Request<'_>) -> anyhow::Result<()> {
    let lasting = hash.iter_with_expiry().filter(|(.., at)| *at == 0);
    let pairs = lasting.map(|(field, value, _)| [field.to_vec(), value.to_vec()]);
    batched(b"HSET", name, pairs, send)?;
    for (field, value, at) in hash.iter_with_expiry().filter(|(.., at)| *at != 0) {
        let at = at.to_string();
        let at = at.as_bytes();
        send(&[b"HSETEX", name, b"PXAT", at, b"FIELDS", b"1", field, value])?;
    }
    Ok(())
}

/// No command creates a pending entry whose stream entry was deleted, so the groups are restored
/// first, as a stream without entries.
fn write_stream(name: &[u8], source: &Stream, send: Request<'_>) -> anyhow::Result<()> {
    let text = |id: u128| format!("{}-{}", id >> 64, id as u64).into_bytes();
    let mut groups = Stream::new();
    groups.header.added = source.header.added;
    for (group_name, group) in source.groups() {
        groups.put_group(group_name, group.clone());
    }
    let dump = payload::encode(ValueRef::Stream(&groups), &Limits::default());
    send(&[b"RESTORE", name, b"0", &dump])?;
    for (id, fields) in source.iter() {
        let id = text(id);
        let mut words: Vec<&[u8]> = vec![b"XADD", name, &id];
        words.extend(stream::items(fields));
        send(&words)?;
    }
    send(&[
        b"XSETID",
        name,
        &text(source.header.last),
        b"ENTRIESADDED",
        source.header.added.to_string().as_bytes(),
        b"MAXDELETEDID",
        &text(source.header.max_deleted),
    ])
}
