//! Plays the operator, who promotes the regions in turn, and stages the disasters that call for it.
//!
//! Invariant: each scenario starts with a standby that follows, and repeats its requests until they
//! succeed. Every run has a planned promotion, a forced one and an outage, however few its steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::sync::oneshot::{self, error::TryRecvError};

use pontoon_engine::region::{Role, suspension};
use pontoon_keyspace::region::{Pairing, Stage};
use pontoon_proto::RegionStatus;
use pontoon_raft::region_source;
use pontoon_region::Region;
use pontoon_region::admin::Error;

use super::{Side, Violated, World, history, locks};
use crate::node::Node;

const PROMOTE_TIMEOUT: Duration = Duration::from_secs(3);
/// How soon a source must stop writing once it can reach its promoted standby again. It may first
/// have to give up a silent connection, which takes five seconds.
const FENCE_TIMEOUT: Duration = Duration::from_secs(7);
/// The lag up to which a standby counts as following.
const LAG_MAX_MS: u64 = 1000;

type Scenario = fn(&mut World) -> Result<(), Violated>;
type Reply = Result<RegionStatus, Error>;

impl World {
    /// Pairs the regions, runs scenarios for at least `steps`, and checks the final state.
    pub(super) fn operate(&mut self, steps: u64) -> Result<(), Violated> {
        self.create_cluster(Side::First);
        self.nodes.iter_mut().for_each(Node::start);
        history::start(&self.local, &self.shared, self.seed);
        locks::start(&self.local, &self.shared);
        self.await_writes(Side::First)?;
        self.copy_source(0)?;
        self.resume_faults();

        let forced: [Scenario; 2] = [World::lose_source, World::cut_off_source];
        let forced = forced[self.rng.random_range(0..2)];
        let mut required = vec![World::promote, World::promote, forced, World::outage];
        required.shuffle(&mut self.rng);
        let optional: [Scenario; 6] = [
            World::promote,
            World::promote,
            World::promote,
            World::lose_source,
            World::cut_off_source,
            World::overrun_log,
        ];

        while !required.is_empty() || self.steps < steps {
            let next = required.pop();
            if let Some(scenario) = next.or_else(|| optional.choose(&mut self.rng).copied()) {
                self.await_standby()?;
                self.run_for(50..800)?;
                scenario(self)?;
            }
        }
        self.converge()
    }

    /// Starts a request on a region's primary. The sender is dropped if that crashes or is missing.
    fn request<F>(
        &self,
        side: Side,
        request: impl FnOnce(Arc<Region>) -> F,
    ) -> oneshot::Receiver<Reply>
    where
        F: Future<Output = Reply> + Send + 'static,
    {
        let (sender, reply) = oneshot::channel();
        if let Some((node, _)) = self.primary(side)
            && let Some(region) = self.endpoints.region(node.id)
        {
            let request = request(region);
            node.spawn(async move { drop(sender.send(request.await)) });
        }
        reply
    }

    /// Returns the reply to a request, or `None` if it failed.
    pub(super) fn call<F>(
        &mut self,
        side: Side,
        request: impl FnOnce(Arc<Region>) -> F,
    ) -> Result<Option<RegionStatus>, Violated>
    where
        F: Future<Output = Reply> + Send + 'static,
    {
        let mut reply = self.request(side, request);
        self.retry("operator: a request hangs", |world| {
            Ok(match reply.try_recv() {
                Ok(Ok(status)) => Some(Some(status)),
                Ok(Err(error)) => {
                    world.trace.record(|| format!("{side:?} replies: {error}"));
                    Some(None)
                }
                Err(TryRecvError::Closed) => Some(None),
                Err(TryRecvError::Empty) => None,
            })
        })
    }

    fn await_writes(&mut self, side: Side) -> Result<(), Violated> {
        let written = |world: &World| world.shared.history.borrow().acknowledged[side as usize];
        let before = written(self);
        self.run_until("rest: the source acknowledges no writes", |world| {
            written(world) >= before + 3
        })
    }

