//! The stored bytes, their size, and what edits add to the log.

use expect_test::expect;

use super::*;
use crate::{Node, encode, fuzz};

fn hex(bytes: &[u8]) -> String {
    let line = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
            + "\n"
    };
    bytes.chunks(40).map(line).collect()
}

fn text_of(document: &[u8]) -> String {
    let mut text = Vec::new();
    Node::root(document).write_text(&mut text);
    String::from_utf8(text).unwrap()
}

/// If the layout policy changes, keep these bytes as a test of reading.
#[test]
fn the_format_is_stable() {
    let scalars = "[null,false,true,63,-300,18446744073709551615,1.5,0.1,0.001,1e-9,1e300,{}]";
    let host = host_with(scalars);
    expect![[r#"
        0101000000000a000000d42fd0d1d2bfc1d4fec8ffffffffffffffffc90000c03fcb0a000000cce8
        030000cd01000000ca9c7500883ce4377ed500
    "#]]
    .assert_eq(&hex(stored(&host)));
    assert_eq!(text_of(stored(&host)), scalars);

    let members = join(16, |index| format!(r#""k{index}":{index}"#));
    let floats = ["1e300"; 15].join(",");
    let long = "x".repeat(128);
    let host = &mut host_with(&format!(
        r#"{{{members},"a":[{floats}],"s":"{long}","t":{scalars}}}"#
    ));
    run(host, r#"strappend k s "y""#);
    run(host, "del k t");
    run(host, r#"set k k0 "this-one-moves-its-page""#);
    expect![[r#"
        010157000000160200000093008700ca9c7500883ce4377eca9c7500883ce4377eca9c7500883ce4
        377eca9c7500883ce4377eca9c7500883ce4377eca9c7500883ce4377eca9c7500883ce4377eca9c
        7500883ce4377eca9c7500883ce4377eca9c7500883ce4377eca9c7500883ce4377eca9c7500883c
        e4377eca9c7500883ce4377eca9c7500883ce4377eca9c7500883ce4377e00000000000000000000
        00007878787878787878787878787878787878787878787878787878787878787878787878787878
        78787878787878787878787878787878787878787878787878787878787878787878787878787878
        78787878787878787878787878787878787878787878787878787878787878787878787878787878
        7878787878787878787879000052004600026b3080026b3181026b3282026b3383026b3484026b35
        85026b3686026b3787026b3888026b3989036b31308a036b31318b036b31328c036b31338d036b31
        348e036b31358f00000000000000000000000000550016000161d60a0000000173d3a20000008100
        0000820000000174d42fd0d1d2bfc1d4fec8ffffffffffffffffc90000c03fcb0a000000cce80300
        00cd01000000ca9c7500883ce4377ed500000000000000000000000000013c0030001b0200001000
        00009119645814dc80190d87e99e3080c3147b010000020000000400003000000200020001004000
        0010000000000000000000000000d7d5010000009d005d00026b3017746869732d6f6e652d6d6f76
        65732d6974732d70616765026b3181026b3282026b3383026b3484026b3585026b3686026b378702
        6b3888026b3989036b31308a036b31318b036b31328c036b31338d036b31348e036b31358f000000
        00000000000000000000000000000000000000000000000000000000000000000000000000000000
        000000000000000000000000000000000000000000
    "#]]
    .assert_eq(&hex(stored(host)));

    let members = members.replacen(":0", r#":"this-one-moves-its-page""#, 1);
    assert_eq!(
        text_of(stored(host)),
        format!(r#"{{{members},"a":[{floats}],"s":"{long}y"}}"#)
    );
    assert_ne!(stored(host)[2..6], [0; 4], "the document has garbage");
}

#[test]
fn text_is_normalized() {
    let table = r#"
        { "b":1, "a":2, "\u0062":[3] } => {"b":[3],"a":2}
        [-0, 1E2, 100000000000000000000, 5e-324] => [-0.0,100.0,1e20,5e-324]
        [-1,64,127,128,-128,-129] => [-1,64,127,128,-128,-129]
        [-9223372036854775808,9223372036854775807] => [-9223372036854775808,9223372036854775807]
        "\u00e9\/\u0001\n\"\\\ud83d\ude00" => "é/\u0001\n\"\\😀"
    "#;
    for (input, expected) in cases(table).chain([("\u{feff}1", "1")]) {
        assert_eq!(text_of(&encode(input.as_bytes()).unwrap()), expected);
        fuzz::text(input.as_bytes());
    }

    for input in ["", "01", "1 2", "NaN", "1e999", "{a:1}", r#""\ud800""#] {
        assert!(encode(input.as_bytes()).is_err(), "{input}");
    }
    assert!(encode(b"\"\xff\"").is_err());
}

#[test]
fn documents_are_about_as_large_as_their_text() {
    for text in [
        format!(
            "{{{}}}",
            join(40, |index| format!(
                r#""field{index}":"some value {index}""#
            ))
        ),
        format!(
            "{{{}}}",
            join(100, |index| format!(r#""f{index}":{}"#, index * 7))
        ),
        format!(
            "[{}]",
            join(30, |index| format!(
                r#"{{"id":{index},"price":9.99,"tags":["a"]}}"#
            ))
        ),
        format!("[{}]", join(384, |index| (index as f32).sin().to_string())),
    ] {
        let len = stored(&host_with(&text)).len();
        println!("{len} bytes store {} bytes of text", text.len());
        assert!(len * 100 <= text.len() * 115);
    }
}

#[test]
fn an_edit_logs_little_of_a_large_document() {
    let elements = join(100_000, |index| index.to_string());
    let members = join(100_000, |index| format!(r#""k{index}":{index}"#));
    let host = &mut host_with(&format!(
        r#"{{"a":[{elements}],"o":{{{members}}},"s":"","t":""}}"#
    ));

    for (line, limit) in [
        ("set k o.k5# 70000", 4),
        ("numincrby k a[#] 1", 4),
        ("arrappend k a #", 50),
        ("arrpop k a", 20),
        ("arrpop k a 0", 300),
        ("arrinsert k a 50000 #", 400),
        ("del k a[5#]", 300),
        ("del k o.k5#", 300),
        ("set k o.new# 1", 200),
        (r#"strappend k $['s','t'] "0123456789""#, 200),
    ] {
        host.logged = 0;
        for number in 1000..2000 {
            assert!(!is_error(&run(
                host,
                &line.replace('#', &number.to_string())
            )));
        }
        println!("{line}: {} bytes", host.logged / 1000);
        assert!((1000..=limit * 1000).contains(&host.logged), "{line}");
    }
    fuzz::check_document(stored(host));
}

#[test]
fn compaction_is_amortized() {
    for (document, command) in [("[]", "arrappend"), (r#""""#, "strappend")] {
        let host = &mut host_with(document);
        for _ in 0..10_000 {
            run(host, &format!(r#"{command} k $ "0123456789""#));
        }
        println!("{command}: {} bytes", host.logged / 10_000);
        assert!(host.logged < 300 * 10_000);
        assert!((100_000..200_000).contains(&stored(host).len()));
    }
}
