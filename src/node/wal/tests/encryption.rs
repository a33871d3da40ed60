//! Tests of a log in an encrypted directory. `crash.rs` covers power failures.

use std::collections::HashSet;

use pontoon_disk_key::record::OVERHEAD;
use pontoon_disk_key::unlock_scratch;

use super::*;
use crate::record::{Found, HEAD, Kind};

const MARK: &[u8] = b"a marked value";

fn marked(index: u64) -> Entry {
    Entry {
        id: Id { term: 1, index },
        kind: KIND_NORMAL,
        body: MARK.repeat(100).into(),
    }
}

/// The offset and stored body of each entry in the first segment, including truncated ones.
fn stored_entries(dir: &Path) -> Vec<(usize, Vec<u8>)> {
    let (_, header, data) = segment::load(dir, 1).unwrap();
    let mut entries = Vec::new();
    let mut at = segment::FIRST_RECORD;
    while let Found::Head(head) = record::decode_head(&data[at as usize..], header.salt, at) {
        let start = (at + HEAD) as usize;
        if head.kind == Kind::Entry {
            entries.push((at as usize, data[start..][..head.len as usize].to_vec()));
        }
        at = record::header_offset(at + record::stored_len(head.len));
    }
    entries
}

#[test]
fn entries_of_any_size_are_stored_encrypted() {
    for is_encrypted in [false, true] {
        let (dir, disk) = setup();
        let _unlocked = unlock_scratch(dir.path(), is_encrypted);
        let log = Log::open(dir.path(), options(&disk)).unwrap();
        save_vote(&log, &[1; crate::limits::LOG_VOTE_LEN]);

        let mut entries: Vec<Entry> = (0..100).map(marked).collect();
        entries.extend([
            entry(1, 100, 0),
            entry(1, 101, log.entry_len()),
            marked(102),
        ]);
        append(&log, entries.clone());
        assert!(all(&log) == entries);
        drop(log);

        let log = Log::open(dir.path(), options(&disk)).unwrap();
        assert!(all(&log) == entries);
        assert!(log.read(50..52, usize::MAX).unwrap() == entries[50..52]);
        log.scrub().unwrap();

        let files = segments(dir.path()).into_iter();
        let mut files = files.map(|seq| std::fs::read(segment::path(dir.path(), seq)).unwrap());
        let is_found = files.any(|data| data.windows(MARK.len()).any(|w| w == MARK));
        assert_eq!(is_found, !is_encrypted);
    }
}

#[test]
fn no_nonce_repeats_after_a_truncation_a_crash_or_a_fork() {
    let (root, disk) = setup();
    let _unlocked = unlock_scratch(root.path(), true);
    let [original, fork] = ["original", "fork"].map(|name| root.path().join(name));
    let write_entry_1 = |dir: &Path| {
        let log = Log::open(dir, options(&disk)).unwrap();
        assert_eq!(all(&log), [marked(0)]);
        append(&log, vec![marked(1)]);
        drop(log);
        stored_entries(dir).pop().unwrap()
    };

    let log = Log::open(&original, options(&disk)).unwrap();
    append(&log, vec![marked(0)]);
    log.truncate(0).unwrap();
    append(&log, vec![marked(0)]);
    drop(log);
    let mut written = stored_entries(&original);
    std::fs::create_dir(&fork).unwrap();
    std::fs::copy(segment::path(&original, 1), segment::path(&fork, 1)).unwrap();

    // Tear the last write, so that recovery gives its offset and index to the next entry.
    let torn = write_entry_1(&original);
    let mut data = std::fs::read(segment::path(&original, 1)).unwrap();
    data[(torn.0 + 600).next_multiple_of(512)..].fill(0);
    std::fs::write(segment::path(&original, 1), data).unwrap();

    let rewritten = write_entry_1(&original);
    let forked = write_entry_1(&fork);
    assert_eq!([rewritten.0, forked.0], [torn.0; 2]);
    written.extend([torn, rewritten, forked]);

    // The bodies are equal, so the same key and nonce would give the same ciphertext.
    let ciphertexts = written
        .iter()
        .map(|(_, body)| &body[..body.len() - OVERHEAD]);
    assert_eq!(ciphertexts.collect::<HashSet<_>>().len(), 5);
}

#[test]
fn a_log_with_another_key_is_refused_unchanged_and_is_not_corrupt() {
    for (was_encrypted, is_encrypted) in [(true, true), (true, false), (false, true)] {
        let (dir, disk) = setup();
        let unlocked = unlock_scratch(dir.path(), was_encrypted);
        append(
            &Log::open(dir.path(), options(&disk)).unwrap(),
            vec![marked(0)],
        );
        let before = std::fs::read(segment::path(dir.path(), 1)).unwrap();

        let other = unlock_scratch(dir.path(), is_encrypted);
        let error = Log::open(dir.path(), options(&disk)).err().unwrap();
        assert!(matches!(error, Error::Io { .. }), "{error}");
        assert!(error.to_string().contains("data-key"), "{error}");
        assert!(std::fs::read(segment::path(dir.path(), 1)).unwrap() == before);

        drop(other);
        assert_eq!(
            all(&Log::open(dir.path(), options(&disk)).unwrap()),
            [marked(0)]
        );
        drop(unlocked);
    }
}

#[test]
fn a_flipped_bit_is_still_corruption() {
    let (dir, disk) = setup();
    let _unlocked = unlock_scratch(dir.path(), true);
    append(
        &Log::open(dir.path(), options(&disk)).unwrap(),
        vec![marked(0)],
    );

    let (offset, _) = stored_entries(dir.path()).remove(0);
    let mut data = std::fs::read(segment::path(dir.path(), 1)).unwrap();
    data[offset + 100] ^= 1;
    std::fs::write(segment::path(dir.path(), 1), data).unwrap();

    let error = Log::open(dir.path(), options(&disk)).err().unwrap();
    assert!(matches!(error, Error::Damage { .. }), "{error}");
}
