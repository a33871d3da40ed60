//! Changes to an existing service's spec: plan, release, maintenance window, backup hour, recovery.
//!
//! Invariant: a change is stored in the database before the call returns. The reconciler applies
//! it; nothing here touches the nodes.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use pontoon_config as config;
use pontoon_control::model::{
    Change, DesiredState, Overview, Power, RecoveryOption, Service, Window,
};
use pontoon_control::planner::shape_of;

use super::Operations;
use crate::backups::{GRACE_DAYS, RestoreTarget};
use crate::catalog::{Plan, Release, Runtime};
use crate::{Error, checked_name, quorum_loss};

/// How long a service that is being started has to say how much it holds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

impl Operations {
    /// Changes all that was asked for, or nothing where one part of it cannot be.
    ///
    /// # Errors
    /// The first part that cannot be.
    pub async fn change(&self, id: &str, change: &Change) -> Result<(), Error> {
        let service = self.changing(id)?;
        if let Some(name) = &change.name {
            checked_name(name)?;
        }
        let hours = change.window.map(|w| w.hour).into_iter();
        hours.chain(change.backup_hour).try_for_each(checked_hour)?;
        if let Some(upgrade) = &change.upgrade {
            self.may_run(&service, &upgrade.release)?;
        }
        let wanted = change.power.map(|power| match power {
            Power::On => DesiredState::On,
            Power::Off => DesiredState::Off,
        });
        if let Some(wanted) = wanted {
            self.may_want(id, wanted)?;
        }
        // Nothing was changed yet, and only this may still be refused: by what the service holds.
        if let Some(plan) = &change.plan {
            self.change_plan(id, plan).await?;
        }
        if let Some(name) = &change.name {
            self.rename(id, name)?;
        }
        if let Some(window) = change.window {
            self.set_window(id, window)?;
        }
        if let Some(hour) = change.backup_hour {
            self.set_backup_hour(id, hour)?;
        }
        if let Some(upgrade) = &change.upgrade {
            self.upgrade(id, &upgrade.release, upgrade.now)?;
        }
        wanted.map_or(Ok(()), |wanted| self.want(id, wanted))
    }

    /// Gives a service another plan, while it serves: its nodes follow one by one.
    ///
    /// # Errors
    /// Where there is no such plan, or what it holds does not fit.
    pub async fn change_plan(&self, id: &str, plan: &str) -> Result<(), Error> {
        let service = self.changing(id)?;
        let new = self.allowed_plan(&self.console.overview(id)?, plan)?;
        let plan = new.id.as_str();
        if service.wanted == DesiredState::Gone {
            return Err(Error::Conflict(format!(
                "{} is being deleted",
                service.name
            )));
        }
        if (service.plan.as_str(), service.memory_mib) == (plan, new.memory_mib) {
            return Ok(());
        }
        let mut changes = self.console.changes();
        let until = Instant::now() + STARTUP_TIMEOUT;
        let seen = loop {
            let seen = self.console.overview(id)?;
            // Nodes that do not serve yet have not loaded all that they hold, or were not heard.
            let is_known = seen.nodes.iter().any(|n| n.role == "primary");
            if is_known || new.memory_mib >= service.memory_mib {
                break seen;
            }
            let is_waited_for = seen.service.wanted == DesiredState::On
                && matches!(timeout_at(until, changes.changed()).await, Ok(Ok(())));
            if !is_waited_for {
                return Err(Error::Conflict(format!(
                    "plan {} has less memory, and the size of the data is unknown while the \
                     service has no primary; power it on or try again shortly",
                    new.name
                )));
            }
        };
        check_data_fits(&seen, new)?;
        let is_held = self.console.hold_history(&seen.service, new)?;
        self.console.store.set_plan(id, plan, new.memory_mib)?;
        let mut text = format!(
            "plan changed from {} to {plan} ({} MiB per node)",
            service.plan, new.memory_mib
        );
        if is_held && self.can_undelete(id)? {
            text += &format!("; the previous backup history is kept for {GRACE_DAYS} more days");
        }
        self.note(Some(id), "plan", &text);
        self.console.board.ring(id);
        Ok(())
    }

