//! Parses several requests of a pipeline ahead of execution, so that their keys can be
//! prefetched into the CPU cache together.
//!
//! The keys of a pipeline are scattered in memory, and each request would otherwise wait for its
//! own cache miss.
//!
//! Invariant: a request that was parsed but not run is parsed again later, with the size limits and
//! authentication state that apply then.

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use pontoon_keyspace::Keyspace;
use pontoon_keyspace::hints::{GROUP_LEN, Hint, Hints};
use pontoon_keyspace::types::Seed;
use pontoon_resp::{Parser, ProtocolError, Span};

use crate::limits::COMMANDS_PER_TURN_MAX;
use crate::shards::router::{Router, Target};

/// The number of requests that are parsed ahead at once.
const REQUESTS_MAX: usize = GROUP_LEN;
/// Maximum length in bytes of a first argument that is prefetched as a key. A longer one takes more
/// time to hash than the prefetch saves, and is often a script.
const KEY_LEN_MAX: usize = 256;

/// A group of consecutive requests that were parsed ahead.
#[derive(Default)]
pub(super) struct Pipeline {
    requests: SmallVec<ParsedRequest, REQUESTS_MAX>,
    spans: SmallVec<Span, { 4 * REQUESTS_MAX }>,
    /// One prefetch hint for each request that has a `key`.
    hints: Hints,
    /// The index of the running request.
    current: usize,
    /// The buffer offset at which the last parsed request ends.
    end: usize,
    /// The requests were parsed by [`Pipeline::parse`], and none has run yet.
    is_fresh: bool,
    /// What the router has found out about each request, if the client has a router.
    targets: SmallVec<Option<Target>, REQUESTS_MAX>,
    /// The client has a router, so a whole turn is parsed before the engine's lock is taken.
    pub(super) is_routing: bool,
    /// [`Pipeline::find_targets`] has found that every request can be forwarded to another shard.
    pub(super) are_all_remote: bool,
}

struct ParsedRequest {
    len: usize,
    spans: Range<usize>,
    /// The first argument, if it is worth prefetching as a key.
    key: Option<Span>,
    /// The arguments of an inline command.
    unquoted: Option<Box<[u8]>>,
}

impl Pipeline {
    /// Parses the first requests of an authenticated client. Parsing needs nothing from the engine,
    /// so call this before taking the engine lock.
    pub(super) fn parse(&mut self, parser: &mut Parser, buffer: &[u8]) {
        self.is_fresh = self.parse_group(parser, buffer, true).is_ok();
        if !self.is_fresh {
            // Ignore the protocol error here: `advance` parses the request again and returns the
            // error.
            parser.restart();
        }
    }

    /// Advances to the request at offset `at` of the buffer. Returns whether it is complete.
    ///
    /// # Errors
    /// Fails if the request violates the protocol; see [`Parser::next`].
    #[inline]
    pub(super) fn advance(
        &mut self,
        parser: &mut Parser,
        (buffer, at): (&[u8], usize),
        authenticated: bool,
        (keyspace, db): (&Keyspace, u32),
    ) -> Result<bool, ProtocolError> {
        if !std::mem::take(&mut self.is_fresh) {
            self.current += 1;
            if self.current >= self.requests.len() {
                self.parse_group(parser, &buffer[at..], authenticated)?;
            }
        }
        if self.requests.is_empty() {
            return Ok(false);
        }

        if self.current == 0 {
            let keys = keys(&self.requests, &buffer[at..]);
            self.hints.prefetch(keyspace, db, keys);
        }
        Ok(true)
    }

    /// Lets the keyspace find the current request's key without a search. `buffer` starts with that
    /// request. Each request must call either this or [`Pipeline::take_hint`].
    #[inline]
    pub(super) fn use_hint(&mut self, keyspace: &mut Keyspace, buffer: &[u8]) {
        if let Some(key) = self.requests[self.current].key {
            self.hints.use_next(keyspace, &buffer[key.range()]);
        }
    }

    /// Returns the hint for the current request's first argument.
    #[inline]
    pub(super) fn take_hint(&mut self) -> Option<Hint> {
        let key = self.requests[self.current].key;
        key.map(|_| self.hints.take_next())
    }

    /// Hashes the keys of the requests that [`Pipeline::parse`] has found at the start of `buffer`.
    #[inline]
    pub(super) fn hash_keys(&mut self, seed: Seed, buffer: &[u8]) {
        if !self.requests.is_empty() {
            self.hints.hash(seed, keys(&self.requests, buffer));
        }
    }

