//! The entry point for fuzzing. It accepts any input, and panics if an invariant is broken.

use jiter::Jiter;

use pontoon_resp::{Parser, put_request};

use crate::{EXPANSION_MAX, Encoder, Error, Format, Request};

pub(crate) const REFUSAL: &str = "ERR no";

/// Translates a request and its replies. The input has a line with the URL, a line with the body,
/// and then the replies.
pub fn exchange(data: &[u8]) {
    let mut lines = data.splitn(3, |&byte| byte == b'\n');
    let url = String::from_utf8_lossy(lines.next().unwrap_or_default());
    let (path, query) = url.split_once('?').unwrap_or((&*url, ""));
    let body = lines.next().unwrap_or_default();
    let replies = lines.next().unwrap_or_default();
    let _ = crate::token(Some(body), query);
    let _ = crate::is_http(data);

    let mut out = Vec::new();
    let request = match crate::parse(path, query, body, refuse, &mut out) {
        Ok(request) => request,
        Err(error) => {
            assert!(out.is_empty(), "an invalid request runs nothing");
            return check_json(&crate::error_body(&error.to_string()));
        }
    };
    assert!(out.len() <= EXPANSION_MAX * body.len() + 7 * url.len() + 64);

    let commands = commands_in(&out);
    assert_eq!(commands.len(), request.commands);
    let mut encoded = Vec::new();
    for words in &commands {
        let first_argument = words.get(1).map(Vec::as_slice).unwrap_or_default();
        assert_eq!(refuse(&words[0], first_argument), None);
        put_request(&mut encoded, words);
    }
    assert_eq!(encoded, out);

    for format in [Format::Text, Format::Base64, Format::Resp2] {
        check_response(&request, format, replies);
        // Requests are also valid replies, which random edits seldom produce.
        check_response(&request, format, &out);
    }
}

fn check_response(request: &Request, format: Format, replies: &[u8]) {
    let mut encoder = Encoder::new(request.clone(), format);
    let whole = encode(&mut encoder, replies, replies.len());
    let bytewise = encode(&mut Encoder::new(request.clone(), format), replies, 1);
    assert_eq!(whole, bytewise, "the same body however the replies are cut");

    let Ok((body, _)) = whole else { return };
    match encoder.content_type() {
        "application/json" if encoder.is_done() => check_json(&body),
        "text/event-stream" => {
            for event in String::from_utf8_lossy(&body).split_terminator("\n\n") {
                assert!(event.starts_with("data: ") && !event.contains(['\r', '\n']));
            }
        }
        _ => {}
    }
}

fn check_json(body: &[u8]) {
    let text = str::from_utf8(body).expect("JSON is UTF-8");

    // The parser refuses arrays that are nested 200 levels deep.
    if text.matches('[').count() < 190 {
        let mut json = Jiter::new(body);
        assert_eq!(
            json.next_skip().and_then(|()| json.finish()),
            Ok(()),
            "{text}"
        );
    }
}

pub(crate) fn refuse(name: &[u8], first_argument: &[u8]) -> Option<&'static str> {
    matches!(
        (name, first_argument),
        (b"select", _) | (b"client", b"reply")
    )
    .then_some(REFUSAL)
}

/// Parses RESP requests as the server does.
pub(crate) fn commands_in(mut requests: &[u8]) -> Vec<Vec<Vec<u8>>> {
    let mut parser = Parser::new();
    let mut commands = Vec::new();
    while let Some(request) = parser.next(requests, true).expect("the requests are valid") {
        let words = request
            .args
            .iter()
            .map(|span| requests[span.range()].to_vec());
        commands.push(words.collect());
        requests = &requests[request.consumed..];
    }

    assert!(requests.is_empty(), "the last request is complete");
    commands
}

/// Passes `replies` in parts. Returns the body, and the number of bytes that were used.
pub(crate) fn encode(
    encoder: &mut Encoder,
    replies: &[u8],
    part_len: usize,
) -> Result<(Vec<u8>, usize), Error> {
    let mut body = Vec::new();
    let mut used = 0;
    let mut end = 0;
    loop {
        end = replies.len().min(end + part_len);
        used += encoder.push(&replies[used..end], &mut body)?;
        assert!(encoder.is_done() || end - used < 32, "the encoder keeps up");
        if end == replies.len() {
            return Ok((body, used));
        }
    }
}
