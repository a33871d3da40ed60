//! Tests of an archive in a local directory.

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::data_size::DataSize;
use crate::inventory::Inventory;
use crate::manifest::{Kind, LogPosition};
use crate::retention::{self, Period};
use crate::target::Target;

/// Adds an empty full backup, and returns its name. Its manifest has no second copy, so that one
/// change damages it.
async fn add_base(repository: &Repository) -> String {
    let position = LogPosition { term: 1, index: 7 };
    let base = Part {
        name: repository.part_name(7, "base"),
        kind: Kind::Base,
        first: position,
        last: position,
        last_time_ms: 0,
        digest: None,
        len: 0,
        sha256: manifest::hash(b""),
    };
    let added = repository
        .add(
            repository.draft(Side::Original, &base.name, 0).unwrap(),
            None,
            base,
            Notes::default(),
        )
        .await;

    let added = added.unwrap();
    let copy = Side::Copy.of(&Manifest::name_of(added.number));
    repository.delete_named(&copy).await.unwrap();
    added.part.name
}

#[tokio::test]
async fn a_console_removes_what_it_left_unfinished_and_nothing_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let open = async || Repository::open(&url, &master, "one", true).await.unwrap();
    let killed = open().await.of_console(1);
    let current = open().await.of_console(2);
    let manual = open().await;

    let archive = dir.path().join("one");
    let finished = archive.join(add_base(&killed).await);
    let unfinished = |repository: &Repository| {
        let part = archive.join(repository.part_name(8, "log"));
        std::fs::write(&part, b"without a manifest").unwrap();
        let PendingUpload::Local(draft) = repository.draft(Side::Original, "unused", 0).unwrap()
        else {
            panic!("the archive is a directory");
        };
        [part, draft.keep().unwrap().1]
    };
    let left = unfinished(&killed);
    let others = [&current, &manual].map(unfinished);

    let behind = current.remove_unfinished(2).await;
    assert!(
        matches!(behind, Err(Error::RolledBack { .. })),
        "{behind:?}"
    );

    assert_eq!(manual.remove_unfinished(1).await.unwrap(), 0);
    assert_eq!(current.remove_unfinished(1).await.unwrap(), 2);
    assert!(left.iter().all(|path| !path.exists()));
    assert!(finished.exists() && others.iter().flatten().all(|path| path.exists()));
}

#[tokio::test]
async fn a_manifest_is_cached_until_it_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let open = || Repository::open(&url, &master, "one", true);
    let repository = open().await.unwrap();
    add_base(&repository).await;
    assert_eq!(repository.chain(1).await.unwrap().len(), 1);

    // Corrupt the manifest but keep its metadata, so that only a reader without the cache notices.
    let path = dir.path().join("one").join(Manifest::name_of(1));
    let before = std::fs::metadata(&path).unwrap();
    std::fs::write(&path, vec![0_u8; before.len() as usize]).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    let written = before.modified().unwrap();
    file.set_modified(written).unwrap();

    let other = open().await.unwrap().knowing(repository.cache.clone());
    assert_eq!(other.chain(1).await.unwrap().len(), 1);
    let fresh = open().await.unwrap().chain(1).await;
    assert!(matches!(fresh, Err(Error::Tampered(_))), "{fresh:?}");

    file.set_modified(written + Duration::from_secs(1)).unwrap();
    let again = repository.chain(1).await;
    assert!(matches!(again, Err(Error::Tampered(_))), "{again:?}");

    std::fs::remove_file(&path).unwrap();
    let gone = repository.chain(1).await;
    assert!(matches!(gone, Err(Error::RolledBack { .. })), "{gone:?}");
    assert_eq!(
        repository.cache.chain().await.len(),
        1,
        "the last valid chain"
    );
    assert!(repository.chain(0).await.unwrap().is_empty());
    assert!(repository.cache.chain().await.is_empty());
}

