//! Tests of a store that is tuned for point reads.

use super::*;
use crate::point_reads::Tuning;

/// Groups of ten keys share a prefix.
const TUNING: Tuning = Tuning {
    memory_bytes: 64 << 20,
    prefix: |key| &key[..key.len().min(7)],
};

fn scan(store: &Store, first: &[u8], last: &[u8]) -> Model {
    collect(|on_row| store.scan_prefixes(first, last, on_row))
}

fn assert_reads(store: &Store, model: &Model) {
    for number in 0..2000 {
        let key = format!("key:{number:04}").into_bytes();
        assert_eq!(store.row(&key).unwrap().as_ref(), model.get(&key));
    }

    for (first, last) in [(0, 0), (17, 17), (199, 199), (20, 60)] {
        let [from, to, end] = [first, last, last + 1].map(|n| format!("key:{n:03}").into_bytes());
        let expected = model
            .range(from.clone()..end)
            .map(|(k, v)| (k.clone(), v.clone()));
        assert_eq!(scan(store, &from, &to), expected.collect());
    }
}

#[test]
fn files_of_both_tunings_are_read_in_either() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    submit(&store, 1..=1500);
    store.flush_blocking().unwrap();

    assert!(store.tune(TUNING).unwrap());
    assert_reads(&store, &model_at(1500));
    submit(&store, 1501..=4000);
    store.flush_blocking().unwrap();
    assert_eq!(store.durable_index(), 4000);

    let model = model_at(4000);
    assert_reads(&store, &model);
    assert_eq!(rows_of(&store), model);
    store.close().unwrap();
    drop(store);

    assert_reads(&open(dir.path()).0, &model);
}
