//! Runs openraft's storage test suite against this log, with a minimal state machine.

use futures_util::TryStreamExt;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, StorageError};
use tempfile::TempDir;

use pontoon_wal::Options;

use super::*;
use crate::types::{SnapshotMeta, StoredMembership};

/// The state of [`MockStateMachine`]. A clone of it serves as the snapshot builder.
#[derive(Default, Clone)]
struct MockState {
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshot: Option<SnapshotMeta>,
}

impl RaftSnapshotBuilder<Config> for MockState {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Config, ()>, io::Error> {
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        };
        Ok(SnapshotOf::<Config, ()> { meta, snapshot: () })
    }
}

/// A state machine that tracks only the applied position, the membership and the last snapshot.
#[derive(Default)]
struct MockStateMachine {
    state: MockState,
}

impl RaftStateMachine<Config> for MockStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = MockState;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Config>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.state.applied = Some(entry.log_id);
            if let EntryPayload::Membership(m) = entry.payload {
                self.state.membership = StoredMembership::new(Some(entry.log_id), m);
            }
            if let Some(responder) = responder {
                responder.send(crate::types::Applied);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> MockState {
        let meta = SnapshotMeta {
            last_log_id: self.state.applied,
            last_membership: self.state.membership.clone(),
        };
        self.state.snapshot = Some(meta);
        self.state.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, _: ()) -> Result<(), io::Error> {
        self.state.applied = meta.last_log_id;
        self.state.membership = meta.last_membership.clone();
        self.state.snapshot = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<Config, ()>>, io::Error> {
        let to_snapshot = |meta| SnapshotOf::<Config, ()> { meta, snapshot: () };
        Ok(self.state.snapshot.clone().map(to_snapshot))
    }
}

/// Options with small segments. A `cache_len` of 0 makes the suite read from disk.
fn options(cache_len: usize) -> Options {
    Options {
        segment_len: 64 * 1024,
        cache_len,
        space_low: 0,
        ballast_len: 0,
        ..Options::default()
    }
}

struct Builder {
    cache_len: usize,
}

impl StoreBuilder<Config, LogStorage, MockStateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStorage, MockStateMachine), StorageError<Config>> {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(dir.path().join("log"), options(self.cache_len)).unwrap();
        Ok((dir, LogStorage::new(log), MockStateMachine::default()))
    }
}

#[tokio::test]
async fn the_suite_passes_from_memory() {
    Suite::test_all(Builder { cache_len: 1 << 20 })
        .await
        .unwrap();
}

#[tokio::test]
async fn the_suite_passes_from_disk() {
    Suite::test_all(Builder { cache_len: 0 }).await.unwrap();
}

fn normal(index: u64, len: usize) -> Entry {
    let body = bytes::Bytes::from(vec![index as u8; len]);
    let payload = EntryPayload::Normal(crate::types::Payload(body));
    Entry {
        log_id: LogId::new_term_index(1, index),
        payload,
    }
}

async fn append(storage: &mut LogStorage, entries: Vec<Entry>) {
    let (tx, rx) = Config::oneshot();
    storage
        .append(entries, IOFlushed::signal(tx))
        .await
        .unwrap();
    rx.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_message_is_bounded_and_never_empty() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(
        dir.path(),
        Options {
            segment_len: 8 << 20,
            ..options(1 << 20)
        },
    )
    .unwrap();
    let mut storage = LogStorage::new(log);
    let len = limits::APPEND_LEN / 4;
    append(&mut storage, (0..10).map(|i| normal(i, len)).collect()).await;
    append(&mut storage, vec![normal(10, limits::APPEND_LEN * 2)]).await;

    assert_eq!(
        storage.limited_get_log_entries(0, 11).await.unwrap().len(),
        4
    );
    assert_eq!(
        storage.limited_get_log_entries(9, 11).await.unwrap().len(),
        1
    );
    let large = storage.limited_get_log_entries(10, 11).await.unwrap();
    assert_eq!(large, [normal(10, limits::APPEND_LEN * 2)]);
}

#[tokio::test]
async fn a_stream_returns_all_entries_across_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(
        dir.path(),
        Options {
            segment_len: 8 << 20,
            ..options(0)
        },
    )
    .unwrap();
    let mut storage = LogStorage::new(log);
    let len = limits::APPEND_LEN / 3;
    let entries: Vec<_> = (0..20).map(|i| normal(i, len)).collect();
    append(&mut storage, entries.clone()).await;

    let all: Vec<_> = storage
        .entries_stream(0..20)
        .await
        .try_collect()
        .await
        .unwrap();
    assert!(all == entries, "a stream must be what was appended");

    let some: Vec<_> = storage
        .entries_stream(3..=17)
        .await
        .try_collect()
        .await
        .unwrap();
    assert_eq!(some.len(), 15);
}

