//! Creates backups: copies a full backup, or the log that is not archived yet, from a node into an
//! archive.

pub mod offline;

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use prost::Message;
use tokio::sync::oneshot;
use tonic::Streaming;
use xxhash_rust::xxh3::Xxh3Default;

use pontoon_common::background;
use pontoon_proto::snapshot_chunk::Part as Chunk;
use pontoon_proto::{ArchivedTo, BaseHeader, Empty, EntriesRequest, SnapshotChunk};
use pontoon_wal::{Entry, Id};

use super::manifest::{Hasher, Kind, LogPosition, Manifest, Part};
use super::repository::PendingUpload;
use super::{Error, Repository, format, object, time_of};
use crate::continuity;
use crate::source::{Client, MESSAGE_LEN, receive};

/// Pieces that wait to be sealed, of at most a snapshot chunk each.
const QUEUE: usize = 8;
/// How much lower than others' the thread ranks that compresses and encrypts.
const NICENESS: i32 = 19;
/// How often a standby is asked whether it has all that was committed, and the pause in between.
const CATCH_UP_POLLS: u32 = 20;
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How much larger than the data in memory a compressed checkpoint may be. Between compactions,
/// the store holds each row up to 2.5 times.
const CHECKPOINT_GROWTH_MAX: u64 = 4;

fn node(status: tonic::Status) -> Error {
    Error::Node(status.message().to_string())
}

/// The error for a node's refusal to send its log.
fn entries_refused(status: tonic::Status) -> Error {
    let is_purged = match status.code() {
        tonic::Code::OutOfRange => true,
        // Nodes of 382cf59 have no code of their own for this.
        tonic::Code::FailedPrecondition => status.message().ends_with("take a new base"),
        _ => false,
    };
    if is_purged {
        Error::LogPurged(status.message().to_string())
    } else {
        node(status)
    }
}

/// What is sealed while it arrives.
struct Pipe {
    pieces: Receiver<Vec<u8>>,
    rest: io::Cursor<Vec<u8>>,
}

impl Read for Pipe {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        background::maybe_yield();
        loop {
            match self.rest.read(buf)? {
                0 => match self.pieces.recv() {
                    Ok(piece) => self.rest = io::Cursor::new(piece),
                    Err(_) => return Ok(0),
                },
                n => return Ok(n),
            }
        }
    }
}

/// Compresses and encrypts what is sent, into a draft.
struct Sealing {
    out: SyncSender<Vec<u8>>,
    done: oneshot::Receiver<io::Result<(u64, String)>>,
    draft: PendingUpload,
    name: String,
}

