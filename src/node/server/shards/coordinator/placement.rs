//! Decides where each command of a transaction runs, and puts its reply together.

use bytes::{Bytes, BytesMut};

use pontoon_engine::command::table::{Control, Flags, Merge, Properties, Routing, key};
use pontoon_keyspace::locks::Mode;
use pontoon_resp::ReplyBuffer;

use super::request::Command;
use super::transaction::{OpId, Transaction};
use super::{Interruption, borrowing, undeclared};
use crate::dispatch::locks;
use crate::shards::listing;
use crate::shards::participant::custom;
use crate::shards::participant::wire::OpKind;
use crate::shards::router::split::Split;
use crate::shards::router::{merge, scan_reply, scan_request};

pub(super) enum Placement {
    /// The command need not run, and has this reply.
    Nowhere(Bytes),
    Select(u32),
    Keyless,
    Owner(u16),
    Split(Split),
    AllShards(Merge),
    Scan,
    EachStream,
    Borrowing,
}

/// Where the reply of a command comes from.
pub(super) enum Answer {
    Known(Bytes),
    Whole(OpId),
    /// Several operations, each with the numbers of its keys.
    Merged(Merge, Vec<(OpId, Vec<usize>)>),
    /// A page of SCAN, and its shard.
    Page(OpId, u16),
    Streams(Vec<OpId>),
}

impl Placement {
    pub(super) fn of(transaction: &Transaction<'_>, command: &Command) -> Placement {
        let spec = command.spec;
        if let Some(denial) = &command.denial {
            return Placement::Nowhere(denial.clone());
        }
        if let Some(db) = command.selects {
            return Placement::Select(db);
        }
        // The watches must stay for another attempt.
        if spec.control == Control::Unwatch {
            return Placement::Nowhere(Bytes::from_static(b"+OK\r\n"));
        }
        if undeclared::is_script(spec) || undeclared::has_wide_patterns(spec, &command.words()) {
            return Placement::Borrowing;
        }

        let mut owners = command.keys().map(|(name, _)| transaction.owner(name));
        let Some(first) = owners.next() else {
            if locks::lists_keys(spec)
                && let Some(shard) = listing::only_shard(transaction.map, spec, &command.words())
            {
                return Placement::Owner(shard);
            }
            return match spec.routing {
                Routing::AllShards(merge) => Placement::AllShards(merge),
                Routing::Scan => Placement::Scan,
                _ => Placement::Keyless,
            };
        };
        if owners.all(|owner| owner == first) {
            return Placement::Owner(first);
        }

        if matches!(spec.routing, Routing::EachStream) {
            return Placement::EachStream;
        }
        Split::of(spec, command.args.len()).map_or(Placement::Borrowing, Placement::Split)
    }

    /// Whether the command needs a result of one shard before it can run on another.
    pub(super) fn takes_steps(&self) -> bool {
        matches!(self, Placement::EachStream | Placement::Borrowing)
    }

    pub(super) async fn run(
        self,
        transaction: &mut Transaction<'_>,
        command: &Command,
    ) -> Result<Answer, Interruption> {
        let args = &command.args;
        Ok(match self {
            Placement::Nowhere(reply) => Answer::Known(reply),
            Placement::Select(db) => {
                transaction.db = db;
                Answer::Known(Bytes::from_static(b"+OK\r\n"))
            }
            Placement::Keyless => Answer::Whole(transaction.queue_keyless(args.clone())),
            Placement::Owner(shard) => {
                Answer::Whole(queue(transaction, shard, command, args.clone()))
            }
            Placement::Split(split) => {
                let mut pieces = Vec::new();
                for (shard, keys) in split.by_shard(args, split.keys(args), transaction.map) {
                    let words = split.words(args, &keys).into_iter().cloned().collect();
                    pieces.push((queue(transaction, shard, command, words), keys));
                }
                Answer::Merged(split.merge, pieces)
            }
            Placement::AllShards(merge) => {
                let mut pieces = Vec::new();
                for shard in transaction.map.members() {
                    pieces.push((queue(transaction, shard, command, args.clone()), Vec::new()));
                }
                Answer::Merged(merge, pieces)
            }
            Placement::Scan => {
                let (shard, words) = scan_request(args, transaction.map);
                Answer::Page(queue(transaction, shard, command, words), shard)
            }
            Placement::EachStream => read_streams(transaction, command).await?,
            Placement::Borrowing => Answer::Known(borrowing::run(transaction, command).await?),
        })
    }
}

