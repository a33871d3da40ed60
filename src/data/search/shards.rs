//! Search commands on a service with shards, each of which indexes its own keys.
//!
//! The client's node sends the command to the shards in one or more *rounds*, with a [`Round`] as
//! an additional last argument. Each shard answers with a *part*, and a [`Merger`] combines the
//! parts into the next round, or into the reply.
//!
//! Invariant: a shard keeps nothing between two rounds, so any round can be repeated.

mod merger;
mod wire;

use pontoon_module::{Args, Error, find_handler};
use pontoon_resp::ReplyBuffer;

pub use crate::cursors::shard_of_cursor;
pub use merger::{Merger, Next};
pub(crate) use wire::{Decoder, Encoder, MALFORMED, PartKind};

use crate::aggregate::{aggregate_in, hybrid_in};
use crate::commands::{info, manage, search};
use crate::query::Statistics;
use crate::{COMMANDS, Catalog, Host};

/// A shard does not have the definition that the client's node has.
pub const OUTDATED: Error =
    Error::new("TRYAGAIN the definition of the index has not reached all shards yet");

/// What a round asks of a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Task {
    /// Return a part.
    #[default]
    Collect,
    /// Return a part that has the contents of all its results.
    CollectContents,
    /// Write the reply from the parts of all shards.
    Merge,
    /// Confirm that the shard could accept a change of a definition.
    Check,
    /// Delete the documents that the command would delete, but keep the index.
    DeleteDocuments,
    /// Run the command as a service without shards does.
    Run,
}

const TASKS: [Task; 6] = [
    Task::Collect,
    Task::CollectContents,
    Task::Merge,
    Task::Check,
    Task::DeleteDocuments,
    Task::Run,
];

impl Task {
    /// Encodes a round that needs nothing from earlier ones. See [`expected_checksum`].
    pub fn encode(self, checksum: Option<u64>) -> Vec<u8> {
        let round = Round {
            checksum,
            task: self,
            ..Round::default()
        };
        round.encode()
    }
}

/// A task, and what the earlier rounds have found out.
#[derive(Clone, Default)]
pub(crate) struct Round<'a> {
    checksum: Option<u64>,
    pub(crate) task: Task,
    /// The shard that merges the parts, and keeps the cursor.
    pub(crate) merging_shard: u16,
    pub(crate) statistics: Option<Statistics>,
    /// The highest score on any shard, by which BM25STD.NORM divides.
    pub(crate) highest_score: Option<f64>,
    /// The parts to merge, or the only keys whose contents are needed.
    items: Vec<&'a [u8]>,
}

impl<'a> Round<'a> {
    /// Whether this is the round that counts as a use of the index.
    pub(crate) fn is_first(&self) -> bool {
        self.task == Task::Collect && self.statistics.is_none() && self.highest_score.is_none()
    }

    /// The parts of all shards, if this round merges them.
    pub(crate) fn parts(&self) -> Option<Args<'_>> {
        (self.task == Task::Merge).then_some(&self.items[..])
    }

    /// The keys to which this round restricts the query.
    pub(crate) fn keys(&self) -> Option<Args<'_>> {
        let is_restricted = self.task == Task::CollectContents && !self.items.is_empty();
        is_restricted.then_some(&self.items[..])
    }

    fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::default();
        encoder.optional(self.checksum);
        encoder.number(self.task as u64);
        encoder.number(self.merging_shard.into());
        encoder.optional(self.highest_score.map(f64::to_bits));

        encoder.flag(self.statistics.is_some());
        if let Some(statistics) = &self.statistics {
            statistics.encode(&mut encoder);
        }

        for item in &self.items {
            encoder.bytes(item);
        }
        encoder.0
    }

    fn decode(encoded: &'a [u8]) -> Result<Round<'a>, Error> {
        let mut decoder = Decoder(encoded);
        let mut round = Round {
            checksum: decoder.optional()?,
            task: *TASKS.get(decoder.count()?).ok_or(MALFORMED)?,
            merging_shard: decoder.number()? as u16,
            highest_score: decoder.optional()?.map(f64::from_bits),
            ..Round::default()
        };

        if decoder.flag()? {
            round.statistics.get_or_insert_default().add(&mut decoder)?;
        }

        while !decoder.is_empty() {
            round.items.push(decoder.bytes()?);
        }
        Ok(round)
    }
}

/// The [`Catalog::checksum`] that the index must have for the round in `args`, if that matters.
pub fn expected_checksum(args: Args<'_>) -> Option<u64> {
    Decoder(args.last()?).optional().ok()?
}

/// The handler of every search command whose last argument is a round.
pub fn serve(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let (round, args) = args.split_last().ok_or(MALFORMED)?;
    let round = Round::decode(round)?;
    let name = args.first().ok_or(MALFORMED)?.to_ascii_lowercase();

    let handler = match (round.task, &name[..]) {
        (Task::Run, _) => {
            let handler = find_handler(COMMANDS, &name).ok_or(MALFORMED)?;
            return handler(catalog, host, args, out);
        }
        (Task::Check, _) => return manage::check_for_shards(args).map(|()| out.ok()),
        (Task::DeleteDocuments, _) => {
            return manage::delete_documents_only(catalog, host, args).map(|()| out.ok());
        }
        (_, b"ft.aggregate") => aggregate_in,
        (_, b"ft.explain" | b"ft.explaincli") => search::explain_in,
        (_, b"ft.hybrid") => hybrid_in,
        (_, b"ft.info") => info::info_in,
        (_, b"ft.search") => search::search_in,
        (_, b"ft.tagvals") => info::tag_values_in,
        _ => return Err(MALFORMED),
    };
    handler(catalog, host, args, Some(&round), out)
}
