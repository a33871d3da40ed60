//! Queries hide expired keys and fields, even when time goes back.

use crate::testing::sample;

#[test]
fn an_expired_key_is_invisible() {
    let mut harness = sample();
    harness.write(b"b1", |entry| entry.expire_at = 100);
    harness.database.now_ms = 100;

    harness.assert_matches("books", &[("-moon", "b4"), ("*=>[KNN 2 @v $v]", "b2 b3")]);
    assert!(harness.database.observed_expiry);
    assert_eq!(harness.run("FT.SEARCH books * LIMIT 0 0"), "[3]");
    assert_eq!(harness.run("FT.TAGVALS books tags"), "[, red]");
    assert!(harness.run("FT.INFO books").contains("num_docs, 3,"));

    harness.database.now_ms = 99;
    assert_eq!(harness.ranked("books *"), "b1 b2 b3 b4");
    assert!(!harness.database.observed_expiry);
}

#[test]
fn an_expired_field_is_missing() {
    let mut harness = sample();
    harness.write(b"b1", |entry| {
        for (_, _, expire_at) in &mut entry.hash.0[1..] {
            *expire_at = 100;
        }
    });
    harness.database.now_ms = 100;

    harness.assert_matches(
        "books",
        &[
            ("rain", ""),
            ("-@tags:{red}", "b1 b3 b4"),
            ("ismissing(@tags)", "b1 b4"),
            ("@price>0", "b2"),
            ("*=>[KNN 1 @v $v]", "b2"),
        ],
    );
    assert_eq!(harness.ranked("books * SORTBY price DESC LIMIT 0 1"), "b2");
    assert_eq!(
        harness.run("FT.SEARCH books * LIMIT 0 1"),
        "[4, b1, [title, Hello world]]"
    );
    assert!(harness.database.observed_expiry);

    harness.database.now_ms = 0;
    assert_eq!(harness.ranked("books rain"), "b1");
}