    /// Waits until the standby follows closely, and a client has read from it.
    fn await_standby(&mut self) -> Result<(), Violated> {
        let side = self.source.other();
        self.retry("rest: the standby does not follow", |world| {
            world.resync_if_overrun()?;
            let follows = world.status(side).is_some_and(|status| {
                status.role == Role::Standby(Stage::Follows)
                    && status.link.is_up
                    && status.lag_ms <= LAG_MAX_MS
            });

            let cluster_id = world.shared.cluster_id(side);
            let was_read = || world.shared.history.borrow().len_seen_at(&cluster_id) > 0;
            Ok((follows && was_read()).then_some(()))
        })
    }

    /// Takes the advice of a standby that has fallen behind by more than its source's log.
    fn resync_if_overrun(&mut self) -> Result<(), Violated> {
        let side = self.source.other();
        let cluster_id = self.shared.cluster_id(side);
        let status = self.status(side);
        if !self.invariants.overrun.contains(&cluster_id)
            || !status.is_some_and(|status| status.link.problem.contains("no longer has the log"))
        {
            return Ok(());
        }

        self.trace.record(|| format!("operator: resync {side:?}"));
        self.invariants.abandoned.insert(cluster_id);
        self.retry("copy: a resync fails", |world| {
            world.call(side, |region| async move { region.resync().await })
        })?;
        self.shared.count("resyncs");
        self.replace_standby()
    }

    /// A planned promotion, which a fault mostly interrupts.
    fn promote(&mut self) -> Result<(), Violated> {
        let side = self.source.other();
        self.trace.record(|| format!("operator: promote {side:?}"));
        if self.rng.random_ratio(2, 3) {
            self.schedule_fault_during_handover();
        }

        let mut attempts = 0;
        self.retry("promotion: a planned one does not complete", |world| {
            attempts += 1;
            world.resync_if_overrun()?;
            world.call(side, |region| async move {
                region.promote(PROMOTE_TIMEOUT).await
            })
        })?;

        self.source = side;
        self.shared.count("planned");
        self.shared.add("interrupted", u64::from(attempts > 1));
        Ok(())
    }

    /// A partition between the regions, during which the source purges its log.
    fn outage(&mut self) -> Result<(), Violated> {
        self.set_link_cut(true);
        self.run_for(2500..6000)?;
        self.set_link_cut(false);
        self.shared.count("outages");
        Ok(())
    }

    /// A partition that outlasts the source's log. The source must go on, and purge it.
    fn overrun_log(&mut self) -> Result<(), Violated> {
        self.set_link_cut(true);
        self.shared.is_flooding.set(true);
        self.retry("log: the source keeps it without a limit", |world| {
            // A source that has restarted behind the partition needs the operator's word.
            let primary = world.primary(world.source);
            if primary.is_some_and(|(_, own)| suspension::is_active(&own.server.engine.lock())) {
                let resume = |region: Arc<Region>| async move { region.promote_by_force().await };
                world.call(world.source, resume)?;
            }

            let is_purged = world.primary(world.source).is_some_and(|(_, handles)| {
                let log = &handles.group.log;
                let claim = Pairing::of(&handles.server.engine.lock().ks.system).map(|p| p.claim);
                let is_long = log.bytes_after(claim.unwrap_or(0))
                    > region_source::log_limit_bytes(&handles.group);
                world.shared.is_flooding.set(!is_long);
                log.purged().map(|id| id.index) > claim
            });
            Ok(is_purged.then_some(()))
        })?;

        self.shared.is_flooding.set(false);
        self.set_link_cut(false);
        self.shared.count("overruns");
        Ok(())
    }

    /// All of the source's nodes stop. They return after a forced promotion, and must not write.
    fn lose_source(&mut self) -> Result<(), Violated> {
        let old = self.source;
        self.maybe_start_handover()?;
        self.trace.record(|| format!("operator: {old:?} is lost"));
        let is_power_lost = self.rng.random();
        self.faults.stopped = Some(old);
        for node in self.nodes_mut(old) {
            node.crash(is_power_lost);
            node.restart_at = None;
        }

        let is_forced = self.force()?;
        self.suspend_faults();
        self.await_writes(self.source)?;
        if is_forced {
            self.shared.fence(old);
        }
        self.faults.stopped = None;
        self.nodes_mut(old).for_each(Node::start);

        self.shared.add("returned", u64::from(is_forced));
        self.rejoin(is_forced)
    }

