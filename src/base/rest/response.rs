//! Turns RESP2 replies into the body of an HTTP response: JSON, server-sent events, or raw bytes.
//!
//! Invariants: the body is the same however the replies are divided into parts, and no reply has to
//! be in memory as a whole. Nothing after the request's last reply is consumed.

mod header;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use crate::{Error, Kind, Request, escape};
use header::Header;

/// A comment that keeps an idle event stream open.
pub const KEEPALIVE_EVENT: &[u8] = b":\n\n";

/// How many bytes of an error [`Encoder::error`] keeps. The body has all of them.
const ERROR_LEN_MAX: usize = 1024;

/// How a response represents replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// JSON, in which invalid UTF-8 is replaced.
    Text,
    /// JSON with strings in base64.
    Base64,
    Resp2,
}

impl Format {
    /// Interprets the headers `Upstash-Encoding` and `Upstash-Response-Format`.
    ///
    /// # Errors
    /// Fails if a value is unknown, or if the two conflict.
    pub fn from_headers(encoding: Option<&[u8]>, format: Option<&[u8]>) -> Result<Format, Error> {
        let is_base64 = match encoding {
            None | Some([]) => false,
            Some(name) if name.eq_ignore_ascii_case(b"base64") => true,
            Some(_) => return Err(Error::UnknownEncoding),
        };
        let is_resp = match format {
            None | Some([]) => false,
            Some(name) if name.eq_ignore_ascii_case(b"json") => false,
            Some(name) if name.eq_ignore_ascii_case(b"resp2") => true,
            Some(_) => return Err(Error::UnknownFormat),
        };

        match (is_base64, is_resp) {
            (false, false) => Ok(Format::Text),
            (true, false) => Ok(Format::Base64),
            (false, true) => Ok(Format::Resp2),
            (true, true) => Err(Error::EncodedResp),
        }
    }
}

/// Returns the JSON body of a failed request.
pub fn error_body(message: &str) -> Vec<u8> {
    let mut body = br#"{"error":""#.to_vec();
    escape::put_text(&mut body, message.as_bytes(), true);
    body.extend_from_slice(br#""}"#);
    body
}

/// How one reply is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Text,
    Base64,
    Raw,
    Event,
    /// Not at all, such as QUEUED.
    Hidden,
}

/// What comes next in the replies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    Header,
    /// The rest of a status or an error.
    Line,
    /// This many more bytes of a bulk string.
    Bytes(usize),
    /// The line end after a string.
    LineEnd,
}

/// Writes the response to one request.
pub struct Encoder {
    /// A transaction continues as a pipeline once EXEC has succeeded.
    kind: Kind,
    format: Format,
    refusals: VecDeque<(usize, &'static str)>,
    /// The number of replies that have not ended.
    replies_left: usize,
    /// The number of results or events that have ended, including refusals.
    written: usize,
    is_started: bool,
    style: Style,
    expected: Expected,
    /// The number of unfinished elements of each open array, outermost first.
    arrays: Vec<usize>,
    error: Option<String>,
}

impl Encoder {
    pub fn new(request: Request, format: Format) -> Encoder {
        let format = match (request.kind, format) {
            (Kind::Events, _) | (Kind::Transaction, Format::Resp2) => Format::Text,
            _ => format,
        };
        let replies_left = match request.kind {
            Kind::Events => usize::MAX,
            _ => request.commands,
        };

        Encoder {
            kind: request.kind,
            format,
            refusals: request.refusals,
            replies_left,
            written: 0,
            is_started: false,
            style: Style::Hidden,
            expected: Expected::Header,
            arrays: Vec::new(),
            error: None,
        }
    }

    /// The media type of the body. It is final once the body has a byte.
    pub fn content_type(&self) -> &'static str {
        match (self.kind, self.format) {
            (Kind::Events, _) if self.error.is_none() => "text/event-stream",
            (_, Format::Resp2) => "application/octet-stream",
            _ => "application/json",
        }
    }

    /// Whether all replies are consumed. Only an error ends an event stream.
    pub fn is_done(&self) -> bool {
        self.is_started && self.replies_left == 0
    }

