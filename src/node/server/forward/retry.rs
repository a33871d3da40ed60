//! Which unanswered requests of a forwarded session may be sent again after its primary was lost.
//!
//! Invariant: a request is repeated only if running it twice has the same effect as running it
//! once. Anything unknown or unparsable counts as a write.

use std::time::{Duration, Instant};

use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{self, Control, Flags, Properties};
use pontoon_engine::command::{Args, blocking};
use pontoon_resp::{Parser, put_request};

/// Calls `visit` with the arguments of each complete request in `input`. Stops and returns false as
/// soon as `visit` returns false or a protocol error occurs.
pub(crate) fn all_requests(mut input: &[u8], mut visit: impl FnMut(Args<'_>) -> bool) -> bool {
    let mut parser = Parser::new();
    loop {
        let request = match parser.next(input, true) {
            Ok(Some(request)) => request,
            Ok(None) => return true,
            Err(_) => return false,
        };
        let args = request.words(input);
        if !args.is_empty() && !visit(&args) {
            return false;
        }
        input = &input[request.consumed..];
    }
}

/// Whether `input` is empty or only the start of a request.
pub(super) fn has_no_complete_request(input: &[u8]) -> bool {
    all_requests(input, |_| false)
}

/// Whether the first request of `input` is one that can block.
pub(crate) fn starts_with_blocking(input: &[u8]) -> bool {
    let mut blocks = false;
    all_requests(input, |args| {
        blocks = table::resolve(args).is_ok_and(|spec| spec.has(Flags::BLOCKING));
        false
    });
    blocks
}

/// Whether all requests in `input` are safe to send again. An incomplete request at the end is
/// safe, because it has not run. `in_multi` means that a transaction was already open before
/// `input`, so an EXEC could run queued writes.
pub(super) fn is_repeatable(input: &[u8], in_multi: bool) -> bool {
    all_requests(input, |args| {
        table::resolve(args).is_ok_and(|spec| match spec.control {
            Control::Exec => !in_multi,
            _ if spec.full_name == "xread" => !reads_from_now(args),
            _ => spec.has(Flags::READONLY) || spec.has_property(Properties::REPEATABLE),
        })
    })
}

/// Whether an XREAD has the id `$`. Repeating it would skip the entries added in between.
fn reads_from_now(args: Args<'_>) -> bool {
    args.iter().any(|arg| *arg == b"$")
}

/// An XREAD BLOCK that is waiting at the primary. Unlike a blocking pop, it removes no data, so it
/// can be sent again after a failover.
pub(super) struct BlockedRead {
    args: Vec<Vec<u8>>,
    since: Instant,
}

impl BlockedRead {
    /// Returns the last request of `input`, which has just blocked, if it is an XREAD that is safe
    /// to send again.
    pub(super) fn last_of(input: &[u8]) -> Option<BlockedRead> {
        let mut last = None;
        let parsed = all_requests(input, |args| {
            let repeatable = is(args[0], "xread") && !reads_from_now(args);
            last = repeatable.then(|| args.iter().map(|arg| arg.to_vec()).collect());
            true
        });
        last.filter(|_| parsed).map(|args| BlockedRead {
            args,
            since: Instant::now(),
        })
    }

    /// Encodes the request with its BLOCK timeout reduced to the time that remains at `now`.
    pub(super) fn request(mut self, now: Instant) -> Vec<u8> {
        // Every option before STREAMS has one value.
        let options = self.args[1..].as_chunks_mut::<2>().0.iter_mut();
        for option in options.take_while(|option| !is(&option[0], "streams")) {
            if is(&option[0], "block")
                && let Ok(timeout @ 1..) = blocking::timeout_ms(&option[1])
            {
                let left = Duration::from_millis(timeout).saturating_sub(now - self.since);
                // A timeout of zero would wait forever.
                option[1] = left.as_millis().max(1).to_string().into_bytes();
            }
        }

        let mut request = Vec::new();
        put_request(&mut request, &self.args);
        request
    }
}
