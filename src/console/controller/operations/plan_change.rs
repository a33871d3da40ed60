//! Describes the consequences of a change of plan, so that the user can confirm it beforehand.
//!
//! Invariant: nothing here changes the service.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_config as config;
use pontoon_console_backups::GRACE_DAYS;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::{Plan, Runtime, mib_text};
use pontoon_console_service_state::pairs::PairRole;
use pontoon_control::model::Service;
use pontoon_control::planner::shape_of;

use super::Operations;

/// The consequences of a change of plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct PlanChange {
    /// ID of the new plan.
    pub plan: String,
    /// Whether the service loses backup history, nodes, memory, CPU or disk space.
    pub is_downgrade: bool,
    /// What changes, one sentence or two per item. Empty if the service already has the plan.
    pub consequences: Vec<String>,
}

impl Operations {
    /// Describes what [`Operations::change_plan`] would do.
    ///
    /// # Errors
    /// Fails if there is no such plan, or if it is too large for the service's host or too small
    /// for its data.
    pub fn plan_change(&self, id: &str, plan: &str) -> Result<PlanChange, Error> {
        let console = &self.console;
        let overview = self.overview(id)?;
        let new = self.allowed_plan(&overview, plan, None)?;
        self.check_shards_hold(id, new)?;

        let service = &overview.service;
        let mut change = PlanChange::default();
        change.plan.clone_from(&new.id);
        if (&service.plan, service.memory_mib) == (&new.id, new.memory_mib) {
            return Ok(change);
        }

        if self.can_undelete(id)? {
            change.history(console.backups.history_days(service), new.history_days);
        }
        change.nodes(service, new);
        change.memory(service.memory_mib.into(), new.memory_mib.into());
        if let Some(old) = console.services.catalog.plan(&service.plan) {
            change.limit("disk", old.disk_mib, new.disk_mib, mib_text);
            // A local process has no CPU limit.
            if console.services.runtime_of(&overview) != Runtime::Local {
                let text = |percent| format!("{percent}% of one CPU");
                change.limit("CPU", old.cpu_percent, new.cpu_percent, text);
            }
        }

        if let Some(pair) = console.services.pairs.get(id)? {
            change.pair(pair.role, service.memory_mib, new.memory_mib);
        }

        let text = "Nodes change one at a time. The service keeps its URI and its data, but \
                    clients may have to reconnect.";
        change.add(false, text.into());
        Ok(change)
    }
}

fn days(count: u32) -> String {
    format!("{count} day{}", if count == 1 { "" } else { "s" })
}

fn verb(is_less: bool) -> &'static str {
    if is_less { "drops" } else { "grows" }
}

impl PlanChange {
    fn add(&mut self, is_loss: bool, text: String) {
        self.is_downgrade |= is_loss;
        self.consequences.push(text);
    }

    fn history(&mut self, old: u32, new: u32) {
        if new > old {
            self.add(false, format!("Backup history grows to {}.", days(new)));
        } else if new < old {
            let pruned = days(old - new);
            let grace = days(GRACE_DAYS);
            let left = match new {
                0 => "only the latest state and the newest full backup".into(),
                _ => format!("only the last {}", days(new)),
            };
            let text = format!(
                "This prunes {pruned} of backup history after a grace period of {grace}. Until \
                 then the history can still be restored; afterwards, {left}."
            );
            self.add(true, text);
        }
    }

    fn nodes(&mut self, service: &Service, new: &Plan) {
        let before = shape_of(&service.plan).0;
        let after = new.tier().shape().0;
        if after == 1 && before > 1 {
            let text = "The service loses its standby and automatic failover. If its one node \
                        fails, the service is down until the node is back.";
            self.add(true, text.into());
        } else if after != before {
            self.add(
                after < before,
                format!("The service will have {}.", new.nodes),
            );
        }
    }

    fn pair(&mut self, role: PairRole, old_mib: u32, new_mib: u32) {
        let text = match role {
            PairRole::Source if new_mib > old_mib => {
                "The standby region needs as much memory, or it stops following when it is full."
            }
            PairRole::Standby if new_mib < old_mib => {
                "The source must not have more memory than this standby region; shrink it first."
            }
            _ => return,
        };
        self.add(false, text.into());
    }

    fn memory(&mut self, old: u64, new: u64) {
        self.limit("memory", old, new, mib_text);
        let old = config::maxclients(old);
        let new = config::maxclients(new);
        if old != new {
            let verb = verb(new < old);
            let text = format!("The connection limit {verb} from {old} to {new}.");
            self.add(new < old, text);
        }
    }

    /// Adds a sentence that describes the change of a per-node limit, if any. 0 means unlimited.
    fn limit(&mut self, what: &str, old: u64, new: u64, text: impl Fn(u64) -> String) {
        if old == new {
            return;
        }

        let is_less = new != 0 && (old == 0 || new < old);
        let text = |value| match value {
            0 => "unlimited".to_string(),
            value => text(value),
        };
        let verb = verb(is_less);
        let old = text(old);
        let new = text(new);
        self.add(
            is_less,
            format!("Each node's {what} limit {verb} from {old} to {new}."),
        );
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::model::{Principal, Role};

    use super::*;
    use crate::testing::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_downgrade_names_what_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let principal = Principal {
            name: "ada".into(),
            org: "o-1".into(),
            role: Role::Operator,
        };
        let operations = Operations::new(console.clone(), principal);

        assert!(
            !operations
                .plan_change("s-1", "premium")
                .unwrap()
                .is_downgrade
        );
        console.store.set_plan("s-1", "premium", 1024).unwrap();
        let same = operations.plan_change("s-1", "Premium").unwrap();
        assert_eq!((&*same.plan, same.consequences.len()), ("premium", 0));

        let change = operations.plan_change("s-1", "hobbyist").unwrap();
        assert!(change.is_downgrade);
        let text = change.consequences.join(" ");
        for expected in [
            "prunes 13 days of backup history after a grace period of 7 days",
            "loses its standby and automatic failover",
            "memory limit drops from 1 GiB to 256 MiB",
            "disk limit drops from 16 GiB to 4 GiB",
        ] {
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(console.services.service("s-1").unwrap().plan, "premium");
    }
}
