//! Holds a request to subscribe while there is no primary.
//!
//! Redis never refuses SUBSCRIBE, so drivers do not repeat it after an error, and ioredis even ends
//! its process. All of them subscribe again on a new connection.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use pontoon_engine::command::table::{self, Properties};

use crate::conn::Conn;
use crate::dispatch::renames;
use crate::dropin::waiting;
use crate::forward::{self, Primary};
use crate::limits::PRIMARY_WAIT_SECONDS_MAX;
use crate::presence::CHECK_INTERVAL;

impl<S> Conn<S> {
    /// Whether the next request subscribes. HTTP clients and admin sessions expect an error if that
    /// fails, so they do not count unless the member may not forward them.
    pub(super) fn is_about_to_subscribe(&self) -> bool {
        let client = &self.session.client;
        let expects_error = client.operator || client.is_http();
        if expects_error && !waiting::restricts(&self.server, &self.session) {
            return false;
        }

        let mut subscribes = false;
        forward::all_requests(&self.input, |args| {
            let meaning = renames::meaning_for(&self.server, &self.session, args[0]);
            let mut renamed = Vec::new();
            let spec = table::resolve(meaning.translate(args, &mut renamed));
            subscribes = spec.is_ok_and(|spec| spec.has_property(Properties::SUBSCRIBES));
            false
        });
        subscribes
    }

    /// Waits for a primary even if the node is isolated. A driver reconnects at once, and would use
    /// up its attempts in a short outage.
    pub(super) async fn hold_subscription(&mut self) -> Primary {
        let deadline = Instant::now() + Duration::from_secs(PRIMARY_WAIT_SECONDS_MAX);
        let server = self.server.clone();
        let is_restricted = waiting::restricts(&server, &self.session);
        loop {
            let primary = if is_restricted {
                Primary::None
            } else {
                forward::wait_for_primary(&server).await
            };

            let is_ending = server.presence.is_stopping() || self.session.client.killed();
            if !matches!(primary, Primary::None) || is_ending || Instant::now() >= deadline {
                return primary;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
