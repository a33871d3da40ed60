//! Combines the encoded replies of several shards into one. An error of any shard is the reply.

use bytes::{Buf, BytesMut};
use rand::seq::IteratorRandom;

use pontoon_engine::command::table::Merge;
use pontoon_resp::number::{parse_i64, parse_u64};
use pontoon_resp::{Proto, ReplyBuffer};

use super::plan::Parts;
use super::replies::elements;

pub(super) fn error(text: &str) -> BytesMut {
    let mut reply = ReplyBuffer::new(Proto::Resp2);
    reply.error(text);
    reply.take()
}

fn integer(reply: &[u8]) -> i64 {
    parse_i64(reply.get(1..).unwrap_or_default().trim_ascii_end()).unwrap_or(0)
}

pub(super) fn apply(merge: Merge, parts: Parts, proto: Proto) -> BytesMut {
    let replies: Vec<&[u8]> = parts
        .iter()
        .filter_map(|part| part.reply.as_deref())
        .collect();
    let keys: Vec<&[usize]> = parts.iter().map(|part| &part.keys[..]).collect();
    combine(merge, &replies, &keys, proto)
}

/// Merges `replies`, each of which is for the `keys` with these numbers.
pub(crate) fn combine(
    merge: Merge,
    replies: &[&[u8]],
    keys: &[&[usize]],
    proto: Proto,
) -> BytesMut {
    if let Some(error) = replies.iter().find(|reply| reply.starts_with(b"-")) {
        return BytesMut::from(*error);
    }

    let mut out = ReplyBuffer::new(proto);
    let numbers = replies.iter().map(|reply| integer(reply));
    match merge {
        Merge::First => out.raw(replies[0]),
        Merge::Sum => out.int(numbers.sum()),
        Merge::Minimum if replies[0].starts_with(b":") => out.int(numbers.min().unwrap_or(0)),
        Merge::Minimum => {
            let mut lowest: Vec<i64> = elements(replies[0]).map(integer).collect();
            for reply in replies {
                let pairs = lowest.iter_mut().zip(elements(reply));
                pairs.for_each(|(lowest, element)| *lowest = integer(element).min(*lowest));
            }
            out.array(lowest.len());
            lowest.into_iter().for_each(|number| out.int(number));
        }
        Merge::Join => {
            let all = || replies.iter().flat_map(|reply| elements(reply));
            out.array(all().count());
            all().for_each(|element| out.raw(element));
        }
        Merge::ByKey => {
            let mut ordered = vec![&[][..]; keys.iter().map(|keys| keys.len()).sum()];
            for (keys, reply) in keys.iter().zip(replies) {
                keys.iter()
                    .zip(elements(reply))
                    .for_each(|(key, element)| ordered[*key] = element);
            }
            out.array(ordered.len());
            ordered.into_iter().for_each(|element| out.raw(element));
        }
        Merge::Random => {
            let keys = replies
                .iter()
                .filter(|reply| !matches!(reply, [b'_', ..] | [b'$', b'-', ..]));
            out.raw(keys.choose(&mut rand::rng()).unwrap_or(&replies[0]));
        }
    }
    out.take()
}

/// Replaces the cursor in a reply to SCAN.
pub(super) fn with_cursor(mut reply: BytesMut, convert: impl FnOnce(u64) -> u64) -> BytesMut {
    let Some(element) = elements(&reply).next() else {
        return reply;
    };
    let digits = element
        .split(|byte| *byte == b'\n')
        .nth(1)
        .unwrap_or_default();
    let cursor = convert(parse_u64(digits.trim_ascii_end()).unwrap_or(0));
    reply.advance(b"*2\r\n".len() + element.len());

    let mut out = ReplyBuffer::new(Proto::Resp2);
    out.array(2);
    out.bulk_uint(cursor);
    out.raw(&reply);
    out.take()
}
