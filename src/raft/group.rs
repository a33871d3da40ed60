//! One member of a Raft group. It connects the log, the network and the state machine, and runs the
//! tasks that set the engine's role and purge the log. `proposer` hands executed batches to Raft.

mod proposer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::alias::WatchReceiverOf;
use openraft::error::RaftError;
use openraft::metrics::RaftServerMetrics;
use openraft::rt::{Instant as _, WatchReceiver as _};
use openraft::{ChangeMembers, Raft, RaftMetrics, ServerState, SnapshotPolicy};
use tokio::sync::{Notify, watch};

use pontoon_common::clock::Clock;
use pontoon_common::disk_space::Space;
use pontoon_common::{background, memory};
use pontoon_engine::{Engine, Role};
use pontoon_store::Store;
use pontoon_wal::Log;

use super::cluster_version::{Poll, can_rise};
use super::follower_delay;
use super::lease::Lease;
use super::log_claims::LogClaims;
use super::log_retention::{Archive, RetentionBounds};
use super::log_storage::LogStorage;
use super::network::Factory;
use super::peer_service::VoteGate;
use super::peers::Peers;
use super::read_index::Reads;
use super::state_machine::StateMachine;
use super::types::{Config, Member, NodeId, Payload, StoredMembership};
use super::witness::Watchdog;
use crate::limits::COMMITS_WAITING_MAX;

/// How the group is run; the timeouts should be the same at all members (`lease.rs`).
pub struct Options {
    pub id: NodeId,
    pub cluster_id: String,
    pub heartbeat: Duration,
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
    /// Log bytes beyond which a snapshot is made and the log purged.
    pub log_keep_bytes: u64,
    /// Log bytes beyond which a voter that does not answer no longer holds the purge back.
    pub log_cap_bytes: u64,
    pub witness: bool,
    /// The files of its certificates: an operator is told when the first ends.
    pub certificates: Vec<PathBuf>,
    pub clock: Clock,
}

/// A running member.
pub struct Group {
    pub id: NodeId,
    pub cluster_id: String,
    pub raft: Raft<Config, StateMachine>,
    pub engine: Arc<Engine>,
    pub store: Arc<Store>,
    pub log: Log,
    pub lease: Arc<Lease>,
    pub peers: Arc<Peers>,
    pub gate: VoteGate,
    pub archive: Arc<Archive>,
    pub incoming: PathBuf,
    pub started: Instant,
    /// At a witness.
    pub watchdog: Option<Arc<Watchdog>>,
    pub(super) factory: Factory,
    pub(super) reads: Reads,
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) reopen: Notify,
    /// Told when another node says that this one is new.
    pub admitted: Notify,
    /// The engine as the operator was last told of it.
    pub(super) seen: parking_lot::Mutex<EngineStatus>,
    /// Held while a member is added, and while it is asked which version of the mutations all know.
    pub(super) joining: Arc<tokio::sync::Mutex<()>>,
    last_proposal_ms: AtomicU64,
    /// When the first certificate ends that should have been renewed, Unix seconds; 0: there is none.
    pub(super) certificate_ends_s: AtomicU64,
    pub(super) clock: Clock,
    pub(super) options: Options,
}

/// What the operator is told of the engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineStatus {
    pub role: Role,
    pub epoch: u64,
    pub keys: u64,
    pub bytes: u64,
    pub expired_before: u64,
    pub refuses_at: u64,
    pub vocabulary: u32,
}

impl Default for EngineStatus {
    fn default() -> Self {
        EngineStatus {
            role: Role::Loading,
            epoch: 0,
            keys: 0,
            bytes: 0,
            expired_before: 0,
            refuses_at: 0,
            vocabulary: 0,
        }
    }
}

/// Hears of this node's role: Raft gives it, and the engine takes it up within milliseconds.
pub(super) struct Roles {
    raft: WatchReceiverOf<Config, RaftServerMetrics<Config>>,
    engine: watch::Receiver<bool>,
}