    /// The plan that a user asked for, if it can run where the service does.
    pub(super) fn allowed_plan(&self, seen: &Overview, plan: &str) -> Result<&Plan, Error> {
        let catalog = &self.console.catalog;
        let service = &seen.service;
        let new = catalog.chosen(plan)?;
        let runtime = self.console.runtime_of(seen);
        let old = catalog.plan(&service.plan);
        // A service that has outgrown its host must still be able to shrink.
        let needs_more = new.memory_mib > service.memory_mib
            || new.tier().shape().0 > shape_of(&service.plan).0
            || old.is_some_and(|old| (1..new.disk_mib).contains(&old.disk_mib));
        if needs_more || runtime == Runtime::Kubernetes {
            self.console.check_size(new, runtime)?;
        }
        Ok(new)
    }

    /// Has a service that lost a majority of its disks go on with one of the things that are left: `confirm` repeats which, and how
    /// far it reaches.
    ///
    /// # Errors
    /// Where nothing has to be chosen, or that is none of it.
    pub fn recover(&self, id: &str, confirm: &str) -> Result<(), Error> {
        self.changing(id)?;
        self.kept_here(id, "stop it and recover it from the command line")?;
        let left = self.console.overview(id)?.left;
        let chosen = quorum_loss::chosen(&left, confirm)?;
        let wish = match chosen.node {
            Some(_) => chosen.confirm.clone(),
            None => RestoreTarget::NEWEST.name(),
        };
        if let Some(remote) = self.console.kubernetes.of(id) {
            remote.confirm_restore(&self.console)?;
        }
        self.console.store.set_restore(id, &wish)?;
        let others = left
            .iter()
            .filter(|l| *l != chosen)
            .map(RecoveryOption::text);
        let others: Vec<_> = others.collect();
        let text = if others.is_empty() {
            format!("recovery requested from {}", chosen.text())
        } else {
            format!(
                "recovery requested from {}; not chosen: {}",
                chosen.text(),
                others.join("; ")
            )
        };
        self.note(Some(id), "recovery", &text);
        self.console.board.ring(id);
        Ok(())
    }

    /// Brings a service to a release, node by node while it serves: now, or in its maintenance window.
    ///
    /// # Errors
    /// Where there is no such release.
    pub fn upgrade(&self, id: &str, release: &str, now: bool) -> Result<(), Error> {
        let service = self.changing(id)?;
        self.may_run(&service, release)?;
        let waits = &service.next_release;
        if service.release == release && (now || waits.is_empty()) {
            if !waits.is_empty() {
                self.console.store.set_release(id, release, true)?;
                self.note(
                    Some(id),
                    "upgrade",
                    &format!("scheduled upgrade to {waits} canceled"),
                );
                self.console.board.ring(id);
            }
            return Ok(());
        }
        let next = if service.release == release {
            // What it has already needs no window.
            ""
        } else {
            release
        };
        if now {
            self.console.store.set_release(id, release, true)?
        } else {
            self.console.store.set_release(id, next, false)?
        }
        let text = match now {
            true => format!("upgrade from {} to {release} requested", service.release),
            false if next.is_empty() => format!("scheduled upgrade to {waits} canceled"),
            false => format!(
                "upgrade to {release} scheduled for {}",
                service.window.text()
            ),
        };
        self.note(Some(id), "upgrade", &text);
        self.console.board.ring(id);
        Ok(())
    }

    fn may_run(&self, service: &Service, release: &str) -> Result<(), Error> {
        let place = self.console.provider.place(&service.id)?;
        let containers = self.console.kubernetes.of(&service.id).is_some()
            || self.console.catalog.has_containers(service, place.as_ref());
        let has = |r: &&Release| r.is_for(containers);
        let found = self.console.catalog.release(release);
        if found.filter(has).is_none() {
            let all = self.console.catalog.releases.iter().filter(has);
            let all: Vec<_> = all.map(|r| r.id.as_str()).collect();
            return Err(Error::Invalid(format!(
                "unknown release {release:?}; expected one of {}",
                all.join(", ")
            )));
        }
        if service.wanted == DesiredState::Gone {
            return Err(Error::Conflict(format!(
                "{} is being deleted",
                service.name
            )));
        }
        Ok(())
    }