    /// Whether every reply that has started has also ended.
    pub fn is_between_replies(&self) -> bool {
        self.expected == Expected::Header && self.arrays.is_empty()
    }

    /// The start of the error, if the request failed as a whole. That is known once the body has a
    /// byte.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Appends the next part of the body to `out`, and returns how many bytes of `replies` it used.
    /// The few remaining bytes must be passed again with those that follow. A request without
    /// commands also needs one call.
    ///
    /// # Errors
    /// Fails if the replies are not RESP2.
    pub fn push(&mut self, replies: &[u8], out: &mut Vec<u8>) -> Result<usize, Error> {
        if !self.is_started && self.kind == Kind::Pipeline {
            self.start_list(out);
        }
        self.is_started = true;

        let mut rest = replies;
        while self.replies_left > 0 {
            let before = self.expected;
            let used = match before {
                Expected::Header => self.read_header(rest, out)?,
                Expected::Line => self.read_string(rest, memchr::memchr(b'\r', rest), out),
                Expected::Bytes(len) => {
                    self.read_string(rest, (len <= rest.len()).then_some(len), out)
                }
                Expected::LineEnd => self.read_line_end(rest, out)?,
            };
            if used == 0 && self.expected == before {
                break;
            }
            rest = &rest[used..];
        }
        Ok(replies.len() - rest.len())
    }

