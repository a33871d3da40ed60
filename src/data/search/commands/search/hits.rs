//! The part with which a shard answers FT.SEARCH, and the merging of those parts.
//!
//! A *hit* is one of a shard's leading results, with everything that decides its rank. Its contents
//! are already encoded for the client's reply.

use std::cmp::Reverse;

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Search;
use crate::commands::write_frame;
use crate::index::number_key;
use crate::query::Arrival;
use crate::ranking::SortKey;
use crate::shards::{Decoder, Encoder, PartKind, Round, Task};

/// Up to this many hits come with their contents, which is cheaper than another round.
const EAGER_HITS_MAX: usize = 32;

impl Search<'_> {
    /// Writes this shard's part. Returns the documents whose contents it has.
    pub(super) fn write_hits(
        &self,
        round: &Round<'_>,
        matches: &RoaringBitmap,
        out: &mut ReplyBuffer,
    ) -> Result<Vec<u32>, Error> {
        let request = self.request;
        let context = self.context;

        // Nearer vectors of other shards can displace any of this shard's, whatever their rank.
        let count = match self.query.nearest {
            Some(_) if request.count > 0 => matches.len() as usize,
            _ => request.offset + request.count,
        };
        let ids = self.rank(matches, count)?;
        let has_contents = round.task == Task::CollectContents
            || ids.len() <= EAGER_HITS_MAX
            || request.no_content && !request.with_payloads;

        let mut part = PartKind::Hits.start();
        part.number(matches.len());
        part.count(self.query.neighbors_max());
        part.count(request.offset);
        part.count(request.count);
        part.count(request.parts_per_result());
        part.flag(request.descending);

        let columns = self.columns()?;
        let mut contents = ReplyBuffer::new(out.proto());
        for id in context.read_ahead(ids.iter().copied(), |&id| Some(id)) {
            contents.clear();
            if has_contents {
                self.write_result(&mut contents, &columns, id)?;
            }

            let rank = self.encode_rank(id)?;
            context.budget.reserve(rank.len() + contents.len())?;
            part.bytes(&rank);
            part.bytes(contents.as_slice());
        }

        out.bulk(&part.0);
        Ok(if has_contents { ids } else { Vec::new() })
    }

    fn encode_rank(&self, id: u32) -> Result<Vec<u8>, Error> {
        let mut rank = Encoder::default();
        self.query.arrival(id, self.context).encode(&mut rank);
        rank.float(self.ranking_score(id)?);
        rank.value(&self.sort_value(id)?);
        rank.bytes(self.context.index.documents.key(id));
        Ok(rank.0)
    }
}

struct Hit<'a> {
    arrival: Arrival,
    score: Reverse<u64>,
    sort_key: SortKey,
    key: &'a [u8],
    /// The encoding of the fields above.
    rank: &'a [u8],
    /// Empty if the shard has left them out.
    contents: &'a [u8],
}

impl<'a> Hit<'a> {
    fn decode(part: &mut Decoder<'a>, descending: bool) -> Result<Hit<'a>, Error> {
        let rank = part.bytes()?;
        let mut fields = Decoder(rank);
        Ok(Hit {
            arrival: Arrival::decode(&mut fields)?,
            score: Reverse(number_key(fields.float()?)),
            sort_key: SortKey::new(fields.value()?, descending),
            key: fields.bytes()?,
            rank,
            contents: part.bytes()?,
        })
    }

    /// The order of [`Search::rank`]. Only documents of different shards need their keys for it.
    fn order(&self) -> (Reverse<u64>, &SortKey, u64, &[u8]) {
        (self.score, &self.sort_key, self.arrival.sequence, self.key)
    }
}

/// The hits of all shards, in the order of the reply.
#[derive(Default)]
pub(crate) struct Hits<'a> {
    pub(crate) total: usize,
    offset: usize,
    count: usize,
    parts_per_result: usize,
    hits: Vec<Hit<'a>>,
}

impl<'a> Hits<'a> {
    pub(crate) fn merge(parts: Args<'a>) -> Result<Hits<'a>, Error> {
        let mut merged = Hits::default();
        let mut neighbors_max = usize::MAX;
        for part in parts {
            let mut part = Decoder(part);
            merged.total += part.count()?;
            neighbors_max = part.count()?;
            merged.offset = part.count()?;
            merged.count = part.count()?;
            merged.parts_per_result = part.count()?;

            let descending = part.flag()?;
            while !part.is_empty() {
                merged.hits.push(Hit::decode(&mut part, descending)?);
            }
        }

        if merged.total > neighbors_max {
            merged.total = neighbors_max;
            merged.hits.sort_by_key(|hit| hit.arrival);
            merged.hits.truncate(neighbors_max);
        }

        let hits = &mut merged.hits;
        hits.sort_by(|left, right| left.order().cmp(&right.order()));
        Ok(merged)
    }

    /// Drops the hits outside the query's LIMIT.
    pub(crate) fn keep_page(&mut self) {
        self.hits.truncate(self.offset + self.count);
        self.hits.drain(..self.offset.min(self.hits.len()));
    }

    pub(crate) fn have_contents(&self) -> bool {
        self.hits.iter().all(|hit| !hit.contents.is_empty())
    }

    pub(crate) fn keys(&self) -> Vec<&'a [u8]> {
        self.hits.iter().map(|hit| hit.key).collect()
    }

    /// Covers the keys and their ranks, but not their contents.
    pub(crate) fn checksum(&self) -> u64 {
        let ranks = self.hits.iter().map(|hit| hit.rank);
        ranks.fold(0, |seed, rank| xxh3_64_with_seed(rank, seed))
    }

    pub(crate) fn write(&self, out: &mut ReplyBuffer) -> Result<(), Error> {
        let count = self.hits.len();
        write_frame(out, self.total, count, self.parts_per_result, |out| {
            self.hits.iter().for_each(|hit| out.raw(hit.contents));
            Ok(())
        })
    }
}
