//! The messages of `region.proto` on a connection, and the ways in which a connection ends.
//!
//! Invariants: memory grows only with the bytes that arrive, up to one message. A peer that is
//! silent for [`SILENCE_TIMEOUT`] counts as gone.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;

use pontoon_common::release::SkippedRelease;
use pontoon_keyspace::Sequence;
use pontoon_keyspace::region::Position;
use pontoon_net::transport::Stream;
pub(crate) use pontoon_proto::region_message::Body;
use pontoon_proto::{RegionDisk, RegionHello, RegionMessage, RegionPosition};
use pontoon_raft::limits::PEER_MESSAGE_LEN_MAX;

use crate::connector::{Connector, Peer};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const HEADER_LEN: usize = 4;
/// The most bytes for which one read makes room.
const READ_LEN: usize = 256 * 1024;
const SPLICE_BUFFER_LEN: usize = 64 * 1024;

/// How a source's refusal of a diverged standby starts. Every release sends and expects these words.
pub(crate) const DIVERGED: &str = "the source lacks changes that the standby has";

/// How the refusal of a service starts that was promoted, and has ended the pair since.
pub(crate) const DETACHED: &str = "the other service was promoted, and has ended the pair";

/// Why changes have stopped flowing.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The cause may pass by itself, as during a failover.
    #[error("{0}")]
    Interrupted(String),
    /// An operator has to act. The text says how.
    #[error("{0}")]
    Refused(String),
    /// The standby's data does not belong to the source's history. The text says what to do.
    #[error("{0}")]
    Diverged(String),
}

impl Error {
    pub(crate) fn interrupted(cause: impl std::fmt::Display) -> Error {
        Error::Interrupted(format!("{cause:#}"))
    }

    pub(crate) fn refused(text: impl Into<String>) -> Error {
        Error::Refused(text.into())
    }

    pub(crate) fn unexpected() -> Error {
        Error::interrupted("the other region sent an unexpected message")
    }
}

pub(crate) struct Connection {
    pub reader: Reader,
    pub writer: Writer,
}

pub(crate) struct Reader {
    stream: ReadHalf<Stream>,
    buffer: BytesMut,
}

pub(crate) struct Writer(WriteHalf<Stream>);

impl Connection {
    pub(crate) fn new(stream: Stream) -> Connection {
        let (stream, writer) = tokio::io::split(stream);
        let buffer = BytesMut::new();
        Connection {
            reader: Reader { stream, buffer },
            writer: Writer(writer),
        }
    }

    /// Passes all further bytes between the two connections, until either ends.
    pub(crate) async fn splice(self, other: Connection) -> Result<(), Error> {
        if !self.reader.buffer.is_empty() || !other.reader.buffer.is_empty() {
            return Err(Error::unexpected());
        }

        let [mut near, mut far] = [self, other].map(|c| c.reader.stream.unsplit(c.writer.0));
        let len = SPLICE_BUFFER_LEN;
        let copied = tokio::io::copy_bidirectional_with_sizes(&mut near, &mut far, len, len).await;
        copied.map(drop).map_err(|error| broken(error.kind()))
    }
}

/// Fails if the primary that has sent `theirs` is too old to exchange changes with. Release 0.6.0
/// was the first to describe its disk. The greetings still pass, so that a promotion stops a source.
pub(crate) fn refuse_old_peer(theirs: &RegionHello) -> Result<(), Error> {
    if theirs.disk() != RegionDisk::Unknown {
        return Ok(());
    }
    let refusal = SkippedRelease("one region of the pair".into());
    Err(Error::refused(refusal.to_string()))
}

/// Connects to the other region, and exchanges the first messages.
pub(crate) async fn call(
    connector: &dyn Connector,
    peer: &Peer,
    mut hello: RegionHello,
) -> Result<(Connection, RegionHello), Error> {
    if peer.endpoint.is_empty() {
        return Err(Error::interrupted("the other region has not called yet"));
    }
    hello.endpoint.clone_from(&peer.own_endpoint);

    let connected = timeout(CONNECT_TIMEOUT, connector.connect(&peer.endpoint)).await;
    let connected = connected.unwrap_or_else(|_| Err(anyhow::anyhow!("timed out")));
    let stream = connected
        .map_err(|error| Error::interrupted(error.context("cannot connect to the other region")))?;

    let mut connection = Connection::new(stream);
    connection.writer.send(Body::Hello(hello)).await?;
    match connection.reader.receive().await? {
        Body::Hello(theirs) => Ok((connection, theirs)),
        _ => Err(Error::unexpected()),
    }
}

fn broken(error: impl std::fmt::Display) -> Error {
    Error::Interrupted(format!("the connection to the other region broke: {error}"))
}

