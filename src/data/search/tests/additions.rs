//! Cursors, excerpts, FT.EXPLAIN and FT.HYBRID.

use std::time::{Duration, Instant};

use expect_test::expect;
use pontoon_resp::{Proto, Value};

use crate::limits::CURSORS_MAX;
use crate::testing::{Harness, sample};

/// Runs a command that returns rows and a cursor.
fn page(harness: &mut Harness, proto: Proto, line: &str) -> (String, i64) {
    match harness.call(proto, line.as_bytes()) {
        Value::Array(items) => match &items[..] {
            [rows, Value::Int(id)] => (pontoon_module::testing::render(rows).replace('"', ""), *id),
            _ => panic!("{line}: {items:?}"),
        },
        other => panic!("{line}: {other:?}"),
    }
}

const OPEN: &str = "FT.AGGREGATE books * LOAD 1 @__key WITHCURSOR COUNT 1";

#[test]
fn a_cursor_returns_the_rows_of_one_moment() {
    let mut harness = sample();
    let (first, id) = page(&mut harness, Proto::Resp2, OPEN);
    assert_eq!(first, "[4, [__key, b1]]");
    harness.delete(b"b2");

    let read = format!("FT.CURSOR READ books {id}");
    let second = page(&mut harness, Proto::Resp2, &format!("{read} COUNT 2"));
    assert_eq!(second, ("[4, [__key, b2], [__key, b3]]".into(), id));
    assert_eq!(
        page(&mut harness, Proto::Resp2, &read),
        ("[4, [__key, b4]]".into(), 0)
    );
    harness.assert_refused(&read, "Cursor not found");

    let (first, id) = page(&mut harness, Proto::Resp3, OPEN);
    assert!(
        first.contains("extra_attributes") && first.contains("b1"),
        "{first}"
    );
    harness.assert_refused(&format!("FT.CURSOR READ books {id}"), "protocol version");
    harness.assert_refused(&format!("FT.CURSOR DEL people {id}"), "Cursor not found");
    assert_eq!(harness.run(&format!("FT.CURSOR DEL books {id}")), "OK");
    assert_eq!(harness.database.cursors.usage(), (0, 0));
}

#[test]
fn cursors_are_limited_in_number_memory_and_age() {
    let mut harness = sample();
    harness.run(&format!("{OPEN} MAXIDLE 100000"));
    for _ in 1..CURSORS_MAX {
        harness.run(&format!("{OPEN} MAXIDLE 99999999"));
    }
    harness.assert_refused(OPEN, "too many open cursors");

    let expire_after = |harness: &Harness, seconds| {
        let cursors = &harness.database.cursors;
        cursors.expire(Instant::now() + Duration::from_secs(seconds));
        cursors.usage().0
    };
    assert_eq!(expire_after(&harness, 101), CURSORS_MAX - 1);
    assert_eq!(expire_after(&harness, 301), 0);

    harness.database.room = Some(100);
    harness.assert_refused(OPEN, "bytes in open cursors");
    assert_eq!(page(&mut harness, Proto::Resp2, &format!("{OPEN}0")).1, 0);
}

#[test]
fn excerpts() {
    let mut harness = sample();
    harness.set_hash(
        "b5 body `One two three.\n Four fox five six seven eight, foxes and dogs nine ten`",
    );
    harness.set_hash("b6 body 我在北京大学学习");
    expect![[r#"
        [2, b1, [body, <b>running</b> in the rain, price, 10], b2, [body, she <b>runs</b>, price, 2.5]]
        [2, b1, [price, 10, title, (Hello) world, body, running in the rain, tags, Red, sci-fi, v, aa]]
        [1, b5, [body, three. Four <b>fox</b> five six|eight, <b>foxes</b> and <b>dogs</b> nine|]]
        [1, b5, [body, foxes and dogs... ]]
        [1, b1, [title, Hello world, body, running in]]
        [1, b6, [body, \xe6\x88\x91\xe5\x9c\xa8<b>\xe5\x8c\x97\xe4\xba\xac\xe5\xa4\xa7\xe5\xad\xa6</b>\xe5\xad\xa6\xe4\xb9\xa0]]
        [1, p1, [notes, [\red <b>fox</b>\,\blue sky\]]]
        -Property `nothing` is not in schema
        OK
        -ERR HIGHLIGHT and SUMMARIZE need an index without NOOFFSETS and NOHL
    "#]].assert_eq(&harness.transcript(&[
        "FT.SEARCH books run HIGHLIGHT RETURN 2 body price",
        "FT.SEARCH books `hel* -moon` HIGHLIGHT FIELDS 1 title TAGS ( ) LIMIT 0 1 SORTBY price",
        "FT.SEARCH books fox|dog SUMMARIZE LEN 5 SEPARATOR | HIGHLIGHT DIALECT 2",
        "FT.SEARCH books fox|dog SUMMARIZE FRAGS 1 LEN 3",
        "FT.SEARCH books @price:[10] SUMMARIZE LEN 2 RETURN 2 title body",
        "FT.SEARCH books 北京大学 HIGHLIGHT",
        "FT.SEARCH people fox HIGHLIGHT RETURN 1 notes",
        "FT.SEARCH books x HIGHLIGHT FIELDS 1 nothing",
        "FT.CREATE plain NOHL SCHEMA body TEXT",
        "FT.SEARCH plain x SUMMARIZE",
    ]));
}

