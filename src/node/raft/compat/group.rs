//! The released forms of a group and of its admin service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Raft;
use tokio::sync::Notify;
use tonic::{Request, Response, Status};

use pontoon_common::forward;
use pontoon_engine::Engine;
use pontoon_proto as proto;
use pontoon_proto::admin_server::Admin;
use pontoon_store::compat::{self as store, Store};
use pontoon_wal::compat::{self as wal, Log};

use crate::admin;
use crate::group::{Group as Current, Options};
use crate::lease::Lease;
use crate::log_retention::Archive;
use crate::peer_service::VoteGate;
use crate::peers::Peers;
use crate::readiness::MemberState;
use crate::state_machine::StateMachine;
use crate::types::{Config, Member, NodeId};
use crate::witness::Watchdog;

/// The released form of [`crate::group::Group`].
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
    pub watchdog: Option<Arc<Watchdog>>,
    pub admitted: Notify,
    current: Arc<Current>,
}

/// Wraps a group. The wrapper lives until Raft stops, so a caller may keep only a `Weak`.
pub fn to_released(current: Arc<Current>) -> Arc<Group> {
    // A program can append entries through the public `raft`.
    current.direct.disable();

    let group = Arc::new(Group {
        id: current.id,
        cluster_id: current.cluster_id.clone(),
        raft: current.raft.clone(),
        engine: current.engine.clone(),
        lease: current.lease.clone(),
        peers: current.peers.clone(),
        gate: current.gate.clone(),
        archive: current.archive.clone(),
        incoming: current.incoming.clone(),
        watchdog: current.watchdog.clone(),
        store: Arc::new(store::to_released(current.store.clone())),
        log: wal::to_released(current.log.clone()),
        started: current.started,
        admitted: Notify::new(),
        current,
    });
    group
        .current
        .runtime
        .spawn(group.clone().relay_admissions());
    group
}

impl Group {
    pub async fn start(
        options: Options,
        log: Log,
        state_machine: StateMachine,
        engine: Arc<Engine>,
        store: Arc<Store>,
        peers: Arc<Peers>,
        incoming: PathBuf,
    ) -> anyhow::Result<Arc<Group>> {
        let log = wal::to_current(&log);
        let store = store::to_current(&store);
        let starting = Current::start(options, log, state_machine, engine, store, peers, incoming);
        starting.await.map(to_released)
    }

    fn current(&self) -> &Current {
        &self.current
    }

    async fn relay_admissions(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.admitted.notified() => self.current.admitted.notify_one(),
                _ = self.current.wait_for_stop() => return,
            }
        }
    }

    forward! {
        fn extent(&self, caller: NodeId) -> proto::ExtentReply;
        fn is_witness(&self) -> bool;
        fn log_over_cap(&self) -> bool;
        fn members(&self) -> Vec<MemberState>;
        fn reachable(&self, member: NodeId) -> bool;
        fn serving_term(&self) -> Option<u64>;
        fn successor(&self) -> Option<NodeId>;
    }

    forward! {
        async
        fn bootstrap(&self, members: BTreeMap<NodeId, Member>) -> anyhow::Result<()>;
        fn connect_to_members(&self);
        fn stop(&self);
    }

    pub async fn propose(self: Arc<Self>, among_clients: bool) {
        self.current.clone().propose(among_clients).await
    }

    pub async fn step_down(self: &Arc<Self>, timeout: Duration) {
        self.current.step_down(timeout).await
    }

    pub async fn ended(&self) -> String {
        self.current.wait_for_stop().await
    }

    pub async fn enter(
        &self,
        members: BTreeMap<NodeId, Member>,
        bootstraps: bool,
        is_new: bool,
    ) -> anyhow::Result<()> {
        self.current.join(members, bootstraps, is_new).await
    }

    pub fn leads(&self) -> bool {
        self.current.is_leader()
    }

    pub async fn covered(&self, removed: NodeId, added: NodeId) -> Result<(), String> {
        let checked = self.current.check_witness_gap(removed, added).await;
        checked.map_err(|error| error.to_string())
    }

    pub async fn hand_over(
        self: &Arc<Self>,
        to: NodeId,
        timeout: Duration,
    ) -> Result<NodeId, String> {
        let leader = self.current.transfer_leadership(to, timeout).await;
        leader.map_err(|error| error.to_string())
    }

    pub async fn read_index(self: &Arc<Self>) -> Result<u64, String> {
        let index = self.current.apply_read_index().await;
        index.map_err(|error| error.to_string())
    }

    pub fn reload(self: &Arc<Self>) -> Result<(), String> {
        self.current.start_reload();
        Ok(())
    }
}

/// The released form of [`admin::Service`].
#[derive(Clone)]
pub struct Service(pub Arc<Group>);

macro_rules! forward_rpcs {
    ($($name:ident($input:ident) -> $output:ty;)*) => {
        #[tonic::async_trait]
        impl Admin for Service {
            type WatchStream = <admin::Service as Admin>::WatchStream;
            type BaseStream = <admin::Service as Admin>::BaseStream;
            type EntriesStream = <admin::Service as Admin>::EntriesStream;

            $(async fn $name(
                &self,
                request: Request<proto::$input>,
            ) -> Result<Response<$output>, Status> {
                Admin::$name(&admin::Service(self.0.current.clone()), request).await
            })*
        }
    };
}

forward_rpcs! {
    status(Empty) -> proto::StatusReply;
    watch(Empty) -> Self::WatchStream;
    add_learner(AddRequest) -> proto::ChangeReply;
    promote(PromoteRequest) -> proto::ChangeReply;
    remove(NodeRequest) -> proto::ChangeReply;
    transfer(NodeRequest) -> proto::ChangeReply;
    replace(ReplaceRequest) -> proto::ChangeReply;
    digest(DigestRequest) -> proto::DigestReply;
    snapshot(Empty) -> proto::SnapshotReply;
    base(Empty) -> Self::BaseStream;
    entries(EntriesRequest) -> Self::EntriesStream;
    archived(ArchivedTo) -> proto::Noted;
    log_status(Empty) -> proto::LogStatusReply;
}
