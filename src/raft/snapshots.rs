//! A node's snapshots, which are checkpoints of its store.
//!
//! Invariants: a snapshot is on disk before Raft learns of it. Only the newest snapshot is kept,
//! and older ones while they are being sent. The sender verifies the files, because no entries are
//! applied while Raft is fetching the snapshot.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::RaftSnapshotBuilder;
use parking_lot::Mutex;

use pontoon_common::{background, delete_scheduler};
use pontoon_store::{Error, Position, Store};

use super::snapshot_stream::SnapshotDir;
use super::types::{Config, LogId, SnapshotMeta, StoredMembership};

/// One of them, as Raft takes it.
pub type Snapshot = openraft::alias::SnapshotOf<Config, SnapshotDir>;

/// Where they are. Each is a directory named by its log index.
#[derive(Clone)]
pub struct Snapshots {
    dir: PathBuf,
    store: Arc<Store>,
    /// The one that was built last, by this process.
    built: Arc<Mutex<Option<(PathBuf, SnapshotMeta)>>>,
    /// Held by who builds one.
    building: Arc<tokio::sync::Mutex<()>>,
    /// Those that somebody reads.
    read: Arc<Mutex<BTreeMap<PathBuf, Readers>>>,
}

/// Who reads a snapshot.
#[derive(Default)]
struct Readers {
    count: usize,
    /// There is a newer one: it goes with the last of them.
    is_old: bool,
}

/// Keeps a snapshot while it is read.
struct Reading {
    dir: PathBuf,
    read: Arc<Mutex<BTreeMap<PathBuf, Readers>>>,
}

impl Drop for Reading {
    fn drop(&mut self) {
        let mut read = self.read.lock();
        let Some(readers) = read.get_mut(&self.dir) else {
            return;
        };
        readers.count -= 1;
        if readers.count > 0 {
            return;
        }
        let is_old = readers.is_old;
        read.remove(&self.dir);
        if is_old
            && let Err(e) = delete_scheduler::remove_dir_all(&self.dir)
            && e.kind() != io::ErrorKind::NotFound
        {
            // The next that is built removes it.
            tracing::warn!(path = %self.dir.display(), error = %e, "cannot delete an old snapshot");
        }
    }
}

/// The file among them that says that one was damaged, and that there is none in its place yet.
const WANTED: &str = "wanted";
/// What one is called that is being made.
const BUILDING: &str = "building";
/// How often a full disk is tried again.
const FULL_INTERVAL: Duration = Duration::from_secs(1);

impl Snapshots {
    /// Those of `dir`, which is made where it is missing.
    pub fn open(dir: &Path, store: Arc<Store>) -> io::Result<Snapshots> {
        std::fs::create_dir_all(dir)?;
        // What a node that was killed left holds the store's old files.
        if let Err(e) = delete_scheduler::remove_dir_all(&dir.join(BUILDING))
            && e.kind() != io::ErrorKind::NotFound
        {
            return Err(e);
        }
        Ok(Snapshots {
            dir: dir.to_path_buf(),
            store,
            built: Arc::default(),
            building: Arc::default(),
            read: Arc::default(),
        })
    }

    /// Removes those that end before `first`, where the log begins: a node that got one could not be told what follows. Raft
    /// makes another as it starts.
    pub fn drop_before(&self, first: u64) -> io::Result<()> {
        while let Some(dir) = self.newest()? {
            let index = dir.file_name().and_then(|n| n.to_str()?.parse().ok());
            if index.is_none_or(|i: u64| i >= first) {
                break;
            }
            delete_scheduler::remove_dir_all(&dir)?;
        }
        std::fs::File::open(&self.dir)?.sync_all()
    }

    /// What builds the next.
    pub fn builder(&self) -> Builder {
        Builder(self.clone())
    }

    /// The newest; where it was damaged another, and none where there never was one.
    pub async fn current(&self) -> io::Result<Option<Snapshot>> {
        let Some(reading) = self.read_newest()? else {
            return self.instead().await;
        };
        let dir = reading.dir.clone();
        let base = self.store.base();
        let built = self.built.lock().clone().filter(|(at, _)| *at == dir);
        let meta = match built {
            Some((_, meta)) => meta,
            None => {
                let base = base.clone();
                let at = dir.clone();
                match background::blocking(move || base.position(&at)).await? {
                    Ok(position) => meta_of(&position)?,
                    Err(e) => {
                        discard(&dir, &e);
                        return self.instead().await;
                    }
                }
            }
        };
        let check = move |dir: &Path| base.verify(dir).map(drop).map_err(|e| discard(dir, &e));
        Ok(Some(Snapshot {
            meta,
            snapshot: SnapshotDir::checked(dir, check).held_by(reading),
        }))
    }

    /// The newest, which stays until the answer is dropped.
    fn read_newest(&self) -> io::Result<Option<Reading>> {
        // Held while it is looked for: whoever builds another removes none in between.
        let mut read = self.read.lock();
        let Some(dir) = self.newest()? else {
            return Ok(None);
        };
        read.entry(dir.clone()).or_default().count += 1;
        let read = self.read.clone();
        Ok(Some(Reading { dir, read }))
    }

    /// One in the place of a damaged one. What it held is not in the log any more: without it Raft could bring no other node up to
    /// date, and ends the leader that has none.
    async fn instead(&self) -> io::Result<Option<Snapshot>> {
        if !self.dir.join(WANTED).exists() {
            return Ok(None);
        }
        tracing::info!("building a snapshot to replace the corrupt one");
        self.builder().build().await.map(Some)
    }

