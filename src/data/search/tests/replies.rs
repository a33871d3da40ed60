//! The shapes of replies in both protocols.

use expect_test::expect;
use pontoon_module::testing::render;
use pontoon_resp::Proto;

use crate::testing::sample;

#[test]
fn search_returns_the_requested_parts() {
    expect![[r#"
        [1, b4, [title, hello, body, \xc3\x89clair a\\.b world]]
        [4]
        [1, b1, [cost, 10, title, Hello world]]
        [2, b3, #-1, b2, #2.5]
        [2, b2, 2, b3, 2]
        [1, b2, [d, 4, v, ac]]
        [2, p1, [name, Lee, Ann, $.ages, [7,40]], p2, [name, bo, $.ages, [20], active, 1]]
        [2, p1, [age, [7,40]], p2, [age, [20]]]
        [, red, sci-fi]
    "#]]
    .assert_eq(&sample().transcript(&[
        "FT.SEARCH books @body:world",
        "FT.SEARCH books * LIMIT 0 0",
        "FT.SEARCH books rain RETURN 6 price AS cost absent title title",
        "FT.SEARCH books moon SORTBY price WITHSORTKEYS RETURN 0",
        "FT.SEARCH books moon WITHSCORES SCORER DISMAX NOCONTENT",
        "FT.SEARCH books `moon=>[KNN 1 @v $v AS d]` RETURN 2 v d PARAMS 2 v aa DIALECT 2",
        "FT.SEARCH people * RETURN 3 name $.ages active",
        "FT.SEARCH people * RETURN 1 age DIALECT 3",
        "FT.TAGVALS books tags",
    ]));
}

#[test]
fn resp3_uses_maps() {
    let line = b"FT.SEARCH books rain WITHSCORES SCORER DOCSCORE RETURN 1 price";
    assert_eq!(
        render(&sample().call(Proto::Resp3, line)),
        concat!(
            r#"{attributes: [], format: STRING, results: [{id: "b1", score: ,1, "#,
            r#"extra_attributes: {"price": "10"}, values: []}], total_results: 1, warning: []}"#,
        )
    );
}

#[test]
fn the_default_score_is_bm25() {
    // The word occurs once, in one of four documents. Its length is 5, and the average is 6,
    // since an indexed empty text counts as a word.
    let expected = (1.0_f64 + 3.5 / 1.5).ln() * 2.2 / (1.0 + 1.2 * (0.25 + 0.75 * 5.0 / 6.0));
    let reply = sample().run("FT.SEARCH books éclair WITHSCORES NOCONTENT");
    let score: f64 = reply["[1, b4, ".len()..reply.len() - 1].parse().unwrap();
    assert!((score - expected).abs() < 1e-6, "{reply}");
}

#[test]
fn info_lists_attributes_by_position() {
    let info = sample().run("FT.INFO books");
    for part in [
        "index_definition, [key_type, HASH, prefixes, [b],",
        "[identifier, title, attribute, title, type, TEXT, WEIGHT, 2, SORTABLE]",
        "type, VECTOR, algorithm, FLAT, data_type, UINT8, dim, 2, distance_metric, L2]",
        "num_docs, 4,",
    ] {
        assert!(info.contains(part), "{info}");
    }
}

#[test]
fn only_the_page_counts_as_used() {
    let mut harness = sample();
    harness.run("FT.SEARCH books * LIMIT 1 2");
    assert_eq!(harness.database.used, [b"b2", b"b3"]);
}
