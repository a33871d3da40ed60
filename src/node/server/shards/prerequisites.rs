//! What a plain client's transaction or script needs from other shards before it runs: the scripts
//! that it names, and the delivery of the client's earlier messages.
//! Likewise, CLIENT TRACKING needs to know whether its target exists.
//!
//! Invariant: a request waits for each of these at most once, and without the engine's lock.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pontoon_engine::command::CommandError;
use pontoon_engine::command::args::{int, is};

use crate::dispatch::{Delay, DispatchResult, Request, Stop, postpone};
use crate::shards::{self, Shards, scripts};

/// A waiting request is woken when it can run, so this is only a safeguard.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

const UNREACHABLE_SCRIPT: CommandError = CommandError::new(
    "TRYAGAIN a shard that may have the transaction's script does not answer; send it with EVAL",
);

impl Request<'_> {
    /// Takes the `verdict` on a request's slots, and returns it once the request has what it needs.
    pub(super) fn await_prerequisites(&mut self, verdict: Result<(), Stop>) -> Result<(), Stop> {
        let server = self.server;
        let is_plain = !shards::speaks_cluster(server, self.session);
        let Some(shards) = server.shards().filter(|_| is_plain) else {
            return verdict;
        };

        match verdict {
            Ok(()) => self.prepare_to_run(shards)?,
            Err(Stop::Retry(
                DispatchResult::NeedsOtherShards | DispatchResult::NeedsProcedure(_),
            )) => self.prepare_to_route(shards)?,
            Err(_) => {}
        }
        verdict
    }

    fn prepare_to_run(&mut self, shards: &Arc<Shards>) -> Result<(), Stop> {
        self.await_task()?;
        if self.session.attempts.has_fetched_scripts {
            // A lone EVALSHA gets NOSCRIPT instead, upon which drivers send the script.
            let is_unreachable = self.session.client.has_unreachable_script.load(Relaxed);
            let is_step = shards::participant::is_request(self.session, self.args);
            if is_unreachable && (self.session.multi.is_some() || is_step) {
                return Err(UNREACHABLE_SCRIPT.into());
            }
            return Ok(());
        }

        let missing = scripts::missing(self.core, self.session, self.spec, self.args);
        if missing.is_empty() {
            return Ok(());
        }
        if !self.core.is_primary() {
            return Err(Stop::Retry(DispatchResult::NeedsPrimary));
        }

        let fetch = shards.clone().fetch_scripts(self.core.era(), missing);
        self.session.attempts.has_fetched_scripts = true;
        let client = self.session.client.clone();
        self.session.client.start_shard_task(async move {
            let is_complete = fetch.await;
            client.has_unreachable_script.store(!is_complete, Relaxed);
        });
        self.await_task()
    }

    fn prepare_to_route(&mut self, shards: &Arc<Shards>) -> Result<(), Stop> {
        let Request { spec, args, .. } = *self;
        if self.session.client.has_published.load(Relaxed)
            && shards.may_publish(self.core, self.session, spec, args)
        {
            shards.confirm_messages(&self.session.client);
        }
        self.await_task()?;

        scripts::store_routed(self.server, self.core, self.session, spec, args);
        Ok(())
    }

    /// Asks the shard of the client that CLIENT TRACKING redirects to whether it exists.
    #[inline]
    pub(super) fn await_redirect_target(&mut self) -> Result<(), Stop> {
        if self.spec.full_name != "client|tracking" {
            return Ok(());
        }

        let pairs = self.args.windows(2).filter(|pair| is(pair[0], "redirect"));
        let target = pairs
            .filter_map(|pair| int(pair[1]).ok())
            .next_back()
            .unwrap_or(0) as u64;
        if let Some(shards) = self.server.shards_for_target(target)
            && !std::mem::replace(&mut self.session.attempts.has_looked_up_target, true)
        {
            shards.look_up_target(&self.session.client, target);
        }
        self.await_task()
    }

    fn await_task(&self) -> Result<(), Stop> {
        let is_running = self.session.client.has_shard_task();
        let until = is_running.then(|| Instant::now() + RETRY_INTERVAL);
        postpone(Delay::ShardExchange, until)
    }
}
