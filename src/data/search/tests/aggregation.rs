//! Pipelines, reducers and expressions.

use expect_test::expect;

use crate::testing::sample;

#[test]
fn steps_run_in_order() {
    expect![[r#"
        [4, [__key, b3, cost, -1], [__key, b4]]
        [2, [price, 2.5]]
        [2, [tag, red, __generated_aliascount, 2], [tag, sci-fi, __generated_aliascount, 1]]
        [3, [place, nil, n, 2]]
        [1, [__score, 2]]
        [1, [title, goodbye moon, body, she runs, tags, red, price, 2.5, place, 179.99,0, v, ac]]
        [1, [mean, 2]]
    "#]]
    .assert_eq(&sample().transcript(&[
        "FT.AGGREGATE books * LOAD 4 @__key @price AS cost LIMIT 2 5",
        "FT.AGGREGATE books * FILTER `exists(@price) && @price > 0` SORTBY 1 @price MAX 1",
        "FT.AGGREGATE books @tags:{red} APPLY split(lower(@tags)) AS tag
            GROUPBY 1 @tag REDUCE COUNT 0",
        "FT.AGGREGATE books * GROUPBY 1 @place REDUCE COUNT 0 AS n SORTBY 2 @n DESC LIMIT 0 1",
        "FT.AGGREGATE books goodbye ADDSCORES SCORER DISMAX",
        "FT.AGGREGATE books goodbye LOAD *",
        "FT.AGGREGATE books `@v:[VECTOR_RANGE 5 $v]=>{$YIELD_DISTANCE_AS: d}`
            GROUPBY 0 REDUCE AVG 1 d AS mean PARAMS 2 v aa DIALECT 2",
    ]));
}

#[test]
fn reducers_skip_missing_values() {
    let mut harness = sample();
    for (reducer, expected) in [
        ("COUNT 0", "4"),
        ("COUNT_DISTINCT 1 @price", "3"),
        ("SUM 1 @price", "11.5"),
        ("MIN 1 @price", "-1"),
        ("MAX 1 @price", "10"),
        ("AVG 1 @price", "3.83333333333"),
        ("STDDEV 1 @price", "5.61990510003"),
        ("QUANTILE 2 @price 0.5", "2.5"),
        ("TOLIST 1 @price", "[-1, 2.5, 10]"),
        ("FIRST_VALUE 4 @__key BY @price ASC", "b3"),
        ("RANDOM_SAMPLE 2 @price 5", "[10, 2.5, -1]"),
    ] {
        let reply = harness.run(&format!(
            "FT.AGGREGATE books * GROUPBY 0 REDUCE {reducer} AS x"
        ));
        assert_eq!(reply, format!("[1, [x, {expected}]]"), "{reducer}");
    }
}

#[test]
fn expressions_compute_values() {
    let mut harness = sample();
    for (expression, expected) in [
        ("1 + 2 * 3 - 4 - -1", "4"),
        ("2 ^ 3 ^ 2 % 10", "2"),
        ("1 || 0 && 0", "1"),
        ("'10' > 9 && '10' < '9'", "1"),
        ("1 / 3e7", "3.33333333333e-08"),
        ("-1 / 0", "nan"),
        ("case(0, 'a' + 1, 'b')", "b"),
        ("format('%s%%%s', 1.5, upper('a'))", "1.5%A"),
        ("substr('hello', -4, 2)", "el"),
        ("contains('banana', 'an')", "2"),
        ("timefmt(month(1700000000))", "2023-11-01T00:00:00Z"),
        ("parsetime('1970-01-02', '%Y-%m-%d')", "86400"),
        ("year(1e300)", "nil"),
        ("geodistance('0,0', 0, 1)", "111226.3"),
        (&["1"; 10_000].join("+"), "10000"),
    ] {
        let reply = harness.run(&format!(
            "FT.AGGREGATE books rain APPLY `{expression}` AS x"
        ));
        assert_eq!(reply, format!("[1, [x, {expected}]]"), "{expression}");
    }
}
