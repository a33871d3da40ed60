//! Tests of the parser: accepted requests, errors, and independence of how the input is split.

use proptest::prelude::*;

use super::*;

/// Feeds `input` to a parser in chunks of `piece` bytes. Returns the non-empty requests, and the
/// error that stopped it, if any.
fn parse_pieces(
    input: &[u8],
    piece: usize,
    authenticated: bool,
) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let mut parser = Parser::new();
    let mut from = 0;
    let mut to = 0;
    let mut requests = Vec::new();

    for bytes in input.chunks(piece.max(1)) {
        to += bytes.len();
        loop {
            let buffer = &input[from..to];
            match parser.next(buffer, authenticated) {
                Ok(None) => break,
                Ok(Some(request)) => {
                    from += request.consumed;
                    if !request.args.is_empty() {
                        let words = request.words(buffer);
                        requests.push(words.iter().map(|word| word.to_vec()).collect());
                    }
                }
                Err(error) => return (requests, Some(error)),
            }
        }
    }
    (requests, None)
}

fn words(request: &[&str]) -> Vec<Vec<u8>> {
    request
        .iter()
        .map(|word| word.as_bytes().to_vec())
        .collect()
}

/// Asserts that `input` gives the expected requests for every chunk size.
fn check(input: &[u8], expected: &[&[&str]]) {
    let expected: Vec<_> = expected.iter().map(|request| words(request)).collect();
    for piece in 1..=input.len() {
        assert_eq!(
            parse_pieces(input, piece, true),
            (expected.clone(), None),
            "in pieces of {piece}"
        );
    }
}

fn check_error(input: &[u8], authenticated: bool, message: &str) {
    for piece in [1, 2, 3, 7, 1000, input.len()] {
        let (_, error) = parse_pieces(input, piece, authenticated);
        let found = error.map(|e| String::from_utf8_lossy(&e.message()).into_owned());
        assert_eq!(
            found.as_deref(),
            Some(format!("ERR Protocol error: {message}").as_str()),
            "in pieces of {piece}"
        );
    }
}

#[test]
fn arrays_of_bulk_strings() {
    check(b"*1\r\n$4\r\nPING\r\n", &[&["PING"]]);
    check(
        b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n*1\r\n$4\r\nPING\r\n",
        &[&["GET", ""], &["PING"]],
    );
    check(
        b"*2\r\n$4\r\nECHO\r\n$6\r\n*1\r\n$4\r\n",
        &[&["ECHO", "*1\r\n$4"]],
    );
    check(b"*0\r\n*-1\r\n*-5\r\n*1\r\n$1\r\na\r\n", &[&["a"]]);
    // As in Redis, the byte after CR and the two bytes after a bulk string are not checked.
    check(b"*1\rx$1\rxaxx", &[&["a"]]);
}

#[test]
fn inline_commands() {
    check(b"PING\r\n", &[&["PING"]]);
    check(
        b"\r\n\n  \r\nSET k  v \nGET k\r\n",
        &[&["SET", "k", "v"], &["GET", "k"]],
    );

    check(b"SET \"a b\" 'c d'\r\n", &[&["SET", "a b", "c d"]]);
    check(br#"SET "\n\r\t\b\a\x41\xzz\q\"" 'it\'s \n'"#.iter().chain(b"\n").copied().collect::<Vec<_>>().as_slice(), &[&[
        "SET",
        "\n\r\t\u{8}\u{7}Axzzq\"",
        r"it's \n",
    ]]);
    check(b"a\"b\"\r\n", &[&["ab"]]);
    check(b"''\r\n", &[&[""]]);

    check(
        b"PING\r\n*1\r\n$4\r\nECHO\r\nQUIT\r\n",
        &[&["PING"], &["ECHO"], &["QUIT"]],
    );
}

#[test]
fn inline_errors() {
    check_error(b"SET \"a\r\n", true, "unbalanced quotes in request");
    check_error(b"SET 'a\r\n", true, "unbalanced quotes in request");
    check_error(b"SET \"a\"b\r\n", true, "unbalanced quotes in request");
    check_error(b"\"\\\r\n", true, "unbalanced quotes in request");
    check_error(&[b'a'; LINE_LEN_MAX + 1], true, "too big inline request");
    // A NUL hides later line endings. Redis's test suite expects exactly this error.
    check_error(&b"\0payload\n".repeat(9000), true, "too big inline request");
}

#[test]
fn array_errors() {
    check_error(b"*x\r\n", true, "invalid multibulk length");
    check_error(b"*\r\n", true, "invalid multibulk length");
    check_error(b"*01\r\n", true, "invalid multibulk length");
    check_error(b"*3000000000\r\n", true, "invalid multibulk length");
    check_error(b"*1048577\r\n", true, "invalid multibulk length");

    check_error(b"*1\r\nPING\r\n", true, "expected '$', got 'P'");
    check_error(b"*1\r\n$x\r\n", true, "invalid bulk length");
    check_error(b"*1\r\n$-1\r\n", true, "invalid bulk length");
    check_error(b"*1\r\n$536870913\r\n", true, "invalid bulk length");

    check_error(
        &[b"*", &[b'1'; LINE_LEN_MAX][..]].concat(),
        true,
        "too big mbulk count string",
    );
    check_error(
        &[b"*1\r\n$", &[b'1'; LINE_LEN_MAX][..]].concat(),
        true,
        "too big bulk count string",
    );

    assert_eq!(
        ProtocolError::ExpectedBulk(0xff).message(),
        b"ERR Protocol error: expected '$', got '\xff'"
    );
}

