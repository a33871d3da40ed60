//! The methods of released types that only Pontoon's other crates may call; see `extension_trait!`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_common::disk_space::DiskSpace;
use pontoon_common::extension_trait;
use pontoon_proto::{ExtentReply, ExtentRequest};
use pontoon_store::Backend;

use crate::TransferError;
use crate::group::Group;
use crate::group::roles::RoleMetrics;
use crate::log_retention::Archive;
use crate::peer_service::VoteGate;
use crate::peer_service::{RaftHandle, Service};
use crate::read_index::ReadIndexError;
use crate::types::{Member, NodeId};
use crate::witness::Watchdog;

extension_trait! {
    pub trait GroupExt for Group {
        fn is_leader(self: &Self) -> bool;
        fn join(
            self: &Self,
            members: BTreeMap<NodeId, Member>,
            bootstraps: bool,
            is_new: bool,
        ) -> impl Future<Output = anyhow::Result<()>>;
        fn role_metrics(self: &Self) -> RoleMetrics;
        fn wait_for_stop(self: &Self) -> impl Future<Output = String>;
        fn apply_read_index(self: &Arc<Self>) -> impl Future<Output = Result<u64, ReadIndexError>>;
        fn start_reload(self: &Arc<Self>);
        fn transfer_leadership(
            self: &Arc<Self>,
            to: NodeId,
            timeout: Duration,
        ) -> impl Future<Output = Result<NodeId, TransferError>>;
    }
}

extension_trait! {
    pub trait ServiceExt for Service<R> where R: RaftHandle {
        fn with_archive(self: Self, archive: Arc<Archive>) -> Self;
        fn with_disk_space(self: Self, disk: Arc<DiskSpace>) -> Self;
        fn with_extent_handler(
            self: Self,
            extent: impl Fn(NodeId, ExtentRequest) -> ExtentReply + Send + Sync + 'static,
        ) -> Self;
        fn with_snapshot_verifier(self: Self, backend: Option<Arc<dyn Backend>>) -> Self;
        fn with_watchdog(self: Self, watchdog: Option<Arc<Watchdog>>) -> Self;
    }
}

extension_trait! {
    pub trait VoteGateExt for VoteGate {
        fn awaits_admission(self: &Self) -> bool;
    }
}
