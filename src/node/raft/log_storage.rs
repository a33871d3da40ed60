//! Implements openraft's log storage on the write-ahead log.
//!
//! openraft's main task (RaftCore) is blocked during each of these calls, so only two of them wait
//! for the disk: `save_vote` must not return before the vote is durable, and `append` waits for
//! queue space when the writer is far behind. Old entries are read from disk on a blocking thread.

pub(crate) mod placeholders;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};

use pontoon_common::background;
use pontoon_wal::{self as wal, Log};

use super::codec;
use super::direct::Progress;
use super::types::{Config, Entry, LogId, Vote};
use crate::limits;

/// A handle to the log, for RaftCore and for each of its readers.
#[derive(Clone)]
pub(crate) struct LogStorage {
    log: Log,
    /// Whether the entries to apply are returned as [`placeholders`].
    has_placeholders: bool,
    /// The entries that are in the log before Raft appends them.
    direct: Arc<Progress>,
}

impl LogStorage {
    /// Wraps `log` as openraft's log storage.
    pub(crate) fn new(log: Log) -> LogStorage {
        LogStorage {
            log,
            has_placeholders: false,
            direct: Arc::default(),
        }
    }

    /// Like [`Self::new`], for a state machine that has a [`placeholders::Resolver`].
    pub(crate) fn with_placeholders(log: Log, direct: Arc<Progress>) -> LogStorage {
        LogStorage {
            log,
            has_placeholders: true,
            direct,
        }
    }

    /// Like [`Log::read`], but reads from disk on a blocking thread and decodes the entries.
    async fn read(&self, range: Range<u64>, max: usize) -> io::Result<Vec<Entry>> {
        if let Some(entries) = self.log.read_memory(range.clone(), max) {
            return decode(entries);
        }
        let log = self.log.clone();
        let entries = background::blocking(move || log.read(range, max)).await;
        decode(entries.map_err(io::Error::other)??)
    }
}

fn to_raft_id(id: wal::Id) -> LogId {
    LogId::new_term_index(id.term, id.index)
}

/// Truncates the log at `applied` if the entry there has a different term, and returns whether it
/// did. See [`Log::supersede`].
pub fn supersede(log: &wal::Log, applied: &LogId) -> Result<bool, wal::Error> {
    log.supersede(codec::log_id(applied))
}

fn decode(entries: Vec<wal::Entry>) -> io::Result<Vec<Entry>> {
    let decode_entry =
        |e: wal::Entry| Ok(codec::entry_from_parts(to_raft_id(e.id), e.kind, e.body)?);
    entries.into_iter().map(decode_entry).collect()
}

fn half_open(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(i) => *i,
        Bound::Excluded(i) => i.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(i) => i.saturating_add(1),
        Bound::Excluded(i) => *i,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Config> for LogStorage {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(half_open(range), usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let decode = |bytes: bytes::Bytes| codec::decode_vote(&mut &bytes[..]);
        Ok(self.log.vote().map(decode).transpose()?)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, limits::APPEND_LEN).await
    }

    /// Returns the entries to apply. They are read in chunks, because they may not fit in memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let Range { start, end } = half_open(range);
        let cursor = EntryCursor {
            storage: self.clone(),
            next: start,
            end,
            started: false,
        };

        let chunks = stream::unfold(Some(cursor), |cursor| async move {
            let mut cursor = cursor?;
            match cursor.next_chunk().await {
                Ok(entries) if entries.is_empty() => None,
                Ok(entries) => Some((entries.into_iter().map(Ok).collect(), Some(cursor))),
                Err(e) => Some((vec![Err(e)], None)),
            }
        });
        Box::pin(chunks.flat_map(stream::iter::<Vec<_>>))
    }

    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogId>,
    ) -> Result<Vec<LogId>, io::Error> {
        let range = range.start().index..range.end().index.saturating_add(1);
        Ok(self
            .log
            .last_of_terms(range)
            .into_iter()
            .map(to_raft_id)
            .collect())
    }
}

/// The position of a stream of entries.
struct EntryCursor {
    storage: LogStorage,
    next: u64,
    end: u64,
    started: bool,
}

impl EntryCursor {
    async fn next_chunk(&mut self) -> io::Result<Vec<Entry>> {
        if self.next >= self.end {
            return Ok(Vec::new());
        }

        // Direct commits are already applied, so they need not be read.
        let direct = (self.next..self.end).map_while(|index| self.storage.direct.id_of(index));
        let entries: Vec<Entry> = direct.map(placeholders::at).collect();
        if !entries.is_empty() {
            self.started = true;
            self.next += entries.len() as u64;
            return Ok(entries);
        }

        let entries = self
            .storage
            .read(self.next..self.end, limits::APPEND_LEN)
            .await?;
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            // openraft allows entries to be missing at either end of the requested range, but not
            // in the middle.
            if self.started && first.log_id.index != self.next {
                let why = format!("entry {} was purged while it was being read", self.next);
                return Err(io::Error::new(io::ErrorKind::NotFound, why));
            }
            self.started = true;
            self.next = last.log_id.index + 1;
        }

        if self.storage.has_placeholders {
            return Ok(entries.into_iter().map(placeholders::of).collect());
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Config> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Config>, io::Error> {
        let (purged, last) = self.log.bounds();
        Ok(LogState {
            last_purged_log_id: purged.map(to_raft_id),
            last_log_id: last.map(to_raft_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let mut bytes = Vec::with_capacity(codec::VOTE_LEN);
        codec::encode_vote(vote, &mut bytes);
        let (tx, rx) = tokio::sync::oneshot::channel();
        self.log
            .save_vote(bytes.into(), Box::new(|result| drop(tx.send(result))))?;
        rx.await
            .map_err(|_| io::Error::other("the log writer stopped before it saved the vote"))?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        Ok(self
            .log
            .save_committed(committed.as_ref().map(codec::log_id))?)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(to_raft_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Config>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut new_entries = Vec::new();
        let mut is_report = false;
        for entry in entries {
            match self.direct.id_of(entry.log_id.index) {
                None => new_entries.push(codec::log_entry(&entry)),
                Some(id) if id == entry.log_id && placeholders::is_placeholder(&entry) => {
                    is_report = true;
                }
                Some(id) => {
                    let why = format!("entry {} would replace a direct commit", id.index);
                    return Err(io::Error::other(why));
                }
            }
        }
        if is_report && new_entries.is_empty() {
            callback.io_completed(Ok(()));
            return Ok(());
        }

        self.log.wait_for_room().await;
        Ok(self.log.append(
            new_entries,
            Box::new(|result| callback.io_completed(result)),
        )?)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.log.truncate(last.map_or(0, |l| l.index + 1))?)
    }

    async fn purge(&mut self, id: LogId) -> Result<(), io::Error> {
        if pontoon_common::fault_injection::is("purge-too-far")
            && let Some(last) = self.log.last()
        {
            return Ok(self.log.purge(last)?);
        }
        Ok(self.log.purge(codec::log_id(&id))?)
    }
}

#[cfg(test)]
mod tests;
