//! Streams a snapshot directory file by file.
//!
//! The sender reads a checkpoint, which is a flat directory of immutable regular files. The
//! receiver writes a new directory. Each side decrypts or encrypts with its own disk key, if any.
//!
//! Invariants:
//!
//! - The receiver returns only a complete snapshot: every length and checksum matched, and each
//!   file and the directory are synced. An incomplete snapshot is deleted.
//! - File names are validated, so nothing is written outside the directory.
//! - No memory is allocated on the basis of a declared length.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use pontoon_common::bulk_writer::BulkWriter;
use pontoon_common::fs::sync_dir;
use pontoon_common::transfer::Meter;
use pontoon_common::{background, delete_scheduler};
use pontoon_disk_key::file::{Reader, Writer, content_len};
use pontoon_proto::{FileEnd, FileStart, SnapshotChunk, SnapshotEnd, snapshot_chunk::Part};

use super::throttle::Throttle;
use crate::limits;

/// The time between two log messages about a transfer's progress.
const LOG_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// An error in a snapshot or its stream.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The disk failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file has an unsafe name or is not a regular file.
    #[error(
        "invalid snapshot file {0:?}: expected a regular file whose name has 1 to 200 characters \
         from A-Z a-z 0-9 . _ - and does not start with a dot"
    )]
    Name(String),
    /// A chunk arrived out of order.
    #[error("the snapshot stream is out of order: {0}")]
    Order(&'static str),
    /// A file does not have its declared length.
    #[error("{name}: found {found} bytes, expected {declared}")]
    Length {
        /// The file's name.
        name: String,
        /// The declared length, in bytes.
        declared: u64,
        /// The actual length, in bytes.
        found: u64,
    },
    /// A file does not match the sender's checksum.
    #[error("{name}: checksum mismatch: found {found:016x}, expected {declared:016x}")]
    Checksum {
        /// The file's name.
        name: String,
        /// The sender's checksum.
        declared: u64,
        /// The checksum of the received bytes.
        found: u64,
    },
    /// The snapshot has more than `SNAPSHOT_FILES_MAX` files.
    #[error("the snapshot has more than {} files", limits::SNAPSHOT_FILES_MAX)]
    TooMany,
    /// The totals at the end of the stream do not match the received files.
    #[error("expected {files} files of {bytes} bytes, received {got_files} of {got_bytes}")]
    Total {
        /// The declared number of files.
        files: u32,
        /// The declared number of bytes.
        bytes: u64,
        /// The number of files received.
        got_files: u32,
        /// The number of bytes received.
        got_bytes: u64,
    },
    /// The snapshot failed verification before it was sent.
    #[error("{0}")]
    Damaged(String),
    /// The stream ended early, because it was cancelled or its connection broke.
    #[error("the snapshot stream ended before it was complete")]
    Ended,
}

fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> Error + '_ {
    |source| Error::Io {
        path: path.to_owned(),
        source,
    }
}

/// Verifies a snapshot directory, and describes any corruption. Blocks.
type Check = Box<dyn Fn(&Path) -> Result<(), String> + Send + Sync>;

/// A directory that holds a snapshot: Raft's `SnapshotData`.
pub struct SnapshotDir {
    path: PathBuf,
    /// Whether dropping this value deletes the directory.
    temporary: bool,
    /// Verifies the directory before it is sent.
    check: Option<Check>,
    /// A guard that keeps the directory's owner from deleting it.
    _holder: Option<Box<dyn Send + Sync>>,
}

impl SnapshotDir {
    /// Refers to a directory without taking ownership of it.
    pub(crate) fn at(path: PathBuf) -> Self {
        Self {
            path,
            temporary: false,
            check: None,
            _holder: None,
        }
    }

    /// Like [`SnapshotDir::at`], but `check` verifies the directory before it is sent.
    pub(crate) fn checked(
        path: PathBuf,
        check: impl Fn(&Path) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        let mut dir = Self::at(path);
        dir.check = Some(Box::new(check));
        dir
    }