impl Reader {
    /// Returns the next message, or the error that the peer has sent instead.
    pub(crate) async fn receive(&mut self) -> Result<Body, Error> {
        self.receive_within(SILENCE_TIMEOUT).await
    }

    /// Like [`Reader::receive`], for a peer that may be silent for this long.
    pub(crate) async fn receive_within(&mut self, silence: Duration) -> Result<Body, Error> {
        self.fill(HEADER_LEN, silence).await?;
        let len = self.buffer.get_u32() as usize;
        if len > PEER_MESSAGE_LEN_MAX {
            return Err(broken("a message is too long"));
        }

        self.fill(len, silence).await?;
        let message = RegionMessage::decode(self.buffer.split_to(len).freeze());
        match message.map_err(broken)?.body {
            Some(Body::Refusal(text)) if text.starts_with(DIVERGED) => {
                Err(Error::Diverged(one_line(&text)))
            }
            Some(Body::Refusal(text)) => Err(Error::Refused(one_line(&text))),
            Some(Body::Retry(text)) => Err(Error::Interrupted(one_line(&text))),
            Some(body) => Ok(body),
            None => Err(Error::unexpected()),
        }
    }

    async fn fill(&mut self, len: usize, silence: Duration) -> Result<(), Error> {
        while self.buffer.len() < len {
            let missing = len - self.buffer.len();
            self.buffer.reserve(missing.clamp(4096, READ_LEN));
            let read = timeout(silence, self.stream.read_buf(&mut self.buffer)).await;
            match read.map_err(|_| broken("timed out"))? {
                Ok(0) => return Err(broken("it was closed")),
                Ok(_) => {}
                Err(error) => return Err(broken(error.kind())),
            }
        }
        Ok(())
    }
}

/// The peer's text ends up in INFO and in logs.
pub(crate) fn one_line(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(500).collect()
}

impl Writer {
    /// Waits while the peer does not read. The caller must notice its silence meanwhile.
    pub(crate) async fn send(&mut self, body: Body) -> Result<(), Error> {
        let message = RegionMessage { body: Some(body) };
        let len = message.encoded_len();
        let mut frame = Vec::with_capacity(HEADER_LEN + len);
        frame.extend_from_slice(&(len as u32).to_be_bytes());
        message.encode(&mut frame).map_err(broken)?;

        let failed = |error: std::io::Error| broken(error.kind());
        self.0.write_all(&frame).await.map_err(failed)?;
        self.0.flush().await.map_err(failed)
    }

    /// Tells the peer why the connection ends. No earlier message may have been cancelled.
    pub(crate) async fn report(&mut self, error: &Error) {
        let body = match error {
            Error::Interrupted(text) => Body::Retry(text.clone()),
            Error::Refused(text) | Error::Diverged(text) => Body::Refusal(text.clone()),
        };
        let _ = timeout(SILENCE_TIMEOUT, self.send(body)).await;
    }
}

pub(crate) fn to_wire(position: &Position) -> RegionPosition {
    RegionPosition {
        cluster_id: position.cluster_id.clone(),
        term: position.term,
        index: position.index,
        epoch: position.sequence.epoch,
        batch: position.sequence.number,
        digest: Bytes::new(),
    }
}

pub(crate) fn from_wire(position: &RegionPosition) -> Position {
    Position {
        cluster_id: position.cluster_id.clone(),
        term: position.term,
        index: position.index,
        sequence: Sequence {
            epoch: position.epoch,
            number: position.batch,
            time_ms: 0,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a reader makes of `bytes`, after which the connection is closed.
    async fn read(bytes: &[u8]) -> Result<Body, Error> {
        let (mut near, far) = tokio::io::duplex(1024);
        near.write_all(bytes).await.unwrap();
        drop(near);
        Connection::new(Box::new(far)).reader.receive().await
    }

    #[tokio::test]
    async fn malformed_frames_end_the_connection() {
        for (bytes, expected) in [
            (&b"\xff\xff\xff\xff"[..], "too long"),
            (b"\0\0\0\x09\x0a", "closed"),
            (b"\0\0\0\x02\x0a\x05", "broke"),
            (b"\0\0\0\0", "unexpected"),
        ] {
            let error = read(bytes).await.unwrap_err();
            assert!(matches!(&error, Error::Interrupted(text) if text.contains(expected)));
        }
    }

    #[tokio::test]
    async fn a_refusal_stays_on_one_line() {
        let error = read(b"\0\0\0\x06\x12\x04a\r\nb").await.unwrap_err();
        assert!(matches!(error, Error::Refused(text) if text == "ab"));
    }
}
