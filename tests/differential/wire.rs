//! A connection to a server, with or without TLS, and its replies as they appear on the wire.
//!
//! Invariant: a reply keeps its type byte, so a status and a bulk string with the same text differ.

use std::fmt;
use std::io::{BufReader, Read, Write};

use anyhow::{Context, bail, ensure};

/// A command and its arguments.
pub(crate) type Request = Vec<Vec<u8>>;

/// The transport of a connection.
pub(crate) trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// A reply: its type byte, and its text or items. A map's items alternate between keys and values.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reply {
    pub kind: u8,
    pub text: Vec<u8>,
    pub items: Vec<Reply>,
}

impl Reply {
    /// Wraps several replies in an array.
    pub(crate) fn of(items: Vec<Reply>) -> Reply {
        Reply {
            kind: b'*',
            text: Vec::new(),
            items,
        }
    }

    /// Whether the reply or any nested item equals `text`.
    pub(crate) fn has(&self, text: &[u8]) -> bool {
        self.text == text || self.items.iter().any(|item| item.has(text))
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", char::from(self.kind))?;
        if matches!(self.kind, b'*' | b'%' | b'~' | b'>') && self.text.is_empty() {
            return f.debug_list().entries(&self.items).finish();
        }
        write!(f, "{}", self.text.escape_ascii())
    }
}

/// A blocking connection to one server.
pub(crate) struct Conn {
    /// The server's name, for error messages.
    server: &'static str,
    stream: BufReader<Box<dyn Stream>>,
}

impl Conn {
    pub(crate) fn new(server: &'static str, stream: Box<dyn Stream>) -> Conn {
        Conn {
            server,
            stream: BufReader::new(stream),
        }
    }

    /// Sends a request and waits for its reply.
    ///
    /// # Errors
    /// Fails on a disconnect, a timeout or a protocol error.
    pub(crate) fn call(&mut self, request: &[Vec<u8>]) -> anyhow::Result<Reply> {
        self.send(request)?;
        self.reply()
            .with_context(|| format!("{}, after {}", self.server, line(request)))
    }

    /// Sends a request without waiting for a reply.
    pub(crate) fn send(&mut self, request: &[Vec<u8>]) -> anyhow::Result<()> {
        self.send_all(&[request.to_vec()])
    }

    /// Sends a pipeline in one write.
    pub(crate) fn send_all(&mut self, requests: &[Request]) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        for request in requests {
            pontoon_resp::put_request(&mut bytes, request);
        }

        let stream = self.stream.get_mut();
        stream.write_all(&bytes)?;
        stream.flush()?;
        Ok(())
    }

    /// Sends a request and reads all of its replies, however many there are.
    pub(crate) fn call_all(&mut self, request: &[Vec<u8>]) -> anyhow::Result<Vec<Reply>> {
        self.send(request)?;
        // `drain_replies` detects the last reply by sending a PING. After CLIENT REPLY SKIP or OFF,
        // that PING would never be answered.
        let has_word = |word: &[u8]| request.iter().any(|w| w.eq_ignore_ascii_case(word));
        if request[0] == b"CLIENT" && (has_word(b"SKIP") || has_word(b"OFF")) && has_word(b"REPLY")
        {
            return Ok(Vec::new());
        }
        self.drain_replies()
            .with_context(|| format!("{}, after {}", self.server, line(request)))
    }

    /// Sends a PING as a marker, and returns everything that arrives before its reply.
    pub(crate) fn drain_replies(&mut self) -> anyhow::Result<Vec<Reply>> {
        const MARK: &[u8] = b"the-mark";
        self.send(&[b"PING".to_vec(), MARK.to_vec()])?;
        let mut replies = Vec::new();
        loop {
            let reply = self.reply()?;
            // For a user who may not run PING, the error serves as the marker.
            let refused = reply.kind == b'-' && reply.text.ends_with(b"the 'ping' command");
            if refused || reply.has(MARK) {
                return Ok(replies);
            }
            replies.push(reply);
        }
    }

    /// Like [`Conn::call`], with the arguments as strings.
    pub(crate) fn words(&mut self, words: &[&str]) -> anyhow::Result<Reply> {
        let request: Request = words.iter().map(|w| w.as_bytes().to_vec()).collect();
        self.call(&request)
    }

    fn read_line(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut text = Vec::new();
        let mut byte = [0];
        while !text.ends_with(b"\r\n") {
            self.stream.read_exact(&mut byte)?;
            text.push(byte[0]);
        }
        text.truncate(text.len() - 2);
        Ok(text)
    }

    /// Waits for the next reply or pushed message.
    pub(crate) fn reply(&mut self) -> anyhow::Result<Reply> {
        let head = self.read_line()?;
        let (&kind, text) = head.split_first().context("an empty line")?;
        let mut reply = Reply {
            kind,
            text: text.to_vec(),
            items: Vec::new(),
        };

        match kind {
            b'+' | b'-' | b':' | b',' | b'#' | b'_' | b'(' => return Ok(reply),
            b'$' | b'=' | b'*' | b'%' | b'~' | b'>' => {}
            other => bail!("a reply of type {:?}", char::from(other)),
        }

        let count: i64 = std::str::from_utf8(text)?.parse()?;
        if count < 0 {
            return Ok(reply);
        }

        reply.text.clear();
        if matches!(kind, b'$' | b'=') {
            (&mut self.stream)
                .take(count.unsigned_abs())
                .read_to_end(&mut reply.text)?;
            ensure!(self.read_line()?.is_empty(), "no end after a bulk string");
            return Ok(reply);
        }

        let items = if kind == b'%' { count * 2 } else { count };
        for _ in 0..items {
            reply.items.push(self.reply()?);
        }
        Ok(reply)
    }
}

/// Formats a request as a line for redis-cli.
pub(crate) fn line(request: &[Vec<u8>]) -> String {
    let plain = |w: &Vec<u8>| {
        !w.is_empty()
            && w.iter()
                .all(|b| b.is_ascii_graphic() && !b"\"'\\".contains(b))
    };
    let word = |w: &Vec<u8>| {
        if plain(w) {
            String::from_utf8_lossy(w).into_owned()
        } else {
            format!("\"{}\"", w.escape_ascii())
        }
    };
    request.iter().map(word).collect::<Vec<_>>().join(" ")
}
