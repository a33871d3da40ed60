//! Tests of response bodies. Each one passes its replies in parts of every length.

use super::Format::{Base64, Resp2, Text};
use super::*;
use crate::fuzz::{encode, refuse};

const TWO: &str = r#"[["a"],["b"]]"#;

/// Checks the response to a request, and returns the encoder.
fn check(path: &str, body: &str, format: Format, replies: &[u8], expected: &str) -> Encoder {
    let request = crate::parse(path, "", body.as_bytes(), refuse, &mut Vec::new()).unwrap();
    let mut input = replies.to_vec();
    if request.kind != Kind::Events {
        input.extend_from_slice(b"+of the next request\r\n");
    }

    let mut last = None;
    for part_len in (1..=input.len()).rev() {
        let mut encoder = Encoder::new(request.clone(), format);
        let (out, used) = encode(&mut encoder, &input, part_len).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), expected, "{part_len}");
        assert_eq!(used, replies.len());
        assert!(encoder.is_between_replies());
        last = Some(encoder);
    }
    last.unwrap()
}

fn check_result(format: Format, reply: &[u8], result: &str) {
    let encoder = check(
        "/a",
        "",
        format,
        reply,
        &format!(r#"{{"result":{result}}}"#),
    );
    assert!(encoder.is_done() && encoder.error().is_none());
}

#[test]
fn each_type_of_reply_becomes_json() {
    check_result(Text, b":-9223372036854775808\r\n", "-9223372036854775808");
    check_result(Text, b"$-1\r\n", "null");
    check_result(Text, b"+OKAY\r\n", r#""OKAY""#);
    check_result(Text, b"$5\r\n\"\\\r\n\x1f\r\n", r#""\"\\\r\n\u001f""#);
    check_result(
        Text,
        b"$6\r\n\xff\xe2\x82\xac\xe2\x82\r\n",
        "\"\u{fffd}€\u{fffd}\"",
    );

    let nested = b"*4\r\n*0\r\n*-1\r\n-ERR a\r\n*1\r\n$0\r\n\r\n";
    check_result(Text, nested, r#"[[],null,"ERR a",[""]]"#);
}

#[test]
fn base64_leaves_out_only_an_error_or_the_status_ok() {
    check_result(Base64, b"+OK\r\n", r#""OK""#);
    check_result(Base64, b"$2\r\nOK\r\n", r#""T0s=""#);
    check_result(Base64, b"*2\r\n+OK\r\n+PONG\r\n", r#"["T0s=","UE9ORw=="]"#);

    let encoder = check("/a", "", Base64, b"-ERR a\r\n", r#"{"error":"ERR a"}"#);
    assert_eq!(encoder.error(), Some("ERR a"));
}

#[test]
fn a_pipeline_has_each_error_in_its_place() {
    let body = r#"[["select"],["a"],["b"],["select"]]"#;
    let replies = b"-ERR a\r\n*1\r\n$1\r\nb\r\n";
    let json = r#"[{"error":"ERR no"},{"error":"ERR a"},{"result":["b"]},{"error":"ERR no"}]"#;
    assert_eq!(check("/pipeline", body, Text, replies, json).error(), None);

    let raw = "-ERR no\r\n-ERR a\r\n*1\r\n$1\r\nb\r\n-ERR no\r\n";
    check("/pipeline", body, Resp2, replies, raw);
    check("/pipeline", "[]", Text, b"", "[]");
}

#[test]
fn an_abandoned_response_is_whole_json_that_ends_with_the_error() {
    let abandoned = |path, body: &str, replies: &[u8]| {
        let request = crate::parse(path, "", body.as_bytes(), refuse, &mut Vec::new());
        let mut encoder = Encoder::new(request.unwrap(), Base64);
        let mut out = Vec::new();
        encoder.push(replies, &mut out).unwrap();
        assert!(encoder.abandon("ERR a", &mut out) && encoder.is_done());
        serde_json::from_slice::<serde_json::Value>(&out).unwrap()
    };

    let reply = b"*2\r\n*1\r\n$5\r\nvalue\r\n:2\r\n";
    let replies = [&b":1\r\n"[..], reply].concat();
    for len in 4..replies.len() {
        let list = abandoned("/pipeline", TWO, &replies[..len]);
        assert_eq!(list[0]["result"], 1);
        assert!(list[1]["error"] == "ERR a" && list[1]["result"].is_null());
    }
    for len in 4..reply.len() {
        let single = abandoned("/a", "", &reply[..len]);
        assert!(single["error"] == "ERR a" && single["result"].is_null());
    }
}

#[test]
fn a_transaction_has_the_results_of_exec() {
    let replies = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n-ERR a\r\n+OK\r\n";
    for format in [Text, Base64, Resp2] {
        let json = r#"[{"error":"ERR a"},{"result":"OK"}]"#;
        assert_eq!(
            check("/multi-exec", TWO, format, replies, json).error(),
            None
        );
    }
    check("/multi-exec", "[]", Text, b"+OK\r\n*0\r\n", "[]");
}

#[test]
fn a_discarded_transaction_has_its_first_error() {
    for replies in [
        "+OK\r\n-ERR a\r\n-ERR b\r\n-EXECABORT\r\n",
        "+OK\r\n+QUEUED\r\n+QUEUED\r\n-ERR a\r\n",
        "-ERR a\r\n*1\r\n$1\r\nb\r\n:1\r\n-ERR EXEC without MULTI\r\n",
    ] {
        let encoder = check(
            "/multi-exec",
            TWO,
            Base64,
            replies.as_bytes(),
            r#"{"error":"ERR a"}"#,
        );
        assert_eq!(encoder.error(), Some("ERR a"));
    }
}

#[test]
fn each_event_is_one_line() {
    let replies = b"*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n\
                    *3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$10\r\n\"\r\ndata: x\r\n";
    let events = "data: subscribe,c,1\n\ndata: message,c,\"\\r\\ndata: x\n\n";
    let encoder = check("/subscribe/c", "", Base64, replies, events);
    assert_eq!(encoder.content_type(), "text/event-stream");
    assert!(!encoder.is_done());
}

#[test]
fn an_error_refuses_or_ends_an_event_stream() {
    let refused = check(
        "/monitor",
        "",
        Text,
        b"-NOPERM\r\n",
        r#"{"error":"NOPERM"}"#,
    );
    assert_eq!(refused.content_type(), "application/json");
    assert!(refused.is_done());

    let events = "data: \"OK\"\n\ndata: error,,ERR a\n\n";
    let ended = check("/monitor", "", Text, b"+OK\r\n-ERR a\r\n", events);
    assert!(ended.is_done() && ended.error().is_none());
}

#[test]
fn headers_select_the_format() {
    for (encoding, format, expected) in [
        ("", "", Ok(Text)),
        ("Base64", "json", Ok(Base64)),
        ("", "RESP2", Ok(Resp2)),
        ("hex", "", Err(Error::UnknownEncoding)),
        ("", "resp3", Err(Error::UnknownFormat)),
        ("base64", "resp2", Err(Error::EncodedResp)),
    ] {
        let found = Format::from_headers(Some(encoding.as_bytes()), Some(format.as_bytes()));
        assert_eq!(found, expected);
    }
}
