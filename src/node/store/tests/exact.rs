//! Tests of `Store::begin_exact_checkpoint`, whose checkpoint must exclude later entries, and of
//! the checkpoint `Reader`.

use super::*;

fn read(dir: &Path) -> Model {
    let reader = Reader::open(dir).unwrap();
    let mut cursor = reader.cursor();
    let mut rows = Model::new();
    cursor.seek(&[]).unwrap();
    while let Some((key, value)) = cursor.row() {
        rows.insert(key.to_vec(), value.to_vec());
        cursor.advance().unwrap();
    }
    rows
}

#[test]
fn an_exact_checkpoint_holds_no_later_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir.path().join("store"));
    let path = |index: u64| dir.path().join(index.to_string());

    // Block the writer in the callback of a first flush, so that everything below is queued before
    // the writer sees any of it.
    let (resume, blocked) = mpsc::channel::<()>();
    let block = move |_| blocked.recv().unwrap();
    store.shared.request(Request::Flush(Box::new(block)));

    let (done, results) = mpsc::channel();
    let checkpoint_indexes = [1, 2, 150, 299];
    for index in 1..=300 {
        store.submit(entry(index), at(index));
        if checkpoint_indexes.contains(&index) {
            // This flush is queued before the checkpoint. It must not write the entries that are
            // submitted after the checkpoint.
            store.shared.request(Request::Flush(Box::new(drop)));
            let done = done.clone();
            store.begin_exact_checkpoint(&path(index), move |checkpoint| {
                done.send(checkpoint).unwrap()
            });
        }
    }

    resume.send(()).unwrap();
    assert_eq!(store.flush_blocking().unwrap(), Some(at(300)));
    assert_eq!(store.backlog(), 0);
    store.close().unwrap();
    fs::remove_dir_all(dir.path().join("store")).unwrap();

    for index in checkpoint_indexes {
        assert_eq!(results.recv().unwrap().unwrap(), at(index));
        assert_eq!(read(&path(index)), model_at(index), "after entry {index}");
    }
}

#[test]
fn a_closed_store_refuses_an_exact_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir.path().join("store"));
    store.close().unwrap();
    let (done, result) = mpsc::channel();
    store.begin_exact_checkpoint(&dir.path().join("to"), move |checkpoint| {
        done.send(checkpoint).unwrap()
    });
    assert!(matches!(result.recv().unwrap(), Err(Error::Stopped(_))));
}
