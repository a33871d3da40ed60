//! Watches the nodes of both regions while the simulation runs.
//!
//! Checks:
//! - `one source`: both regions are writable only after a forced promotion.
//! - `fence`: a source that must know of a forced promotion is not writable.
//! - `prefix`: each state that a standby commits is one that its source has committed, and not an
//!   earlier one than the last. A source commits only whole transactions.
//! - `copy`: a service asks for a copy, or for an operator, only after a forced promotion or when
//!   it is further behind than its source's log may grow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pontoon_engine::EngineState;
use pontoon_engine::clock::ClusterClock;
use pontoon_engine::region::{self, Role};
use pontoon_keyspace::region::{Following, Pairing, Stage};
use pontoon_raft::region_source;
use pontoon_region::RESYNC;

use super::Side;
use super::clients::Shared;
use crate::node::{Node, NodeHandles};

/// How often the nodes' reports are read. Doing so in every round would be too slow.
const REPORT_INTERVAL: Duration = Duration::from_millis(40);
/// How long it takes until all nodes have polled the primary's time, and saved it.
const TIME_SPREAD_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Invariants {
    /// The clusters whose data the operator has given up.
    pub abandoned: BTreeSet<String>,
    /// The clusters that have been further behind than their source's log may grow.
    pub overrun: BTreeSet<String>,
    clusters: BTreeMap<String, Commits>,
    /// How often each node's process has set its time from the wall clocks.
    guesses: BTreeMap<u64, u64>,
    reports_read_at: Option<Instant>,
}

/// What one cluster has committed.
#[derive(Default)]
struct Commits {
    index: u64,
    /// The digest after each change.
    digests: Vec<u128>,
    /// The cluster that it last followed, and how many of that one's digests it has passed.
    source: String,
    passed: usize,
    /// Its position in that cluster's log.
    source_index: u64,
    /// It has yet to follow its successor, from where that has started.
    has_handed_over: bool,
    time: Time,
}

/// Where a standby's time comes from.
#[derive(Default, Clone, Copy)]
enum Time {
    #[default]
    Known,
    /// The wall clocks, because it has not heard from a source since all its machines started.
    Guessed,
    /// The primary of this epoch has had the source's time since this moment, but the other nodes
    /// and the saved anchors may still have the guess.
    Spreading(u64, Instant),
}

impl Time {
    /// The state after a turn of the primary.
    fn next(self, core: &mut EngineState) -> Time {
        let epoch = core.sequence.epoch;
        match self {
            Time::Spreading(since_epoch, _) if since_epoch != epoch => Time::Guessed,
            Time::Spreading(_, since) if since.elapsed() > TIME_SPREAD_MAX => Time::Known,
            Time::Guessed if region::is_standby(core) && region::link_mut(core).is_up => {
                Time::Spreading(epoch, Instant::now())
            }
            unchanged => unchanged,
        }
    }
}

/// The cluster ID and the handles of a running data node.
fn data_node(node: &Node) -> Option<(&str, NodeHandles)> {
    let handles = node.handles().filter(|_| !node.witness)?;
    Some((&node.site.as_ref()?.cluster_id, handles))
}

impl Invariants {
    /// Records what a node did in its turn, before any other host can learn of it.
    pub(super) fn observe(&mut self, node: &Node, shared: &Shared) {
        let Some((cluster_id, handles)) = data_node(node) else {
            self.guesses.remove(&node.id);
            return;
        };
        let engine = &handles.server.engine;
        let mut core = engine.lock();
        let mut own = self.clusters.remove(cluster_id).unwrap_or_default();

        // As in a single region, nothing can tell how long all machines were off.
        let guesses = ClusterClock::of(engine).starts_from_wall_clocks();
        if guesses > self.guesses.insert(node.id, guesses).unwrap_or(0) {
            own.time = Time::Guessed;
        }
        if core.is_primary() && engine.lease_valid() {
            own.time = own.time.next(&mut core);
            if matches!(own.time, Time::Guessed) && !region::is_standby(&core) {
                shared.time_guessed_at.set(Instant::now());
                shared.count("time-guesses");
                own.time = Time::Known;
            }
        }

        if core.role != pontoon_engine::Role::Loading && core.applied.0 > own.index {
            self.record_commits(&mut own, &core, shared);
        }
        self.clusters.insert(cluster_id.into(), own);
    }

