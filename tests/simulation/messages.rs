//! A client that is told by messages: others publish, in a transaction, what they set in it.
//!
//! Always: a message that is heard tells of a value that was committed before.

use std::io;
use std::time::Duration;

use pontoon_resp::Value;

use crate::clients::{Client, PATIENCE, request};
use crate::invariants::{mark, marks};

pub const CHANNEL: &str = "told";

/// Listens until no more is asked.
pub async fn listen(mut client: Client) {
    while !client.seen.lock().stop {
        if client.stream.is_none() && client.connect().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        }
        let mut words = request(&[b"SUBSCRIBE", CHANNEL.as_bytes()]);
        // Where it was silent for long it begins anew, perhaps at another node.
        while let Ok(Ok(())) = tokio::time::timeout(PATIENCE, client.hear(&words)).await {
            words.clear();
        }
        client.stream = None;
    }
}

impl Client {
    /// The next message, after what is said first.
    async fn hear(&mut self, words: &[u8]) -> io::Result<()> {
        let told = match self.exchange(words).await? {
            Value::Array(items) => items,
            other => return Err(io::Error::other(format!("{other:?}"))),
        };
        if let Some(Value::Bulk(text)) = told.last() {
            let seen = &mut *self.seen.lock();
            seen.heard.extend(marks(text).map(|m| (m, "a message")));
            seen.messages += 1;
        }
        Ok(())
    }

    /// Sets a value and publishes it.
    pub async fn tell(&mut self) -> io::Result<()> {
        let number = self.seen.lock().number();
        let text = mark(number);
        let both = [
            request(&[b"SET", b"told", text.as_bytes()]),
            request(&[b"PUBLISH", CHANNEL.as_bytes(), text.as_bytes()]),
        ];
        self.transaction(&both).await?;
        self.seen.lock().heard.push((number, "the answer to EXEC"));
        Ok(())
    }
}
