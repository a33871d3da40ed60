//! Tests of which parts of a forwarded session survive the loss of its primary.

use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncWriteExt;

use pontoon_resp::{Proto, put_request};

use super::frames::{Frame, Frames};
use super::proxy::Pipe;
use super::retry::BlockedRead;
use super::{After, Framed, Preamble};
use crate::Session;
use crate::clients::Clients;

fn session() -> Session {
    let client = Clients::new(1).add("a:1".into(), "b:2".into(), -1, 10);
    let mut session = Session::new(client.unwrap());
    session.authenticated = true;
    session
}

fn way(sent: &[u8]) -> Pipe {
    let mut way = Pipe::new(Preamble {
        authenticated: true,
        ..Preamble::default()
    });
    way.taken = true;
    way.send(sent);
    way
}

/// The input that comes back; `None`: the connection is closed.
fn back(way: Pipe, handed_back: bool) -> Option<BytesMut> {
    match way.end(handed_back.then(Bytes::new)) {
        After::Over => None,
        After::Back(returned) => Some(returned.input),
    }
}

/// A session whose last request is blocked at the primary.
fn blocked(requests: &str) -> Pipe {
    let mut way = way(requests.as_bytes());
    way.answered(requests.len() as u64, true).unwrap();
    assert!(!way.settled());
    way
}

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const INCR: &[u8] = b"*2\r\n$4\r\nINCR\r\n$1\r\nk\r\n";

#[test]
fn a_write_that_may_have_run_is_not_sent_again() {
    let mut answered = way(INCR);
    answered.answered(INCR.len() as u64, false).unwrap();
    assert!(answered.settled());
    assert_eq!(back(answered, false).expect("nothing is owed"), "");

    assert_eq!(back(way(INCR), false), None, "it may have run");
    assert_eq!(back(way(INCR), true).expect("it has not run"), INCR);

    let mut half = way(INCR);
    half.answered(INCR.len() as u64, false).unwrap();
    half.send(&INCR[..9]);
    assert!(!half.settled());
    assert_eq!(back(half, false).expect("half a request"), &INCR[..9]);

    let mut half_sent = way(INCR);
    half_sent.answered(INCR.len() as u64, false).unwrap();
    half_sent.open = true;
    assert_eq!(back(half_sent, true), None, "a reply may be half sent");
}

#[test]
fn only_reads_are_run_again() {
    for reads in [
        "GET k\r\n",
        "\r\nSELECT 1\r\nping\r\nHGETALL h\r\nINCR k",
        "WATCH k\r\nMULTI\r\nGET k\r\nEXEC\r\n",
        "EVALSHA_RO abc 0\r\nCONFIG GET timeout\r\nPUBSUB NUMPAT\r\n",
        "XREAD BLOCK 0 STREAMS s 1-1\r\n",
    ] {
        assert_eq!(back(way(reads.as_bytes()), false).expect(reads), reads);
    }
    for others in [
        "GET k\r\nINCR k\r\nGET k\r\n",
        "MULTI\r\nINCR k\r\nEXEC\r\n",
        "GETDEL k\r\n",
        "EVAL script 0\r\n",
        "PUBLISH c m\r\n",
        "CONFIG SET timeout 1\r\n",
        "CLIENT KILL ID 1\r\n",
        "XREAD BLOCK 0 STREAMS s $\r\n",
        "NEWCOMMAND k\r\n",
        "QUIT\r\n",
        "*1\r\n+PING\r\n",
    ] {
        assert_eq!(back(way(others.as_bytes()), false), None, "{others}");
    }

    let mut half_answered = way(PING);
    half_answered.open = true;
    assert_eq!(back(half_answered, false), None);

    let mut in_multi = Pipe::new(Preamble {
        multi: true,
        ..Preamble::default()
    });
    in_multi.send(b"EXEC\r\n");
    assert_eq!(back(in_multi, false), None, "its queue may hold writes");
}

#[test]
fn a_blocked_pop_continues_only_if_its_primary_hands_it_back() {
    assert_eq!(back(blocked("BLPOP k 0\r\n"), false), None);
    let after_read = blocked("XREAD STREAMS s 0\r\nBLPOP k 0\r\n");
    assert_eq!(back(after_read, false), None);

    let mut waits_on = blocked("BLPOP k 9\r\n");
    waits_on.send(&PING[..3]);
    let After::Back(returned) = waits_on.end(Some(Bytes::from_static(b"BLPOP k 8\r\n"))) else {
        panic!("the connection is closed");
    };
    assert_eq!(&returned.input[..], b"BLPOP k 8\r\n*1\r");
}