    fn newest(&self) -> io::Result<Option<PathBuf>> {
        let mut best: Option<(u64, PathBuf)> = None;
        for entry in std::fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let index = path
                .file_name()
                .and_then(|n| n.to_str())
                .and_then(|n| n.parse::<u64>().ok());
            if let Some(index) = index.filter(|i| best.as_ref().is_none_or(|(b, _)| i > b)) {
                best = Some((index, path));
            }
        }
        Ok(best.map(|(_, path)| path))
    }
}

/// Removes a snapshot that cannot be used; what is wrong with it.
fn discard(dir: &Path, why: &Error) -> String {
    if let Err(e) = std::fs::write(dir.with_file_name(WANTED), "") {
        tracing::error!(path = %dir.display(), error = %e, "cannot mark the snapshot as corrupt");
    }
    let removed = match delete_scheduler::remove_dir_all(dir) {
        Ok(()) => "was removed".to_owned(),
        Err(e) => format!("could not be removed ({e})"),
    };
    let said = format!(
        "the snapshot {} is corrupt and {removed}: {why}",
        dir.display()
    );
    tracing::error!("{said}");
    said
}

fn meta_of(position: &Position) -> io::Result<SnapshotMeta> {
    let last_membership = if position.membership.is_empty() {
        StoredMembership::default()
    } else {
        serde_json::from_slice(&position.membership)?
    };
    Ok(SnapshotMeta {
        last_log_id: Some(LogId::new_term_index(position.term, position.index)),
        last_membership,
    })
}

/// Builds snapshots as checkpoints of the store.
pub struct Builder(Snapshots);

impl Builder {
    /// Builds one, and removes those before it.
    pub async fn build(&mut self) -> io::Result<Snapshot> {
        let Snapshots {
            dir: all,
            store,
            built,
            building,
            read,
        } = &self.0;
        let _one = building.lock().await;
        let temp = all.join(BUILDING);
        let position = loop {
            if temp.exists() {
                delete_scheduler::remove_dir_all(&temp)?;
            }
            match store.checkpoint(&temp).await {
                // An error would end Raft, and deletes are about to make room.
                Err(Error::Full { .. }) => tokio::time::sleep(FULL_INTERVAL).await,
                done => break done.map_err(io::Error::other)?,
            }
        };
        let dir = all.join(position.index.to_string());
        if dir.exists() {
            delete_scheduler::remove_dir_all(&temp)?;
        } else {
            std::fs::rename(&temp, &dir)?;
            std::fs::File::open(all)?.sync_all()?;
        }
        match std::fs::remove_file(all.join(WANTED)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        // One that is being sent stays until it was: begun anew with each newer one, a long transfer would never end. But where the
        // disk is nearly full, what it takes is needed.
        let mut read = read.lock();
        for entry in std::fs::read_dir(all)? {
            let path = entry?.path();
            match read.get_mut(&path) {
                // The mark may have come back meanwhile: what is being sent turned out to be damaged.
                _ if path == dir || path.ends_with(WANTED) => {}
                Some(readers) if !store.is_crowded() => readers.is_old = true,
                _ => match delete_scheduler::remove_dir_all(&path) {
                    // Whoever sends it found it damaged, and was quicker.
                    Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                    _ => {}
                },
            }
        }
        drop(read);
        let meta = meta_of(&position)?;
        *built.lock() = Some((dir.clone(), meta.clone()));
        Ok(Snapshot {
            meta,
            snapshot: SnapshotDir::at(dir),
        })
    }
}

impl RaftSnapshotBuilder<Config> for Builder {
    type SnapshotData = SnapshotDir;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        self.build().await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use pontoon_store::{Options, WriteBatch};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_snapshot_stays_while_it_is_sent_unless_its_room_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        let room = Arc::new(AtomicU64::new(u64::MAX));
        let mut options = Options::new(dir.path().join("store"));
        let left = room.clone();
        options.disk_room = Arc::new(move || left.load(Ordering::Relaxed));
        let (store, _) = Store::open(options, Box::new(|e| panic!("{e}"))).unwrap();
        let store = Arc::new(store);
        let snapshots = Snapshots::open(&dir.path().join("snapshots"), store.clone()).unwrap();
        let build = async |index| {
            let at = Position {
                index,
                ..Position::default()
            };
            store.submit(WriteBatch::default(), at);
            snapshots.builder().build().await.unwrap();
        };
        let there = |index: u64| snapshots.dir.join(index.to_string()).exists();
        build(1).await;
        let sent = snapshots.current().await.unwrap().unwrap();
        let again = snapshots.current().await.unwrap().unwrap();
        build(2).await;
        build(3).await;
        assert!(there(1) && !there(2) && there(3));
        drop(sent);
        assert!(there(1), "the other reads it");
        drop(again);
        assert!(!there(1) && there(3));
        let newest = snapshots.current().await.unwrap().unwrap();
        assert_eq!(newest.meta.last_log_id.unwrap().index, 3);
        drop(newest);
        assert!(there(3), "it is the newest");
        let _sent = snapshots.current().await.unwrap().unwrap();
        room.store(0, Ordering::Relaxed);
        build(4).await;
        assert!(!there(3) && there(4));
        snapshots.drop_before(4).unwrap();
        assert!(there(4), "what follows it is in the log");
        snapshots.drop_before(5).unwrap();
        assert!(!there(4));
    }
}
