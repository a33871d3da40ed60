//! Observes where the slots and keys of a service are while its number of shards changes, also in
//! Kubernetes.
//!
//! Invariant: keys are counted only while all shards agree on the owners, so none counts twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::Serialize;
use utoipa::ToSchema;

use pontoon_admin_client::reshard;
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_console_db::resharding::Resharding;
use pontoon_net::shard_status::Status;
use pontoon_reconciler::resharding::{newest_map, percent_done};
use pontoon_resp::slot::{self, misplaced};

use crate::control_loop::LoopContext;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of a change of the number of shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub struct ReshardProgress {
    /// The number of shards that the service is being changed to.
    pub shards: u16,
    /// The number of slots that have reached their new shard.
    pub slots_moved: u16,
    /// The number of slots that the change moves in all.
    pub slots_total: u16,
    /// An estimate from 0 to 100, which includes the keys that are being copied.
    pub percent: u8,
}

/// The last known distribution of a service's slots and keys.
#[derive(Clone, PartialEq)]
pub(crate) struct Distribution {
    pub goal: u16,
    /// The owner of each slot.
    pub owners: Vec<u8>,
    /// The number of keys that each shard serves, if it has answered.
    pub keys: Vec<Option<u64>>,
    slots_total: u16,
    /// The shards' own estimate, once they have planned the change.
    percent: Option<u8>,
}

impl Distribution {
    fn new(goal: u16, owners: Vec<u8>) -> Distribution {
        Distribution {
            goal,
            slots_total: misplaced(&owners, goal),
            owners,
            keys: Vec::new(),
            percent: None,
        }
    }

    fn update(&mut self, statuses: &[Option<Status>]) {
        let answers = || statuses.iter().flatten();
        let Some(newest) = newest_map(answers()) else {
            self.keys.clear();
            return;
        };
        let mut maps = answers().filter_map(|status| status.map.as_ref());
        if maps.any(|map| map.runs != newest.runs) {
            return;
        }

        self.owners = newest.owners();
        self.slots_total = self.slots_total.max(misplaced(&self.owners, self.goal));
        self.keys = statuses
            .iter()
            .map(|status| Some(status.as_ref()?.keys))
            .collect();
        self.percent = percent_done(statuses, self.goal);
    }

    pub(crate) fn progress(&self) -> ReshardProgress {
        let slots_moved = self.slots_total - misplaced(&self.owners, self.goal);
        let by_slots = (100 * u32::from(slots_moved)).checked_div(self.slots_total.into());
        ReshardProgress {
            shards: self.goal,
            slots_moved,
            slots_total: self.slots_total,
            percent: self.percent.unwrap_or(by_slots.unwrap_or(100) as u8),
        }
    }
}

/// The running observers, by service, with what each has last seen.
#[derive(Default)]
pub(crate) struct Observers(Mutex<HashMap<String, Option<Distribution>>>);

impl Observers {
    /// The distribution in the service `id`, which is undergoing `change`.
    pub(crate) fn distribution(&self, id: &str, change: Resharding) -> Distribution {
        let before = || slot::layout(change.from.unwrap_or(change.goal)).to_vec();
        let seen = self.0.lock().get(id).cloned().flatten();
        let mut distribution = match seen {
            Some(seen) if seen.goal == change.goal => seen,
            Some(seen) => Distribution::new(change.goal, seen.owners),
            None => Distribution::new(change.goal, before()),
        };

        if change.is_ending {
            distribution.owners = slot::layout(change.goal).to_vec();
            distribution.percent = None;
        }
        distribution
    }

    /// Observes the service `id` until it has no unfinished change.
    pub(crate) fn start(self: &Arc<Self>, context: Arc<LoopContext>, id: &str) {
        self.0.lock().entry(id.into()).or_insert_with(|| {
            tokio::spawn(self.clone().run(context, id.into()));
            None
        });
    }

    async fn run(self: Arc<Self>, context: Arc<LoopContext>, id: String) {
        let mut sessions = Vec::new();
        while let Some(change) = self.current(&context, &id) {
            // The task that carries out the change reports a failure of the database.
            if let (Ok(change), Ok(ids)) = (change, context.store.shard_ids(&id)) {
                sessions.resize_with(ids.len(), || None);
                let mut polls = Vec::new();
                for (id, session) in ids.iter().zip(&mut sessions) {
                    polls.push(poll(&context, id, session));
                }
                let statuses = join_all(polls).await;

                let mut distribution = self.distribution(&id, change);
                distribution.update(&statuses);
                let before = self.0.lock().insert(id.clone(), Some(distribution.clone()));
                if before.flatten() != Some(distribution) {
                    context.services.changes.notify();
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the unfinished change. Without one, the observer counts as stopped.
    fn current(&self, context: &LoopContext, id: &str) -> Option<anyhow::Result<Resharding>> {
        let mut running = self.0.lock();
        let change = super::in_progress(&context.services, id).transpose();
        if change.is_none() {
            running.remove(id);
        }
        change
    }
}

/// Asks the primary of the shard `id` for its status. The session is `kept` only after an answer.
async fn poll(context: &LoopContext, id: &str, kept: &mut Option<AdminSession>) -> Option<Status> {
    let ask = async {
        let mut session = match kept.take() {
            Some(session) => session,
            None => context.services.admin_session(id).await.ok()?,
        };
        let status = reshard::status(&mut session).await.ok()?;
        *kept = Some(session);
        Some(status)
    };
    tokio::time::timeout(POLL_TIMEOUT, ask).await.ok()?
}
