//! Tests of complete, corrupt and cancelled snapshot transfers between two peers.

use pontoon_store::Rocks;

use super::*;

pub(super) fn snapshot_of(dir: &std::path::Path) -> Snapshot {
    let meta = SnapshotMeta {
        last_log_id: Some(id(9)),
        last_membership: group(),
    };
    Snapshot {
        meta,
        snapshot: SnapshotDir::at(dir.to_owned()),
    }
}

#[tokio::test]
async fn a_snapshot_is_streamed_and_installed() {
    let fixture = Fixture::start().await;
    let from = tempfile::tempdir().unwrap();
    let big: Vec<u8> = (0..3_000_000u32).map(|i| (i / 7) as u8).collect();
    std::fs::write(from.path().join("1.sst"), &big).unwrap();
    std::fs::write(from.path().join("META"), b"m").unwrap();

    let (mut factory, _) = fixture.factory();
    let mut client = factory.new_snapshot_client(2, &fixture.member()).await;
    let vote = Vote::new_committed(2, 1);
    let never = std::future::pending();
    let answer = client
        .full_snapshot(vote, snapshot_of(from.path()), never, option())
        .await;

    assert_eq!(answer.unwrap().vote, vote);
    let installed = fixture.raft.0.lock().installed.clone();
    assert_eq!(
        installed,
        [vec![
            ("1.sst".to_owned(), big),
            ("META".to_owned(), b"m".to_vec())
        ]]
    );
    assert!(
        factory.snapshots().is_empty(),
        "a finished transfer is no longer shown"
    );
}

#[tokio::test]
async fn a_corrupt_snapshot_is_refused_and_deleted() {
    let fixture = Fixture::start().await;
    let header = wire::encode_snapshot_header(
        &Vote::new_committed(2, 1),
        &SnapshotMeta {
            last_log_id: Some(id(9)),
            last_membership: group(),
        },
    );
    let good = xxhash_rust::xxh3::xxh3_64(b"abc");
    let parts = |data: &'static [u8], xxh3| {
        [
            Part::Header(header.clone()),
            Part::File(FileStart {
                name: "a".into(),
                length: 3,
            }),
            Part::Data(Bytes::from_static(data)),
            Part::FileEnd(FileEnd { xxh3 }),
            Part::End(SnapshotEnd { files: 1, bytes: 3 }),
        ]
    };

    let send = async |node, parts: &[Part]| {
        let chunks: Vec<_> = parts
            .iter()
            .map(|p| SnapshotChunk {
                part: Some(p.clone()),
            })
            .collect();
        fixture
            .raw_client(node)
            .install_snapshot(stream::iter(chunks))
            .await
            .map(|_| ())
    };
    let code = |sent: Result<(), Status>| sent.unwrap_err().code();

    assert_eq!(code(send(1, &parts(b"abd", good)).await), Code::DataLoss);
    assert_eq!(code(send(1, &parts(b"ab", good)).await), Code::DataLoss);
    assert_eq!(
        code(send(1, &parts(b"abc", good)[..4]).await),
        Code::DataLoss
    );
    assert_eq!(
        code(send(1, &parts(b"abc", good)[1..]).await),
        Code::InvalidArgument
    );
    assert_eq!(
        code(send(3, &parts(b"abc", good)).await),
        Code::PermissionDenied
    );
    assert!(fixture.raft.0.lock().installed.is_empty());
    let left = || {
        std::fs::read_dir(fixture.dir.path().join("incoming"))
            .unwrap()
            .count()
    };
    assert_eq!(left(), 0);

    send(1, &parts(b"abc", good)).await.unwrap();
    assert_eq!(fixture.raft.0.lock().installed.len(), 1);
}

#[tokio::test]
async fn a_snapshot_that_fails_verification_never_reaches_raft() {
    let fixture = Fixture::start().await;
    let service = fixture
        .service()
        .with_snapshot_verifier(Some(Arc::new(Rocks)));
    let (member, _stop) = fixture.serve("127.0.0.8:0", service).await;
    let from = tempfile::tempdir().unwrap();
    std::fs::write(from.path().join("1.sst"), b"no table").unwrap();

    let (mut factory, _) = fixture.factory();
    let mut client = factory.new_snapshot_client(2, &member).await;
    let vote = Vote::new_committed(2, 1);
    let never = std::future::pending();
    let answer = client
        .full_snapshot(vote, snapshot_of(from.path()), never, option())
        .await;
    assert!(answer.is_err(), "{answer:?}");
    assert!(fixture.raft.0.lock().installed.is_empty());
}

#[tokio::test]
async fn a_snapshot_ends_once_the_disk_is_full() {
    let fixture = Fixture::start().await;
    let disk = Arc::<DiskSpace>::default();
    let service = fixture.service().with_disk_space(disk.clone());
    let received = service.receiving();
    let (member, _stop) = fixture.serve("127.0.0.8:0", service).await;
    tokio::spawn(async move {
        let has_started = || received.lock().as_ref().is_some_and(|p| p.bytes() > 0);
        while !has_started() {
            tokio::task::yield_now().await;
        }
        disk.set(Space::Full);
    });

    let from = tempfile::tempdir().unwrap();
    std::fs::write(from.path().join("1.sst"), vec![1; 64 << 20]).unwrap();
    let (mut factory, _) = fixture.factory();
    let mut client = factory.new_snapshot_client(2, &member).await;
    let vote = Vote::new_committed(2, 1);
    let never = std::future::pending();
    let answer = client
        .full_snapshot(vote, snapshot_of(from.path()), never, option())
        .await;

    assert!(answer.is_err(), "{answer:?}");
    assert!(fixture.raft.0.lock().installed.is_empty());
}

#[tokio::test]
async fn a_cancelled_snapshot_does_not_block_the_next() {
    let fixture = Fixture::start().await;
    let from = tempfile::tempdir().unwrap();
    std::fs::write(from.path().join("1.sst"), vec![1; 64 << 20]).unwrap();
    let (mut factory, _) = fixture.factory();
    let mut client = factory.new_snapshot_client(2, &fixture.member()).await;
    let vote = Vote::new_committed(2, 1);

    let progress = factory.clone();
    let cancel = async move {
        while progress.snapshots().values().all(|p| p.bytes() == 0) {
            tokio::task::yield_now().await;
        }
        openraft::error::ReplicationClosed::new("by the test")
    };
    let answer = client
        .full_snapshot(vote, snapshot_of(from.path()), cancel, option())
        .await;
    assert!(
        matches!(answer, Err(openraft::error::StreamingError::Closed(_))),
        "{answer:?}"
    );

    std::fs::write(from.path().join("1.sst"), b"small").unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let never = std::future::pending();
        match client
            .full_snapshot(vote, snapshot_of(from.path()), never, option())
            .await
        {
            Ok(_) => break,
            // Retry until the receiver has noticed that the first transfer was cancelled.
            Err(e) => assert!(Instant::now() < deadline, "{e}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let installed = fixture.raft.0.lock().installed.clone();
    assert_eq!(installed, [vec![("1.sst".to_owned(), b"small".to_vec())]]);
}