#[tokio::test]
async fn a_chain_is_read_while_it_is_pruned() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "one", true).await.unwrap();
    for _ in 0..3 {
        add_base(&repository).await;
    }

    let found = repository.manifests().await.unwrap();
    let read = async |gone: u64| {
        std::fs::remove_file(dir.path().join("one").join(Manifest::name_of(gone))).unwrap();
        repository
            .listing_of(found.clone(), &mut BTreeMap::new(), 3)
            .await?
            .into_chain()
    };

    // Manifest 1 is still readable, as if it had been fetched just before it was pruned.
    let chain = read(2).await.unwrap();
    assert_eq!(chain.iter().map(|m| m.number).collect::<Vec<_>>(), [3]);
    let newest = read(3).await;
    assert!(
        matches!(newest, Err(Error::RolledBack { .. })),
        "{newest:?}"
    );
}

#[tokio::test]
async fn a_listing_with_a_gap_is_corrected_unless_the_gap_is_real() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "one", true).await.unwrap();
    for _ in 0..4 {
        add_base(&repository).await;
    }
    repository.chain(4).await.unwrap();

    let mut found = repository.manifests().await.unwrap();
    found.retain(|meta| meta.location != repository.path_of(&Manifest::name_of(2)));
    let read = async || {
        let mut cache = repository.cache.links.lock().await.clone();
        let listing = repository.listing_of(found.clone(), &mut cache, 4).await?;
        let chain = listing.into_chain()?;
        Ok::<_, Error>(chain.iter().map(|m| m.number).collect::<Vec<_>>())
    };
    let remove = |number| {
        std::fs::remove_file(dir.path().join("one").join(Manifest::name_of(number))).unwrap();
    };

    assert_eq!(
        read().await.unwrap(),
        [1, 2, 3, 4],
        "skipped by the listing"
    );

    remove(2);
    assert!(matches!(read().await, Err(Error::Missing(_))), "lost");
    remove(1);
    assert_eq!(read().await.unwrap(), [3, 4], "pruned");
}

#[tokio::test]
async fn the_master_key_can_be_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let [old, new] = ["ab", "cd"].map(|two| MasterKey::parse(&two.repeat(32)).unwrap());
    Repository::open(&url, &old, "one", true).await.unwrap();
    for _ in 0..2 {
        assert!(Repository::rewrap(&url, "one", &old, &new).await.unwrap());
    }
    assert!(!Repository::rewrap(&url, "two", &old, &new).await.unwrap());
    Repository::open(&url, &new, "one", false).await.unwrap();
    let before = Repository::open(&url, &old, "one", false).await;
    assert!(matches!(before, Err(Error::WrongKey(_))));
}

#[tokio::test]
async fn a_removed_archive_is_gone_and_the_others_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    for service in ["one", "two"] {
        let repository = Repository::open(&url, &master, service, true)
            .await
            .unwrap();
        let part = PutPayload::from_static(b"sealed");
        repository
            .store
            .put(&repository.path_of("part/x"), part)
            .await
            .unwrap();
    }

    Repository::remove(&url, "one").await.unwrap();
    // An interrupted removal is repeated, so it must be idempotent.
    Repository::remove(&url, "one").await.unwrap();

    let gone = Repository::open(&url, &master, "one", false).await;
    assert!(matches!(gone, Err(Error::Reach(_))));
    assert!(!dir.path().join("one").exists());
    assert_eq!(Repository::services(&url).await.unwrap(), ["two"]);
    Repository::open(&url, &master, "two", false).await.unwrap();
    assert!(dir.path().join("two/part/x").exists());
}

#[tokio::test]
async fn foreign_files_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "one", true).await.unwrap();
    add_base(&repository).await;

    let nested = format!("@eaDir/{:020}", 9);
    let copy = format!("{:020} copy", 1);
    for name in [".DS_Store", "Thumbs.db", "7", &nested, &copy, "Icon\r"] {
        for directory in ["one", "one/manifest", "one/part", "one/check", ".Trashes"] {
            let path = dir.path().join(directory).join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        assert_eq!(repository.chain(1).await.unwrap().len(), 1, "{name}");

        let mut inventory = Inventory::read(&repository, 1).await.unwrap();
        inventory.verified.insert(1);
        let period = Period::since(0, crate::now_ms());
        let anchor = retention::find_anchor(&repository, &mut inventory, period).await;
        let removed = retention::prune(&repository, &inventory, anchor.unwrap()).await;
        assert_eq!(removed.unwrap(), 0, "{name}");
    }

    assert_eq!(Repository::services(&url).await.unwrap(), ["one"]);
    Repository::remove(&url, "one").await.unwrap();
    assert!(!dir.path().join("one").exists());
}

