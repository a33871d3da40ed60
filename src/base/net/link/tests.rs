//! Tests of links over in-memory connections.

use std::io::ErrorKind;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::frame::{self, Frame, PAYLOAD_LEN_MAX};
use super::*;
use crate::limits::LINK_WINDOW_LEN;
use crate::socket::{Account, Registration};

/// The accepting end of a link.
struct Acceptor {
    channels: mpsc::UnboundedReceiver<Channel>,
    task: JoinHandle<io::Result<()>>,
}

fn accept(stream: DuplexStream) -> Acceptor {
    let (sender, channels) = mpsc::unbounded_channel();
    let serving = serve(Box::new(stream), move |channel| drop(sender.send(channel)));
    let task = tokio::spawn(serving);
    Acceptor { channels, task }
}

/// Returns a link and the other end of its connection, whose small buffer splits the frames.
fn dial() -> (Link, DuplexStream) {
    let (near, far) = tokio::io::duplex(1000);
    let (link, driver) = Link::new(Box::new(near));
    tokio::spawn(driver);
    (link, far)
}

fn connect() -> (Link, Acceptor) {
    let (link, far) = dial();
    (link, accept(far))
}

async fn open(link: &Link, acceptor: &mut Acceptor) -> (Channel, Channel) {
    let near = link.open().await.unwrap();
    (near, acceptor.channels.recv().await.unwrap())
}

async fn read_all(channel: &mut (impl AsyncReadExt + Unpin)) -> Result<Vec<u8>, ErrorKind> {
    let mut bytes = Vec::new();
    let result = channel.read_to_end(&mut bytes).await;
    result.map(|_| bytes).map_err(|error| error.kind())
}

#[tokio::test]
async fn many_channels_carry_their_own_bytes_in_both_directions() {
    let (link, mut acceptor) = connect();
    let mut echoes = Vec::new();
    for number in 0..300 {
        let (near, far) = open(&link, &mut acceptor).await;
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(far);
            tokio::io::copy(&mut from, &mut to).await
        });

        echoes.push(tokio::spawn(async move {
            let len = if number % 100 == 0 {
                3 * LINK_WINDOW_LEN
            } else {
                number * 20
            };
            let sent: Vec<u8> = (0..len).map(|at| (at % 251 + number) as u8).collect();
            let (mut from, mut to) = tokio::io::split(near);
            let send = async {
                to.write_all(&sent).await.unwrap();
                to.shutdown().await.unwrap();
            };
            tokio::join!(send, read_all(&mut from)).1 == Ok(sent)
        }));
    }

    for is_equal in join_all(echoes).await {
        assert!(is_equal.unwrap());
    }
}

#[tokio::test]
async fn a_channel_that_is_not_read_holds_one_window_and_delays_no_other() {
    let (link, mut acceptor) = connect();
    let (mut stalled, mut unread) = open(&link, &mut acceptor).await;
    let registration = Registration::open();
    let charge = async {
        unread.charge_to_current_task();
        Account::current().unwrap()
    };
    let account = registration.scope(charge).await;
    stalled.write_all(&[7; LINK_WINDOW_LEN]).await.unwrap();

    let (mut near, mut far) = open(&link, &mut acceptor).await;
    near.write_u8(1).await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 1);
    assert!(stalled.write_u8(7).now_or_never().is_none());
    assert!(account.buffered() >= LINK_WINDOW_LEN);

    drop(stalled);
    assert_eq!(read_all(&mut unread).await, Ok(vec![7; LINK_WINDOW_LEN]));
    assert_eq!(account.buffered(), 0);
    let refused = unread.write_u8(1).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::BrokenPipe);
}

#[tokio::test]
async fn a_lost_connection_fails_its_channels_after_their_last_bytes() {
    let (link, mut acceptor) = connect();
    let (mut near, mut far) = open(&link, &mut acceptor).await;
    far.write_all(b"ab").await.unwrap();
    assert_eq!(near.read_u8().await.unwrap(), b'a');

    acceptor.task.abort();
    assert_eq!(read_all(&mut far).await, Err(ErrorKind::ConnectionReset));
    assert!(link.open().await.is_err() && link.is_broken());
    assert_eq!(near.read_u8().await.unwrap(), b'b');
    assert_eq!(read_all(&mut near).await, Err(ErrorKind::ConnectionReset));
}

#[tokio::test]
async fn a_link_is_broken_while_the_other_node_does_not_answer() {
    let (link, far) = dial();
    let error = link.open().await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert!(link.is_broken());

    let _acceptor = accept(far);
    assert!(link.open().await.is_ok() && !link.is_broken());
}

#[tokio::test]
async fn a_dropped_link_closes_with_its_last_channel() {
    let (link, mut acceptor) = connect();
    let (mut near, mut far) = open(&link, &mut acceptor).await;
    drop(link);
    near.write_u8(1).await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 1);

    near.write_all(b"last").await.unwrap();
    drop(near);
    acceptor.task.await.unwrap().unwrap();
    assert_eq!(read_all(&mut far).await, Ok(b"last".to_vec()));
}

#[tokio::test]
async fn a_protocol_violation_closes_the_link() {
    let full = Frame::Data(&[0; PAYLOAD_LEN_MAX]);
    let flood = vec![full; LINK_WINDOW_LEN / PAYLOAD_LEN_MAX + 1];
    let oversized = Frame::Data(&[0; PAYLOAD_LEN_MAX + 1]);

    for frames in [
        flood,
        vec![oversized],
        vec![Frame::Credit(1)],
        vec![Frame::Open],
    ] {
        let mut bytes = Vec::new();
        Frame::Open.encode(1, &mut bytes);
        frames.iter().for_each(|frame| frame.encode(1, &mut bytes));

        let (mut near, far) = tokio::io::duplex(bytes.len());
        let acceptor = accept(far);
        near.write_all(&bytes).await.unwrap();
        let error = acceptor.task.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
    }
}

#[test]
fn the_wire_format_is_fixed() {
    let frames = [
        (0, Frame::Open, &b"\0"[..]),
        (1, Frame::Accept, b"\0"),
        (2, Frame::Data(b"hi"), b"\x02hi"),
        (3, Frame::Credit(9), b"\x09"),
        (4, Frame::End, b"\0"),
        (5, Frame::Close, b"\0"),
    ];
    for (kind, frame, tail) in frames {
        let expected = [&[kind, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0][..], tail].concat();
        let mut bytes = Vec::new();
        frame.encode(258, &mut bytes);
        assert_eq!(bytes, expected);

        let incomplete = &mut &bytes[..bytes.len() - 1];
        assert_eq!(frame::decode(incomplete).unwrap(), None);
        assert_eq!(frame::decode(&mut &bytes[..]).unwrap(), Some((258, frame)));
    }
}
