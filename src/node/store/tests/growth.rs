//! Tests of a store whose write buffer has grown.

use super::*;

const ENTRIES: u64 = 3000;
const DATA: DataSize = DataSize {
    bytes: 2 << 20,
    limit_bytes: 1 << 30,
};

/// Opens a store that buffers more than its configured backlog.
fn grown(options: Options) -> Store {
    let backlog_bytes = options.backlog_bytes;

    let (store, _) = Store::open(options, Box::new(|error| panic!("{error}"))).unwrap();
    // The first entries show that the data is steady.
    store.set_data_size(DATA);
    submit(&store, 1..=500);
    store.flush_blocking().unwrap();

    submit(&store, 501..=ENTRIES);
    assert!(store.backlog() > backlog_bytes && !store.is_backlog_full());
    assert_eq!(store.durable_index(), 500);
    store
}

async fn assert_flushes(store: &Store) {
    let mut durable = store.watch_durable();
    let flushed = durable.wait_for(|position| *position == Some(at(ENTRIES)));
    let timeout = Duration::from_secs(60);
    assert!(tokio::time::timeout(timeout, flushed).await.is_ok());
    assert_eq!(rows_of(store), model_at(ENTRIES));
}

#[tokio::test]
async fn the_buffer_gives_way_to_data_without_stalling_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = grown(options(dir.path()));

    store.set_data_size(DataSize {
        limit_bytes: DATA.bytes,
        ..DATA
    });
    assert!(!store.is_backlog_full());
    assert_flushes(&store).await;
}

#[tokio::test]
async fn the_buffer_is_flushed_when_the_disk_fills() {
    let dir = tempfile::tempdir().unwrap();
    let room = Arc::new(AtomicUsize::new(1 << 30));
    let reported = room.clone();
    let store = grown(Options {
        disk_room: Arc::new(move || reported.load(Ordering::Relaxed) as u64),
        ..options(dir.path())
    });

    room.store(1 << 20, Ordering::Relaxed);
    assert_flushes(&store).await;
}
