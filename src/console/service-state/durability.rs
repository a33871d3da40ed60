//! Tracks each service's durability mode and lag, and reports when writes that were acknowledged
//! with `async` durability may have been lost.
//!
//! Invariant: the database records the last loss that was reported, so each loss raises one event.
//! For a service in Kubernetes, the operator reports losses instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use pontoon_admin_client::resp_client::{AdminSession, info};
use pontoon_console_db::Store;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_control::durability::{AsyncLoss, DurabilityStatus};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::StatusReply;

use crate::changes::Changes;

/// How long a primary may take to accept an admin connection, and again to reply. After a timeout,
/// the next metrics sample updates the durability status instead.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The most recent loss of asynchronous writes that has been handled for a cluster. Only a later
/// loss raises an event.
#[derive(Serialize, Deserialize)]
struct Reported {
    cluster: String,
    loss: AsyncLoss,
}

/// The durability status that the primary of each service last reported.
pub struct Durabilities {
    store: Arc<Store>,
    changes: Changes,
    statuses: Mutex<BTreeMap<String, DurabilityStatus>>,
}

impl Durabilities {
    pub(crate) fn new(store: Arc<Store>, changes: Changes) -> Durabilities {
        Durabilities {
            store,
            changes,
            statuses: Mutex::default(),
        }
    }

    pub fn get(&self, id: &str) -> Option<DurabilityStatus> {
        self.statuses.lock().get(id).cloned()
    }

    pub fn set(&self, id: &str, status: Option<DurabilityStatus>) {
        let previous = match &status {
            Some(status) => self.statuses.lock().insert(id.into(), status.clone()),
            None => self.statuses.lock().remove(id),
        };
        if previous != status {
            self.changes.notify();
        }
    }

    /// Reads the durability status from the primary over `session`, without waiting for the next
    /// metrics sample.
    pub async fn refresh(&self, id: &str, session: &mut AdminSession) {
        let reply = tokio::time::timeout(READ_TIMEOUT, info(session, "persistence")).await;
        if let Ok(Some(text)) = reply {
            self.set(id, DurabilityStatus::from_info(&text));
        }
    }

    /// Like [`Self::refresh`], but connects directly to a newly elected `primary` that the status
    /// cache does not show yet.
    pub async fn refresh_at(&self, id: &str, deployment: &Deployment, primary: u64) {
        if let Some(node) = deployment.nodes.iter().find(|node| node.id == primary)
            && let Ok(credentials) =
                Credentials::open(&deployment.cluster, deployment.operator.clone())
            && let Ok(mut session) =
                AdminSession::open(&credentials, &node.address.peer, primary, READ_TIMEOUT).await
        {
            self.refresh(id, &mut session).await;
        }
    }

    /// Returns the primary's latest loss of asynchronous writes, unless it has already been
    /// reported. The loss is marked as reported, so the caller must raise the event.
    pub fn take_loss(&self, id: &str, primary: &StatusReply) -> anyhow::Result<Option<AsyncLoss>> {
        let name = format!("async-loss/{id}");
        let save = |loss| {
            let cluster = primary.cluster_id.clone();
            self.store.set_json(&name, &Reported { cluster, loss })
        };

        let reported = self.store.json::<Reported>(&name)?;
        let Some(reported) = reported.filter(|r| r.cluster == primary.cluster_id) else {
            // This is the first primary seen for this cluster. Ignore losses up to now: a primary
            // cannot distinguish starting from restored data from starting after a crash.
            save(AsyncLoss {
                term: primary.term,
                after_ms: primary.wall_ms,
            })?;
            return Ok(None);
        };

        match self.get(id).and_then(|status| status.loss) {
            Some(loss) if loss > reported.loss => save(loss).map(|()| Some(loss)),
            _ => Ok(None),
        }
    }
}