impl Roles {
    /// Returns when the role may have changed, or after `look`: what else there is to know of a node has no signal.
    pub async fn changed(&mut self, look: Duration) {
        tokio::select! {
            Ok(()) = self.raft.changed() => {}
            Ok(()) = self.engine.changed() => {}
            () = tokio::time::sleep(look) => {}
        }
    }
}

/// How often certificates are looked at for when they end.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How often is looked whether the data is there.
const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often expired keys are looked for.
const EXPIRE_EVERY: Duration = Duration::from_millis(100);
/// An idle leader writes a mark of the service time this often, so that standbys know how current they are.
const TIME_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How often a change of voters that is half done is tried again.
const MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often the log's length is looked at.
pub(super) const PURGE_EVERY: Duration = Duration::from_secs(2);

/// Whether the leader of an earlier term began a change of voters and did not end it.
fn left_joint(membership: &StoredMembership, term: u64) -> bool {
    let earlier = membership
        .log_id()
        .is_some_and(|id| id.leader_id.term < term);
    earlier && membership.membership().get_joint_config().len() > 1
}

impl Group {
    /// Starts Raft on an opened log and state machine. A data node must run [`Group::propose`], too.
    pub async fn start(
        options: Options,
        log: Log,
        sm: StateMachine,
        engine: Arc<Engine>,
        store: Arc<Store>,
        peers: Arc<Peers>,
        incoming: PathBuf,
    ) -> anyhow::Result<Arc<Group>> {
        let clock = options.clock.clone();
        let min = options.election_timeout_min;
        let max = options.election_timeout_max;
        let lease = Lease::new(options.id, min, max, clock.clone());
        let config = openraft::Config {
            cluster_name: options.cluster_id.clone(),
            heartbeat_interval: options.heartbeat.as_millis() as u64,
            election_timeout_min: options.election_timeout_min.as_millis() as u64,
            election_timeout_max: options.election_timeout_max.as_millis() as u64,
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: u64::MAX,
            install_snapshot_timeout: 600_000,
            max_payload_entries: 256,
            state_machine_channel_size: Some(COMMITS_WAITING_MAX),
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            enable_elect: false,
            ..Default::default()
        };
        let config = Arc::new(config.validate()?);
        // Every part in flight is copied for the log and for each follower: small plans get small ones.
        let piece_len = (log.entry_len() / 2).min(memory::turn_len_max() / 4);
        engine.lock().set_piece_len(piece_len);
        let restarted = log.vote().is_some();
        let empty = !restarted && log.last().is_none();
        let storage = LogStorage::new(log.clone());
        let factory = Factory::new(options.id, options.witness, peers.clone(), lease.clone());
        let raft = Raft::new(options.id, config, factory.clone(), storage, sm).await?;
        // Asked of Raft's core itself: what it publishes says nothing until it has begun to work, and a voter that took its
        // group for empty would vote without waiting.
        let id = options.id;
        let (alone, led) = raft
            .with_raft_state(move |state| {
                // The one voter that a learner knows of is another, and it may be one itself by now.
                let alone = state.membership_state.effective().voter_ids().eq([id]);
                (alone, state.vote_ref().leader_id.voted_for == id)
            })
            .await?;
        let gate = if empty {
            VoteGate::shut(clock.clone())
        } else if restarted && !alone {
            // Without a voter too: heartbeats make promises before the first entry is there.
            VoteGate::closed_for(clock.clone(), options.election_timeout_max)
        } else {
            VoteGate::open(clock.clone())
        };
        // Two timeouts, counted from the end of the lease as a data node's one is: the data nodes go first.
        let patience = options.election_timeout_max * 3;
        let watchdog = options
            .witness
            .then(|| Watchdog::new(clock.clone(), patience, gate.clone()));
        {
            let lease = lease.clone();
            engine.set_lease(move || lease.valid());
        }
        let archive = Archive::open(incoming.with_file_name("archived"), clock.clone());
        let group = Arc::new(Group {
            id: options.id,
            cluster_id: options.cluster_id.clone(),
            raft,
            engine,
            store,
            log,
            lease,
            peers,
            gate,
            archive: Arc::new(archive),
            incoming,
            started: Instant::now(),
            watchdog,
            factory,
            reads: Reads::default(),
            runtime: tokio::runtime::Handle::current(),
            reopen: Notify::new(),
            admitted: Notify::new(),
            seen: parking_lot::Mutex::new(EngineStatus::default()),
            joining: Arc::default(),
            last_proposal_ms: AtomicU64::new(0),
            certificate_ends_s: AtomicU64::new(0),
            clock,
            options,
        });
        if !group.options.certificates.is_empty() {
            tokio::spawn(group.clone().watch_certificates());
        }
        if let Some(dog) = group.watchdog.clone() {
            tokio::spawn(group.clone().watch_leader(dog));
            tokio::spawn(group.clone().purge_witness());
            return Ok(group);
        }
        tokio::spawn(group.clone().stand(alone, led));
        tokio::spawn(group.clone().keep_role());
        tokio::spawn(group.clone().tick());
        tokio::spawn(group.clone().expire_fields());
        tokio::spawn(group.clone().purge());
        tokio::spawn(group.clone().welcome());
        tokio::spawn(group.clone().keep_vocabulary());
        tokio::spawn(group.clone().follow_access_hints());
        Ok(group)
    }

