//! Which documents a query finds, and in which order.

use crate::testing::{Harness, sample};

#[test]
fn operators_bind_by_dialect() {
    let mut harness = sample();
    for (query, first, second) in [
        (r#"hello world | "goodbye" moon"#, "b2 b3", "b1 b2 b3 b4"),
        ("-hello moon", "b1 b2 b4", "b2"),
        ("~hello moon", "b1 b2 b3 b4", "b2 b3"),
        ("@title:hello world", "b1 b3", "b1 b3 b4"),
        ("@body:rain|moon", "b1", "b1 b2 b3"),
        ("@tags:{red} @price:[10 10] | @price:[-1 -1]", "b1", "b1 b3"),
        ("@body:'runs'", "b1 b2", "b2"),
    ] {
        assert_eq!(
            harness.ranked(&format!("books `{query}` SORTBY __key")),
            first,
            "{query}"
        );
        harness.assert_matches("books", &[(query, second)]);
    }
}

#[test]
fn finds_words() {
    sample().assert_matches(
        "books",
        &[
            ("run", "b1 b2"),
            ("the", ""),
            ("the rain", "b1"),
            ("éCLAIR", "b4"),
            (r"@body:a\.b", "b4"),
            (r"@body:a\.*", "b4"),
            ("@title|body:world", "b1 b3 b4"),
            (r#""hello world""#, "b1"),
            (r#""running in the rain""#, "b1"),
            ("(hello world)=>{$slop: 0}", "b1 b3"),
            ("(hello world)=>{$slop: 2; $inorder: true}", "b1 b4"),
            ("good*", "b2"),
            ("*oon", "b2 b3"),
            ("*nni*", "b1"),
            ("w'?cl*r'", "b4"),
            ("%mon%", "b2 b3"),
            ("%godby%", ""),
            ("%%godby%%", "b2"),
            ("@body:''", "b3"),
        ],
    );
}

#[test]
fn finds_tags_numbers_points_and_vectors() {
    sample().assert_matches(
        "books",
        &[
            ("@tags:{$word}", "b1 b2"),
            (r"@tags:{ sci\-fi | blue }", "b1"),
            ("@tags:{*fi}", "b1"),
            ("@tags:{''}", "b3"),
            ("ismissing(@tags)", "b4"),
            ("@price:[($n +inf]", "b1"),
            ("@price:[-$n $n]", "b2 b3"),
            ("@price:[10 1]", ""),
            ("@price<10", "b2 b3"),
            ("@price!=10", "b2 b3 b4"),
            ("@place:[13.4 52.5 0 m]", "b3"),
            ("@place:[-179.99 0 2.3 km]", "b2"),
            ("@place:[-179.99 0 2.2 km]", ""),
            ("@place:[0 0 30000 km]", "b2 b3"),
            ("*=>[KNN 2 @v $v]", "b1 b2"),
            ("moon=>[KNN 1 @v $v]", "b2"),
            ("@v:[VECTOR_RANGE 4 $v] | éclair", "b1 b2 b4"),
        ],
    );
}

#[test]
fn finds_json_values() {
    sample().assert_matches(
        "people",
        &[
            (r"@name:{lee\,\ ann}", "p1"),
            ("@name:{lee}", ""),
            ("@active:{true}", "p2"),
            ("@age:[30 50]", "p1"),
            ("@age:[10 30]", "p2"),
            ("fox blue", "p1"),
            (r#""fox blue""#, ""),
            ("*=>[KNN 1 @v $v]", "p1"),
        ],
    );
}

#[test]
fn options_narrow_and_order_the_matches() {
    let mut harness = sample();
    for (arguments, expected) in [
        ("* INKEYS 3 b3 b1 b9", "b1 b3"),
        ("world INFIELDS 1 body", "b4"),
        ("runs VERBATIM", "b2"),
        ("runs", "b2 b1"),
        ("`world hello` INORDER", "b3"),
        ("* FILTER price (-1 inf", "b1 b2"),
        ("* GEOFILTER place 13 52 100 km", "b3"),
        ("* SORTBY price", "b3 b2 b1 b4"),
        ("* SORTBY price DESC", "b1 b2 b3 b4"),
        ("* SORTBY price LIMIT 1 1", "b2"),
        ("* SORTBY title", "b2 b4 b1 b3"),
        ("`rain | (goodbye)=>{$weight: 0.1}`", "b1 b2"),
        ("rain|goodbye", "b2 b1"),
        ("`*=>[KNN 3 @v $v]` PARAMS 2 v az DIALECT 2", "b3 b2 b1"),
    ] {
        assert_eq!(
            harness.ranked(&format!("books {arguments}")),
            expected,
            "{arguments}"
        );
    }
}

#[test]
fn documents_choose_their_language_score_and_membership() {
    let mut harness = Harness::default();
    harness.run("FT.CREATE i FILTER @n>0 LANGUAGE_FIELD lang SCORE_FIELD n SCHEMA t TEXT");
    harness.set_hash("a t Kinder n 0.1 lang german");
    harness.set_hash("b t Kinder n 0.9");
    harness.set_hash("c t Kinder n 0 lang german");

    assert_eq!(harness.ranked("i Kindern LANGUAGE german"), "a");
    assert_eq!(harness.ranked("i kinder"), "b a");
}
