//! Tests of hash field expiry times under every mutation that moves, replaces or deletes a hash.

use super::*;
use crate::digest;
use crate::testing::{Rows, empty, lists_expiring_hashes};

const KEY: &[u8] = b"h";

/// Returns a keyspace and its rows. Database 0 has one hash, whose field `a` expires at time 1, `b`
/// at time 2 and `c` never.
fn with_hash() -> (Keyspace, Rows) {
    let mut keyspace = empty();
    let mut rows = Rows::default();
    let mut effects = Effects::default();
    let db = 0;
    let key = KEY;

    for (field, at) in [(b"a", 1), (b"b", 2), (b"c", 0)] {
        let value = b"v";
        let set = Mutation::HashSet {
            db,
            key,
            field,
            value,
        };
        for mutation in [set, Mutation::HashExpire { db, key, field, at }] {
            keyspace
                .mutate(&mutation, &mut effects)
                .expect("the mutation applies");
        }
    }

    rows.write(effects.rows);
    (keyspace, rows)
}

fn times(keyspace: &Keyspace, db: u32, key: &[u8]) -> [Option<u64>; 3] {
    [b"a", b"b", b"c"].map(|field| {
        keyspace
            .entry_ref(db, key)?
            .value()
            .as_hash()?
            .expiry(field)
    })
}

#[test]
fn every_change_of_a_hash_is_stored_and_undone_with_its_times() {
    use Mutation::*;
    let db = 0;
    let key = KEY;
    let field = &b"a"[..];
    let value = &b"w"[..];
    let to_db = 1;
    let to = &b"t"[..];
    let all = [Some(1), Some(2), Some(0)];
    let none = [None; 3];

    let set = HashSet {
        db,
        key,
        field,
        value,
    };
    let overwrite = StrSet {
        db,
        key,
        value,
        expire_at: 0,
    };
    let at = 3;
    let rest = |a| [a, Some(2), Some(0)];

    // Each case is a mutation, the database and key to inspect afterwards, and the expected times.
    let cases = [
        (set, db, key, rest(Some(0))),
        (HashExpire { db, key, field, at }, db, key, rest(Some(3))),
        (HashDel { db, key, field }, db, key, rest(None)),
        (Del { db, key }, db, key, none),
        (overwrite, db, key, none),
        (FlushDb { db }, db, key, none),
        (Rename { db, key, to_db, to }, to_db, to, all),
        (Copy { db, key, to_db, to }, to_db, to, all),
        (SwapDb { a: db, b: to_db }, to_db, key, all),
    ];

    for (mutation, then_db, then_key, expected) in cases {
        let (mut keyspace, mut rows) = with_hash();
        let digest = keyspace.digest();
        let mut effects = Effects::undoable();
        keyspace
            .mutate(&mutation, &mut effects)
            .expect("the mutation applies");
        assert_ne!(keyspace.digest(), digest, "{mutation:?}");

        rows.write(effects.rows);
        assert!(rows.hold_only(&keyspace), "{mutation:?}");
        for keyspace in [&keyspace, &rows.load(&keyspace)] {
            assert_eq!(times(keyspace, then_db, then_key), expected, "{mutation:?}");
            assert!(lists_expiring_hashes(keyspace), "{mutation:?}");
        }

        keyspace.undo(effects.undo.expect("undoable"));
        assert_eq!(
            (times(&keyspace, db, key), keyspace.digest()),
            (all, digest),
            "{mutation:?}"
        );
        assert!(lists_expiring_hashes(&keyspace), "{mutation:?}");
    }
}

#[test]
fn a_missing_field_cannot_expire() {
    let (mut keyspace, _) = with_hash();
    for (key, field) in [(KEY, &b"other"[..]), (b"other", b"a")] {
        let db = 0;
        let at = 5;
        let mutation = Mutation::HashExpire { db, key, field, at };
        assert!(keyspace.mutate(&mutation, &mut Effects::default()).is_err());
    }
    assert_eq!(keyspace.digest(), with_hash().0.digest());
}

#[test]
fn a_hash_without_times_has_the_digest_of_its_fields_and_values() {
    let (mut keyspace, _) = with_hash();
    for field in [b"a", b"b"] {
        let db = 0;
        let key = KEY;
        let at = 0;
        let persist = Mutation::HashExpire { db, key, field, at };
        keyspace
            .mutate(&persist, &mut Effects::default())
            .expect("the mutation applies");
    }

    let elements = [b"a", b"b", b"c"].map(|field| digest::element(&[field, b"v"]));
    let sum = elements.into_iter().fold(0, u64::wrapping_add);
    let entry = keyspace.key(0, KEY).expect("the hash").to_entry();
    assert!(matches!(&entry.value, crate::Value::Hash(c) if c.sum == sum));
    assert_eq!(keyspace.expiring_hashes(0), 0);
}

#[test]
fn a_shift_delays_each_field_once() {
    let (mut keyspace, mut rows) = with_hash();
    let mut effects = Effects::default();
    for slice in 0..3 {
        keyspace
            .shift_expiry(100, (slice, 3), &mut effects)
            .expect("the mutation applies");
    }

    rows.write(effects.rows);
    let keyspace = rows.load(&keyspace);
    assert_eq!(times(&keyspace, 0, KEY), [Some(101), Some(102), Some(0)]);
    assert!(keyspace.due_hashes(100, usize::MAX).is_empty());
    assert!(
        keyspace
            .due_hashes(101, usize::MAX)
            .contains(&(0, KEY.to_vec()))
    );
}

#[test]
fn a_hash_has_expired_once_all_its_fields_have() {
    let (mut keyspace, _) = with_hash();
    assert!(!keyspace.has_expired(0, KEY, u64::MAX));

    let db = 0;
    let key = KEY;
    let field = b"c";
    let delete = Mutation::HashDel { db, key, field };
    keyspace
        .mutate(&delete, &mut Effects::default())
        .expect("the mutation applies");
    assert!(!keyspace.has_expired(0, KEY, 1) && keyspace.has_expired(0, KEY, 2));
}
