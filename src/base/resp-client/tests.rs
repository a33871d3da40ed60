//! Tests of both clients, on in-process streams.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncWriteExt, DuplexStream};

use super::*;

const LIMIT: usize = 16;
const TIMEOUT: Duration = Duration::from_millis(10);

/// A client whose server sends `bytes` three at a time, and then closes the stream.
fn client_receiving(bytes: &'static [u8]) -> AsyncClient<DuplexStream> {
    let (stream, mut server) = tokio::io::duplex(3);
    tokio::spawn(async move { server.write_all(bytes).await });
    AsyncClient::new(stream, LIMIT, None)
}

#[tokio::test]
async fn replies_are_reassembled_across_reads() {
    let mut client = client_receiving(b":1\r\n-ERR no\r\n$2\r\nab\r\n:4");
    let expected = [
        Value::Int(1),
        Value::Error("ERR no".into()),
        Value::Bulk(b"ab".into()),
    ];

    assert_eq!(client.read_replies(3).await.unwrap(), expected);
    assert!(matches!(client.read_reply().await, Err(Error::Closed)));
}

#[tokio::test]
async fn replies_and_lines_are_limited() {
    let mut client = client_receiving(b"HTTP/1.1 400\r\n+a line that exceeds the limit\r\n");

    assert_eq!(client.read_line().await.unwrap(), "HTTP/1.1 400");
    assert!(matches!(
        client.read_line().await,
        Err(Error::TooLarge { .. })
    ));
    assert!(matches!(
        client.read_reply().await,
        Err(Error::TooLarge { .. })
    ));
}

#[tokio::test]
async fn an_async_read_times_out() {
    let (stream, _server) = tokio::io::duplex(1);
    let mut client = AsyncClient::new(stream, LIMIT, Some(TIMEOUT));

    let error = client.read_reply().await.unwrap_err();
    assert_eq!(error.to_string(), "no reply within 10ms");
}

#[test]
fn a_blocking_read_times_out_or_is_halted() {
    let (stream, mut server) = UnixStream::pair().unwrap();
    stream.set_read_timeout(Some(TIMEOUT / 5)).unwrap();
    let halt = Arc::<AtomicBool>::default();
    let mut client = BlockingClient::new(stream, LIMIT, TIMEOUT, halt.clone());

    server.write_all(b":1\r\n:2").unwrap();
    assert_eq!(client.read_reply().unwrap(), Value::Int(1));
    assert!(matches!(client.read_reply(), Err(Error::TimedOut { .. })));
    assert_eq!(client.buffered(), b":2");

    halt.store(true, Relaxed);
    assert!(matches!(client.read_reply(), Err(Error::Halted)));
}