    /// Attaches `holder`, a guard that keeps the directory from being deleted until this value is
    /// dropped.
    pub(crate) fn held_by(mut self, holder: impl Send + Sync + 'static) -> Self {
        self._holder = Some(Box::new(holder));
        self
    }

    /// A directory that is deleted when this value is dropped.
    pub fn temporary(path: PathBuf) -> Self {
        Self {
            path,
            temporary: true,
            check: None,
            _holder: None,
        }
    }

    /// Runs the check that was given to [`SnapshotDir::checked`], if any. Blocks.
    pub(crate) fn verify(&self) -> Result<(), Error> {
        let check = |check: &Check| check(&self.path).map_err(Error::Damaged);
        self.check.as_ref().map_or(Ok(()), check)
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Cancels the deletion and returns the path. The caller then owns the directory.
    #[cfg(test)]
    pub(crate) fn keep(mut self) -> PathBuf {
        self.temporary = false;
        self.path.clone()
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if self.temporary
            && let Err(error) = delete_scheduler::remove_dir_all(&self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            let path = self.path.display();
            tracing::warn!(%path, %error, "cannot delete a temporary snapshot");
        }
    }
}

impl std::fmt::Debug for SnapshotDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SnapshotDir({})", self.path.display())
    }
}

/// The progress of a transfer.
#[derive(Debug, Default)]
pub struct Progress {
    bytes: AtomicU64,
    total: AtomicU64,
    taken: AtomicBool,
    sent: Meter,
}

impl Progress {
    /// The number of bytes sent so far or, on the receiver, written so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The total size in bytes. The sender knows it from the start; the receiver adds to it with
    /// each file.
    fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Describes the sender's progress, with the time left. Empty until it has started.
    pub(crate) fn describe(&self) -> String {
        self.sent.describe()
    }

    /// Records that the receiver is connected and has started to read the snapshot.
    pub(crate) fn mark_started(&self) {
        self.taken.store(true, Ordering::Relaxed);
    }

    /// Whether the receiver has connected and started to read the snapshot.
    pub(crate) fn has_started(&self) -> bool {
        self.taken.load(Ordering::Relaxed)
    }
}

/// Whether `name` is allowed for a file of a snapshot.
fn is_valid_name(name: &str) -> bool {
    (1..=200).contains(&name.len())
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
}

/// The names and unencrypted lengths of a snapshot's files, sorted by name.
pub fn list(dir: &Path) -> Result<Vec<(String, u64)>, Error> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(io_error(dir))? {
        let entry = entry.map_err(io_error(dir))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let meta = std::fs::symlink_metadata(entry.path()).map_err(io_error(&entry.path()))?;
        if !is_valid_name(&name) || !meta.is_file() {
            return Err(Error::Name(name));
        }
        if files.len() == limits::SNAPSHOT_FILES_MAX {
            return Err(Error::TooMany);
        }

        let length = content_len(dir, meta.len()).map_err(io_error(dir))?;
        files.push((name, length));
    }

    files.sort_unstable();
    Ok(files)
}

/// Reads a snapshot directory as a sequence of stream messages.
pub struct Sender {
    dir: SnapshotDir,
    header: Option<Bytes>,
    /// The files that are still to be sent, with their lengths.
    files: VecDeque<(String, u64)>,
    current: Option<OutgoingFile>,
    end: Option<SnapshotEnd>,
    progress: Arc<Progress>,
}

/// A file that is being sent.
struct OutgoingFile {
    name: String,
    path: PathBuf,
    file: Reader,
    length: u64,
    left: u64,
    hasher: Xxh3Default,
}

impl Sender {
    /// Prepares to send `header` and then the files of `dir`. If `dir` was created with
    /// [`SnapshotDir::checked`], its files are verified first.
    pub(crate) fn of(
        dir: SnapshotDir,
        header: Bytes,
        progress: Arc<Progress>,
    ) -> Result<Self, Error> {
        dir.verify()?;

        let files = list(dir.path())?;
        let bytes: u64 = files.iter().map(|(_, length)| length).sum();
        progress.total.store(bytes, Ordering::Relaxed);
        progress.sent.start(bytes, "sent");
        let end = SnapshotEnd {
            files: files.len() as u32,
            bytes,
        };
        Ok(Self {
            dir,
            header: Some(header),
            files: files.into(),
            current: None,
            end: Some(end),
            progress,
        })
    }

