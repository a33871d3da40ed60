//! A connection while a slow script holds the engine, whether that is its own script on the worker
//! thread or another client's.
//!
//! Invariant: a request that needs the engine stays in the input buffer.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_engine::EngineState;

use super::Conn;
use crate::limits::COMMANDS_PER_TURN_MAX;
use crate::scripts::busy;

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// Takes over what the thread of long scripts has done. Says whether there was something.
    pub(super) fn long_done(&mut self, cx: &mut Context<'_>) -> bool {
        let Some((receiver, len)) = &mut self.long else {
            return false;
        };
        let (done, len) = match Pin::new(receiver).poll(cx) {
            Poll::Pending => return false,
            Poll::Ready(done) => (done, *len),
        };
        self.long = None;
        let Ok(done) = done else {
            // The session went with the thread.
            self.session.client.kill();
            return true;
        };
        self.session = done.session;
        if let Some(reply) = done.reply {
            self.held.out.set_proto(reply.proto);
            self.held.out.adopt(reply.bytes);
            self.held.mark(reply.era, reply.wait);
            self.consume(len);
            self.tell(cx);
        }
        true
    }

    /// Answers requests while a script has the engine for long. Says whether there was one.
    pub(super) fn execute_busy(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.server.engine.long.holds(cx.waker()) {
            cx.waker().wake_by_ref();
            return false;
        }
        match busy::since(&self.server) {
            Some(at) if at <= Instant::now() => {}
            until => {
                self.paused = until;
                return false;
            }
        }
        let mut core = EngineState::without_data(self.server.users.load().as_ref().clone());
        let mut at = 0;
        let mut ran = 0;
        while ran < COMMANDS_PER_TURN_MAX && !self.session.closing {
            let next = self
                .parser
                .next(&self.input[at..], self.session.authenticated);
            let request = match next {
                Ok(Some(request)) => request,
                Ok(None) => break,
                // What cannot be read is refused when the engine is there again: read from its beginning, or what is behind the
                // fault would be taken for more of the request.
                Err(_) => {
                    self.parser.restart();
                    break;
                }
            };
            let args = request.words(&self.input[at..]);
            if !args.is_empty() {
                let session = &mut self.session;
                let out = &mut self.held.out;
                if !busy::answer(&self.server, &mut core, session, &args, out) {
                    break;
                }
                self.held.mark(0, 0);
            }
            at += request.consumed;
            ran += 1;
        }
        self.consume(at);
        self.session.show();
        ran > 0
    }
}
