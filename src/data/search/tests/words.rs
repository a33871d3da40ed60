//! How text and queries are split into words: escapes, hyphens, numbers and CJK scripts.

use crate::testing::Harness;

fn harness(options: &str, documents: &[&str]) -> Harness {
    let mut harness = Harness::default();
    let create = format!("FT.CREATE i {options} SCHEMA text TEXT other TEXT tag TAG");
    assert_eq!(harness.run(&create), "OK");
    for document in documents {
        harness.set_hash(document);
    }
    harness
}

#[test]
fn a_parameter_is_unescaped_like_a_literal() {
    let documents = [
        r"a tag a-b text e\-mail",
        r"b tag C:\dir",
        r"c tag x\-y",
        "d tag `p q`",
    ];
    let mut harness = harness("", &documents);

    for (value, expected) in [
        (r"a\-b", "a"),
        ("a-b", "a"),
        (r"C:\dir", "b"),
        (r"C\:\\dir", "b"),
        (r"x\\\-y", "c"),
        (r"p\ q", "d"),
    ] {
        let parameter = format!("PARAMS 2 v `{value}` DIALECT 2");
        for query in [
            "@tag:{$v}".into(),
            format!("@tag:{{{value}}}"),
            format!("@tag:{{\"{value}\"}}"),
        ] {
            assert_eq!(
                harness.ranked(&format!("i `{query}` {parameter}")),
                expected,
                "{query} {value}"
            );
        }
        let others = harness.ranked(&format!("i -@tag:{{$v}} {parameter}"));
        assert_eq!(others.split(' ').filter(|key| *key != expected).count(), 3);
        assert!(!others.contains(expected), "{value}");
    }
    assert_eq!(harness.ranked(r"i $v PARAMS 2 v e\-mail DIALECT 2"), "a");
}

#[test]
fn a_hyphen_negates_only_at_the_start_of_a_word() {
    let mut harness = harness(
        "",
        &[
            "a text `covid-19 cases`",
            "b text `covid test` other 19",
            r"c text `covid \-20 covid\-19`",
            "d text `state-of-the-art 20`",
        ],
    );

    for dialect in [1, 2] {
        for (query, expected) in [
            ("covid-19", "a b"),
            ("@text:covid-19", "a"),
            ("cases covid-19", "a"),
            ("covid-19 cases", "a"),
            ("-(covid-19)", "c d"),
            (r"covid\-19", "c"),
            (r"covid -\19", "c"),
            ("covid -test", "a c"),
            ("state-of-the-art", "d"),
            ("state-of-the-ar*", "d"),
            ("-20", "c"),
            (r"-\20", "a b c"),
            ("-20x", "a b c d"),
        ] {
            let found = harness.ranked(&format!("i `{query}` SORTBY __key DIALECT {dialect}"));
            assert_eq!(found, expected, "{query} in dialect {dialect}");
        }
    }
}

#[test]
fn any_part_of_a_cjk_sentence_is_found() {
    let documents = [
        "cn language chinese text 我在北京大学学习，用iPhone手机。",
        "jp text 東京タワーへ行きました",
        "kr text `서울에서 만나요`",
        "mixed text `京北 学大 “北”`",
    ];
    for options in ["LANGUAGE_FIELD language", "LANGUAGE chinese", "NOOFFSETS"] {
        harness(options, &documents).assert_matches(
            "i",
            &[
                ("北京", "cn"),
                ("北京大学", "cn"),
                ("北京大*", "cn"),
                ("北", "cn mixed"),
                ("习", "cn"),
                ("京", "cn jp mixed"),
                ("iphone", "cn"),
                ("用iPhone手", "cn"),
                ("手机，北京", "cn"),
                ("タワー\u{3000}東京", "jp"),
                ("서울", "kr"),
                ("大学北京", ""),
                ("-北京", "jp kr mixed"),
            ],
        );
    }
    harness("", &documents).assert_matches(
        "i",
        &[
            ("\"学习 用\"", "cn"),
            ("\"에서 만나\"", "kr"),
            ("\"만나 에서\"", ""),
        ],
    );
}

#[test]
fn a_parameter_selects_dialect_2() {
    let mut harness = crate::testing::sample();
    assert_eq!(
        harness.ranked("books `@tags:{red} =>[KNN 1 @v $v AS d]` PARAMS 2 v ad"),
        "b2"
    );
    assert_eq!(harness.ranked("books @missing:x PARAMS 2 v ad"), "");
    harness.assert_refused("FT.SEARCH books $v PARAMS 2 v a DIALECT 1", "DIALECT 2");
}