    /// Prepares to send only `header`, which is all that a witness receives of a snapshot.
    pub(crate) fn marker(dir: SnapshotDir, header: Bytes) -> Self {
        Self {
            dir,
            header: Some(header),
            files: VecDeque::new(),
            current: None,
            end: Some(SnapshotEnd { files: 0, bytes: 0 }),
            progress: Arc::default(),
        }
    }

    /// Reads the next chunk, or returns `None` after the last. Blocks on the disk.
    fn read(&mut self) -> Result<Option<SnapshotChunk>, Error> {
        let part = match (self.header.take(), &mut self.current) {
            (Some(header), _) => Some(Part::Header(header)),
            (None, Some(file)) if file.left > 0 => Some(Part::Data(file.read(&self.progress)?)),
            (None, Some(file)) => {
                let xxh3 = file.hasher.digest();
                self.current = None;
                Some(Part::FileEnd(FileEnd { xxh3 }))
            }
            (None, None) => match self.files.pop_front() {
                Some((name, length)) => {
                    let path = self.dir.path().join(&name);
                    let file = Reader::open(&path).map_err(io_error(&path))?;
                    self.current = Some(OutgoingFile {
                        name: name.clone(),
                        path,
                        file,
                        length,
                        left: length,
                        hasher: Xxh3Default::new(),
                    });
                    Some(Part::File(FileStart { name, length }))
                }
                None => self.end.take().map(Part::End),
            },
        };
        Ok(part.map(|part| SnapshotChunk { part: Some(part) }))
    }
}

impl OutgoingFile {
    fn read(&mut self, progress: &Progress) -> Result<Bytes, Error> {
        let len = self.left.min(limits::SNAPSHOT_CHUNK_LEN as u64);
        let chunk = self.file.read_chunk(len).map_err(io_error(&self.path))?;
        let got = chunk.len();
        if got == 0 {
            return Err(Error::Length {
                name: self.name.clone(),
                declared: self.length,
                found: self.length - self.left,
            });
        }

        self.hasher.update(&chunk);
        self.left -= got as u64;
        progress.bytes.fetch_add(got as u64, Ordering::Relaxed);
        progress.sent.advance(got as u64);
        Ok(chunk.into())
    }
}

/// Opens a snapshot with `open_sender`, and sends its chunks to `out`. `make_throttle` creates the
/// rate limiter from the snapshot's total size. Dropping the receiver of `out` cancels the transfer
/// with [`Error::Ended`].
pub(crate) async fn send(
    open_sender: impl FnOnce() -> Result<Sender, Error> + Send + 'static,
    make_throttle: impl FnOnce(u64) -> Throttle,
    out: mpsc::Sender<SnapshotChunk>,
) -> Result<(), Error> {
    let cancelled = |_| Error::Ended;
    let mut sender = background::blocking(open_sender)
        .await
        .map_err(cancelled)??;
    let mut throttle = make_throttle(sender.progress.total());
    let mut logged = Instant::now();

    loop {
        if logged.elapsed() >= LOG_INTERVAL {
            logged = Instant::now();
            tracing::info!(
                "sending a copy of the store: {}",
                sender.progress.describe()
            );
        }

        let read = background::blocking(move || sender.read().map(|part| (part, sender)));
        let (part, returned_sender) = read.await.map_err(cancelled)??;
        let Some(part) = part else {
            return Ok(());
        };
        let len = match &part.part {
            Some(Part::Data(data)) => data.len(),
            _ => 0,
        };
        out.send(part).await.map_err(|_| Error::Ended)?;

        // Skip a pause of zero: the sleep would last until the timer's next millisecond, and cap
        // the rate.
        let pause = throttle.pause(len, Instant::now());
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        sender = returned_sender;
    }
}

