//! A subscriber, and the transaction with which other clients set a value and publish it.
//!
//! Invariant: a message is delivered only after the write of its value has been committed.

use std::io;
use std::time::Duration;

use pontoon_resp::Value;

use crate::clients::{Client, REPLY_TIMEOUT, request};
use crate::invariants::{mark, marks};

pub(crate) const CHANNEL: &str = "told";

/// Receives messages until the clients are stopped.
pub(crate) async fn listen(mut client: Client) {
    while !client.observed.lock().stop {
        if client.stream.is_none() && client.connect().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        }
        let mut pending_request = request(&[b"SUBSCRIBE", CHANNEL.as_bytes()]);
        // After an error or a timeout, subscribe again, possibly at another node.
        while let Ok(Ok(())) =
            tokio::time::timeout(REPLY_TIMEOUT, client.receive_message(&pending_request)).await
        {
            pending_request.clear();
        }
        client.stream = None;
    }
}

impl Client {
    /// Sends `pending_request`, which may be empty, and records the next message.
    async fn receive_message(&mut self, pending_request: &[u8]) -> io::Result<()> {
        let items = match self.exchange(pending_request).await? {
            Value::Array(items) => items,
            other => return Err(io::Error::other(format!("{other:?}"))),
        };
        if let Some(Value::Bulk(text)) = items.last() {
            let observed = &mut *self.observed.lock();
            observed
                .received_marks
                .extend(marks(text).map(|m| (m, "a message")));
            observed.messages += 1;
        }
        Ok(())
    }

    /// Sets a value and publishes it.
    pub(crate) async fn set_and_publish(&mut self) -> io::Result<()> {
        let number = self.observed.lock().next_number();
        let text = mark(number);
        let commands = [
            request(&[b"SET", b"told", text.as_bytes()]),
            request(&[b"PUBLISH", CHANNEL.as_bytes(), text.as_bytes()]),
        ];
        self.transaction(&commands).await?;
        self.observed
            .lock()
            .received_marks
            .push((number, "the answer to EXEC"));
        Ok(())
    }
}
