//! Tests of a store in an encrypted directory.

use pontoon_disk_key::unlock_scratch;

use super::*;

fn files_below(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

fn write_and_close(dir: &Path) {
    let (store, _) = open(dir);
    submit(&store, 1..=100);
    store.close().unwrap();
}

#[test]
fn no_file_shows_a_key_and_both_readers_agree() {
    for is_encrypted in [false, true] {
        let temp = tempfile::tempdir().unwrap();
        let _unlocked = unlock_scratch(temp.path(), is_encrypted);
        let root = temp.path().join("store");
        let checkpoint = temp.path().join("checkpoint");
        write_and_close(&root);

        let (store, _) = open(&root);
        submit(&store, 101..=1500);
        let position = store.checkpoint_blocking(&checkpoint).unwrap();
        store.shared.db().unwrap().merge_all();
        assert_eq!(rows_of(&store), model_at(1500));

        // The first verifies with RocksDB's help, and the second reads the files without it.
        integrity::verify(&Rocks, &checkpoint, &position).unwrap();
        assert!(sst::is_intact(&integrity::Directory(&checkpoint)));

        let (other, _) = open(&temp.path().join("other"));
        assert_eq!(other.install_blocking(&checkpoint).unwrap(), at(1500));
        assert_eq!(rows_of(&other), model_at(1500));
        drop((store, other));

        let mut files = files_below(temp.path()).into_values();
        let is_found = files.any(|data| data.windows(5).any(|w| w == b"key:0" || w == b"value"));
        assert_eq!(is_found, !is_encrypted);
    }
}

#[test]
fn a_store_with_another_key_is_refused_unchanged_and_is_not_corrupt() {
    for (was_encrypted, is_encrypted) in [(true, true), (true, false), (false, true)] {
        let temp = tempfile::tempdir().unwrap();
        let _unlocked = unlock_scratch(temp.path(), was_encrypted);
        write_and_close(temp.path());
        let before = files_below(temp.path());

        let other = unlock_scratch(temp.path(), is_encrypted);
        let error = Store::open(options(temp.path()), Box::new(|_| ()))
            .err()
            .unwrap();
        assert!(
            !error.is_damage() && error.to_string().contains("data-key"),
            "{error}"
        );
        assert!(files_below(temp.path()) == before);

        drop(other);
        assert_eq!(rows_of(&open(temp.path()).0), model_at(100));
    }
}

#[test]
fn a_changed_or_truncated_table_is_still_corruption() {
    let temp = tempfile::tempdir().unwrap();
    let _unlocked = unlock_scratch(temp.path(), true);
    let checkpoint = temp.path().join("checkpoint");
    let (store, _) = open(&temp.path().join("store"));
    submit(&store, 1..=100);
    store.checkpoint_blocking(&checkpoint).unwrap();
    drop(store);

    let files = files_below(&checkpoint).into_iter();
    let tables = files.filter(|(path, _)| path.extension().is_some_and(|e| e == "sst"));
    let (path, intact) = tables.max_by_key(|(_, data)| data.len()).unwrap();
    let flipped = [0, 10, 20, 100].map(|at| {
        let mut data = intact.clone();
        data[at] ^= 1;
        data
    });
    let truncated = [0, 10, 32, 100].map(|len| intact[..len].to_vec());

    for changed in flipped.into_iter().chain(truncated) {
        fs::write(&path, changed).unwrap();
        let error = Rocks.verify(&checkpoint).unwrap_err();
        assert!(error.is_damage(), "{error}");
    }
    fs::write(&path, intact).unwrap();
    assert_eq!(Rocks.verify(&checkpoint).unwrap(), at(100));
}
