//! A connection's part in CLIENT TRACKING on a service with shards; see `shards::router::tracking`.

use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;

use pontoon_engine::EngineState;

use super::Conn;
use crate::dispatch::lock_or_retry;
use crate::shards;
use crate::shards::router::Router;

impl<S> Conn<S> {
    /// Whether the client needs sessions on other shards, although it has sent them nothing.
    fn lacks_router(&self) -> bool {
        self.router.is_none()
            && self.session.tracking.broadcasts()
            && self.server.shards().is_some()
            && self.server.engine.leading()
            && !self.session.client.is_routed()
            && !shards::speaks_cluster(&self.server, &self.session)
    }

    /// Passes the client's tracking options on to the other shards.
    #[cold]
    pub(super) fn spread_tracking(&mut self, core: &EngineState) {
        let has_changed = std::mem::take(&mut self.session.tracking.has_changed);
        if self.lacks_router() {
            self.router = Router::new(&self.server, core);
        }
        let Some(router) = &mut self.router else {
            return;
        };

        router.update_tracking(core, &self.session, self.replies.out.proto());
        if has_changed {
            router.confirm_tracking();
        }
    }

    #[inline]
    pub(super) fn awaits_tracking(&self) -> bool {
        self.router.as_deref().is_some_and(Router::awaits_tracking)
    }

    #[inline]
    pub(super) fn poll_tracking(&mut self, cx: &mut Context<'_>) {
        // During a slow script, the worker has the session.
        let is_needed = self.session.tracking.broadcasts() || self.awaits_tracking();
        if !is_needed || self.worker_job.is_some() {
            return;
        }

        // The session has moved here, or the service has got shards.
        if self.lacks_router() {
            let server = self.server.clone();
            if let Some(core) = lock_or_retry(&server, cx) {
                self.spread_tracking(&core);
            }
        }
        if let Some(router) = &mut self.router {
            router.poll_tracking(&self.session, cx);
        }
    }

    /// Records whether the client may get a reply after the invalidations so far.
    #[inline]
    pub(super) fn note_cache_use(&self) {
        let has_empty_cache = &self.session.client.has_empty_cache;
        if has_empty_cache.load(Relaxed) {
            let may_read = !self.input.is_empty()
                || self.blocked.is_some()
                || self
                    .router
                    .as_deref()
                    .is_some_and(Router::ends_with_blocking)
                || self.session.tracking.redirects && !self.replies.is_empty();
            has_empty_cache.fetch_and(!may_read, Relaxed);
        }
    }
}
