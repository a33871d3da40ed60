//! Indexes that are behind their keys: shared with a query, lent for a large text, being built, or
//! being dropped.

use std::time::{Duration, Instant};

use pontoon_module::Error;
use pontoon_resp::{Proto, ReplyBuffer};

use crate::testing::{Harness, sample, split_line};
use crate::{NOT_READY, UNFINISHED};

impl Harness {
    /// Runs a command once, without indexing anything for it.
    fn attempt(&mut self, line: &str) -> Result<(), Error> {
        let words = split_line(line.as_bytes());
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        self.execute_once(&args, &mut ReplyBuffer::new(Proto::Resp2))
    }

    /// Counts the steps until all indexes are built. Each step scans one key.
    fn count_steps(&mut self) -> usize {
        let step = || self.catalog.build(&self.database, Instant::now());
        std::iter::repeat_with(step)
            .take_while(|worked| *worked)
            .count()
    }
}

#[test]
fn a_shared_index_stays_unchanged_and_catches_up_afterwards() {
    let mut harness = sample();
    let shared = harness
        .catalog
        .share(b"books", &mut harness.database)
        .unwrap();
    assert_eq!(harness.attempt("FT.SEARCH books *"), Ok(()));

    let bytes = harness.catalog.bytes();
    harness.delete(b"b1");
    assert!(harness.catalog.bytes() < bytes, "eviction sees its effect");
    harness.set_hash("b5 title moon");
    harness.set_hash("b6 title moon");
    harness.run("FT.ALTER books SCHEMA ADD title AS whole TAG");

    assert_eq!(shared.stats().documents, 4);
    assert_eq!(harness.attempt("FT.SEARCH books *"), Err(NOT_READY));
    assert_eq!(harness.attempt("FT.SEARCH people *"), Ok(()));
    assert!(harness.run("FT.INFO books").contains("num_docs, 5"));

    harness.finish_building();
    drop(shared);
    harness.assert_matches(
        "books",
        &[("moon|rain", "b2 b3 b5 b6"), ("@whole:{moon}", "b5 b6")],
    );
    assert_eq!(harness.catalog.stats().backlog, 0);
}

#[test]
fn a_large_text_is_indexed_and_removed_on_loan() {
    let mut harness = sample();
    let base = harness.catalog.bytes();
    let large =
        |word: &str, price| format!("b5 price {price} body {}", format!("{word},").repeat(5000));

    harness.set_hash(&large("first", 1));
    assert_eq!(harness.attempt("FT.SEARCH books first"), Err(NOT_READY));
    assert!(harness.catalog.lend(&mut |_| false).is_none());

    // The key changes while the indexer works on its earlier value.
    let mut loan = harness.catalog.lend(&mut |_| true).unwrap();
    loan.run(&harness.database);
    harness.set_hash(&large("second", 1));
    assert!(harness.run("FT.INFO books").contains("indexing, 1"));
    assert!(harness.catalog.take_back(loan).is_none());
    harness.assert_matches("books", &[("first", ""), ("second", "b5")]);

    harness.set_hash(&large("second", 2));
    assert_eq!(harness.catalog.stats().backlog, 0, "the text is unchanged");

    harness.delete(b"b5");
    assert_eq!(harness.catalog.large_backlog().0, 1);
    harness.assert_matches("books", &[("second", "")]);
    assert!(harness.catalog.bytes() <= base + 1000);

    harness.set_hash(&large("third", 1));
    let loan = harness.catalog.lend(&mut |_| true).unwrap();
    harness.catalog.reset();
    assert!(harness.catalog.take_back(loan).is_some());
    harness.assert_matches("books", &[("third", "b5")]);
}

#[test]
fn one_pass_fills_all_indexes() {
    let mut harness = Harness::default();
    for number in 0..200 {
        harness.set_hash(&format!("k{}:{number} n {number}", number % 50));
    }
    let create = |harness: &mut Harness, n| {
        harness.run(&format!("FT.CREATE i{n} PREFIX 1 k{n}: SCHEMA n NUMERIC"))
    };

    create(&mut harness, 0);
    harness.catalog.build(&harness.database, Instant::now());
    (1..50).for_each(|number| _ = create(&mut harness, number));
    assert_eq!(harness.count_steps(), 2 * 200 - 1);

    harness.catalog.reset();
    assert_eq!(harness.count_steps(), 200);
    assert_eq!(harness.catalog.stats().documents, 200);
    assert_eq!(harness.ranked("i7 * SORTBY n"), "k7:7 k7:57 k7:107 k7:157");
}

#[test]
fn the_old_fields_stay_searchable_during_alter() {
    let mut harness = sample();
    harness.run("FT.ALTER books SCHEMA ADD price AS cost NUMERIC tags AS words TEXT");

    for line in [
        "FT.SEARCH books @title:hello",
        "FT.TAGVALS books tags",
        "FT.SEARCH books * SORTBY cost",
    ] {
        assert_eq!(harness.attempt(line), Ok(()), "{line}");
    }
    for query in ["@cost:[1,2]", "hello", "hel*", "-@words:red"] {
        assert_eq!(
            harness.attempt(&format!("FT.SEARCH books {query}")),
            Err(NOT_READY),
            "{query}"
        );
    }
    assert_eq!(harness.ranked("books * SORTBY cost LIMIT 0 2"), "b3 b2");
    assert!(harness.catalog.is_building());
}

#[test]
fn documents_are_dropped_in_slices_that_outpace_writers() {
    let mut harness = sample();
    let mut keys = 5..;
    let mut add = |harness: &mut Harness, count| {
        for key in keys.by_ref().take(count) {
            harness.set_hash(&format!("b{key} price 1"));
        }
    };

    add(&mut harness, 100);
    let mut slices = 0;
    while harness.attempt("FT.DROPINDEX books DD") == Err(UNFINISHED) {
        assert_eq!(harness.catalog.doomed_indexes(Instant::now()).count(), 1);
        add(&mut harness, 100);
        slices += 1;
    }
    assert_eq!(slices, 3);
    assert_eq!(harness.run("FT._LIST"), "[people]");
    assert_eq!(crate::Scan::key_count(&harness.database), 2);
}

#[test]
fn a_temporary_index_is_doomed_once_it_is_idle() {
    let mut harness = sample();
    harness.run("FT.CREATE brief PREFIX 1 b TEMPORARY 100 SCHEMA price NUMERIC");
    harness.finish_building();
    let is_doomed_at = |harness: &Harness, time| harness.catalog.doomed_indexes(time).count() == 1;

    let uses: [fn(&mut Harness); 2] = [
        |harness| _ = harness.run("FT.SEARCH brief *"),
        |harness| harness.set_hash("b1 price 3"),
    ];
    for use_index in uses {
        let end = Instant::now() + Duration::from_secs(100);
        assert!(is_doomed_at(&harness, end));
        use_index(&mut harness);
        assert!(!is_doomed_at(&harness, end - Duration::from_nanos(1)));
    }

    harness.run("FT.DROPINDEX brief");
    assert_eq!(harness.ranked("books *"), "");
}