#[tokio::test]
async fn backups_continue_after_a_damaged_manifest_but_not_after_a_replaced_one() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let open = async || Repository::open(&url, &master, "one", true).await.unwrap();
    let path = |number| dir.path().join("one").join(Manifest::name_of(number));
    add_base(&open().await).await;
    add_base(&open().await).await;

    let original = std::fs::read(path(2)).unwrap();
    std::fs::write(path(2), &original[1..]).unwrap();
    add_base(&open().await).await;
    let inventory = Inventory::read(&open().await, 3).await.unwrap();
    assert_eq!(Vec::from_iter(inventory.lost.into_keys()), [2]);

    std::fs::write(path(2), original).unwrap();
    let chain = open().await.chain(3).await.unwrap();
    assert_eq!(chain.len(), 3, "repaired");

    let authentic = chain[0].seal(&open().await.key).unwrap();
    std::fs::write(path(1), authentic).unwrap();
    let replaced = Inventory::read(&open().await, 3).await;
    assert!(matches!(replaced, Err(Error::Broken { number: 2, .. })));
}

#[tokio::test]
async fn a_point_is_too_large_only_if_the_files_around_it_are() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "c-1", true).await.unwrap();

    // The last file is written after the limit was lowered.
    let files = [(10, 50, 400), (20, 300, 400), (30, 200, 400), (40, 10, 100)];
    for (last, mib, limit_mib) in files {
        let position = |index| LogPosition { term: 1, index };
        let (kind, first) = if last == 10 {
            (Kind::Base, last)
        } else {
            (Kind::Log, last - 9)
        };
        let part = Part {
            name: repository.part_name(first, kind.into()),
            kind,
            first: position(first),
            last: position(last),
            last_time_ms: last,
            digest: None,
            len: 0,
            sha256: manifest::hash(b""),
        };
        let data = DataSize {
            bytes: mib << 20,
            limit: limit_mib << 20,
        };
        let draft = repository.draft(Side::Original, &part.name, 0).unwrap();
        let notes = Notes {
            data: Some(data),
            ..Notes::default()
        };
        repository.add(draft, None, part, notes).await.unwrap();
    }

    let check = |index| crate::data_size::check(&repository, &repository, Target::Index(index));
    for index in [10, 15, 35, 40] {
        check(index).await.unwrap();
    }
    for (index, mib) in [(20, 300), (25, 200), (30, 200)] {
        let error = check(index).await.unwrap_err().to_string();
        assert!(error.contains(&format!("holds {mib} MiB")), "{error}");
    }
}

#[tokio::test]
async fn copies_leave_room_for_the_full_backup_of_another_archive() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "one", true).await.unwrap();
    let other = dir.path().join("two");
    std::fs::create_dir_all(other.join("part")).unwrap();
    std::fs::write(other.join(repository.part_name(7, "base")), [0; 500]).unwrap();

    assert_eq!(repository.reserve().await, 500);
    assert!(repository.draft_of_copy("part/x", 1 << 60).await.is_none());
}

#[tokio::test]
async fn a_store_error_for_one_key_file_prevents_only_a_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "one", true).await.unwrap();
    let copy = dir.path().join(repository.service()).join("copy/key");
    std::fs::remove_file(&copy).unwrap();
    std::os::unix::fs::symlink(&copy, &copy).unwrap();

    Repository::open(&url, &master, "one", false).await.unwrap();
    let new = MasterKey::parse(&"cd".repeat(32)).unwrap();
    let rotated = Repository::rewrap(&url, "one", &master, &new).await;
    assert!(matches!(rotated, Err(Error::Store(_))), "{rotated:?}");
}

#[tokio::test]
async fn a_later_file_without_a_manifest_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let url = dir.path().display().to_string();
    let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
    let repository = Repository::open(&url, &master, "one", true).await.unwrap();
    let check = |target| crate::restore::check_end(&repository, target);
    add_base(&repository).await;
    check(Target::Newest).await.unwrap();

    let name = repository.part_name(8, "log");
    repository.touch(&name).await.unwrap();
    let error = check(Target::Newest).await.unwrap_err();
    assert!(error.to_string().contains(&name), "{error}");
    check(Target::Index(7)).await.unwrap();
}
