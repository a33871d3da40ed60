//! An append link: a connection that carries one stream of appends and their replies, without gRPC.
//!
//! The leader dials as for gRPC and sends [`GREETING`], which the follower echoes. After that, each
//! message of `wire.rs` is preceded by its length, a big-endian `u32`. The tasks that produce and
//! consume the messages use the socket themselves.
//!
//! Invariants:
//!
//! - Requests reach Raft in order, and each reply answers the oldest unanswered request.
//! - A rejection or an error closes the link. A link carries no error messages, because the next
//!   stream starts on gRPC, which reports the cause.
//! - This format is part of the peer wire. A change needs a new [`OFFER_KEY`] and greeting.

use std::io;
use std::task::Poll;

use bytes::{Buf, BufMut};
use futures_util::future::FusedFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::Status;

use pontoon_net::transport::Stream;
use pontoon_proto::Frame;

use crate::limits::PEER_MESSAGE_LEN_MAX;

/// The gRPC metadata key with which the reply to an append stream offers a link.
pub(crate) const OFFER_KEY: &str = "pontoon-append-link";
/// The first byte of a link in each direction. No HTTP/2 connection starts with it.
pub const GREETING: u8 = b'A';
/// The maximum number of replies in one write. One sync can complete many appends.
const REPLIES_PER_WRITE_MAX: usize = 16;

/// The requests or the replies of an append stream, whether on a link or on gRPC.
pub(crate) type Messages = BoxStream<'static, Result<Frame, Status>>;

/// Turns a new connection into a link. The caller must apply a timeout.
pub(crate) async fn greet(mut connection: Stream) -> io::Result<Stream> {
    connection.write_u8(GREETING).await?;
    connection.flush().await?;

    match connection.read_u8().await? {
        GREETING => Ok(connection),
        _ => Err(io::Error::other("the node does not accept append links")),
    }
}

/// Runs the leader's end: returns the replies, and sends `requests` while those are polled. The
/// replies end once the requests have ended and `all_answered` returns true.
pub(crate) fn exchange(
    link: Stream,
    requests: BoxStream<'static, Frame>,
    all_answered: impl Fn() -> bool + Send + 'static,
) -> Messages {
    let (reader, writer) = tokio::io::split(link);
    let mut replies = read_messages(reader);
    let mut sending = write_requests(writer, requests).boxed().fuse();

    Box::pin(stream::poll_fn(move |cx| {
        if let Poll::Ready(reply) = replies.poll_next_unpin(cx) {
            return Poll::Ready(reply);
        }
        if let Poll::Ready(Err(error)) = sending.poll_unpin(cx) {
            return Poll::Ready(Some(Err(link_failed(error))));
        }

        if sending.is_terminated() && all_answered() {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    }))
}

/// Accepts a link whose greeting has been read, and sends the follower's replies until they end.
pub(crate) async fn write_replies(
    mut writer: impl AsyncWrite + Unpin,
    replies: Messages,
) -> io::Result<()> {
    writer.write_u8(GREETING).await?;
    writer.flush().await?;

    let mut batches = replies.ready_chunks(REPLIES_PER_WRITE_MAX);
    let mut output = Vec::new();
    while let Some(batch) = batches.next().await {
        output.clear();
        let encoded = encode_replies(batch, &mut output);
        writer.write_all(&output).await?;
        writer.flush().await?;
        encoded.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Encodes the replies that precede the first error, and returns that error.
fn encode_replies(replies: Vec<Result<Frame, Status>>, output: &mut Vec<u8>) -> Result<(), Status> {
    for reply in replies {
        let body = reply?.body;
        output.put_u32(body.len() as u32);
        output.put_slice(&body);
    }
    Ok(())
}

async fn write_requests(
    mut writer: impl AsyncWrite + Unpin,
    mut requests: BoxStream<'static, Frame>,
) -> io::Result<()> {
    while let Some(Frame { body }) = requests.next().await {
        // A vectored write puts both parts into one system call, without joining them first.
        let header = (body.len() as u32).to_be_bytes();
        let mut message = Buf::chain(&header[..], body);
        writer.write_all_buf(&mut message).await?;
        writer.flush().await?;
    }
    Ok(())
}

/// Returns the incoming messages. The last item is always an error.
pub(crate) fn read_messages(reader: impl AsyncRead + Send + Unpin + 'static) -> Messages {
    Box::pin(stream::try_unfold(reader, |mut reader| async move {
        match read_message(&mut reader).await {
            Ok(message) => Ok(Some((message, reader))),
            Err(error) => Err(link_failed(error)),
        }
    }))
}

async fn read_message(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let len = reader.read_u32().await? as usize;
    if len > PEER_MESSAGE_LEN_MAX {
        let why = format!("a message of {len} bytes exceeds the limit of {PEER_MESSAGE_LEN_MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }

    // Each message has its own allocation, because the log keeps slices of it.
    let mut body = Vec::<u8>::with_capacity(len).limit(len);
    while body.has_remaining_mut() {
        if reader.read_buf(&mut body).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let body = body.into_inner().into();
    Ok(Frame { body })
}

fn link_failed(error: io::Error) -> Status {
    Status::unavailable(format!("the append link failed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_survive_partial_reads_and_writes() {
        let frames = [0, 1, 200, 5].map(|len| Frame {
            body: (0..len).collect::<Vec<u8>>().into(),
        });
        let (leader, mut follower) = tokio::io::duplex(3);
        tokio::spawn(async move {
            assert_eq!(follower.read_u8().await.unwrap(), GREETING);
            let (mut reader, mut writer) = tokio::io::split(follower);
            writer.write_u8(GREETING).await.unwrap();
            tokio::io::copy(&mut reader, &mut writer).await
        });

        let link = greet(Box::new(leader)).await.unwrap();
        let mut echoes = exchange(link, stream::iter(frames.clone()).boxed(), || false);
        for frame in frames {
            assert_eq!(echoes.next().await.unwrap().unwrap(), frame);
        }
    }

    #[tokio::test]
    async fn oversized_and_truncated_messages_are_errors() {
        let oversized = (PEER_MESSAGE_LEN_MAX as u32 + 1).to_be_bytes();
        let error = read_message(&mut &oversized[..]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);

        let error = read_message(&mut &b"\0\0\0\x02x"[..]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
