//! The frames of a link. A frame has a type byte, a channel id (`u64`) and a length (`u32`), all
//! big-endian. Only a data frame has a payload.
//!
//! Invariant: this format is part of the peer wire. A change needs a new greeting, so that nodes of
//! different releases can still agree on a format.

use std::io;

const HEADER_LEN: usize = 1 + 8 + 4;
/// The longest payload. A channel sends more in several frames, between which others can send.
pub(super) const PAYLOAD_LEN_MAX: usize = 16 * 1024;

const OPEN: u8 = 0;
const ACCEPT: u8 = 1;
const DATA: u8 = 2;
const CREDIT: u8 = 3;
const END: u8 = 4;
const CLOSE: u8 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frame<'a> {
    /// Requests a new channel. The answer is `Accept` or `Close`.
    Open,
    Accept,
    Data(&'a [u8]),
    /// The reader has consumed this many bytes, so the writer may send as many more.
    Credit(usize),
    /// The sender writes no more, but still reads.
    End,
    /// The sender has dropped the channel.
    Close,
}

impl Frame<'_> {
    pub(super) fn encode(self, channel: u64, out: &mut Vec<u8>) {
        let (kind, len) = match self {
            Frame::Open => (OPEN, 0),
            Frame::Accept => (ACCEPT, 0),
            Frame::Data(payload) => (DATA, payload.len()),
            Frame::Credit(len) => (CREDIT, len),
            Frame::End => (END, 0),
            Frame::Close => (CLOSE, 0),
        };

        out.push(kind);
        out.extend_from_slice(&channel.to_be_bytes());
        out.extend_from_slice(&(len as u32).to_be_bytes());
        if let Frame::Data(payload) = self {
            out.extend_from_slice(payload);
        }
    }
}

/// Removes the first frame from `input`, and returns it with its channel. Returns `None`, and
/// leaves `input` unchanged, if the frame is incomplete.
pub(super) fn decode<'a>(input: &mut &'a [u8]) -> io::Result<Option<(u64, Frame<'a>)>> {
    let Some((header, mut rest)) = input.split_first_chunk::<HEADER_LEN>() else {
        return Ok(None);
    };
    let [kind, channel @ .., a, b, c, d] = *header;
    let len = u32::from_be_bytes([a, b, c, d]) as usize;

    let frame = match kind {
        OPEN => Frame::Open,
        ACCEPT => Frame::Accept,
        DATA if len <= PAYLOAD_LEN_MAX => match rest.split_off(..len) {
            Some(payload) => Frame::Data(payload),
            None => return Ok(None),
        },
        CREDIT => Frame::Credit(len),
        END => Frame::End,
        CLOSE => Frame::Close,
        _ => {
            let message = format!("invalid link frame of type {kind} and {len} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    };

    *input = rest;
    Ok(Some((u64::from_be_bytes(channel), frame)))
}