#[tokio::test]
async fn placeholders_have_no_bodies_and_resolve_to_their_entries() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        segment_len: 8 << 20,
        ..options(0)
    };
    let log = Log::open(dir.path(), options).unwrap();
    let mut storage = LogStorage::with_placeholders(log, Default::default());
    let mut entries: Vec<_> = (0..20).map(|i| normal(i, limits::APPEND_LEN / 3)).collect();
    for entry in &mut entries[7..] {
        entry.log_id = LogId::new_term_index(2, entry.log_id.index);
    }
    let membership = crate::types::Membership::new_with_defaults(vec![[1].into()], []);
    entries[7].payload = EntryPayload::Membership(membership);
    append(&mut storage, entries.clone()).await;

    let stream = storage.entries_stream(3..25).await;
    let found: Vec<_> = stream.try_collect().await.unwrap();
    assert_eq!(found.len(), 17);
    assert_eq!(found[3].payload, normal(0, 0).payload);
    assert_eq!(found[4], entries[7]);

    let mut resolver = placeholders::Resolver::new(storage.clone());
    for (at, placeholder) in found.iter().enumerate() {
        let resolved = resolver.resolve(placeholder.clone(), 16 - at).await;
        assert!(resolved.unwrap() == entries[3 + at], "entry {at}");
    }

    let of_another_term = normal(9, 0);
    assert!(resolver.resolve(of_another_term, 0).await.is_err());
}

#[tokio::test]
async fn a_tail_that_conflicts_with_the_store_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), options(1 << 20)).unwrap();
    let mut storage = LogStorage::new(log.clone());
    append(&mut storage, (1..=6).map(|i| normal(i, 8)).collect()).await;
    let last = || log.last().map(|id| (id.term, id.index));

    // An applied entry of the same term causes no truncation, wherever it is.
    for index in [2, 6, 9] {
        assert!(!super::supersede(&log, &LogId::new_term_index(1, index)).unwrap());
    }
    assert_eq!(last(), Some((1, 6)));
    assert!(super::supersede(&log, &LogId::new_term_index(2, 5)).unwrap());
    assert_eq!(last(), Some((1, 4)), "truncated from entry 5");
}

#[tokio::test]
async fn a_short_log_that_ends_in_a_later_term_than_the_store_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), options(1 << 20)).unwrap();
    let mut entries: Vec<_> = (1..=6).map(|i| normal(i, 8)).collect();
    for entry in &mut entries[4..] {
        entry.log_id = LogId::new_term_index(2, entry.log_id.index);
    }
    append(&mut LogStorage::new(log.clone()), entries).await;

    assert!(!super::supersede(&log, &LogId::new_term_index(2, 9)).unwrap());
    assert!(super::supersede(&log, &LogId::new_term_index(1, 9)).unwrap());
    assert_eq!(log.last().map(|id| (id.term, id.index)), Some((1, 4)));
}

#[test]
fn an_empty_log_with_a_nonempty_store_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), options(1 << 20)).unwrap();
    let refused = super::supersede(&log, &LogId::new_term_index(1, 5)).unwrap_err();
    assert!(matches!(refused, wal::Error::Damage { .. }), "{refused}");
}

#[tokio::test]
async fn vote_and_committed_survive() {
    let dir = tempfile::tempdir().unwrap();
    let vote = Vote::new_committed(7, 3);
    let committed = Some(LogId::new_term_index(1, 1));
    {
        let mut storage = LogStorage::new(Log::open(dir.path(), options(0)).unwrap());
        storage.save_vote(&vote).await.unwrap();
        assert_eq!(storage.read_vote().await.unwrap(), Some(vote));
        append(&mut storage, vec![normal(0, 1), normal(1, 1)]).await;
        storage.save_committed(committed).await.unwrap();
    }

    let mut storage = LogStorage::new(Log::open(dir.path(), options(0)).unwrap());
    assert_eq!(storage.read_vote().await.unwrap(), Some(vote));
    assert_eq!(storage.read_committed().await.unwrap(), committed);
}