/// A file that is being received.
struct IncomingFile {
    name: String,
    path: PathBuf,
    file: Writer<BulkWriter>,
    length: u64,
    written: u64,
    hasher: Xxh3Default,
}

/// Writes the messages of a snapshot stream to a new directory. Dropping the receiver before
/// [`Receiver::finish`] deletes the files.
pub struct Receiver {
    dir: SnapshotDir,
    current: Option<IncomingFile>,
    files: u32,
    bytes: u64,
    ended: bool,
    progress: Arc<Progress>,
}

impl Receiver {
    /// Creates the directory `path`, which must not exist.
    pub fn create(path: PathBuf, progress: Arc<Progress>) -> Result<Self, Error> {
        std::fs::create_dir(&path).map_err(io_error(&path))?;
        let dir = SnapshotDir::temporary(path);
        Ok(Self {
            dir,
            current: None,
            files: 0,
            bytes: 0,
            ended: false,
            progress,
        })
    }

    /// Handles the next message of the snapshot stream. The caller must have consumed the stream's
    /// header. Blocks on the disk.
    pub(crate) fn receive(&mut self, part: Part) -> Result<(), Error> {
        if self.ended {
            return Err(Error::Order("a chunk after the end"));
        }
        match part {
            Part::Header(_) => Err(Error::Order("a second header")),
            Part::File(start) => self.start_file(start),
            Part::Data(data) => self.write_data(&data),
            Part::FileEnd(end) => self.end_file(end),
            Part::End(end) => self.end_snapshot(end),
        }
    }

    fn start_file(&mut self, start: FileStart) -> Result<(), Error> {
        if self.current.is_some() {
            return Err(Error::Order("a file starts before the previous one ends"));
        }
        if !is_valid_name(&start.name) {
            return Err(Error::Name(start.name));
        }
        if self.files as usize == limits::SNAPSHOT_FILES_MAX {
            return Err(Error::TooMany);
        }

        let path = self.dir.path().join(&start.name);
        // A second file of the same name is refused by `create_new`.
        let file = File::options()
            .write(true)
            .create_new(true)
            .open(&path)
            // One large sync at the end would delay the log's syncs on the same disk.
            .and_then(|file| Writer::new(&path, file, BulkWriter::new))
            .map_err(io_error(&path))?;

        self.progress
            .total
            .fetch_add(start.length, Ordering::Relaxed);
        self.current = Some(IncomingFile {
            name: start.name,
            path,
            file,
            length: start.length,
            written: 0,
            hasher: Xxh3Default::new(),
        });
        Ok(())
    }

