//! Combines the parts of one round at the client's node, and decides what follows.
//!
//! Invariant: a page whose contents are fetched in a round of their own is returned only if its
//! documents still rank as they did. Otherwise, one round ranks again and returns all contents.

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;

use super::{Decoder, MALFORMED, PartKind, Round, Task};
use crate::commands::search::hits::Hits;
use crate::limits::{self, SCRATCH_MAX};
use crate::query::{Statistics, highest_score};

/// What follows a round.
pub enum Next {
    /// This round must go to all shards.
    AskAll(Vec<u8>),
    /// This round must go to the merging shard, which writes the reply.
    Merge(Vec<u8>),
    Reply(ReplyBuffer),
}

/// A page of FT.SEARCH whose contents are being fetched.
struct Page {
    total: usize,
    checksum: u64,
}

/// The state of one query between its rounds.
pub struct Merger {
    round: Round<'static>,
    page: Option<Page>,
}

impl Merger {
    /// Starts a query on the index with this [`crate::Catalog::checksum`].
    pub fn new(checksum: u64, merging_shard: u16) -> Merger {
        let round = Round {
            checksum: Some(checksum),
            merging_shard,
            ..Round::default()
        };
        Merger { round, page: None }
    }

    pub fn first_round(&self) -> Next {
        self.collect()
    }

    fn collect(&self) -> Next {
        Next::AskAll(self.round.encode())
    }

    fn encode(&self, task: Task, items: Vec<&[u8]>) -> Vec<u8> {
        let round = Round {
            task,
            items,
            ..self.round.clone()
        };
        round.encode()
    }

    /// Takes the parts with which all shards have answered. `out` is for the reply.
    pub fn receive(&mut self, parts: Args<'_>, out: ReplyBuffer) -> Result<Next, Error> {
        let bytes = parts.iter().map(|part| part.len()).sum();
        limits::check(bytes, SCRATCH_MAX, "bytes from the shards for one query")?;

        let (kind, _) = PartKind::split(parts.first().ok_or(MALFORMED)?)?;
        let mut contents = Vec::new();
        for part in parts {
            match PartKind::split(part)? {
                (other, rest) if other == kind => contents.push(rest),
                _ => return Err(MALFORMED),
            }
        }

        match kind {
            PartKind::Statistics if self.round.statistics.is_none() => {
                let mut statistics = Statistics::default();
                for part in contents {
                    statistics.add(&mut Decoder(part))?;
                }
                self.round.statistics = Some(statistics);
                Ok(self.collect())
            }
            PartKind::Scores if self.round.highest_score.is_none() => {
                self.round.highest_score = Some(highest_score(&contents)?);
                Ok(self.collect())
            }
            PartKind::Hits => self.receive_hits(Hits::merge(&contents)?, out),
            PartKind::Contribution => Ok(Next::Merge(self.encode(Task::Merge, contents))),
            PartKind::Statistics | PartKind::Scores => Err(MALFORMED),
        }
    }

    fn receive_hits(&mut self, mut hits: Hits<'_>, mut out: ReplyBuffer) -> Result<Next, Error> {
        match self.page.take() {
            Some(page) if page.checksum == hits.checksum() => hits.total = page.total,
            Some(_) => return Ok(Next::AskAll(self.encode(Task::CollectContents, Vec::new()))),
            None => hits.keep_page(),
        }

        if hits.have_contents() {
            hits.write(&mut out)?;
            return Ok(Next::Reply(out));
        }

        self.page = Some(Page {
            total: hits.total,
            checksum: hits.checksum(),
        });
        Ok(Next::AskAll(
            self.encode(Task::CollectContents, hits.keys()),
        ))
    }
}