#[test]
fn explain() {
    let mut harness = sample();
    let query =
        r#"(@body:run|"hello world" -@tags:{red})=>{$weight:2} ~@price:[1 2] =>[KNN 2 @v $v]"#;
    let line = format!("FT.EXPLAIN books `{query}` PARAMS 2 v aa LIMIT 0 10");
    let Value::Bulk(text) = harness.call(Proto::Resp2, line.as_bytes()) else {
        panic!("{}", harness.run(&line));
    };
    expect![[r#"
        VECTOR {
          INTERSECT {
            UNION {
              TEXT run => {@body:running @body:runs}
              INTERSECT {
                EXACT {
                  TEXT hello => {@title:hello}
                  TEXT world => {@title:world @body:world}
                }
                NOT {
                  TAG @tags:{red}
                }
              }
            } => {$weight: 2}
            OPTIONAL {
              NUMERIC @price:[1 2]
            }
          }
        } => {K=2 @v EF_RUNTIME=10 AS __v_score}
    "#]]
    .assert_eq(&String::from_utf8_lossy(&text));
    assert_eq!(harness.run("FT.EXPLAINCLI books *"), "[<WILDCARD>]");
}

#[test]
fn hybrid() {
    let mut harness = sample();
    let mut run = |options: &str| {
        let reply = harness.run(&format!("FT.HYBRID books {options} PARAMS 2 v ad"));
        let end = reply.find(", warnings").unwrap_or(reply.len());
        format!("{}\n", &reply[..end])
    };

    let replies = [
        "SEARCH goodbye VSIM @v $v",
        "SEARCH moon VSIM @v $v KNN 2 K 1 COMBINE RRF 4 CONSTANT 0 WINDOW 1",
        "SEARCH rain SCORER DISMAX YIELD_SCORE_AS t VSIM @v $v RANGE 2 RADIUS 1 YIELD_SCORE_AS s \
         COMBINE LINEAR 6 ALPHA 2 BETA 1 YIELD_SCORE_AS c",
        "SEARCH nothing VSIM @v $v FILTER @tags:{red} LOAD 2 @price @__score FILTER @price>5",
        "SEARCH * VSIM @v $v FILTER 3 @price:[0,9] POLICY BATCHES GROUPBY 0 REDUCE COUNT 0 AS n",
        "SEARCH * VSIM @price $v",
        "SEARCH * VSIM @v $v KNN 2 EF_RUNTIME 5",
        "SEARCH `*=>[KNN 1 @v $v]` VSIM @v $v",
        "SEARCH * YIELD_SCORE_AS price VSIM @v $v",
        "VSIM @v $v SEARCH *",
    ];
    expect![[r#"
        [total_results, 3, results, [[__key, b2, __score, 0.032522474881], [__key, b3, __score, 0.016393442623], [__key, b1, __score, 0.015873015873]]
        [total_results, 2, results, [[__key, b2, __score, 1], [__key, b3, __score, 1]]
        [total_results, 3, results, [[__key, b1, c, 2, t, 1], [__key, b3, c, 1, s, 1], [__key, b2, c, 0.5, s, 0.5]]
        [total_results, 1, results, [[price, 10, __score, 0.0161290322581]]
        [total_results, 1, results, [[n, 4]]
        -Field `price` is not a VECTOR field
        -ERR KNN needs the option K
        -ERR in FT.HYBRID, a vector query belongs after VSIM, not in SEARCH or FILTER
        -The name of the score `price` is already in use
        -ERR expected SEARCH: FT.HYBRID starts with `index SEARCH query VSIM @field $vector`
    "#]].assert_eq(&replies.map(&mut run).concat());
}

#[test]
fn new_options_wait_for_the_upgrade() {
    let mut harness = sample();
    for option in ["NOFREQS", "NOFIELDS", "TEMPORARY 5", "LANGUAGE korean"] {
        let create = format!("FT.CREATE i {option} SCHEMA title TEXT");
        harness.database.is_upgrading = true;
        harness.assert_refused(&create, "newer cluster version");

        harness.database.is_upgrading = false;
        assert_eq!(harness.run(&create), "OK");
        assert_eq!(harness.ranked("i @title:goodbye"), "b2");
        harness.run("FT.DROP i KEEPDOCS");
    }

    harness.database.is_upgrading = true;
    assert_eq!(
        harness.run("FT.CREATE i LANGUAGE french SCHEMA title TEXT"),
        "OK"
    );
}
