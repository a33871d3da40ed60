//! Writes one backup file. One thread compresses and encrypts it. Others hash it and store it and
//! its second copy, all at the same time.
//!
//! Invariants: the threads have a low priority, but not the lowest, at which clients that occupy
//! every core would starve them. A failure of the second copy does not fail the backup.

use std::io::{self, Write};
use std::thread;

use bytes::Bytes;
use tokio::sync::oneshot;

use pontoon_common::background;

use crate::key::DataKey;
use crate::manifest::{Hasher, Manifest, Notes, Part};
use crate::repository::copies::Side;
use crate::repository::{PendingUpload, conditional};
use crate::{Error, Repository, object, pipe};

/// Maximum number of buffers that wait for encryption. A buffer holds one snapshot chunk or one
/// message of log entries.
const QUEUE_LEN: usize = 8;
/// The same for encrypted buffers, which the threads share. Hashing continues during a short sync.
const SEALED_QUEUE_LEN: usize = 16;
/// The bytes that are hashed between two chances to yield the CPU.
const HASH_STEP_LEN: usize = 32 << 10;

pub(super) struct PartWriter {
    out: pipe::Sender,
    done: oneshot::Receiver<io::Result<Sealed>>,
    draft: PendingUpload,
    copy: Option<PendingUpload>,
    name: String,
    pub notes: Notes,
}

/// A file that has been written to its draft.
struct Sealed {
    len: u64,
    hash: String,
    /// Whether the draft of its second copy is complete too.
    is_copied: bool,
}

/// Sends the same buffers to the threads that store and hash them.
struct Tee {
    buffer: Vec<u8>,
    original: pipe::Sender,
    copy: pipe::Sender,
    hash: pipe::Sender,
}

impl Write for Tee {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        background::maybe_yield();
        if self.buffer.len() == pipe::BUFFER_LEN {
            self.flush()?;
        }

        // Buffers are filled exactly, so that the files are written in whole pages.
        let room = pipe::BUFFER_LEN - self.buffer.len();
        let taken = bytes.len().min(room);
        self.buffer.reserve_exact(room);
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let buffer = Bytes::from(std::mem::take(&mut self.buffer));
        self.hash.blocking_send(buffer.clone())?;
        // There may be no second copy, and its thread reports a failure itself.
        let _ = self.copy.blocking_send(buffer.clone());
        self.original.blocking_send(buffer)
    }
}

/// Starts a thread that passes a new pipe to `read`.
fn start_reader<T: Send + 'static>(
    name: &str,
    read: impl FnOnce(pipe::Reader) -> T + Send + 'static,
) -> io::Result<(pipe::Sender, thread::JoinHandle<T>)> {
    let (out, sealed) = pipe::new(SEALED_QUEUE_LEN);
    let builder = thread::Builder::new().name(name.into());
    Ok((out, builder.spawn(move || read(sealed))?))
}

fn join<T>(reader: thread::JoinHandle<T>) -> io::Result<T> {
    reader
        .join()
        .map_err(|_| io::Error::other("a thread of the backup panicked"))
}

fn length_and_hash(mut sealed: pipe::Reader) -> (u64, String) {
    let mut hasher = Hasher::new();
    let mut len = 0;
    while let Some(buffer) = sealed.next_buffer() {
        len += buffer.len() as u64;
        for step in buffer.chunks(HASH_STEP_LEN) {
            background::maybe_yield();
            hasher.update(step);
        }
    }
    (len, hasher.finish())
}

fn store_all(mut sealed: pipe::Reader, mut out: impl Write) -> io::Result<()> {
    while let Some(buffer) = sealed.next_buffer() {
        background::maybe_yield();
        out.write_all(&buffer)?;
    }
    out.flush()
}

/// Writes the object `name` to `original` and `copy`.
fn seal<W: Write + Send + 'static>(
    key: &DataKey,
    name: &str,
    plain: pipe::Reader,
    original: W,
    copy: Option<W>,
) -> io::Result<Sealed> {
    let (hash, hashing) = start_reader("hash", length_and_hash)?;
    let (original, storing) = start_reader("original", move |sealed| store_all(sealed, original))?;
    let (copy, copying) = start_reader("copy", move |sealed| {
        copy.is_some_and(|out| store_all(sealed, out).is_ok())
    })?;

    let tee = Tee {
        buffer: Vec::new(),
        original,
        copy,
        hash,
    };
    let encrypted = object::seal_buffered(key, name, plain, tee);

    // If the store has failed, the encryption has seen only a broken pipe.
    join(storing)?.and(encrypted)?;
    let (len, hash) = join(hashing)?;
    Ok(Sealed {
        len,
        hash,
        is_copied: join(copying)?,
    })
}

