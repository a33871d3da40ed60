//! Expiring hash fields through every mutation that moves, replaces or deletes a hash.

use super::*;
use crate::digest;
use crate::tests::{Rows, empty, lists_expiring_hashes};

const KEY: &[u8] = b"h";

/// Database 0 with a hash in which `a` expires at 1, `b` at 2 and `c` never, and its rows.
fn with_hash() -> (Keyspace, Rows) {
    let mut ks = empty();
    let mut rows = Rows::default();
    let mut fx = Effects::default();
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
        for m in [set, Mutation::HashExpire { db, key, field, at }] {
            ks.apply(&m, &mut fx).expect("fits");
        }
    }
    rows.write(fx.rows);
    (ks, rows)
}

fn times(ks: &Keyspace, db: u32, key: &[u8]) -> [Option<u64>; 3] {
    [b"a", b"b", b"c"].map(|field| match &ks.entry(db, key)?.value {
        Value::Hash(c) => c.data.expiry(field),
        _ => None,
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
    // The mutation, and where to look for which times afterwards.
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
    for (m, then_db, then_key, expected) in cases {
        let (mut ks, mut rows) = with_hash();
        let digest = ks.digest();
        let mut fx = Effects::undoable();
        ks.apply(&m, &mut fx).expect("fits");
        assert_ne!(ks.digest(), digest, "{m:?}");
        rows.write(fx.rows);
        assert!(rows.hold_only(&ks), "{m:?}");
        for ks in [&ks, &rows.load(&ks)] {
            assert_eq!(times(ks, then_db, then_key), expected, "{m:?}");
            assert!(lists_expiring_hashes(ks), "{m:?}");
        }
        ks.undo(fx.undo.expect("undoable"));
        assert_eq!((times(&ks, db, key), ks.digest()), (all, digest), "{m:?}");
        assert!(lists_expiring_hashes(&ks), "{m:?}");
    }
}

#[test]
fn a_missing_field_cannot_expire() {
    let (mut ks, _) = with_hash();
    for (key, field) in [(KEY, &b"other"[..]), (b"other", b"a")] {
        let db = 0;
        let at = 5;
        let m = Mutation::HashExpire { db, key, field, at };
        assert!(ks.apply(&m, &mut Effects::default()).is_err());
    }
    assert_eq!(ks.digest(), with_hash().0.digest());
}

#[test]
fn a_hash_without_times_has_the_digest_of_its_fields_and_values() {
    let (mut ks, _) = with_hash();
    for field in [b"a", b"b"] {
        let db = 0;
        let key = KEY;
        let at = 0;
        let persist = Mutation::HashExpire { db, key, field, at };
        ks.apply(&persist, &mut Effects::default()).expect("fits");
    }
    let elements = [b"a", b"b", b"c"].map(|field| digest::element(&[field, b"v"]));
    let sum = elements.into_iter().fold(0, u64::wrapping_add);
    let entry = ks.entry(0, KEY).expect("the hash");
    assert!(matches!(&entry.value, Value::Hash(c) if c.sum == sum));
    assert_eq!(ks.expiring_hashes(0), 0);
}

#[test]
fn a_shift_delays_each_field_once() {
    let (mut ks, mut rows) = with_hash();
    let mut fx = Effects::default();
    for slice in 0..3 {
        ks.shift_expiry(100, (slice, 3), &mut fx).expect("fits");
    }
    rows.write(fx.rows);
    let ks = rows.load(&ks);
    assert_eq!(times(&ks, 0, KEY), [Some(101), Some(102), Some(0)]);
    assert!(!ks.has_due_fields(0, KEY, 100) && ks.has_due_fields(0, KEY, 101));
}

#[test]
fn a_hash_has_expired_once_all_its_fields_have() {
    let (mut ks, _) = with_hash();
    assert!(!ks.has_expired(0, KEY, u64::MAX));
    let db = 0;
    let key = KEY;
    let field = b"c";
    let delete = Mutation::HashDel { db, key, field };
    ks.apply(&delete, &mut Effects::default()).expect("fits");
    assert!(!ks.has_expired(0, KEY, 1) && ks.has_expired(0, KEY, 2));
}