/// Locks the keys that a command declares.
pub(super) fn lock(transaction: &mut Transaction<'_>, command: &Command) {
    // XREADGROUP declares its keys as read only, although it changes their groups.
    let changes_all = matches!(command.spec.routing, Routing::EachStream);
    for (name, flags) in command.keys() {
        let may_change = command.may_write() && (changes_all || flags & key::RO == 0);
        let mode = if may_change {
            Mode::Exclusive
        } else {
            Mode::Shared
        };
        transaction.lock(name, mode);
    }
}

fn queue(
    transaction: &mut Transaction<'_>,
    shard: u16,
    command: &Command,
    words: Vec<Bytes>,
) -> OpId {
    let spec = command.spec;
    if spec.has(Flags::WRITE) && !spec.has_property(Properties::OFTEN_REDUNDANT) {
        transaction.expect_changes(shard);
    }
    transaction.queue(shard, OpKind::Command, words)
}

/// Reads each stream at its owner. A group's read changes no stream if one of them has an error.
async fn read_streams(
    transaction: &mut Transaction<'_>,
    command: &Command,
) -> Result<Answer, Interruption> {
    let reads = stream_reads(transaction, command);
    if command.may_write() {
        let mut trials = Vec::new();
        for (shard, words) in &reads {
            let words = [&[Bytes::from_static(custom::TRY)], &words[..]].concat();
            trials.push(transaction.queue(*shard, OpKind::Custom, words));
        }
        transaction.flush().await?;

        let mut replies = trials.into_iter().map(|id| transaction.take_reply(id));
        if let Some(error) = replies.find(|reply| reply.starts_with(b"-")) {
            return Ok(Answer::Known(error));
        }
    }

    let ids = reads
        .into_iter()
        .map(|(shard, words)| queue(transaction, shard, command, words));
    Ok(Answer::Streams(ids.collect()))
}

/// Divides a request into one for each stream. A surplus ID stays in all, which then fail.
fn stream_reads(transaction: &Transaction<'_>, command: &Command) -> Vec<(u16, Vec<Bytes>)> {
    let (options, streams) = command.args.split_at(command.positions[0].at);
    let (keys, rest) = streams.split_at(streams.len() / 2);
    let (ids, surplus) = rest.split_at(keys.len());

    let reads = keys.iter().zip(ids).map(|(key, id)| {
        let words = options.iter().chain([key, id]).chain(surplus);
        (transaction.owner(key), words.cloned().collect())
    });
    reads.collect()
}

impl Answer {
    /// Writes the reply, after the commit.
    pub(super) fn write(self, transaction: &mut Transaction<'_>, out: &mut ReplyBuffer) {
        match self {
            Answer::Known(reply) => out.raw(&reply),
            Answer::Whole(id) => out.raw(&transaction.take_reply(id)),
            Answer::Merged(kind, pieces) => {
                let replies: Vec<Bytes> = pieces
                    .iter()
                    .map(|(id, _)| transaction.take_reply(*id))
                    .collect();
                let keys: Vec<&[usize]> = pieces.iter().map(|(_, keys)| &keys[..]).collect();
                let merged = merge::combine(kind, &super::words(&replies), &keys, out.proto());
                out.raw(&merged);
            }
            Answer::Page(id, shard) => {
                let reply = BytesMut::from(transaction.take_reply(id));
                out.raw(&scan_reply(reply, shard, transaction.map));
            }
            Answer::Streams(ids) => {
                let replies: Vec<Bytes> = ids
                    .into_iter()
                    .map(|id| transaction.take_reply(id))
                    .collect();
                join_streams(&replies, out);
            }
        }
    }
}

/// Joins replies that each have one stream, or are null.
fn join_streams(replies: &[Bytes], out: &mut ReplyBuffer) {
    if let Some(error) = replies.iter().find(|reply| reply.starts_with(b"-")) {
        return out.raw(error);
    }

    let header = if out.is_resp3() { b"%1\r\n" } else { b"*1\r\n" };
    let streams: Vec<&[u8]> = replies
        .iter()
        .filter_map(|reply| reply.strip_prefix(header))
        .collect();
    match streams.len() {
        0 => out.null_array(),
        count if out.is_resp3() => out.map(count),
        count => out.array(count),
    }
    streams.into_iter().for_each(|stream| out.raw(stream));
}
