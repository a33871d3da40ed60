//! Writes one backup file: one thread compresses, encrypts and stores it, and another hashes it.
//!
//! Invariant: both threads have a low priority, but not the lowest, at which clients that occupy
//! every core would starve them.

use std::io::{self, Write};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use tokio::sync::oneshot;

use pontoon_common::background;

use crate::data_size::DataSize;
use crate::key::DataKey;
use crate::manifest::{Hasher, Manifest, Part};
use crate::repository::PendingUpload;
use crate::repository::copies::Side;
use crate::{Error, Repository, object, pipe};

/// Maximum number of buffers that wait for each thread. A buffer holds one snapshot chunk or one
/// message of log entries.
const QUEUE_LEN: usize = 8;
/// The bytes that are hashed between two chances to yield the CPU.
const HASH_STEP_LEN: usize = 32 << 10;

pub(super) struct PartWriter {
    out: pipe::Sender,
    done: oneshot::Receiver<io::Result<(u64, String)>>,
    draft: PendingUpload,
    name: String,
    /// What the manifest records about the service's data.
    pub data: Option<DataSize>,
}

/// Writes to the store and to the thread that hashes.
struct Tee {
    store: Box<dyn Write + Send>,
    hash: pipe::Writer,
}

impl Write for Tee {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        background::maybe_yield();
        self.store.write_all(bytes)?;
        self.hash.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.store.flush()?;
        self.hash.flush()
    }
}

/// Starts a thread that returns the length and the hash of what it reads.
fn start_hashing(mut stored: pipe::Reader) -> io::Result<JoinHandle<(u64, String)>> {
    thread::Builder::new().name("hash".into()).spawn(move || {
        let mut hasher = Hasher::new();
        let mut len = 0;
        while let Some(buffer) = stored.next_buffer() {
            len += buffer.len() as u64;
            for step in buffer.chunks(HASH_STEP_LEN) {
                background::maybe_yield();
                hasher.update(step);
            }
        }
        (len, hasher.finish())
    })
}

/// Writes the object `name`, and returns its length and hash.
fn seal(
    key: &DataKey,
    name: &str,
    plain: pipe::Reader,
    store: Box<dyn Write + Send>,
) -> io::Result<(u64, String)> {
    let (hash, stored) = pipe::new(QUEUE_LEN);
    let hashing = start_hashing(stored)?;
    let hash = hash.blocking();
    object::seal(key, name, plain, Tee { store, hash })?;
    hashing
        .join()
        .map_err(|_| io::Error::other("cannot hash the backup file"))
}

impl PartWriter {
    /// Starts a backup file that begins at the log index `index`.
    pub(super) fn start(
        repository: &Repository,
        index: u64,
        kind: &str,
        len_max: u64,
    ) -> Result<PartWriter, Error> {
        let name = repository.part_name(index, kind);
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
            let _ = result_sender.send(seal(&key, &object_name, plain, store));
        });
        spawned.map_err(failed)?;

        Ok(PartWriter {
            out,
            done,
            draft,
            name,
            data: None,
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
            Ok((len, hash)) => {
                let part = describe(self.name, len, hash);
                repository.add(self.draft, part, self.data).await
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