#[test]
fn a_blocked_xread_is_run_again_for_the_rest_of_its_timeout() {
    let left = |timeout: u64| {
        let request = format!("INCR k\r\nXREAD COUNT 9 block {timeout} STREAMS block 7\r\n");
        let read = BlockedRead::last_of(request.as_bytes()).expect("a read");
        let again = read.request(Instant::now() + Duration::from_secs(100));
        let text = String::from_utf8(again).unwrap();
        let words: Vec<&str> = text.lines().skip(2).step_by(2).collect();
        let [
            "XREAD",
            "COUNT",
            "9",
            "block",
            left,
            "STREAMS",
            "block",
            "7",
        ] = words[..]
        else {
            panic!("{words:?}");
        };
        left.parse::<u64>().unwrap()
    };
    assert!((350_000..=400_000).contains(&left(500_000)));
    assert_eq!((left(1_500), left(0)), (1, 0));

    let mut way = blocked("XREAD BLOCK 0 STREAMS s 7\r\n");
    way.send(PING);
    let mut expected = Vec::new();
    put_request(&mut expected, &["XREAD", "BLOCK", "0", "STREAMS", "s", "7"]);
    expected.extend_from_slice(PING);
    assert_eq!(back(way, false).expect("reads"), expected);
    assert_eq!(back(blocked("XREAD BLOCK 0 STREAMS s $\r\n"), false), None);
    let mut before_write = blocked("XREAD BLOCK 0 STREAMS s 7\r\n");
    before_write.send(INCR);
    assert_eq!(back(before_write, false), None);
}

#[test]
fn what_is_too_long_to_keep_ends_with_the_primary_and_not_later() {
    let long = vec![b'x'; crate::limits::RELAY_TAIL_MAX + 1];
    assert_eq!(back(way(&long), true), None);
    let mut later = way(&long);
    later.answered(long.len() as u64, false).unwrap();
    assert_eq!(back(later, false), Some(BytesMut::new()));
    assert!(way(PING).answered(PING.len() as u64 + 1, false).is_err());
}

#[tokio::test]
async fn notes_stand_between_the_replies() {
    let (near, far) = tokio::io::duplex(1 << 20);
    let (mut stream, mut teller) = Framed::new(Box::new(near), true);
    let mut frames = Frames::new(far);
    let mut session = session();
    assert!(teller.tell((0, false), &session, Proto::Resp2, false));
    assert!(!teller.tell((0, false), &session, Proto::Resp2, false));
    stream.write_all(b"+OK\r\n").await.unwrap();
    assert!(teller.tell((31, false), &session, Proto::Resp2, true));
    session.db = 3;
    session
        .names(crate::pubsub::Kind::Channel)
        .insert("c".into());
    assert!(teller.tell((40, true), &session, Proto::Resp3, true));
    teller.back(PING);
    stream.flush().await.unwrap();
    drop(stream);
    let mut seen = Vec::new();
    while let Some(frame) = frames.next().await.unwrap() {
        seen.push(frame);
    }
    let [
        Frame::Session(first),
        Frame::Data(data),
        Frame::Answered(31, false),
        Frame::Session(last),
        Frame::Back(waits),
    ] = &seen[..]
    else {
        panic!("{seen:?}");
    };
    assert_eq!((first.consumed, first.session.db), (0, 0));
    assert_eq!((&data[..], &waits[..]), (&b"+OK\r\n"[..], PING));
    assert_eq!((last.consumed, last.blocked, last.stays), (40, true, false));
    assert_eq!((last.session.db, last.session.resp3), (3, true));
    assert_eq!(last.session.names[0], ["c"]);
}

#[tokio::test]
async fn a_node_of_the_version_before_sends_replies_as_they_are() {
    let (mut near, far) = tokio::io::duplex(64);
    near.write_all(b"+PONG\r\n").await.unwrap();
    drop(near);
    let mut frames = Frames::new(far);
    let Some(Frame::Data(data)) = frames.next().await.unwrap() else {
        panic!("no data");
    };
    assert_eq!(&data[..], b"+PONG\r\n");
    assert_eq!(frames.next().await.unwrap(), None);
    let before = br#"{"id":1,"addr":"a:1","laddr":"","authenticated":true,"user":[],"db":2,"resp3":false,"readonly":false,
        "name":"","lib_name":"","lib_ver":"","no_touch":false,"watching":false,"multi":false,"tracking":null}"#;
    let told: Preamble = serde_json::from_slice(before).unwrap();
    assert!(!told.framed && told.db == 2);
}

#[tokio::test]
async fn a_frame_that_no_primary_sends_is_an_error() {
    for bytes in [&b"\0\xff\0\0\0"[..], b"\x02\0\0\0\x01x", b"\x01\0\0\0\0"] {
        let (mut near, far) = tokio::io::duplex(64);
        near.write_all(bytes).await.unwrap();
        assert!(Frames::new(far).next().await.is_err(), "{bytes:?}");
    }
}