    /// Makes the cluster out of these members, if this node has never been in one. Their disks are empty, as the caller knows.
    pub async fn bootstrap(&self, members: BTreeMap<NodeId, Member>) -> anyhow::Result<()> {
        if self.raft.is_initialized().await? {
            return Ok(());
        }
        self.gate.open_now();
        self.raft.initialize(members).await?;
        Ok(())
    }

    /// Lets the node stand for election once its promises of before the restart have run out. One that led before lets
    /// the others go first: they have been warm all along, and what killed it may kill it again.
    async fn stand(self: Arc<Self>, alone: bool, led: bool) {
        self.gate.opened().await;
        tokio::spawn(self.clone().replace_lost_leaders());
        if led && !alone {
            // The others stand after their lease and their own timeout, of which some has passed.
            tokio::time::sleep(self.options.election_timeout_max * 2).await;
        }
        self.stand_if_loaded();
        if alone {
            // Nobody else could lead: do not wait for a timeout.
            let _ = self.raft.trigger().elect(false).await;
        }
        loop {
            tokio::time::sleep(LOADING_POLL_INTERVAL).await;
            self.stand_if_loaded();
        }
    }

    /// While it loads its data, as after a snapshot, this node would lead and serve nobody: another may have them.
    fn stand_if_loaded(&self) {
        self.raft.runtime_config().elect(!self.engine.loading());
    }

    /// Looks whether the certificates are renewed in time, while the node runs.
    async fn watch_certificates(self: Arc<Self>) {
        loop {
            let now_s = (self.clock.wall_ms() / 1000).cast_signed();
            let all = self.options.certificates.iter();
            let ends = all.filter_map(|path| pontoon_net::tls::files::overdue(path, now_s));
            let first = ends.min();
            let first = first.and_then(|end| u64::try_from(end).ok()).unwrap_or(0);
            self.certificate_ends_s.store(first, Ordering::Relaxed);
            tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;
        }
    }

