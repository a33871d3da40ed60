//! Invalid input, unsupported options, permissions and limits.

use crate::COMMANDS;
use crate::limits::{EXPANSIONS_MAX, INDEXED_LEN_MAX};
use crate::testing::sample;

#[test]
fn errors_name_their_cause() {
    let mut harness = sample();
    for (line, cause) in [
        ("FT.CREATE i TEMPORARY 0 SCHEMA t TAG", "TEMPORARY"),
        ("FT.CREATE i SCHEMA t TEXT PHONETIC dm:en", "PHONETIC"),
        ("FT.CREATE i SCHEMA g GEOSHAPE", "GEOSHAPE"),
        ("FT.CREATE i LANGUAGE klingon SCHEMA t TEXT", "klingon"),
        ("FT.CREATE i SCHEMA v VECTOR FLAT 2 DIM 32769", "32768"),
        ("FT.ALTER books SCHEMA ADD price TAG", "Duplicate field"),
        ("FT.ALTER books SCHEMA ADD INDEXMISSING t TAG", "only add"),
        (
            "FT.AGGREGATE books * highlight",
            "HIGHLIGHT needs FT.SEARCH",
        ),
        ("FT.INFO none", "Unknown index name: index `none` not found"),
        ("FT.SEARCH books * LIMIT 0 1000001", "1000000"),
        ("FT.SEARCH books (a", "Syntax error at offset 2"),
        ("FT.SEARCH books @x:y DIALECT 2", "Unknown field"),
        ("FT.SEARCH books @price:{1} DIALECT 2", "Expected a TAG"),
        ("FT.SEARCH books `*=>[KNN 1 @v $v]`", "DIALECT 2"),
        ("FT.SEARCH books * WITHCURSOR", "WITHCURSOR"),
        ("FT.AGGREGATE books * GROUPBY 0 SORTBY 1 @price", "price"),
    ] {
        harness.assert_refused(line, cause);
    }
    let names = COMMANDS.iter().map(|command| command.declaration.name);
    for command in names.filter(|name| *name != "ft._list") {
        harness.assert_refused(command, "wrong number of arguments");
    }
}

#[test]
fn commands_check_the_prefixes() {
    let mut harness = sample();
    harness.run("FT.ALIASADD a books");
    harness.database.allowed_prefix = b"p".into();
    harness.database.is_read_only = true;

    for line in [
        "FT.CREATE i SCHEMA t TAG",
        "FT.CREATE i PREFIX 2 p b SCHEMA t TAG",
        "FT.ALTER books SCHEMA ADD t TAG",
        "FT.SEARCH a *",
        "FT.AGGREGATE books *",
        "FT.INFO books",
        "FT.CURSOR READ books 1",
        "FT.EXPLAIN books *",
        "FT.HYBRID books SEARCH * VSIM @v aa",
        "FT.TAGVALS books tags",
        "FT.ALIASADD c books",
        "FT.ALIASUPDATE a people",
        "FT.ALIASDEL a",
        "FT.DROPINDEX books",
        "FT.DROPINDEX people DD",
        "FT.DROP people",
    ] {
        harness.assert_refused(line, "NOPERM");
    }
    assert_eq!(harness.ranked("people *"), "p1 p2");
}

#[test]
fn nesting_is_limited() {
    let mut harness = sample();
    for opening in ["(", "-", "~", "@title:"] {
        harness.assert_refused(
            &format!("FT.SEARCH books {}x", opening.repeat(10_000)),
            "nesting",
        );
    }
    for opening in ["(", "!", "2^", "abs("] {
        harness.assert_refused(
            &format!("FT.AGGREGATE books * FILTER {}1", opening.repeat(10_000)),
            "nesting",
        );
    }
}

#[test]
fn expansions_memory_and_documents_are_limited() {
    let mut harness = sample();
    let words: Vec<_> = (0..1000).map(|number| format!("x{number}")).collect();
    harness.set_hash(&format!("b5 body {}", words.join(",")));
    let patterns = "x* ".repeat(EXPANSIONS_MAX / words.len() + 1);
    harness.assert_refused(&format!("FT.SEARCH books `{patterns}`"), "too many terms");

    let doubling = "APPLY format('%s%s',@body,@body) AS body ".repeat(40);
    harness.assert_refused(
        &format!("FT.AGGREGATE books x1 {doubling}"),
        "formatted string",
    );
    let product = "APPLY split(@body) AS a APPLY @a AS b GROUPBY 3 @a @b @body";
    harness.assert_refused(
        &format!("FT.AGGREGATE books x1 {product}"),
        "temporary memory",
    );

    harness.write(b"b5", |entry| {
        entry.hash.0[0].1 = vec![0; INDEXED_LEN_MAX + 1]
    });
    assert!(
        harness
            .run("FT.INFO books")
            .contains("too many indexed bytes")
    );
}