    fn parse_group(
        &mut self,
        parser: &mut Parser,
        buffer: &[u8],
        authenticated: bool,
    ) -> Result<(), ProtocolError> {
        self.requests.clear();
        self.spans.clear();
        self.targets.clear();
        self.current = 0;

        let requests_max = if self.is_routing {
            COMMANDS_PER_TURN_MAX
        } else {
            REQUESTS_MAX
        };
        let mut at = 0;
        while self.requests.len() < requests_max {
            let request = match parser.next(&buffer[at..], authenticated) {
                Ok(Some(request)) => request,
                Ok(None) => break,
                Err(e) if self.requests.is_empty() => return Err(e),
                // Do not report the error yet. The earlier requests run first, and one of them,
                // such as AUTH, may raise the size limit that this request exceeds.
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
            self.requests.push(ParsedRequest {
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

    /// Finds the slots of the parsed requests, with which `buffer` starts.
    pub(super) fn find_targets(&mut self, router: &Router, mut buffer: &[u8]) {
        self.are_all_remote = true;
        let mut args = SmallVec::<&[u8], 16>::new();
        for request in &mut self.requests {
            let (bytes, rest) = buffer.split_at(request.len);
            buffer = rest;

            args.clear();
            if request.unquoted.is_none() {
                let spans = &self.spans[request.spans.clone()];
                args.extend(spans.iter().map(|span| &bytes[span.range()]));
            }
            let target = router.target_of(&args);
            self.targets.push(target);

            if target.is_some_and(|target| !router.is_local(target)) {
                request.key = None;
            } else {
                self.are_all_remote = false;
            }
        }
    }

    /// Returns the target and the length of each request, up to the first without a target.
    pub(super) fn targets(&self) -> impl Iterator<Item = (Target, usize)> {
        let pairs = self.targets.iter().zip(&self.requests);
        pairs.map_while(|(target, request)| Some(((*target)?, request.len)))
    }

    /// Returns the arguments of each request as slices of `bytes`, which starts with the first one.
    /// Take only requests that have a target, and that `bytes` contains.
    pub(super) fn shared_words(&self, mut bytes: Bytes) -> impl Iterator<Item = Vec<Bytes>> {
        self.requests.iter().map(move |request| {
            let own = bytes.split_to(request.len);
            let spans = &self.spans[request.spans.clone()];
            spans.iter().map(|span| own.slice(span.range())).collect()
        })
    }

    /// Returns the target of the current request.
    #[inline]
    pub(super) fn target(&self) -> Option<Target> {
        self.targets.get(self.current).copied().flatten()
    }

    /// Returns the command name and the target of each request. `buffer` starts with the first one.
    #[inline]
    pub(super) fn names<'b>(
        &'b self,
        mut buffer: &'b [u8],
    ) -> impl Iterator<Item = (Option<&'b [u8]>, Option<Target>)> {
        self.requests.iter().enumerate().map(move |(i, request)| {
            let bytes = request.unquoted.as_deref().unwrap_or(buffer);
            buffer = &buffer[request.len..];
            let name = self.spans[request.spans.clone()].first();
            let target = self.targets.get(i).copied().flatten();
            (name.map(|span| &bytes[span.range()]), target)
        })
    }

    /// Returns the number of parsed requests.
    pub(super) fn count(&self) -> usize {
        self.requests.len()
    }

    /// Returns the length of the current request, in bytes.
    pub(super) fn len(&self) -> usize {
        self.requests[self.current].len
    }

    /// Returns the current request's arguments; an empty line has none. `buffer` starts with that
    /// request.
    #[inline]
    pub(super) fn words<'b>(&'b self, buffer: &'b [u8]) -> impl Iterator<Item = &'b [u8]> {
        let request = &self.requests[self.current];
        let bytes = request.unquoted.as_deref().unwrap_or(buffer);
        let spans = &self.spans[request.spans.clone()];
        spans.iter().map(|span| &bytes[span.range()])
    }

    /// Returns the arguments of each request that was parsed after the current one, with which
    /// `buffer` starts.
    pub(super) fn following<'b>(
        &'b self,
        buffer: &'b [u8],
    ) -> impl Iterator<Item = SmallVec<&'b [u8], 4>> {
        let mut at = self.len();
        self.requests[self.current + 1..]
            .iter()
            .map(move |request| {
                let bytes = request.unquoted.as_deref().unwrap_or(&buffer[at..]);
                at += request.len;
                let spans = &self.spans[request.spans.clone()];
                spans.iter().map(|span| &bytes[span.range()]).collect()
            })
    }

    /// Restarts the parser if it has parsed beyond the `done` bytes that were executed.
    pub(super) fn finish(&self, parser: &mut Parser, done: usize) {
        debug_assert!(done <= self.end, "only parsed requests run");
        if done < self.end {
            parser.restart();
        }
    }
}

/// Returns the keys that are worth prefetching. `buffer` starts with the first request.
#[inline]
fn keys<'b>(requests: &[ParsedRequest], mut buffer: &'b [u8]) -> impl Iterator<Item = &'b [u8]> {
    requests.iter().filter_map(move |request| {
        let (bytes, rest) = buffer.split_at(request.len);
        buffer = rest;
        Some(&bytes[request.key?.range()])
    })
}
