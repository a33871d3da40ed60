//! An archive stores each object twice: under its name, and byte for byte under `copy/`. An object
//! is *degraded* while only one of the two is intact.
//!
//! Invariants: a read fails for damage only if neither is intact. The original appears first and is
//! deleted last. A backup file is copied only if it matches its manifest.

use std::io::{self, Write};
use std::thread;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::sync::oneshot;

use pontoon_common::background;

use super::{PendingUpload, Repository};
use crate::manifest::{self, Hasher, Manifest, Part};
use crate::{Error, findings, object, pipe};

const DIRECTORY: &str = "copy";
/// The bytes that are copied between two chances to yield the CPU.
const STEP_LEN: usize = 64 << 10;

/// One of the two locations of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Original,
    Copy,
}

impl Side {
    pub(crate) const BOTH: [Side; 2] = [Side::Original, Side::Copy];

    pub(super) fn other(self) -> Side {
        match self {
            Side::Original => Side::Copy,
            Side::Copy => Side::Original,
        }
    }

    /// The path of the object `name` within its archive.
    pub(crate) fn of(self, name: &str) -> String {
        match self {
            Side::Original => name.into(),
            Side::Copy => format!("{DIRECTORY}/{name}"),
        }
    }

    /// The location of the object `name` in the archive at `root`.
    pub(super) fn path(self, root: &Path, name: &str) -> Path {
        let name = self.of(name);
        let parts = name.split_terminator('/');
        parts.fold(root.clone(), |location, part| location.join(part))
    }
}

/// Separates damage to an object, which is the inner error, from a failure of the store.
pub(crate) fn split_damage<T>(read: Result<T, Error>) -> Result<Result<T, Error>, Error> {
    match read {
        Err(error) if findings::damaged_object(&error).is_none() => Err(error),
        read => Ok(read),
    }
}

/// Downloads one side of a small object without checking it.
pub(super) async fn get(
    store: &dyn ObjectStore,
    root: &Path,
    side: Side,
    name: &str,
) -> Result<Bytes, Error> {
    let read = async { store.get(&side.path(root, name)).await?.bytes().await };
    read.await.map_err(|error| match error {
        object_store::Error::NotFound { .. } => Error::Missing(name.into()),
        error => findings::read_error(name, error),
    })
}

impl Repository {
    /// Returns the result of reading the object `name`, whose original has `damage`. It counts as
    /// missing only if both sides are, because readers take a missing object for a pruned one.
    pub(crate) async fn fall_back<T>(
        &self,
        name: &str,
        damage: Error,
        copy: Result<T, Error>,
    ) -> Result<T, Error> {
        match split_damage(copy)? {
            Ok(value) => {
                findings::record_degraded(self, name).await;
                Ok(value)
            }
            Err(error) if matches!(damage, Error::Missing(_)) => Err(error),
            Err(_) => Err(damage),
        }
    }

    /// Downloads and authenticates one side of a small object, and returns its stored bytes.
    pub(super) async fn get_side(&self, side: Side, name: &str) -> Result<Bytes, Error> {
        let sealed = get(&*self.store, &self.root, side, name).await?;
        object::open(&self.key, name, &sealed[..], io::sink())?;
        Ok(sealed)
    }

    /// Returns the stored bytes of a small object from a side that is intact.
    pub(super) async fn get_either(&self, name: &str) -> Result<Bytes, Error> {
        match split_damage(self.get_side(Side::Original, name).await)? {
            Ok(sealed) => Ok(sealed),
            Err(damage) => {
                let copy = self.get_side(Side::Copy, name).await;
                self.fall_back(name, damage, copy).await
            }
        }
    }

    /// Reads a backup file, and returns a side that matches its manifest.
    pub(crate) async fn intact_side(&self, part: &Part, chain: &[Manifest]) -> Result<Side, Error> {
        let check = |side| self.download(part, side, chain, tokio::io::sink());
        let Err(damage) = split_damage(check(Side::Original).await)? else {
            return Ok(Side::Original);
        };
        let copy = check(Side::Copy).await.map(|()| Side::Copy);
        self.fall_back(&part.name, damage, copy).await
    }

    pub(super) async fn find_either(&self, name: &str) -> Result<Option<ObjectMeta>, Error> {
        match self.find(&self.path_of(name)).await? {
            None => self.find(&Side::Copy.path(&self.root, name)).await,
            found => Ok(found),
        }
    }

    pub(super) async fn put_side(&self, side: Side, name: &str, bytes: Bytes) -> Result<(), Error> {
        let location = side.path(&self.root, name);
        self.store.put(&location, bytes.into()).await?;
        Ok(())
    }

    pub(crate) async fn delete_both(&self, name: &str) -> Result<(), Error> {
        // A concurrent repair may replace the copy for as long as the original exists.
        for side in [Side::Copy, Side::Original, Side::Copy] {
            self.delete_named(&side.of(name)).await?;
        }
        Ok(())
    }

    /// Starts the second copy of a new backup file, if it can be written along with the original.
    /// That needs ample space in a directory; a second upload would double the memory for chunks.
    pub(crate) async fn draft_of_copy(&self, name: &str, len_max: u64) -> Option<PendingUpload> {
        self.directory()?;
        let reserve = self.reserve().await.max(len_max);
        let needed = len_max.saturating_mul(2).saturating_add(reserve);
        self.check_space(needed).ok()?;
        self.draft(Side::Copy, name, len_max).ok()
    }

    /// Replaces the other side of a backup file with the side `from`.
    ///
    /// The store's own operation would not check the bytes, is limited to 5 GB in S3, and creates
    /// only a hard link in a directory.
    pub(super) async fn copy_part(&self, part: &Part, from: Side) -> Result<(), Error> {
        let failed = |error| Error::Io(from.other().of(&part.name), error);
        // Copies must leave room for the next full backup of any archive in the store.
        let reserve = self.reserve().await.max(part.len);
        self.check_space(part.len.saturating_add(reserve))?;

        let draft = self.draft(from.other(), &part.name, part.len);
        let draft = draft.map_err(failed)?;
        let (out, stored) = pipe::new(1);
        let writing = start_writing(stored, draft.writer().map_err(failed)?).map_err(failed)?;

        self.meter.start(part.len, "copied");
        let downloaded = self.stream(part, from, out).await;
        let written = writing.await.map_err(io::Error::other).and_then(|w| w);
        let checked = written.map_err(failed).and_then(|(hash, len)| {
            downloaded?;
            manifest::check_stored(part, &hash, len, [])
        });

        if checked.is_err() {
            draft.discard().await;
            return checked;
        }
        self.complete(draft, from.other(), &part.name).await
    }
}

/// Starts a low-priority thread that writes `stored` to `out`, and returns its hash and length.
fn start_writing(
    mut stored: pipe::Reader,
    mut out: Box<dyn Write + Send>,
) -> io::Result<oneshot::Receiver<io::Result<(String, u64)>>> {
    let mut write = move || {
        let mut hasher = Hasher::new();
        let mut len = 0;
        while let Some(buffer) = stored.next_buffer() {
            len += buffer.len() as u64;
            for step in buffer.chunks(STEP_LEN) {
                background::maybe_yield();
                hasher.update(step);
                out.write_all(step)?;
            }
        }
        out.flush().map(|()| (hasher.finish(), len))
    };

    let (done, result) = oneshot::channel();
    thread::Builder::new().name("copy".into()).spawn(move || {
        background::lower_priority(background::NICENESS);
        let _ = done.send(write());
    })?;
    Ok(result)
}
