//! Tests of the sorted set commands against the replies of Redis 7.2.6.

use expect_test::expect;

use crate::command::testing::Shell;

#[test]
fn only_skiplists_keep_negative_zero() {
    let mut shell = Shell::new();
    expect![[r#"
        > ZADD a -0 m
        1
        > ZSCORE a m
        "0"
        > ZADD a 0 m
        0
    "#]]
    .assert_eq(&shell.transcript("ZADD a -0 m\nZSCORE a m\nZADD a 0 m"));

    shell.ks.limits.zset_max_listpack_entries = 0;
    let text = shell.transcript("ZADD b -0 m\nZSCORE b m\nZADD b CH 0 m\nZSCORE b m");
    expect![[r#"
        > ZADD b -0 m
        1
        > ZSCORE b m
        "-0"
        > ZADD b CH 0 m
        0
        > ZSCORE b m
        "-0"
    "#]]
    .assert_eq(&text);
}

#[test]
fn random_members() {
    let mut shell = Shell::new();
    let text = shell.transcript(
        r#"
        ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i
        ZRANDMEMBER z 9
        ZRANDMEMBER z 0
        ZRANDMEMBER none 3
        ZRANDMEMBER none
        ZRANDMEMBER z x
        ZRANDMEMBER z 1 x
        ZRANDMEMBER z 4611686018427387904 withscores
        "#,
    );

    expect![[r#"
        > ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i
        9
        > ZRANDMEMBER z 9
        ["i", "h", "g", "f", "e", "d", "c", "b", "a"]
        > ZRANDMEMBER z 0
        []
        > ZRANDMEMBER none 3
        []
        > ZRANDMEMBER none
        nil
        > ZRANDMEMBER z x
        -ERR value is not an integer or out of range
        > ZRANDMEMBER z 1 x
        -ERR syntax error
        > ZRANDMEMBER z 4611686018427387904 withscores
        -ERR value is out of range
    "#]]
    .assert_eq(&text);

    // A sample of a small set is returned in ascending order.
    for _ in 0..20 {
        let reply = shell.run("ZRANDMEMBER z 5");
        let members: Vec<char> = reply.chars().filter(char::is_ascii_lowercase).collect();
        assert!(members.len() == 5 && members.is_sorted(), "{reply}");
    }
}

/// The expected replies are those of Valkey 9.1.
#[test]
fn zscan_can_leave_out_the_scores() {
    let mut shell = Shell::new();
    shell.run("ZADD z 1 a 2 b");
    assert_eq!(shell.run("ZSCAN z 0 NOSCORES"), r#"["0", ["a", "b"]]"#);
    assert_eq!(shell.run("ZSCAN z 0 noscores MATCH b"), r#"["0", ["b"]]"#);
    assert_eq!(
        shell.run("ZSCAN z 0 NOVALUES"),
        "-ERR NOVALUES option can only be used in HSCAN"
    );
}

/// The expected replies are those of Redis 8.8.
#[test]
fn aggregate_count_adds_up_the_weights() {
    let mut shell = Shell::new();
    for line in ["ZADD a 1 x 2 y inf z", "ZADD b 5 x 0 z", "SADD s x w"] {
        shell.run(line);
    }
    assert_eq!(
        shell.run("ZUNION 3 a b s AGGREGATE COUNT WITHSCORES"),
        r#"["w", "1", "y", "1", "z", "2", "x", "3"]"#
    );
    assert_eq!(
        shell.run("ZINTER 2 a b WEIGHTS 2 3 AGGREGATE COUNT WITHSCORES"),
        r#"["x", "5", "z", "5"]"#
    );
}

#[test]
fn a_large_removal_keeps_the_other_members_the_expiry_and_the_encoding() {
    for removed in [0..3000, 0..2999, 2..2990, 300..2900, 500..2000] {
        let mut shell = Shell::new();
        let members: Vec<_> = (0..3000).map(|n| format!("{n} {n}")).collect();
        shell.run(&format!("ZADD z {}", members.join(" ")));
        shell.run("EXPIRE z 100");

        let line = format!("ZREMRANGEBYRANK z {} {}", removed.start, removed.end - 1);
        assert_eq!(shell.run(&line), removed.len().to_string());

        let mut kept = members;
        kept.drain(removed);
        shell.run(&format!("ZADD kept {}", kept.join(" ")));
        let expected = shell.run("ZRANGE kept 0 -1 WITHSCORES");
        assert_eq!(shell.run("ZRANGE z 0 -1 WITHSCORES"), expected, "{line}");

        if !kept.is_empty() {
            assert_eq!(shell.run("TTL z"), "100", "{line}");
            assert!(
                shell.run("OBJECT ENCODING z").contains("skiplist"),
                "{line}"
            );
        }
    }
}
