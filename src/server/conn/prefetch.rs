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
use pontoon_resp::{Parser, ProtocolError, Span};

/// Requests read at once.
const REQUESTS_MAX: usize = 16;
/// A longer first argument takes more time to hash than a prefetch saves, and is often a script.
const KEY_LEN_MAX: usize = 256;

/// Requests that lie one behind the other in the buffer.
#[derive(Default)]
pub struct Ahead {
    requests: SmallVec<[Read; REQUESTS_MAX]>,
    spans: SmallVec<[Span; 4 * REQUESTS_MAX]>,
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
        keys: (&Keyspace, u32),
    ) -> Result<bool, ProtocolError> {
        if !std::mem::take(&mut self.is_fresh) {
            self.now += 1;
            if self.now >= self.requests.len() {
                self.read(parser, &buffer[at..], authenticated)?;
            }
        }
        if self.now == 0 && !self.requests.is_empty() {
            self.fetch(&buffer[at..], keys);
        }
        Ok(!self.requests.is_empty())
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
            self.spans.extend_from_slice(request.args);
            self.requests.push(Read {
                len: request.consumed,
                spans: from..self.spans.len(),
                unquoted: request.unquoted.map(Into::into),
            });
            at += request.consumed;
        }
        self.end += at;
        Ok(())
    }

    /// Has the memory of what is likely each request's key come, all at once.
    fn fetch(&self, buffer: &[u8], (keyspace, db): (&Keyspace, u32)) {
        let mut at = 0;
        let mut hashes = SmallVec::<[u64; REQUESTS_MAX]>::new();
        for request in &self.requests {
            if let Some(key) = self.spans[request.spans.clone()].get(1)
                && request.unquoted.is_none()
                && key.range().len() <= KEY_LEN_MAX
            {
                hashes.push(keyspace.seed.hash(&buffer[at..][key.range()]));
            }
            at += request.len;
        }
        keyspace.fetch(db, &hashes);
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