    /// Ends the JSON with one error in place of all missing results, and returns whether that was
    /// possible. The Python SDK would repeat the request if the body were cut off.
    pub fn abandon(&mut self, message: &str, out: &mut Vec<u8>) -> bool {
        let is_list = self.kind == Kind::Pipeline;
        let is_within_json =
            !self.is_between_replies() && matches!(self.style, Style::Text | Style::Base64);
        let is_open = is_within_json || is_list && self.is_started;
        if !is_open || self.is_done() || self.format == Format::Resp2 {
            return false;
        }

        let error = error_body(message);
        if is_within_json {
            let is_within_string = self.expected != Expected::Header;
            out.extend_from_slice(if is_within_string { b"\"" } else { b"null" });
            out.extend(self.arrays.drain(..).map(|_| b']'));
            // A parser keeps the last of two equal names, so no client gets the partial result.
            out.extend_from_slice(br#","result":null,"#);
            out.extend_from_slice(&error[1..]);
        } else {
            out.extend((self.written > 0).then_some(b','));
            out.extend_from_slice(&error);
        }

        out.extend(is_list.then_some(b']'));
        self.replies_left = 0;
        true
    }

    fn read_header(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<usize, Error> {
        let Some((header, len)) = header::read(input)? else {
            return Ok(0);
        };

        if self.arrays.is_empty() {
            let is_exec = self.kind == Kind::Transaction && self.replies_left == 1;
            if is_exec && self.error.is_none() && header != Header::Error {
                let Header::Array(results) = header else {
                    return Err(Error::MalformedReply);
                };
                self.kind = Kind::Pipeline;
                self.replies_left = results;
                self.start_list(out);
                return Ok(len);
            }
            self.start_reply(header == Header::Error, out);
        }

        if self.style == Style::Raw {
            out.extend_from_slice(&input[..len]);
        }
        self.start_value(header, out);
        Ok(len)
    }

    fn start_reply(&mut self, is_error: bool, out: &mut Vec<u8>) {
        // A transaction reports its first error, which says more than the EXECABORT that follows.
        if self.kind == Kind::Transaction && (self.error.is_some() || !is_error) {
            self.style = Style::Hidden;
            return;
        }

        if is_error && self.kind != Kind::Pipeline && self.written == 0 {
            self.error = Some(String::new());
        }
        if is_error && self.kind == Kind::Events {
            self.replies_left = 1;
        }
        self.style = match self.format {
            _ if self.kind == Kind::Events && self.error.is_none() => Style::Event,
            Format::Resp2 => Style::Raw,
            Format::Base64 if !is_error => Style::Base64,
            _ => Style::Text,
        };

        if self.written > 0 {
            self.put(",", "", out);
        }
        if is_error {
            self.put(r#"{"error":"#, "data: error,,", out);
        } else {
            self.put(r#"{"result":"#, "data: ", out);
        }
    }

    fn start_value(&mut self, header: Header, out: &mut Vec<u8>) {
        let mut digits = itoa::Buffer::new();
        let text = match header {
            Header::Status | Header::Error => return self.start_string(Expected::Line, out),
            Header::Bulk(len) => return self.start_string(Expected::Bytes(len), out),
            Header::Array(0) => "[]",
            Header::Array(len) => {
                self.arrays.push(len);
                return self.put("[", "", out);
            }
            // Inside an array, the JavaScript SDK decodes every string, even "OK".
            Header::Ok if self.style == Style::Base64 && !self.arrays.is_empty() => r#""T0s=""#,
            Header::Ok => r#""OK""#,
            Header::Integer(number) => digits.format(number),
            Header::Null => "null",
        };

        self.put(text, text, out);
        self.end_value(out);
    }

    fn start_string(&mut self, expected: Expected, out: &mut Vec<u8>) {
        self.expected = expected;
        self.put("\"", "", out);
    }

    /// Writes part of a string, which ends at `end` or else beyond `input`.
    fn read_string(&mut self, input: &[u8], end: Option<usize>, out: &mut Vec<u8>) -> usize {
        let part = &input[..end.unwrap_or(input.len())];
        let mut used = part.len();
        match self.style {
            Style::Text => used = escape::put_text(out, part, end.is_some()),
            Style::Base64 => used = escape::put_base64(out, part, end.is_some()),
            Style::Raw => out.extend_from_slice(part),
            Style::Event => escape::put_event_text(out, part),
            Style::Hidden => {}
        }

        if self.style != Style::Hidden
            && let Some(error) = &mut self.error
        {
            let kept = used.min(ERROR_LEN_MAX.saturating_sub(error.len()));
            error.push_str(&String::from_utf8_lossy(&part[..kept]));
        }

        if end.is_some() {
            self.expected = Expected::LineEnd;
        } else if let Expected::Bytes(len) = &mut self.expected {
            *len -= used;
        }
        used
    }

    fn read_line_end(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<usize, Error> {
        let Some(line_end) = input.get(..2) else {
            return Ok(0);
        };
        if line_end != b"\r\n" {
            return Err(Error::MalformedReply);
        }

        if self.style == Style::Raw {
            out.extend_from_slice(line_end);
        }
        self.put("\"", "", out);
        self.expected = Expected::Header;
        self.end_value(out);
        Ok(line_end.len())
    }

    /// Closes each array that the value completes, and then the reply.
    fn end_value(&mut self, out: &mut Vec<u8>) {
        while let Some(elements_left) = self.arrays.last_mut() {
            *elements_left -= 1;
            if *elements_left > 0 {
                return self.put(",", ",", out);
            }
            self.arrays.pop();
            self.put("]", "", out);
        }

        self.put("}", "\n\n", out);
        self.replies_left -= 1;
        self.written += usize::from(self.style != Style::Hidden);
        if self.kind == Kind::Pipeline {
            self.continue_list(out);
        }
    }

    fn start_list(&mut self, out: &mut Vec<u8>) {
        self.style = match self.format {
            Format::Resp2 => Style::Raw,
            _ => Style::Text,
        };
        self.put("[", "", out);
        self.continue_list(out);
    }

    /// Writes the refusals that precede a pipeline's next reply, and ends the list after the last.
    fn continue_list(&mut self, out: &mut Vec<u8>) {
        while let Some(&(position, error)) = self.refusals.front()
            && position == self.written
        {
            if position > 0 {
                self.put(",", "", out);
            }
            match self.style {
                Style::Raw => out.extend_from_slice(format!("-{error}\r\n").as_bytes()),
                _ => out.extend_from_slice(&error_body(error)),
            }
            self.refusals.pop_front();
            self.written += 1;
        }

        if self.replies_left == 0 {
            self.put("]", "", out);
        }
    }

    /// Writes the text that suits the current style, if any.
    fn put(&self, in_json: &str, in_event: &str, out: &mut Vec<u8>) {
        match self.style {
            Style::Text | Style::Base64 => out.extend_from_slice(in_json.as_bytes()),
            Style::Event => out.extend_from_slice(in_event.as_bytes()),
            Style::Raw | Style::Hidden => {}
        }
    }
}