/// Counts and hashes what goes through, on its way to a file.
struct Counted<W> {
    out: W,
    len: u64,
    hash: Hasher,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        background::maybe_yield();
        let n = self.out.write(bytes)?;
        self.len += n as u64;
        self.hash.update(&bytes[..n]);
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Sealing {
    /// Of a part that begins at a log index.
    fn begin(vault: &Repository, index: u64, kind: &str, len_max: u64) -> Result<Sealing, Error> {
        let name = vault.part_name(index, kind);
        let failed = |e| Error::Io(name.clone(), e);
        let draft = vault.draft(&name, len_max).map_err(failed)?;
        let to = draft.writer().map_err(failed)?;
        let (out, pieces) = sync_channel(QUEUE);
        let key = vault.key.clone();
        let sealed_as = name.clone();
        let sealing = move || {
            let mut counted = Counted {
                out: to,
                len: 0,
                hash: Hasher::new(),
            };
            let pipe = Pipe {
                pieces,
                rest: io::Cursor::default(),
            };
            object::seal(&key, &sealed_as, pipe, &mut counted)?;
            counted.flush()?;
            Ok((counted.len, counted.hash.finish()))
        };
        let (tell, done) = oneshot::channel();
        let thread = std::thread::Builder::new().name("seal".into());
        // A thread of its own, since what yields its core once does so for good.
        let begun = thread.spawn(move || {
            background::lower_priority(NICENESS);
            let _ = tell.send(sealing());
        });
        begun.map_err(failed)?;
        Ok(Sealing {
            out,
            done,
            draft,
            name,
        })
    }

    async fn send(&mut self, piece: Vec<u8>) -> Result<(), Error> {
        let out = self.out.clone();
        // It blocks while the disk is slower than the node.
        let sent = tokio::task::spawn_blocking(move || out.send(piece)).await;
        match sent {
            Ok(Ok(())) => Ok(()),
            // Who takes the pieces has ended, and knows why.
            Ok(Err(_)) => {
                let done = (&mut self.done).await.map_err(io::Error::other);
                let why = done.and_then(|d| d).err();
                let why = why.unwrap_or_else(|| io::Error::other("cannot write the backup file"));
                Err(Error::Io(self.name.clone(), why))
            }
            Err(error) => Err(Error::Content(error.to_string())),
        }
    }

    /// Ends it, and adds the part that `of` describes by its name, length and hash.
    async fn finish(
        self,
        vault: &Repository,
        of: impl FnOnce(String, u64, String) -> Part,
    ) -> Result<Manifest, Error> {
        drop(self.out);
        let done = self.done.await.map_err(io::Error::other);
        match done.and_then(|d| d) {
            Ok((len, hash)) => vault.add(self.draft, of(self.name, len, hash)).await,
            Err(error) => {
                self.draft.discard().await;
                Err(Error::Io(self.name, error))
            }
        }
    }

    /// Discards the draft now. Dropping does so too, but a process may exit before that is done.
    async fn discard(mut self) {
        drop(self.out);
        if !self.done.is_terminated() {
            let _ = (&mut self.done).await;
        }
        self.draft.discard().await;
    }
}

/// Takes a base from a node: a checkpoint of its store.
///
/// # Errors
/// When the node or the store fails, or the node is of another service.
pub async fn base(vault: &Repository, mut client: Client) -> Result<Manifest, Error> {
    let chain = vault.chain(0).await?;
    continuity::check(vault, &chain, std::slice::from_ref(&client)).await?;

    let status = receive(client.status(Empty {})).await.map_err(node)?;
    let len_max = status.get_ref().used_memory * CHECKPOINT_GROWTH_MAX;

    let response = receive(client.base(Empty {})).await.map_err(node)?;
    let mut chunks = response.into_inner();
    let Some(Chunk::Header(header)) = next_chunk(&mut chunks).await? else {
        return Err(wrong("the header is missing"));
    };
    let header = BaseHeader::decode(header).map_err(|e| wrong(&e.to_string()))?;
    if header.cluster_id != vault.service() {
        return Err(wrong("it belongs to another service"));
    }
    let mut sealing = Sealing::begin(vault, header.index, "base", len_max)?;
    if let Err(error) = copy_files(vault, &mut chunks, &mut sealing).await {
        sealing.discard().await;
        return Err(error);
    }
    let place = LogPosition {
        term: header.term,
        index: header.index,
    };
    let describe = |name, len, sha256| Part {
        name,
        kind: Kind::Base,
        first: place,
        last: place,
        last_time_ms: header.time_ms,
        digest: Some(hex::encode(&header.digest)),
        len,
        sha256,
    };
    let made = sealing.finish(vault, describe).await?;
    tell(vault, client).await;
    Ok(made)
}

fn wrong(what: &str) -> Error {
    Error::Content(format!("invalid checkpoint from the node: {what}"))
}

async fn next_chunk(chunks: &mut Streaming<SnapshotChunk>) -> Result<Option<Chunk>, Error> {
    let chunk = receive(chunks.message()).await.map_err(node)?;
    Ok(chunk.and_then(|c| c.part))
}

/// Checks the files of a checkpoint and passes them on.
async fn copy_files(
    vault: &Repository,
    chunks: &mut Streaming<SnapshotChunk>,
    sealing: &mut Sealing,
) -> Result<(), Error> {
    let mut left = 0;
    let mut hash = Xxh3Default::new();
    let mut files = 0;
    let mut bytes = 0;
    loop {
        match next_chunk(chunks).await? {
            Some(Chunk::File(file)) if left == 0 => {
                vault.has_room(file.length)?;
                let mut head = Vec::new();
                format::file_head(&file.name, file.length, &mut head)
                    .map_err(|e| wrong(&e.to_string()))?;
                (left, hash, files) = (file.length, Xxh3Default::new(), files + 1);
                sealing.send(head).await?;
            }
            Some(Chunk::Data(data)) if data.len() as u64 <= left => {
                left -= data.len() as u64;
                bytes += data.len() as u64;
                hash.update(&data);
                sealing.send(data.to_vec()).await?;
            }
            Some(Chunk::FileEnd(end)) if left == 0 => {
                if end.xxh3 != hash.digest() {
                    return Err(wrong("checksum mismatch in a file"));
                }
            }
            Some(Chunk::End(end)) if left == 0 => {
                if (end.files, end.bytes) != (files, bytes) {
                    return Err(wrong("the number of files or bytes is wrong"));
                }
                return Ok(());
            }
            Some(_) => return Err(wrong("a message arrived out of order")),
            None => return Err(wrong("the stream ended early")),
        }
    }
}

/// The ends of an archive's log and of its newest part. The log goes on from where it ends, or from the oldest base, and not from a
/// newer base: what was written before that one can be asked for, too.
fn ends(chain: &[Manifest]) -> Option<(LogPosition, LogPosition)> {
    let of = |kind| {
        let parts = chain.iter().map(|m| &m.part);
        parts.filter(move |p| p.kind == kind).map(|p| p.last)
    };
    let log = of(Kind::Log).max_by_key(|l| l.index);
    let log = log.or_else(|| of(Kind::Base).min_by_key(|l| l.index))?;
    let newest = chain.iter().map(|m| m.part.last).max_by_key(|l| l.index)?;
    Some((log, newest))
}

/// Tells a node, and it the others, up to where the log is archived, so that what comes next is kept.
async fn tell(vault: &Repository, mut client: Client) {
    let told = async {
        if let Some((log, newest)) = ends(&vault.chain(0).await?) {
            let log = log.index;
            let newest = newest.index;
            let to = ArchivedTo { log, newest };
            client.archived(to).await.map_err(node)?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = told.await {
        // An older node does not know the question, and keeps nothing.
        tracing::debug!("cannot report the archived log position to the node: {error}");
    }
}

/// Whether a node has applied all up to `committed`, or soon has.
async fn reaches(client: &mut Client, committed: u64) -> bool {
    for _ in 0..CATCH_UP_POLLS {
        match client.status(Empty {}).await {
            Ok(said) if said.get_ref().applied < committed => {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await
            }
            // One that does not answer says why when it is asked for more.
            _ => return true,
        }
    }
    false
}

/// Takes the committed entries that the archive does not have yet; none where there are none. They come from the first of `nodes`
/// that has them all still, up to what was committed when this was called.
///
/// # Errors
/// When the archive has no base, all have purged what comes next, or node or store fail.
pub async fn archive(vault: &Repository, nodes: &[Client]) -> Result<Option<Manifest>, Error> {
    let chain = vault.chain(0).await?;
    let Some((log, newest)) = ends(&chain) else {
        return Err(Error::Reach(
            "the archive has no full backup yet; take one first".into(),
        ));
    };
    continuity::check(vault, &chain, nodes).await?;

    let mut committed = 0;
    for client in nodes {
        let said = client.clone().status(Empty {}).await;
        committed = committed.max(said.map_or(0, |said| said.get_ref().committed));
    }
    let mut purged = Error::Reach("there is no node to archive the log from".into());
    for from in BTreeSet::from([log, newest]) {
        let mut failed = None;
        let mut lags = None;
        let mut gone = false;
        for (at, client) in nodes.iter().enumerate() {
            let mut client = client.clone().max_decoding_message_size(MESSAGE_LEN);
            // A standby may lag, on a full disk say: another has more. What one that failed has may be needed still.
            if at + 1 < nodes.len() && !reaches(&mut client, committed).await {
                lags = Some(client);
                continue;
            }
            match part_from(vault, &mut client, &chain, from, newest).await {
                Err(error @ Error::LogPurged(_)) => (purged, gone) = (error, true),
                // Another may have what this one cannot give.
                Err(error @ Error::Node(_)) => failed = Some(error),
                Err(error) => return Err(error),
                Ok(None) => (failed, lags) = (None, Some(client)),
                Ok(made) => {
                    if from > log {
                        let log = log.index;
                        let from = from.index;
                        tracing::warn!(
                            "the archive has a gap in the log between index {log} and index \
                             {from}: {purged}"
                        );
                    }
                    tell(vault, client).await;
                    return Ok(made);
                }
            }
        }
        // Only what all of them have purged is passed over.
        if let Some(error) = failed {
            return Err(error);
        }
        // What others have purged one that lags is not sent any more.
        if let Some(client) = lags.filter(|_| !gone) {
            tell(vault, client).await;
            return Ok(None);
        }
    }
    Err(purged)
}

/// Archives the log behind `last`, where it reaches as far as `newest`.
async fn part_from(
    vault: &Repository,
    client: &mut Client,
    chain: &[Manifest],
    last: LogPosition,
    newest: LogPosition,
) -> Result<Option<Manifest>, Error> {
    // The margin is for encryption, and for entries that are appended meanwhile.
    let status = receive(client.status(Empty {})).await.map_err(node)?;
    let len_max = status.get_ref().log_bytes / 8 * 9;

    let request = EntriesRequest {
        from: last.index + 1,
    };
    let answer = receive(client.entries(request)).await;
    let mut parts = answer.map_err(entries_refused)?.into_inner();
    let mut sealing: Option<Sealing> = None;
    let mut first = None;
    let mut end = last;
    let mut time = 0;
    while let Some(entries) = receive(parts.message()).await.map_err(node)? {
        let mut piece = Vec::new();
        for e in entries.entries {
            if e.index != end.index + 1 || e.term < end.term {
                return Err(Error::Content(format!(
                    "the node sent log entry {} out of order, after entry {}",
                    e.index, end.index
                )));
            }
            end = LogPosition {
                term: e.term,
                index: e.index,
            };
            first.get_or_insert(end);
            let entry = Entry {
                id: Id {
                    term: e.term,
                    index: e.index,
                },
                kind: u8::try_from(e.kind).unwrap_or(u8::MAX),
                body: e.body,
            };
            let stamp = time_of(&entry).map_err(|e| Error::Content(e.to_string()))?;
            time = stamp.unwrap_or(time).max(time);
            format::entry(&entry, &mut piece).map_err(|e| Error::Content(e.to_string()))?;
        }
        let sealing = match &mut sealing {
            Some(sealing) => sealing,
            none => none.insert(Sealing::begin(vault, last.index + 1, "log", len_max)?),
        };
        sealing.send(piece).await?;
    }
    let (Some(sealing), Some(first)) = (sealing, first) else {
        return Ok(None);
    };
    if end < newest {
        // Of a standby that lags behind the newest base: another look finds more.
        return Ok(None);
    }
    let newest = chain.iter().map(|m| m.part.last_time_ms).max().unwrap_or(0);
    let describe = |name, len, sha256| Part {
        name,
        kind: Kind::Log,
        first,
        last: end,
        last_time_ms: time.max(newest),
        digest: None,
        len,
        sha256,
    };
    sealing.finish(vault, describe).await.map(Some)
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn a_purged_log_is_recognized_from_current_and_older_nodes() {
        let older = "the log begins at 9 and 2 was asked for: take a new base";
        for status in [
            Status::out_of_range("any text"),
            Status::failed_precondition(older),
        ] {
            assert!(matches!(entries_refused(status), Error::LogPurged(_)));
        }
        let other = Status::failed_precondition("this node is a witness");
        assert!(matches!(entries_refused(other), Error::Node(_)));
    }
}