impl PartWriter {
    /// Starts a backup file that begins at the log index `index`.
    pub(super) async fn start(
        repository: &Repository,
        index: u64,
        kind: &str,
        len_max: u64,
    ) -> Result<PartWriter, Error> {
        conditional::check_store(repository).await?;

        let name = repository.part_name(index, kind);
        let copy = repository.draft_of_copy(&name, len_max).await;
        let copy_store = copy.as_ref().and_then(|copy| copy.writer().ok());

        let failed = |e| Error::Io(name.clone(), e);
        let draft = repository
            .draft(Side::Original, &name, len_max)
            .map_err(failed)?;
        let store = draft.writer().map_err(failed)?;

        let (out, plain) = pipe::new(QUEUE_LEN);
        let (result_sender, done) = oneshot::channel();
        let key = repository.key.clone();
        let object_name = name.clone();
        // Encryption needs a dedicated thread, because a thread cannot raise its priority again
        // after lowering it.
        let spawned = thread::Builder::new().name("seal".into()).spawn(move || {
            background::lower_priority(background::NICENESS);
            let _ = result_sender.send(seal(&key, &object_name, plain, store, copy_store));
        });
        spawned.map_err(failed)?;

        Ok(PartWriter {
            out,
            done,
            draft,
            copy,
            name,
            notes: Notes::default(),
        })
    }

    /// Adds to the file's content. Waits while the store is slower than the caller.
    pub(super) async fn send(&mut self, buffer: impl Into<Bytes>) -> Result<(), Error> {
        if self.out.send(buffer.into()).await.is_ok() {
            return Ok(());
        }

        // The thread has exited, so report its error.
        let done = (&mut self.done).await.map_err(io::Error::other);
        let cause = done.and_then(|d| d).err();
        let cause = cause.unwrap_or_else(|| io::Error::other("cannot write the backup file"));
        Err(Error::Io(self.name.clone(), cause))
    }

    /// Completes the file and adds it to the archive. `describe` gets its name, length and hash.
    pub(super) async fn finish(
        self,
        repository: &Repository,
        describe: impl FnOnce(String, u64, String) -> Part,
    ) -> Result<Manifest, Error> {
        drop(self.out);
        let done = self.done.await.map_err(io::Error::other);
        match done.and_then(|d| d) {
            Ok(sealed) => {
                let part = describe(self.name, sealed.len, sealed.hash);
                let copy = self.copy.filter(|_| sealed.is_copied);
                repository.add(self.draft, copy, part, self.notes).await
            }
            Err(error) => {
                self.draft.discard().await;
                Err(Error::Io(self.name, error))
            }
        }
    }

    /// Deletes the unfinished file and waits for the deletion. Dropping the writer also deletes the
    /// file, but the process may exit before that has completed.
    pub(super) async fn discard(mut self) {
        drop(self.out);
        if !self.done.is_terminated() {
            let _ = (&mut self.done).await;
        }
        self.draft.discard().await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::manifest;

    /// Seals more bytes than the queues hold.
    fn seal_to(original: File, copy: Option<File>) -> io::Result<Sealed> {
        let random: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
        let (out, plain) = pipe::new(1);
        out.blocking_send(random.repeat(5).into()).unwrap();
        drop(out);
        seal(&DataKey::fresh(), "p", plain, original, copy)
    }

    #[test]
    fn both_copies_match_the_hash_and_only_the_original_must_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let writable = |name: &str| File::create(dir.path().join(name)).unwrap();
        let read_only = |name: &str| File::open(dir.path().join(name)).unwrap();
        let holds = |name: &str, sealed: &Sealed| {
            let stored = std::fs::read(dir.path().join(name)).unwrap();
            stored.len() as u64 == sealed.len && manifest::hash(&stored) == sealed.hash
        };

        let sealed = seal_to(writable("a"), Some(writable("b"))).unwrap();
        assert!(sealed.is_copied && holds("a", &sealed) && holds("b", &sealed));

        let sealed = seal_to(writable("a"), Some(read_only("b"))).unwrap();
        assert!(!sealed.is_copied && holds("a", &sealed));

        let failed = seal_to(read_only("a"), None);
        assert!(failed.is_err_and(|error| error.raw_os_error().is_some()));
    }
}
