//! How an index follows its keys: order, failures, rebuilding and memory.

use std::time::{Duration, Instant};

use crate::testing::{Harness, sample};

fn add_books(harness: &mut Harness, count: usize, version: usize) {
    for id in 0..count {
        let shared = (id + version) % 7;
        harness.set_hash(&format!(
            "b:{id} body `word{id}s group{shared}` tags t{id},s{shared} price {shared} v a{shared}"
        ));
    }
}

#[test]
fn only_a_change_of_indexed_values_moves_a_document() {
    let mut harness = sample();
    harness.delete(b"b1");
    harness.set_hash("b5 price 1");
    harness.set_hash("b2 price 2");
    harness.set_hash("b5 price 1 other x");
    assert_eq!(harness.ranked("books *"), "b3 b4 b5 b2");
    assert_eq!(harness.ranked("books goodbye|rain"), "");
}

#[test]
fn an_invalid_value_removes_the_whole_document() {
    let mut harness = sample();
    harness.set_hash("b1 title hello price many");
    harness.set_hash("b3 title hello v abc");
    harness.set_json("b4", "{}");
    harness.set_json("p1", r#"{"ages":["7"]}"#);

    assert_eq!(harness.ranked("books hello"), "");
    assert_eq!(harness.catalog.stats().documents, 2);
    assert_eq!(harness.catalog.stats().failures, 3);
}

#[test]
fn memory_falls_with_each_removal_and_returns_to_its_base() {
    let mut harness = sample();
    let remove_all = |harness: &mut Harness| {
        for id in 0..1000 {
            let before = harness.catalog.bytes();
            harness.delete(format!("b:{}", id * 37 % 1000).as_bytes());
            assert!(harness.catalog.bytes() < before);
        }
    };
    for key in [b"b1", b"b2", b"b3", b"b4"] {
        harness.delete(key);
    }

    let base = harness.catalog.bytes();
    add_books(&mut harness, 1000, 0);
    add_books(&mut harness, 1000, 1);
    remove_all(&mut harness);
    assert_eq!(harness.catalog.bytes(), base);
}

#[test]
fn a_short_page_is_the_start_of_the_whole_result() {
    let mut harness = sample();
    add_books(&mut harness, 600, 0);
    add_books(&mut harness, 300, 3);

    for query in ["*", "group3", "@tags:{t59*}", "`@price:[2 4]`"] {
        for order in ["", "SORTBY price", "SORTBY price DESC", "SORTBY tags"] {
            let all = harness.ranked(&format!("books {query} {order} LIMIT 0 1000"));
            let page = harness.ranked(&format!("books {query} {order}"));
            assert!(
                page.split(' ').eq(all.split(' ').take(10)),
                "{query} {order}"
            );
        }
    }
}

#[test]
fn a_build_shows_its_progress_and_a_slow_search_fails() {
    let mut harness = sample();
    add_books(&mut harness, 3000, 0);
    harness.catalog.reset();
    harness.catalog.build(
        &harness.database,
        Instant::now() + Duration::from_secs(3600),
    );

    harness.database.time_limit = Some(Duration::ZERO);
    assert!(
        harness
            .run("FT.INFO books")
            .contains("percent_indexed, 0.68")
    );
    harness.finish_building();
    assert_eq!(harness.catalog.stats().documents, 3006);
    for timeout in [0, 100_000] {
        harness.assert_refused(
            &format!("FT.SEARCH books word* TIMEOUT {timeout}"),
            "Timeout",
        );
    }
}

#[test]
fn an_index_must_fit_in_memory() {
    let mut harness = Harness::default();
    add_books(&mut harness, 2000, 0);
    let create = |name| format!("FT.CREATE {name} SCHEMA tags TAG price NUMERIC");
    harness.run(&create("first"));
    harness.finish_building();

    harness.database.room = Some(harness.catalog.bytes() * 3 / 4);
    harness.assert_refused(&create("second"), "OOM");
    harness.database.room = Some(harness.catalog.bytes() * 5 / 4);
    assert_eq!(harness.run(&create("second")), "OK");
}
