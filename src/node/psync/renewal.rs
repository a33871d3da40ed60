//! Keeps a connection signed in with the token in a file that is replaced from time to time.
//!
//! The connection may be idle for longer than a token lasts, so a thread sends the AUTH commands.
//!
//! Invariants: AUTH is sent only between two requests and outside MULTI, and the connection's owner
//! never sees its reply.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use pontoon_common::input;
use pontoon_resp::put_request;

use crate::conn::Stream;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A stream that two threads use in turn.
#[derive(Clone)]
pub(crate) struct SharedStream(Arc<Mutex<Box<dyn Stream>>>);

impl SharedStream {
    pub(crate) fn new(stream: Box<dyn Stream>) -> SharedStream {
        SharedStream(Arc::new(Mutex::new(stream)))
    }
}

impl Read for SharedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.lock().read(buffer)
    }
}

impl Write for SharedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.lock().flush()
    }
}

/// The requests that have been sent. Whoever writes to the stream holds this lock.
struct Sent {
    stream: SharedStream,
    /// The number of the owner's requests.
    count: u64,
    can_renew: bool,
    /// For each AUTH whose reply has not been read, the value of `count` when it was sent.
    renewals: VecDeque<u64>,
}

/// The owner's side of a connection that is renewed until this is dropped.
pub(crate) struct Renewal {
    path: PathBuf,
    sent: Arc<Mutex<Sent>>,
    queued: u64,
    answered: u64,
    is_in_multi: bool,
}

impl Renewal {
    /// `stream` has signed in as `user` with `token`, and has no outstanding request.
    pub(crate) fn start(
        stream: SharedStream,
        path: &Path,
        user: &str,
        token: &str,
    ) -> io::Result<Renewal> {
        let sent = Arc::new(Mutex::new(Sent {
            stream,
            count: 0,
            can_renew: true,
            renewals: VecDeque::new(),
        }));

        let renewer = Renewer {
            sent: Arc::downgrade(&sent),
            path: path.into(),
            user: if user.is_empty() { "default" } else { user }.into(),
            token: token.into(),
        };
        let thread = std::thread::Builder::new().name("token-renewal".into());
        thread.spawn(move || renewer.run())?;

        Ok(Renewal {
            path: path.into(),
            sent,
            queued: 0,
            answered: 0,
            is_in_multi: false,
        })
    }

    pub(crate) fn note_queued(&mut self, words: &[&[u8]]) {
        let is = |name: &[u8]| words.first().is_some_and(|w| w.eq_ignore_ascii_case(name));
        self.is_in_multi = is(b"MULTI") || self.is_in_multi && !is(b"EXEC") && !is(b"DISCARD");
        self.queued += 1;
    }

    /// Runs `write`, which sends all queued requests.
    pub(crate) fn send(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut sent = self.sent.lock();
        let result = write();
        sent.count = self.queued;
        sent.can_renew = result.is_ok() && !self.is_in_multi;
        result
    }

    pub(crate) fn note_answered(&mut self) {
        self.answered += 1;
    }

    /// Whether the next reply is that of an AUTH. If so, the caller must discard it.
    pub(crate) fn take_due(&self) -> bool {
        let renewals = &mut self.sent.lock().renewals;
        renewals.front() == Some(&self.answered) && renewals.pop_front().is_some()
    }

    /// Sends no further AUTH until the next [`Renewal::send`].
    pub(crate) fn pause(&self) {
        self.sent.lock().can_renew = false;
    }

    /// What to suspect when the server closes the connection.
    pub(crate) fn advice(&self) -> String {
        format!(
            "the session may have outlasted its token; {} must get a valid one before each expiry",
            self.path.display()
        )
    }
}

struct Renewer {
    sent: Weak<Mutex<Sent>>,
    path: PathBuf,
    user: String,
    token: String,
}

impl Renewer {
    fn run(mut self) {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            // The file may be missing or empty while it is replaced.
            let token = input::read_token(&self.path).unwrap_or_default();
            let Some(sent) = self.sent.upgrade() else {
                return;
            };

            let mut sent = sent.lock();
            if token.is_empty() || token == self.token || !sent.can_renew {
                continue;
            }
            let mut request = Vec::new();
            put_request(&mut request, &["AUTH", &self.user, &token]);
            self.token = token;

            let count = sent.count;
            sent.renewals.push_back(count);
            let written = sent.stream.write_all(&request);
            if written.and_then(|()| sent.stream.flush()).is_err() {
                // The owner gets the same error.
                return;
            }
        }
    }
}