    /// Gives the engine the role that Raft gives this node.
    async fn keep_role(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let mut opened_term = 0;
        // Only a first leader polls the members before it opens an epoch. After a failover the poll
        // would wait for the failed node, and could raise nothing.
        let mut is_first = true;
        let mut poll: Option<(u64, Poll)> = None;
        loop {
            let (term, leads, membership) = {
                // A copy, so that Raft does not wait for the watch while a line is logged.
                let m = metrics.borrow_watched().clone();
                self.factory.events().observe(&m);
                let leads = m.state == ServerState::Leader && m.current_leader == Some(self.id);
                is_first &= m.current_leader.is_none_or(|id| id == self.id);
                (m.vote.leader_id.term, leads, m.membership_config)
            };
            poll.take_if(|(polled_in, _)| !leads || *polled_in != term);
            if leads && opened_term != term && !self.knows_time() {
                self.learn_time(&membership).await;
                // Who leads may have changed meanwhile.
                self.reopen.notify_one();
            } else if leads {
                self.lease.begin(term, &membership);
                let must_poll;
                let open = {
                    // Who leads may change while a script has the engine: that script is then to end.
                    let mut core = tokio::select! {
                        core = self.engine.locked() => core,
                        changed = metrics.changed() => match changed {
                            Ok(()) => continue,
                            Err(_) => return,
                        },
                    };
                    let alone = membership.voter_ids().nth(1).is_none();
                    core.gather(!alone);
                    let wanted = match core.role {
                        Role::Leading { .. } | Role::Opening { .. } => opened_term != term,
                        Role::Standby if opened_term == term && !alone && self.is_refused() => {
                            self.reopen.notify_one();
                            false
                        }
                        Role::Standby => true,
                        // Elected before a snapshot was loaded: its end is told to nobody.
                        Role::Loading => {
                            self.reopen.notify_one();
                            false
                        }
                    };
                    must_poll = wanted && std::mem::take(&mut is_first) && can_rise(&core);
                    (wanted && !must_poll).then(|| {
                        let known = poll.as_ref().map(|(_, poll)| poll.known.clone());
                        core.settings.known = known.unwrap_or_default();
                        // It may take back what the one before has executed.
                        background::in_place(|| core.open_epoch(term))
                    })
                };
                if must_poll {
                    poll = Some((term, self.poll_versions().await));
                    continue;
                }
                if let Some(payload) = open {
                    opened_term = term;
                    let group = self.clone();
                    let left = left_joint(&membership, term);
                    let poll = poll.take();
                    tokio::spawn(async move {
                        let opened = group.raft.client_write(Payload(payload)).await;
                        // Applying the entry has raised the version.
                        drop(poll);
                        if let Err(error) = opened {
                            group.factory.events().epoch_rejected(term, &error);
                            return group.end_epoch().await;
                        }
                        group.factory.events().epoch_opened(term);
                        if left {
                            group.finish_change().await;
                        }
                    });
                }
            } else {
                self.lease.revoke();
                self.engine.end_script();
                self.engine.end_epoch().await;
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                () = self.reopen.notified() => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// A change of voters that an earlier leader left between its two steps comes to its end: whoever leads owes the second one
    /// (Ongaro, Consensus: Bridging Theory and Practice, 4.3). Until then each step needs a majority of both sets.
    pub(super) async fn finish_change(&self) {
        if pontoon_common::fault_injection::is("joint-left") {
            return;
        }
        let metrics = self.raft.server_metrics();
        let to_be = || {
            let m = metrics.borrow_watched();
            let leads = m.state == ServerState::Leader && m.current_leader == Some(self.id);
            match m
                .membership_config
                .membership()
                .get_joint_config()
                .as_slice()
            {
                [_, to] if leads => Some(to.clone()),
                _ => None,
            }
        };
        while let Some(voters) = to_be() {
            tracing::info!(?voters, "completing an interrupted membership change");
            let change = ChangeMembers::ReplaceAllVoters(voters);
            match self.raft.change_membership(change, false).await {
                Ok(_) => return,
                Err(RaftError::Fatal(_)) => return,
                // The answers of the others may be late for a moment.
                Err(e) => tracing::warn!("membership change failed, retrying: {e}"),
            }
            tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
        }
    }

    /// The epoch is over; if this node still leads it opens another.
    pub(super) async fn end_epoch(&self) {
        self.engine.end_script();
        self.engine.end_epoch().await;
        self.reopen.notify_one();
    }

    /// Follows the role of this node from now on.
    pub(super) fn roles(&self) -> Roles {
        Roles {
            raft: self.raft.server_metrics(),
            engine: self.engine.follow_role(),
        }
    }

    /// Whether a majority, as Raft knows, has acknowledged something that was sent within this time.
    fn is_heard(&self, within: Duration) -> bool {
        let acked = self.raft.metrics().borrow_watched().last_quorum_acked;
        acked.is_some_and(|at| at.elapsed() < within)
    }

    /// Whether Raft refuses all entries of a leader that needs others, as it does for as long as no majority answers, be that hours.
    /// The lease does not tell: a hand-over that came to nothing has revoked it for the rest of the term.
    pub(super) fn is_refused(&self) -> bool {
        !self.is_heard(self.options.election_timeout_max)
    }

    /// Expiry, and marks of the service time while nothing is written.
    async fn tick(self: Arc<Self>) {
        let mut every = tokio::time::interval(EXPIRE_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            every.tick().await;
            self.log.note_others_space(self.space_of_majority());
            let last = self.log.last().map_or(0, |id| id.index);
            self.peers.load().note_log(last);
            self.review_follower_delay();
            if !self.engine.leading() || self.engine.pause.active() {
                continue;
            }
            let round_trip = self.at_majority(|id| self.factory.round_trips().of(id));
            self.engine
                .locked()
                .await
                .set_round_trip(round_trip.unwrap_or_default());
            // What has expired is gone for clients whether its deletion is written or not.
            while self.log.space() != Space::Full {
                let more = {
                    let mut core = self.engine.locked().await;
                    core.serve_claims();
                    core.expire_due() | core.evict_more()
                };
                if !more {
                    break;
                }
                tokio::task::yield_now().await;
            }
            let idle = self
                .clock
                .boottime_ms()
                .saturating_sub(self.last_proposal_ms.load(Ordering::Relaxed));
            if idle >= TIME_HEARTBEAT_INTERVAL.as_millis() as u64 {
                self.engine.locked().await.want_mark();
            }
        }
    }

    fn review_follower_delay(&self) {
        let metrics = self.raft.server_metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let followers = follower_delay::candidates(stored.membership(), self.id);
        self.factory
            .follower_delay()
            .review(followers, EXPIRE_EVERY);
    }

    /// Deletes due hash fields. This waits for commits, so it is not a part of `tick`.
    async fn expire_fields(self: Arc<Self>) {
        let mut every = tokio::time::interval(EXPIRE_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            every.tick().await;
            let has_space = || self.log.space() != Space::Full;
            self.engine.expire_fields(has_space).await;
        }
    }

    /// Makes snapshots and purges the log where it has grown.
    async fn purge(self: Arc<Self>) {
        let mut every = tokio::time::interval(PURGE_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut merging: Option<tokio::task::JoinHandle<bool>> = None;
        let mut claims = LogClaims::default();
        loop {
            every.tick().await;
            let written = self.log.stats().bytes_written;
            self.peers
                .load()
                .note_written(written, tokio::time::Instant::now());

            // How much a merge frees, and needs, follows from the data.
            if self.store.lacks_room()
                && !self.engine.loading()
                && merging.as_ref().is_none_or(|merge| merge.is_finished())
            {
                let store = self.store.clone();
                let free = match self.log.space() {
                    Space::Ok => self.log.free_above_mark(),
                    _ => self.log.spare(),
                };
                let data = self.engine.locked().await.ks.bytes();
                merging = Some(tokio::spawn(async move {
                    let asked = store.clone();
                    let worth = background::blocking(move || asked.is_worth_reclaiming(data));
                    if !worth.await.unwrap_or(false) {
                        return false;
                    }
                    // What was removed from the data just now is in the store until its removal was written, and needs room till then.
                    let written = tokio::time::timeout(PURGE_EVERY, store.flush()).await;
                    let data = match written {
                        Ok(Ok(_)) => data,
                        _ => data.max(store.disk_bytes()),
                    };
                    let merged = store.clone();
                    let merge = background::blocking(move || store.reclaim(data, free));
                    let merge = merge.await.unwrap_or(false);
                    if merge {
                        // The last snapshot has the files from before it, and goes with the next, which is of a later position.
                        let _ = merged.flush().await;
                    }
                    merge
                }));
            }
            // Where the disk is short of room, the log gives up what it need not keep.
            if self.log.stats().bytes < self.options.log_keep_bytes && self.log.space() == Space::Ok
            {
                continue;
            }
            if let Err(e) = self.purge_once(&mut claims).await {
                tracing::warn!("cannot purge the log: {e:#}");
            }
        }
    }

    /// Takes a snapshot, and purges the entries in it that no member and no archive has a claim on.
    async fn purge_once(&self, claims: &mut LogClaims) -> anyhow::Result<()> {
        // A copy: with the watch held, a second look at it waits behind a waiting writer, for ever.
        let metrics = self.raft.metrics().borrow_watched().clone();
        let mut snapshot = metrics.snapshot.as_ref().map_or(0, |id| id.index);
        let purged = self.log.purged().map_or(0, |id| id.index);
        let holds = RetentionBounds {
            durable: self.store.durable().map_or(0, |p| p.index),
            matched: self.unclaimed_upto(&metrics, claims).await,
            archived: self.archive.upto(purged),
            purged,
            bytes: self.log.stats().bytes,
            keep: self.options.log_keep_bytes,
            cap: self.options.log_cap_bytes,
            is_disk_low: self.log.space() != Space::Ok,
        };

        // An old snapshot pins compacted files, and leaves its receiver a long log to replay.
        let is_old =
            holds.durable > snapshot && pontoon_wal::bytes_after(&self.log, snapshot) >= holds.keep;
        if is_old || holds.wants_snapshot(snapshot) {
            self.raft.trigger().snapshot().await?;
            let newer =
                |m: &RaftMetrics<Config>| m.snapshot.as_ref().is_some_and(|id| id.index > snapshot);
            // Where it takes longer, the next look purges what it covers.
            let made = self
                .raft
                .wait(Some(PURGE_EVERY))
                .metrics(newer, "a snapshot")
                .await;
            snapshot = made
                .ok()
                .and_then(|m| m.snapshot)
                .map_or(snapshot, |id| id.index);
        }
        let upto = self.archive.purge_upto(&RetentionBounds {
            durable: snapshot.min(holds.durable),
            ..holds
        });
        if upto > 0 {
            self.raft.trigger().purge_log(upto).await?;
        }
        Ok(())
    }

    /// Resolves when Raft has stopped, with why.
    pub async fn ended(&self) -> String {
        // Of what is published, what changes seldom: the rest changes with each entry. It ends with Raft's task.
        let mut seldom = self.raft.server_metrics();
        while seldom.changed().await.is_ok() {}
        match &self.raft.metrics().borrow_watched().running_state {
            Err(e) => e.to_string(),
            Ok(()) => "the Raft task exited".into(),
        }
    }

    /// The least room among those followers that a majority needs, as they say with each heartbeat: what they cannot take is not
    /// committed. Those that do not answer are not among them.
    fn space_of_majority(&self) -> Space {
        if !self.engine.leading() {
            return Space::Ok;
        }
        self.at_majority(|id| self.factory.space_of(id))
            .unwrap_or(Space::Ok)
    }

    /// The highest `cost` among the cheapest reachable followers that complete a majority. `None` if
    /// this node needs no follower, or has too few.
    fn at_majority<T: Ord>(&self, cost: impl Fn(NodeId) -> T) -> Option<T> {
        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let others = voters.iter().filter(|id| **id != self.id);
        let answering = others.filter(|id| self.answers(**id));
        let mut costs: Vec<T> = answering.map(|id| cost(*id)).collect();
        costs.sort_unstable();
        costs.into_iter().nth((voters.len() / 2).checked_sub(1)?)
    }

    /// Whether a member has answered within the last ten election timeouts.
    fn answers(&self, member: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched();
        let heard = m
            .heartbeat
            .as_ref()
            .and_then(|h| h.get(&member))
            .and_then(Option::as_ref);
        heard.is_some_and(|at| at.elapsed() < self.options.election_timeout_max * 10)
    }

    /// Whether a member is there to need the log.
    pub(super) fn follows(&self, member: NodeId) -> bool {
        self.answers(member) || self.factory.takes_snapshot(member)
    }

    /// Whether a member has been heard of lately by this leader.
    pub fn reachable(&self, member: NodeId) -> bool {
        member == self.id || self.answers(member)
    }

    /// Stops Raft; what was committed stays to be found at the next start.
    pub async fn stop(&self) {
        self.engine.end_script();
        self.engine.locked().await.end_epoch();
        let _ = self.raft.shutdown().await;
        self.log.close();
        let store = self.store.clone();
        let _ = background::blocking(move || store.close()).await;
    }
}

#[cfg(test)]
mod tests;