    /// Gives a service another maintenance window.
    ///
    /// # Errors
    /// Where it is no hour of a day.
    pub fn set_window(&self, id: &str, window: Window) -> Result<(), Error> {
        let service = self.changing(id)?;
        checked_hour(window.hour)?;
        if service.window != window {
            self.console.store.set_window(id, window)?;
            let text = format!("maintenance window set to {}", window.text());
            self.note(Some(id), "upgrade", &text);
            self.console.board.ring(id);
        }
        Ok(())
    }

    /// Has a service's bases taken in that hour of the day, UTC.
    ///
    /// # Errors
    /// Where it is no hour.
    pub fn set_backup_hour(&self, id: &str, hour: u8) -> Result<(), Error> {
        let service = self.changing(id)?;
        checked_hour(hour)?;
        if service.backup_hour != Some(hour) {
            self.console.store.set_backup_hour(id, hour)?;
            let text = format!("daily full backup scheduled for {hour:02}:00 UTC");
            self.note(Some(id), "backup", &text);
            self.console.board.ring(id);
        }
        Ok(())
    }
}

/// Refuses a plan whose `maxmemory` is below what the service holds.
pub(super) fn check_data_fits(seen: &Overview, new: &Plan) -> Result<(), Error> {
    let used = seen.nodes.iter().map(|n| n.used_memory).max().unwrap_or(0);
    let fits = config::maxmemory(new.memory_mib.into(), config::MAXMEMORY_PERCENT);
    if used > fits {
        return Err(Error::Conflict(format!(
            "the service uses {} MiB, but plan {} allows only {} MiB; delete some data first, or \
             choose a larger plan",
            used >> 20,
            new.name,
            fits >> 20
        )));
    }
    Ok(())
}

fn checked_hour(hour: u8) -> Result<(), Error> {
    match hour {
        0..24 => Ok(()),
        _ => Err(Error::Invalid(format!(
            "invalid hour {hour}: must be between 0 and 23 (UTC)"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::model::{Day, Principal, Role, Upgrade};

    use super::*;
    use crate::forks::tests::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_asked_for_at_once_is_changed_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let before = console.service("s-1").unwrap();
        let who = Principal {
            name: "ada".into(),
            org: "o-1".into(),
            role: Role::Operator,
        };
        let desk = Operations::new(console.clone(), who);
        let change = || Change {
            name: Some("after".into()),
            backup_hour: Some(3),
            ..Change::default()
        };
        let window = Window {
            day: Day::Monday,
            hour: 24,
        };
        let upgrade = Upgrade {
            release: "none".into(),
            now: true,
        };
        for wrong in [
            Change {
                backup_hour: Some(24),
                ..change()
            },
            Change {
                window: Some(window),
                ..change()
            },
            Change {
                upgrade: Some(upgrade),
                ..change()
            },
            Change {
                plan: Some("huge".into()),
                ..change()
            },
        ] {
            desk.change("s-1", &wrong).await.unwrap_err();
            assert_eq!(console.service("s-1").unwrap(), before, "{wrong:?}");
        }
        desk.change("s-1", &change()).await.unwrap();
        let after = console.service("s-1").unwrap();
        assert_eq!((&*after.name, after.backup_hour), ("after", Some(3)));
        console.store.want("s-1", DesiredState::Gone).unwrap();
        let wrong = Change {
            name: Some("gone".into()),
            power: Some(Power::On),
            ..Change::default()
        };
        desk.change("s-1", &wrong).await.unwrap_err();
        assert_eq!(console.service("s-1").unwrap().name, "after");
    }
}
