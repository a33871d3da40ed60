//! Pipeline prefetch: parses requests ahead of execution so that their keys' memory is fetched
//! together.
//!
//! The keys of a pipeline are scattered in memory, and each request would otherwise wait for its
//! own cache miss.
//!
//! Invariant: a request that was parsed but not run is parsed again later, under the rules that
//! apply then.

use std::ops::Range;

use smallvec::SmallVec;

use pontoon_keyspace::Keyspace;
use pontoon_keyspace::hints::{GROUP_LEN, Hints};
use pontoon_resp::{Parser, ProtocolError, Span};

/// Requests read at once.
const REQUESTS_MAX: usize = GROUP_LEN;
/// A longer first argument takes more time to hash than a prefetch saves, and is often a script.
const KEY_LEN_MAX: usize = 256;

/// Requests that lie one behind the other in the buffer.
#[derive(Default)]
pub struct Ahead {
    requests: SmallVec<[Read; REQUESTS_MAX]>,
    spans: SmallVec<[Span; 4 * REQUESTS_MAX]>,
    /// One for each request that has a `key`.
    hints: Hints,
    /// Which of them is the one that runs.
    now: usize,
    /// The bytes of the buffer up to the end of the last one.
    end: usize,
    /// The requests were parsed by [`Ahead::parse`], and none has run yet.
    is_fresh: bool,
}

struct Read {
    len: usize,
    spans: Range<usize>,
    /// The first argument, if it is worth prefetching as a key.
    key: Option<Span>,
    /// The arguments of an inline command.
    unquoted: Option<Box<[u8]>>,
}

impl Ahead {
    /// Parses the first requests of an authenticated client. That needs nothing from the engine, so
    /// it can precede the lock.
    pub fn parse(&mut self, parser: &mut Parser, buffer: &[u8]) {
        self.is_fresh = self.read(parser, buffer, true).is_ok();
        if !self.is_fresh {
            // `step` finds the error again.
            parser.restart();
        }
    }

    /// Goes to the request that begins at `at` of the buffer. Says whether there is a whole one.
    ///
    /// # Errors
    /// As [`Parser::next`].
    pub fn step(
        &mut self,
        parser: &mut Parser,
        (buffer, at): (&[u8], usize),
        authenticated: bool,
        (keyspace, db): (&mut Keyspace, u32),
    ) -> Result<bool, ProtocolError> {
        if !std::mem::take(&mut self.is_fresh) {
            self.now += 1;
            if self.now >= self.requests.len() {
                self.read(parser, &buffer[at..], authenticated)?;
            }
        }
        if self.requests.is_empty() {
            return Ok(false);
        }

        let buffer = &buffer[at..];
        if self.now == 0 {
            self.fetch(buffer, keyspace, db);
        }
        if let Some(key) = self.requests[self.now].key {
            self.hints.use_next(keyspace, &buffer[key.range()]);
        }
        Ok(true)
    }

    fn read(
        &mut self,
        parser: &mut Parser,
        buffer: &[u8],
        authenticated: bool,
    ) -> Result<(), ProtocolError> {
        self.requests.clear();
        self.spans.clear();
        self.now = 0;
        let mut at = 0;
        while self.requests.len() < REQUESTS_MAX {
            let request = match parser.next(&buffer[at..], authenticated) {
                Ok(Some(request)) => request,
                Ok(None) => break,
                Err(e) if self.requests.is_empty() => return Err(e),
                // What is before it runs first, and may change the rules.
                Err(_) => {
                    parser.restart();
                    break;
                }
            };
            let from = self.spans.len();
            // For a few spans this is faster than the two `memmove` calls of `extend_from_slice`.
            for span in request.args {
                self.spans.push(*span);
            }

            let is_key =
                |arg: &Span| request.unquoted.is_none() && arg.range().len() <= KEY_LEN_MAX;
            self.requests.push(Read {
                len: request.consumed,
                spans: from..self.spans.len(),
                key: request.args.get(1).copied().filter(is_key),
                unquoted: request.unquoted.map(Into::into),
            });
            at += request.consumed;
        }
        self.end += at;
        Ok(())
    }

    /// Prefetches the keys of all requests. `buffer` starts with the first request.
    fn fetch(&mut self, mut buffer: &[u8], keyspace: &Keyspace, db: u32) {
        let keys = self.requests.iter().filter_map(|request| {
            let (bytes, rest) = buffer.split_at(request.len);
            buffer = rest;
            Some(&bytes[request.key?.range()])
        });
        self.hints.prefetch(keyspace, db, keys);
    }

    /// The bytes that the request takes.
    pub fn len(&self) -> usize {
        self.requests[self.now].len
    }

    /// Its arguments; `buffer` begins with it. None at all for an empty line.
    #[inline]
    pub fn words<'b>(&'b self, buffer: &'b [u8]) -> impl Iterator<Item = &'b [u8]> {
        let request = &self.requests[self.now];
        let bytes = request.unquoted.as_deref().unwrap_or(buffer);
        let spans = &self.spans[request.spans.clone()];
        spans.iter().map(|span| &bytes[span.range()])
    }

    /// The buffer's first `done` bytes ran: has the parser begin anew where more was read.
    pub fn leave(&self, parser: &mut Parser, done: usize) {
        if done < self.end {
            parser.restart();
        }
    }
}
