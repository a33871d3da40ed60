//! Transcripts of each command.

use super::*;

fn check(proto: Proto, document: &str, transcript: &str) -> MemoryHost {
    let mut host = host_with(document);
    host.values.insert(b"string".to_vec(), b"text".to_vec());
    for (line, expected) in cases(transcript) {
        let args: Vec<_> = line.split(' ').collect();
        assert_eq!(call(&mut host, proto, &args), expected, "{line}");
    }
    host
}

#[test]
fn set_and_get() {
    check(
        Proto::Resp2,
        r#"{"a":1,"b":{"a":[]}}"#,
        r#"
        set k $.a 2 nx => nil
        set k $.c 2 XX => nil
        set k $.c 2.0 NX => OK
        set k $.x.y 2 => nil
        set k $.b.a[0] 2 => -ERR array index out of range
        set k $ 1 NX XX => -ERR syntax error
        set k $ 1 EX => -ERR syntax error: unsupported option 'EX'
        set k $ [1,] => -ERR invalid JSON: trailing comma at line 1 column 4
        set new $.a 1 => -ERR new objects must be created at the root
        set string $ 1 => -WRONGTYPE Operation against a key holding the wrong kind of value
        get k indent > NEWLINE | NOESCAPE $.b SPACE _ => "[|>{|>>"a":_[]|>}|]"
        set k $..a "x" => OK
        get k => "{"a":"x","b":{"a":"x"},"c":2.0}"
        get k a .c a => "{"a":"x",".c":2.0}"
        get k $.a .z => "{"$.a":["x"],".z":[]}"
        get k z => -ERR Path '$.z' does not exist
        get new => nil
        mget k new string $..a => ["["x","x"]", nil, nil]
        mget k .z => [nil]
        set k $ [0.1,[0.1,2]] FPHA fp16 => OK
        get k => "[0.1,[0.0999755859375,2]]"
        set k $ [65520.0] FPHA FP16 => -ERR value out of range for FP16; use a wider type
        "#,
    );
}

#[test]
fn mset_is_atomic_and_ordered() {
    check(
        Proto::Resp2,
        r#"{"a":"long enough to be patched"}"#,
        r#"
        mset k $.a 2 new $.a 1 => -ERR new objects must be created at the root
        mset k $.a 2 k $.a.b 1 => -ERR Path '$.a.b' does not exist
        mset k $.b {} new $ [0] k $.b.c 1 new $[0] 5 k $.b.c 2 k a 3 => OK
        mget k new . => ["{"a":3,"b":{"c":2}}", "[5]"]
        "#,
    );
}

#[test]
fn merge() {
    check(
        Proto::Resp2,
        r#"{"a":{"a":{}},"b":1,"c":[1]}"#,
        r#"
        merge k $ {"b":null,"c":{"x":null,"y":[null]},"z":null,"e":1,"d":2} => OK
        get k => "{"a":{"a":{}},"c":{"y":[null]},"e":1,"d":2}"
        merge k $..a {"n":1,"a":{"n":1}} => OK
        merge k $.c null => OK
        merge k $.f 3 => OK
        get k => "{"a":{"a":{"n":1,"a":{"n":1}},"n":1},"e":1,"d":2,"f":3}"
        "#,
    );
}

#[test]
fn arrays() {
    check(
        Proto::Resp2,
        r#"{"a":[1,{"a":[]}],"b":{"a":0}}"#,
        r#"
        arrinsert k $..a 1 9 => -ERR index out of bounds
        arrappend k $..a 3.0 3 => [4, 2, nil]
        arrinsert k ..a -1 9 => 3
        arrlen k ..a => 5
        arrindex k $..a 3 => [4, 2, nil]
        arrindex k a {"a":[3.0,9,3]} => 1
        arrindex k a 3 0 -1 => -1
        arrpop k $..a 1 => ["{"a":[3.0,9,3]}", "9", nil]
        arrtrim k $["a","a"] 1 -2 => [2, 2]
        get k a => "[3.0,9]"
        arrpop k a 99 => "9"
        arrtrim k a 5 9 => 0
        arrpop k a => nil
        arrpop k b => -ERR Path '$.b' does not exist or not an array
        arrpop new => -ERR could not perform this operation on a key that doesn't exist
        "#,
    );
}

#[test]
fn scalars() {
    check(
        Proto::Resp2,
        r#"[2,1.5,"é",true]"#,
        r#"
        numincrby k $[*] 1 => "[3,2.5,null,null]"
        nummultby k [*] 2 => "5.0"
        numpowby k $[0,0] 2 => "[36,36]"
        nummultby k $[1,0] 1e307 => -ERR result is not a number
        numincrby k [0] 9223372036854775807 => "9.223372036854776e18"
        strappend k $[2:] "x" => [3, nil]
        strlen k [2] => 3
        toggle k $[2:] => [nil, 0]
        toggle k [3] => "true"
        "#,
    );
}

#[test]
fn inspection_and_removal() {
    let host = check(
        Proto::Resp2,
        r#"{"a":{"a":1},"b":[1.5,true,null,"s"],"c":7}"#,
        r#"
        type k $.b.* => ["number", "boolean", "null", "string"]
        type k z => nil
        objkeys k => ["a", "b", "c"]
        objlen k $.* => [1, nil, nil]
        objlen k z => nil
        strlen k c => -WRONGTYPE wrong type of path value - expected a string but found integer
        resp k $.* => [[{, "a", 1], [[, "1.5", true, nil, "s"], 7]
        debug memory k $.c => [1]
        debug memory new => 0
        debug what => -ERR unknown subcommand 'what'. Try JSON.DEBUG HELP.
        del k $..a => 1
        del k $.z => 0
        clear k $..* => 2
        clear k $..* => 0
        get k => "{"b":[],"c":0}"
        forget k => 1
        del k => 0
        "#,
    );
    assert_eq!(
        host.events,
        ["json.set k", "json.del k", "json.clear k", "json.del k"]
    );
}

#[test]
fn resp3() {
    check(
        Proto::Resp3,
        "[1,1.5,null]",
        r#"
        numincrby k $.* 1 => [2, ,2.5, nil]
        nummultby k [0] 2 => [4]
        type k $[0] => [["integer"]]
        type k => ["array"]
        type new => [nil]
        resp k => [[, 4, ,2.5, nil]
        "#,
    );
}

#[test]
fn any_arguments_leave_a_valid_document() {
    for name in COMMANDS.iter().map(|command| command.declaration.name) {
        for filler in ["", "0", "-9223372036854775808", "9223372036854775807"] {
            let args = [&name[5..], "k", "$..*", filler, filler, filler, filler];
            for count in 1..=args.len() {
                let mut host = host_with(r#"[[],[1,2],-5,"s"]"#);
                call(&mut host, Proto::Resp3, &args[..count]);
                host.values
                    .values()
                    .for_each(|value| crate::fuzz::check_document(value));
            }
        }
    }
}