    fn write_data(&mut self, data: &[u8]) -> Result<(), Error> {
        let file = self
            .current
            .as_mut()
            .ok_or(Error::Order("data outside of a file"))?;
        let found = file.written.saturating_add(data.len() as u64);
        if found > file.length {
            return Err(Error::Length {
                name: file.name.clone(),
                declared: file.length,
                found,
            });
        }

        file.file.write_all(data).map_err(io_error(&file.path))?;
        file.hasher.update(data);
        file.written = found;
        self.progress
            .bytes
            .fetch_add(data.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn end_file(&mut self, end: FileEnd) -> Result<(), Error> {
        let file = self
            .current
            .take()
            .ok_or(Error::Order("end of a file that was not started"))?;
        if file.written != file.length {
            return Err(Error::Length {
                name: file.name,
                declared: file.length,
                found: file.written,
            });
        }

        let found = file.hasher.digest();
        if found != end.xxh3 {
            return Err(Error::Checksum {
                name: file.name,
                declared: end.xxh3,
                found,
            });
        }

        file.file
            .get_ref()
            .sync_all()
            .map_err(io_error(&file.path))?;
        self.files += 1;
        self.bytes += file.length;
        Ok(())
    }

    fn end_snapshot(&mut self, end: SnapshotEnd) -> Result<(), Error> {
        if self.current.is_some() {
            return Err(Error::Order("the snapshot ends in the middle of a file"));
        }
        if (end.files, end.bytes) != (self.files, self.bytes) {
            return Err(Error::Total {
                files: end.files,
                bytes: end.bytes,
                got_files: self.files,
                got_bytes: self.bytes,
            });
        }
        self.ended = true;
        Ok(())
    }

    /// Syncs and returns the complete snapshot. Fails with [`Error::Ended`] if the stream is
    /// incomplete.
    pub fn finish(self) -> Result<SnapshotDir, Error> {
        if !self.ended {
            return Err(Error::Ended);
        }
        sync_dir(self.dir.path()).map_err(io_error(self.dir.path()))?;
        if let Some(parent) = self.dir.path().parent() {
            sync_dir(parent).map_err(io_error(parent))?;
        }
        Ok(self.dir)
    }
}

/// Passes the next message to a `receiver` in another crate; see [`Receiver::receive`].
pub fn receive(receiver: &mut Receiver, part: Part) -> Result<(), Error> {
    receiver.receive(part)
}

/// Creates `dir` if necessary, and deletes any partial snapshots that a crash left in it.
pub(crate) fn clear(dir: &Path) -> Result<(), Error> {
    std::fs::create_dir_all(dir).map_err(io_error(dir))?;
    for entry in std::fs::read_dir(dir).map_err(io_error(dir))? {
        let path = entry.map_err(io_error(dir))?.path();
        let removed = if path.is_dir() {
            delete_scheduler::remove_dir_all(&path)
        } else {
            delete_scheduler::remove_file(&path)
        };
        removed.map_err(io_error(&path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the messages that a `Sender` produces for `dir`, starting with the header.
    fn parts_of(dir: &Path) -> Vec<Part> {
        let progress = Arc::<Progress>::default();
        let dir = SnapshotDir::at(dir.to_owned());
        let mut sender = Sender::of(dir, Bytes::from_static(b"head"), progress.clone()).unwrap();
        let parts = std::iter::from_fn(|| sender.read().unwrap())
            .map(|chunk| chunk.part.unwrap())
            .collect();
        assert_eq!(progress.bytes(), progress.total());
        parts
    }

    fn source() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let big: Vec<u8> = (0..limits::SNAPSHOT_CHUNK_LEN * 2 + 5)
            .map(|i| (i % 251) as u8)
            .collect();
        std::fs::write(dir.path().join("000012.sst"), big).unwrap();
        std::fs::write(dir.path().join("CURRENT"), b"MANIFEST-1\n").unwrap();
        std::fs::write(dir.path().join("EMPTY"), b"").unwrap();
        dir
    }

    fn receive(parts: &[Part], into: &Path) -> Result<SnapshotDir, Error> {
        let mut receiver = Receiver::create(into.to_owned(), Arc::default())?;
        for part in &parts[1..] {
            receiver.receive(part.clone())?;
        }
        receiver.finish()
    }

    #[test]
    fn a_directory_arrives_unchanged() {
        let from = source();
        let to = tempfile::tempdir().unwrap();
        let parts = parts_of(from.path());
        assert!(matches!(&parts[0], Part::Header(h) if h == "head"));

        let received = receive(&parts, &to.path().join("in")).unwrap();
        assert_eq!(list(received.path()).unwrap(), list(from.path()).unwrap());
        for (name, _) in list(from.path()).unwrap() {
            let a = from.path().join(&name);
            let b = received.path().join(&name);
            assert_eq!(
                std::fs::read(a).unwrap(),
                std::fs::read(b).unwrap(),
                "{name}"
            );
        }

        let path = received.keep();
        assert!(path.join("CURRENT").exists(), "a kept directory stays");
    }

    #[test]
    fn a_snapshot_that_fails_its_check_is_not_sent() {
        let from = source();
        let checked = |check: Result<(), String>| {
            let dir = SnapshotDir::checked(from.path().into(), move |_| check.clone());
            Sender::of(dir, Bytes::new(), Arc::default()).map(drop)
        };
        checked(Ok(())).unwrap();
        let refused = checked(Err("a row was changed".into())).unwrap_err();
        assert_eq!(refused.to_string(), "a row was changed");
    }

    #[test]
    fn a_corrupt_or_incomplete_snapshot_is_refused_and_deleted() {
        let from = source();
        let to = tempfile::tempdir().unwrap();
        let intact = parts_of(from.path());
        let into = to.path().join("in");
        let refused = |parts: &[Part]| {
            let error = receive(parts, &into).expect_err("it must be refused");
            assert!(!into.exists(), "it left something behind: {error}");
            error
        };
        let data = intact
            .iter()
            .position(|p| matches!(p, Part::Data(_)))
            .unwrap();

        let mut corrupt = intact.clone();
        let Part::Data(bytes) = &corrupt[data] else {
            unreachable!()
        };
        let mut flipped = bytes.to_vec();
        flipped[17] ^= 1;
        corrupt[data] = Part::Data(flipped.into());
        assert!(matches!(refused(&corrupt), Error::Checksum { .. }));

        let mut lost = intact.clone();
        lost.remove(data);
        assert!(matches!(refused(&lost), Error::Length { .. }));

        let mut twice = intact.clone();
        twice.insert(data, intact[data].clone());
        assert!(matches!(refused(&twice), Error::Length { .. }));

        let last = intact.len() - 1;
        for cut in 1..intact.len() {
            assert!(
                matches!(refused(&intact[..cut]), Error::Ended),
                "cut at {cut}"
            );
        }

        let mut short = intact.clone();
        short[last] = Part::End(SnapshotEnd { files: 4, bytes: 0 });
        assert!(matches!(refused(&short), Error::Total { got_files: 3, .. }));

        let mut more = intact.clone();
        more.push(intact[last].clone());
        assert!(matches!(refused(&more), Error::Order(_)));

        let mut same = intact.clone();
        same.insert(last, Part::FileEnd(FileEnd { xxh3: 0 }));
        same.insert(
            last,
            Part::File(FileStart {
                name: "CURRENT".into(),
                length: 0,
            }),
        );
        assert!(matches!(refused(&same), Error::Io { .. }));
    }

    #[test]
    fn names_stay_within_the_directory() {
        let to = tempfile::tempdir().unwrap();
        for name in [
            "",
            "..",
            ".",
            "../x",
            "/etc/x",
            "a/b",
            ".hidden",
            "a\0b",
            "ä",
            &"x".repeat(201),
        ] {
            let mut receiver = Receiver::create(to.path().join("in"), Arc::default()).unwrap();
            let start = FileStart {
                name: name.into(),
                length: u64::MAX,
            };
            assert!(
                matches!(receiver.receive(Part::File(start)), Err(Error::Name(_))),
                "{name:?}"
            );
        }

        let from = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc/passwd", from.path().join("link")).unwrap();
        assert!(
            matches!(list(from.path()), Err(Error::Name(_))),
            "a link is not followed"
        );
    }

    #[tokio::test]
    async fn a_dropped_receiver_ends_the_sender() {
        let from = source();
        let (out, parts) = mpsc::channel(1);
        drop(parts);
        let dir = SnapshotDir::at(from.path().into());
        let sent = send(
            || Sender::of(dir, Bytes::new(), Arc::default()),
            |_| Throttle::for_snapshot(Arc::default()),
            out,
        );
        assert!(matches!(sent.await, Err(Error::Ended)));
    }

    #[test]
    fn leftovers_are_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let incoming = dir.path().join("incoming");
        clear(&incoming).unwrap();
        std::fs::create_dir(incoming.join("7")).unwrap();
        std::fs::write(incoming.join("7").join("x"), b"x").unwrap();
        std::fs::write(incoming.join("y"), b"y").unwrap();
        clear(&incoming).unwrap();
        assert_eq!(std::fs::read_dir(&incoming).unwrap().count(), 0);
    }
}
