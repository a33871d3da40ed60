//! Limits on a connection's buffers: requests that cannot run yet, and replies that the client has
//! not read.
//!
//! Invariant: an unauthenticated client can hold only a little memory, and only briefly, because
//! anyone can open connections up to the limit.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::BytesMut;

use super::Conn;
use crate::clients::footprint::TLS_BACKLOG_BYTES;
use crate::limits::{IDLE_BUFFER_MAX, LOGIN_MAX, REPLY_BACKLOG_MAX, UNAUTHENTICATED_BACKLOG_MAX};

/// Frees a large buffer that is empty.
#[inline]
pub(crate) fn shrink_if_empty(buffer: &mut BytesMut) {
    // `capacity` would leave out the bytes that were consumed, which are still allocated.
    if buffer.is_empty() && buffer.try_reclaim(IDLE_BUFFER_MAX + 1) {
        *buffer = BytesMut::new();
    }
}

impl<S> Conn<S> {
    /// Publishes the size of the connection's buffers.
    #[inline]
    pub(super) fn count_buffers(&mut self) {
        let queued = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        let replies = self.held.len().max(self.held.room());
        let encrypted = if self.flushing { TLS_BACKLOG_BYTES } else { 0 };

        let bytes = self.input.capacity() + queued + replies + encrypted;
        self.session.client.footprint.buffers.set(bytes);
    }

    /// Reply bytes above which no further request is run.
    pub(super) fn backlog_max(&self) -> usize {
        if self.is_stranger() {
            UNAUTHENTICATED_BACKLOG_MAX
        } else {
            REPLY_BACKLOG_MAX
        }
    }

    /// How much is read ahead of what can run, bytes.
    pub(super) fn pipeline_len_max(&self) -> usize {
        if self.is_stranger() {
            UNAUTHENTICATED_BACKLOG_MAX
        } else {
            self.server.live.request_len_max.load(Relaxed)
        }
    }

    /// Until when the client may go on without logging in; none where it has.
    pub(super) fn login_until(&mut self) -> Option<Instant> {
        if !self.is_stranger() {
            self.session.stranger_since = None;
            return None;
        }
        let since = self.session.stranger_since.get_or_insert_with(Instant::now);
        Some(*since + LOGIN_MAX)
    }

    /// Whether the client has yet to log in. One whose session the thread of long scripts has did.
    fn is_stranger(&self) -> bool {
        !self.session.authenticated && self.long.is_none() && !self.server.users.load().open()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::Session;
    use crate::testing::server;
    use crate::tests::run;

    #[test]
    fn who_has_not_logged_in_for_long_is_disconnected_where_that_takes_a_password() {
        run(async {
            for (password, asked, answer) in [("secret", "", ""), ("", "PING\r\n", "+PONG\r\n")] {
                let server = server(|o| o.password = password.into());
                let client = server.clients.add("test".into(), "test".into(), -1, 10);
                let mut session = Session::new(client.unwrap());
                session.stranger_since = Instant::now().checked_sub(LOGIN_MAX);
                let (mut near, far) = tokio::io::duplex(1 << 10);
                tokio::task::spawn_local(Conn::new(far, server, session).run());
                near.write_all(asked.as_bytes()).await.unwrap();
                let mut said = [0; 16];
                let len = near.read(&mut said).await.unwrap();
                assert_eq!(&said[..len], answer.as_bytes());
            }
        });
    }
}
