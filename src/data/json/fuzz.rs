//! Entry points for fuzzing. Each accepts any input, and panics if an invariant is broken.

use std::sync::LazyLock;

use pontoon_module::testing::MemoryHost;
use pontoon_resp::{Proto, Value};

use crate::format::{GARBAGE_OFFSET, HEADER_LEN, read_u32};
use crate::{COMMANDS, Node, Path, encode};

/// A document with every kind of value, both inline and in pages.
static DOCUMENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let long = "x".repeat(130);
    let members: Vec<_> = (0..20)
        .map(|index| format!(r#""key{index}":[{index}]"#))
        .collect();
    let members = members.join(",");
    let elements = [r#""an element that helps to fill a page""#; 10].join(",");
    let text = format!(
        r#"{{"a":{{"a":[1,2.5,[true,null],{{"a":"b"}}],"b":-300}},"b":[{elements}],
            "c":{{{members}}},"s":"{long}","t":false}}"#
    );
    encode(text.as_bytes()).expect("the document is valid")
});

/// Parses the input as JSON, checks its round trip, and writes it into a document.
pub fn text(input: &[u8]) {
    let Ok(document) = encode(input) else { return };
    check_document(&document);

    for command in [
        "json.set",
        "json.merge",
        "json.arrappend",
        "json.numincrby",
        "json.strappend",
    ] {
        run(&[command.as_bytes(), b"key", b"$.a..*", input]);
    }
    run(&[b"json.merge", b"key", b"$", input]);
}

/// Parses the input as a path, and runs reading and writing commands with it.
pub fn path(input: &[u8]) {
    let Ok(path) = Path::parse(input) else { return };
    let Ok(nodes) = path.select(Node::root(&DOCUMENT)) else {
        return;
    };
    assert!(nodes.len() <= 1 || !path.is_singular());

    let mut lines: &[&str] = &[
        "json.get",
        "json.resp",
        "json.objkeys",
        "json.arrindex 1",
        "json.set [7]",
        r#"json.merge {"a":{"n":1},"b":null,"n":2}"#,
        "json.del",
        "json.clear",
        "json.toggle",
        "json.numincrby 1000",
        r#"json.strappend "more""#,
        "json.arrinsert 1 {}",
        "json.arrpop 0",
        "json.arrtrim 1 -2",
    ];
    // Each command compiles a regular expression again, and the caller limits the total that one
    // input allocates. Such an input therefore selects one command.
    if memchr::memmem::find(input, b"=~").is_some() {
        lines = &lines[input.len() % lines.len()..][..1];
    }

    for line in lines {
        let mut args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        args.splice(1..1, [b"key", input]);
        run(&args);
    }
}

fn run(args: &[&[u8]]) {
    let mut host = MemoryHost::default();
    host.values.insert(b"key".to_vec(), DOCUMENT.clone());

    if let Value::Error(_) = host.call(COMMANDS, Proto::Resp2, args) {
        assert_eq!(host.logged, 0, "a failing command changes nothing");
    } else if host.logged > 0 {
        check_document(&host.values[b"key".as_slice()]);
    }
}

/// Checks that every byte is in use or counted as garbage, and that the text round-trips.
pub(crate) fn check_document(document: &[u8]) {
    let root = Node::root(document);
    let used = HEADER_LEN + root.cell().len() + root.footprint();
    assert_eq!(used + read_u32(document, GARBAGE_OFFSET), document.len());

    let mut text = Vec::new();
    root.write_text(&mut text);
    let mut again = Vec::new();
    Node::root(&encode(&text).expect("the text is valid")).write_text(&mut again);
    assert_eq!(text, again);
}