    fn record_commits(&self, own: &mut Commits, core: &EngineState, shared: &Shared) {
        let following = Following::of(&core.ks.system);
        own.has_handed_over = following.is_some_and(|own| own.stage == Stage::HandedOver);
        let following = following.filter(|own| own.stage == Stage::Follows);
        if let Some(position) = following.map(|following| &following.position) {
            own.source_index = position.index;
            if own.source != position.cluster_id {
                own.source = position.cluster_id.clone();
                own.passed = 0;
            }
        } else {
            own.source.clear();
        }

        let first = std::mem::replace(&mut own.index, core.applied.0) + 1;
        for index in first..=own.index {
            let digest = core.digest_at(index);
            let Some(digest) = digest.filter(|digest| own.digests.last() != Some(digest)) else {
                continue;
            };
            own.digests.push(digest);
            let Some(source) = self.clusters.get(&own.source) else {
                continue;
            };

            let mut later = source.digests[own.passed..].iter();
            let Some(skipped) = later.position(|theirs| *theirs == digest) else {
                return shared.violate(format!(
                    "prefix: at its index {index}, the standby has data that {} never had, or had \
                     before the standby's previous data",
                    own.source
                ));
            };
            own.passed += skipped;
            shared.count("mirrored");
        }
    }

    pub(super) fn check(&mut self, nodes: &[Node], shared: &Shared) {
        self.check_writers(nodes, shared);

        let read_at = self.reports_read_at;
        if read_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.reports_read_at = Some(Instant::now());
            for (cluster_id, handles) in nodes.iter().filter_map(data_node) {
                self.note_overrun(cluster_id, &handles);
                self.check_report(cluster_id, &handles, shared);
            }
        }
    }

    fn check_writers(&self, nodes: &[Node], shared: &Shared) {
        let mut writers = Vec::new();
        for node in nodes {
            let Some((cluster_id, handles)) = data_node(node) else {
                continue;
            };
            let engine = &handles.server.engine;
            let core = engine.lock();
            if !core.is_serving() || !engine.lease_valid() || region::is_standby(&core) {
                continue;
            }

            if shared.is_fenced(cluster_id) {
                let id = node.id;
                shared.violate(format!("fence: node {id} of {cluster_id} is writable"));
            }
            if !self.abandoned.contains(cluster_id) {
                writers.push(node.id);
            }
        }

        if writers
            .iter()
            .any(|id| Side::of(*id) != Side::of(writers[0]))
        {
            shared.violate(format!("one source: nodes {writers:?} are writable"));
        }
    }

    /// Notes the standbys for which this node need not keep its log.
    fn note_overrun(&mut self, cluster_id: &str, handles: &NodeHandles) {
        // The source's claim trails the standby's position by a sixteenth, and by a report's delay.
        let limit = region_source::log_limit_bytes(&handles.group) / 4 * 3;
        let start = Pairing::in_log(&handles.server.engine.lock().ks.system, cluster_id)
            .and_then(|pairing| Some(pairing.start.as_ref()?.index));

        for (standby, commits) in &self.clusters {
            let index = match start {
                _ if commits.source == cluster_id => commits.source_index,
                Some(start) if commits.has_handed_over && standby != cluster_id => start,
                _ => continue,
            };
            if handles.group.log.bytes_after(index) > limit {
                self.overrun.insert(standby.clone());
            }
        }
    }

    fn check_report(&self, cluster_id: &str, handles: &NodeHandles, shared: &Shared) {
        // A follower may have heard of a handover that it has yet to apply.
        if self.abandoned.contains(cluster_id) || !handles.server.engine.leading() {
            return;
        }

        let status = region::status(&handles.server.engine.lock());
        let problem = &status.link.problem;
        if problem.contains("is about to take over") {
            shared.count("log-gaps");
        }

        let is_overrun = |side| self.overrun.contains(&shared.cluster_id(side));
        let is_excused =
            problem.contains("no longer has the log") && Side::BOTH.into_iter().any(is_overrun);
        let needs_operator = problem.contains(RESYNC) && !is_excused;
        let needs_copy = matches!(
            status.role,
            Role::Standby(Stage::Superseded | Stage::Outdated)
        );
        if needs_operator || needs_copy {
            shared.violate(format!("copy: {cluster_id} reports {status:?}"));
        }
    }
}
