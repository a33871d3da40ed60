//! Buffers received bytes and splits them into replies. This module does no I/O.

use pontoon_resp::{Value, parse_value};

use crate::error::Error;

pub(crate) struct Decoder {
    input: Vec<u8>,
    /// The number of bytes at the start of `input` that have been consumed.
    consumed: usize,
    pub(crate) reply_len_max: usize,
}

impl Decoder {
    pub(crate) fn new(reply_len_max: usize) -> Decoder {
        Decoder {
            input: Vec::new(),
            consumed: 0,
            reply_len_max,
        }
    }

    pub(crate) fn buffered(&self) -> &[u8] {
        &self.input[self.consumed..]
    }

    pub(crate) fn consume(&mut self, count: usize) {
        self.consumed += count;
        if self.consumed == self.input.len() {
            self.input.clear();
            self.consumed = 0;
        }
    }

    /// Frees the memory that a large reply needed, once everything has been consumed.
    pub(crate) fn shrink_if_empty(&mut self, capacity: usize) {
        if self.input.is_empty() {
            self.input.shrink_to(capacity);
        }
    }

    /// Discards the consumed bytes, and returns the buffer to which the next read appends.
    pub(crate) fn read_buffer(&mut self) -> &mut Vec<u8> {
        self.input.drain(..self.consumed);
        self.consumed = 0;
        &mut self.input
    }

    /// Consumes the next reply; `None` if it is still incomplete.
    pub(crate) fn next_reply(&mut self) -> Result<Option<Value>, Error> {
        let limit = self.reply_len_max;
        match parse_value(self.buffered())? {
            Some((reply, len)) => {
                self.consume(len);
                Ok(Some(reply))
            }
            None if self.buffered().len() > limit => Err(Error::TooLarge { limit }),
            None => Ok(None),
        }
    }

    /// Consumes the next line and returns it trimmed; `None` if it is still incomplete.
    pub(crate) fn next_line(&mut self) -> Result<Option<String>, Error> {
        let limit = self.reply_len_max;
        let buffered = self.buffered();
        let head = &buffered[..buffered.len().min(limit)];

        match head.windows(2).position(|pair| pair == b"\r\n") {
            Some(end) => {
                let line = String::from_utf8_lossy(&head[..end]).trim().to_string();
                self.consume(end + 2);
                Ok(Some(line))
            }
            None if head.len() == limit => Err(Error::TooLarge { limit }),
            None => Ok(None),
        }
    }
}