#[test]
fn unauthenticated_clients_have_lower_limits() {
    check_error(b"*11\r\n", false, "unauthenticated multibulk length");
    check_error(b"*1\r\n$16385\r\n", false, "unauthenticated bulk length");
    let input = [b"*10\r\n".to_vec(), b"$1\r\na\r\n".repeat(10)].concat();
    assert_eq!(parse_pieces(&input, 3, false).0.len(), 1);
    assert_eq!(parse_pieces(b"*11\r\n", 3, true).1, None);
}

#[test]
fn declared_sizes_allocate_nothing() {
    let mut parser = Parser::new();
    assert_eq!(
        parser.next(b"*1048576\r\n$536870912\r\nabc", true),
        Ok(None)
    );
    assert_eq!(parser.spans.capacity(), 0);
}

#[test]
fn a_request_beyond_the_bound_is_refused_when_declared() {
    let mut parser = Parser {
        at: REQUEST_LEN_MAX - 10,
        missing: Some(1),
        ..Parser::default()
    };
    let mut buffer = vec![0; REQUEST_LEN_MAX - 10];
    buffer[0] = b'*';
    buffer.extend_from_slice(b"$11\r\n");
    assert_eq!(
        parser.next(&buffer, true),
        Err(ProtocolError::RequestTooBig)
    );
}

#[test]
fn large_requests_leave_no_memory_behind() {
    let input = [b"*100000\r\n".to_vec(), b"$1\r\na\r\n".repeat(100_000)].concat();
    let mut parser = Parser::new();
    assert_eq!(
        parser.next(&input, true).unwrap().unwrap().args.len(),
        100_000
    );
    assert_eq!(
        parser.next(b"PING\r\n", true).unwrap().unwrap().args.len(),
        1
    );
    assert!(parser.spans.capacity() <= 2 * RETAINED_CAPACITY);
}

#[test]
fn empty_requests_are_returned_so_that_their_bytes_are_consumed() {
    let mut parser = Parser::new();
    let request = parser.next(b"\r\nPING\r\n", true).unwrap().unwrap();
    assert_eq!((request.consumed, request.args.len()), (2, 0));
    assert_eq!(parser.next(b"*0\r\n", true).unwrap().unwrap().consumed, 4);
}

/// Random input built mostly from protocol fragments, so that it reaches every parser state.
fn near_protocol() -> impl Strategy<Value = Vec<u8>> {
    let piece = prop_oneof![
        4 => proptest::sample::select(vec![
            "\r\n", "*1\r\n", "*2\r\n", "*0\r\n", "*-1\r\n", "$0\r\n", "$1\r\n", "$3\r\n", "$-1\r\n", "abc", "a", "GET k\r\n",
            "\"", "'", "\\x4", " ", "\n", "\r", "*", "$", "12",
        ]).prop_map(|text| text.as_bytes().to_vec()),
        1 => proptest::collection::vec(any::<u8>(), 0..4),
    ];
    proptest::collection::vec(piece, 0..24).prop_map(|pieces| pieces.concat())
}

proptest! {
    #[test]
    fn the_chunk_size_does_not_affect_the_result(input in near_protocol(), authenticated: bool) {
        let whole = parse_pieces(&input, usize::MAX, authenticated);
        for piece in 1..=input.len().min(9) {
            prop_assert_eq!(&parse_pieces(&input, piece, authenticated), &whole, "in pieces of {}", piece);
        }
    }

    #[test]
    fn requests_round_trip(requests in proptest::collection::vec(
        proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 1..6), 0..6,
    ), piece in 1usize..64) {
        let mut input = Vec::new();
        for request in &requests {
            input.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
            for arg in request {
                input.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
                input.extend_from_slice(arg);
                input.extend_from_slice(b"\r\n");
            }
        }
        prop_assert_eq!(parse_pieces(&input, piece, true), (requests, None));
    }
}

#[test]
fn the_fast_path_agrees_with_the_general_one() {
    let compare = |input: &[u8], limits: [usize; 3]| {
        let [mut fast, mut general] = [(); 2].map(|()| Parser {
            args_max: limits[0],
            bulk_len_max: limits[1],
            request_len_max: limits[2],
            ..Parser::default()
        });
        assert_eq!(fast.next(input, true), general.parse_array(input, true));
    };

    for len in [0, 1, 9, 10, 100, 9999, 10_000] {
        let request = format!("*2\r\n$1\r\na\r\n${len}\r\n{}\r\n", "1".repeat(len)).into_bytes();
        let is_fast = Parser::new().parse_complete_array(&request).is_some();
        assert_eq!(is_fast, (1..=9999).contains(&len));

        for less in 0..4 {
            compare(&request, [3 - less, len, usize::MAX]);
            compare(&request, [2, len.saturating_sub(less), usize::MAX]);
            compare(&request, [2, len, request.len() - less]);
            compare(&request[..request.len() - less], [20_000; 3]);
        }

        for at in 1..request.len().min(24) {
            for byte in *b"019-+$*\r\n " {
                let mut changed = request.clone();
                changed[at] = byte;
                compare(&changed, [20_000; 3]);
            }
        }
    }
}

#[test]
fn the_key_of_a_request_is_found_without_parsing_it() {
    let request = b"*3\r\n$3\r\nSET\r\n$4\r\nuser\r\n$1\r\nv\r\n";
    assert_eq!(peek_key(request), Some(&b"user"[..]));
    for len in 0..21 {
        assert_eq!(peek_key(&request[..len]), None);
    }
    assert_eq!(peek_key(b"*1\r\n$4\r\nPING\r\n$1\r\nv\r\n"), None);
    assert_eq!(peek_key(b"GET user\r\n"), None);
}