    /// The source goes on writing behind a partition, and must stop soon after that heals.
    fn cut_off_source(&mut self) -> Result<(), Violated> {
        let old = self.source;
        self.maybe_start_handover()?;
        self.set_link_cut(true);
        let is_forced = self.force()?;

        self.suspend_faults();
        self.await_writes(self.source)?;
        self.run_until("rest: the old source has no primary", |world| {
            world.status(old).is_some()
        })?;
        self.set_link_cut(false);

        let deadline = Instant::now() + FENCE_TIMEOUT;
        while self.status(old).is_none_or(|old| old.role == Role::Source) {
            if Instant::now() > deadline {
                return Err(self.fail("fence: the old source writes on after the partition"));
            }
            self.round()?;
        }

        self.shared.add("reconnected", u64::from(is_forced));
        self.rejoin(is_forced)
    }

    /// Sometimes starts a planned promotion, so that the disaster strikes in the middle of it.
    fn maybe_start_handover(&mut self) -> Result<(), Violated> {
        if self.rng.random_ratio(1, 3) {
            let promote =
                |region: Arc<Region>| async move { region.promote(PROMOTE_TIMEOUT).await };
            drop(self.request(self.source.other(), promote));
            self.run_for(1..100)?;
        }
        Ok(())
    }

    /// Promotes the standby by force. Returns false if a handover came first.
    fn force(&mut self) -> Result<bool, Violated> {
        self.run_for(1..1000)?;
        let side = self.source.other();
        let loser = self.shared.cluster_id(self.source);
        let winner = self.shared.cluster_id(side);
        let kept_len = self.shared.history.borrow().len_seen_at(&winner);

        self.trace.record(|| format!("operator: force {side:?}"));
        self.invariants.abandoned.insert(loser.clone());
        self.retry("promotion: a forced one does not complete", |world| {
            world.call(
                side,
                |region| async move { region.promote_by_force().await },
            )
        })?;
        self.source = side;

        let is_forced = self.retry("promotion: the new source has no pairing", |world| {
            let serving = world.status(side).and(world.primary(side));
            Ok(serving.and_then(|(_, handles)| {
                let core = handles.server.engine.lock();
                Pairing::of(&core.ks.system).map(|pairing| pairing.handover == 0)
            }))
        })?;
        if is_forced {
            let mut history = self.shared.history.borrow_mut();
            history.allow_loss(loser, kept_len);
            self.shared.count("forced");
        } else {
            self.invariants.abandoned.remove(&loser);
        }

        self.run_for(100..1000)?;
        Ok(is_forced)
    }

    /// Makes the old source the standby, which takes a new copy after a forced promotion.
    fn rejoin(&mut self, is_forced: bool) -> Result<(), Violated> {
        if !is_forced {
            self.resume_faults();
            return Ok(());
        }

        // Until the old source has stored its defeat, a restart behind a partition can undo it.
        let old = self.source.other();
        self.retry("fence: the old source does not give way", |world| {
            let status = world.call(old, |region| async move { region.status().await })?;
            Ok(status.filter(|status| status.superseded))
        })?;
        self.shared.fence(old);

        self.resume_faults();
        self.run_for(1..1000)?;
        self.replace_standby()
    }

    /// Ends all faults. The pair must then heal, and have every write that it may not lose.
    fn converge(&mut self) -> Result<(), Violated> {
        self.suspend_faults();
        self.await_standby()?;
        self.await_writes(self.source)?;

        self.shared.is_stopping.set(true);
        let checking = history::check(self.shared.clone(), self.source);
        self.complete("rest: the history cannot be read", checking)?;

        self.run_until("rest: the regions' digests differ", |world| {
            let data_nodes = world.nodes.iter().filter(|node| !node.witness);
            let digests: Vec<_> = data_nodes
                .map(|node| Some(node.handles()?.server.engine.lock().ks.digest()))
                .collect();
            digests
                .iter()
                .all(|one| one.is_some() && *one == digests[0])
        })
    }
}
