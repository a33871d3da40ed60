//! Deletes the keys that match a pattern: a count, a confirmation, and then the deletion. Both
//! passes run in the background, so no request lasts longer on a larger database.
//!
//! Invariants:
//! - A confirmation names only a finished count, so it cannot change the service, database or
//!   pattern. A count can be confirmed once.
//! - Jobs are started, confirmed and canceled under the lock of the job list.

pub mod job;
mod record;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use pontoon_common::input;
use pontoon_console_db::Store;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::Principal;

use crate::browser::sweep::{Scope, Sweep};
use crate::imports::Importer;
use job::{DeletionState, Job, KeyDeletion};
use record::Record;

/// Maximum number of jobs that count or delete at once, on all services. Each service can have one.
const RUNNING_MAX: usize = 8;
/// Maximum number of jobs that are kept per service. A new one replaces the oldest.
const KEPT_MAX: usize = 10;
/// How long a job that is not running is kept, in milliseconds.
const RETENTION_MS: i64 = 24 * 60 * 60 * 1000;
/// How often the number of deleted keys is stored, for the report after a restart.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The running and recent jobs of all services, oldest first.
pub struct KeyDeletions {
    services: Arc<Services>,
    events: Arc<EventLog>,
    imports: Arc<Importer>,
    jobs: Mutex<Vec<Arc<Job>>>,
}

impl KeyDeletions {
    pub(crate) fn new(
        services: Arc<Services>,
        events: Arc<EventLog>,
        imports: Arc<Importer>,
    ) -> KeyDeletions {
        KeyDeletions {
            services,
            events,
            imports,
            jobs: Mutex::default(),
        }
    }

    /// Records an event for each deletion that a restart of the console interrupted.
    pub fn report_interrupted(&self) -> anyhow::Result<()> {
        record::report_interrupted(&self.services.store, &self.events)
    }

    fn of(&self, service: &str) -> Vec<Arc<Job>> {
        let mut jobs = self.jobs.lock();
        let oldest_ms = now_ms() - RETENTION_MS;
        jobs.retain(|job| job.state().is_running() || job.status.borrow().changed_ms > oldest_ms);
        jobs.iter()
            .filter(|job| job.scope.service == service)
            .cloned()
            .collect()
    }

    fn find(&self, service: &str, id: &str) -> Result<Arc<Job>, Error> {
        let id = input::trim(id);
        let mut jobs = self.of(service).into_iter();
        let found = jobs.find(|job| job.status.borrow().id.eq_ignore_ascii_case(id));
        found.ok_or_else(|| {
            Error::Missing(format!(
                "deletion {id:?} was not found: it is too old, or the console has restarted; the \
                 service's events show whether keys were deleted"
            ))
        })
    }

    /// The deletions of a service, newest first.
    pub fn list(&self, service: &str) -> Vec<KeyDeletion> {
        self.of(service)
            .iter()
            .rev()
            .map(|job| job.report())
            .collect()
    }

    pub fn get(&self, service: &str, id: &str) -> Result<KeyDeletion, Error> {
        Ok(self.find(service, id)?.report())
    }

    /// Like [`KeyDeletions::get`], but first waits briefly for a running pass to end.
    pub async fn settled(&self, service: &str, id: &str) -> Result<KeyDeletion, Error> {
        Ok(self.find(service, id)?.settled_report().await)
    }

    /// Withdraws a count, or makes a running pass stop after its current batch. Returns the job as
    /// it was before.
    pub fn cancel(&self, service: &str, id: &str) -> Result<KeyDeletion, Error> {
        let job = self.find(service, id)?;
        let _jobs = self.jobs.lock();
        let before = job.report();
        if !before.state.is_running() && before.state != DeletionState::Counted {
            return Err(Error::Conflict(format!(
                "the deletion has already ended; its state is \"{}\"",
                before.state
            )));
        }

        job.is_canceled.store(true, Relaxed);
        job.status.send_modify(|status| {
            if status.state == DeletionState::Counted {
                status.enter(DeletionState::Canceled);
            }
        });
        Ok(before)
    }

    fn add(&self, job: &Arc<Job>) -> Result<(), Error> {
        let mut jobs = self.jobs.lock();
        check_limits(&jobs, &job.scope.service)?;

        let is_sibling = |other: &Arc<Job>| other.scope.service == job.scope.service;
        if jobs.iter().filter(|other| is_sibling(other)).count() >= KEPT_MAX
            && let Some(oldest) = jobs.iter().position(is_sibling)
        {
            // A confirmation that is in progress must not start a job that is no longer listed.
            let oldest = jobs.remove(oldest);
            oldest
                .status
                .send_modify(|status| status.enter(DeletionState::Expired));
        }
        jobs.push(job.clone());
        Ok(())
    }

    /// Starts counting the keys that match `pattern`, and returns the new job's ID.
    pub async fn count(
        &self,
        who: &Principal,
        service: &str,
        db: u32,
        pattern: &str,
    ) -> Result<String, Error> {
        // Trimming spaces would turn `* `, which matches few keys, into `*`.
        let pattern = pattern.trim_matches(['\u{feff}', '\r', '\n']);
        if input::trim(pattern) != pattern {
            return Err(Error::Invalid(
                "the pattern starts or ends with white space; remove it, or write \\x20 for a space"
                    .into(),
            ));
        }

        let scope = Scope::new(
            self.services.clone(),
            self.imports.clone(),
            service,
            db,
            pattern,
        )?;
        let sweep = Sweep::open(&scope).await?;

        let id = format!("d-{:016x}", rand::random::<u64>());
        let job = Arc::new(Job {
            scope,
            status: watch::Sender::new(KeyDeletion {
                id: id.clone(),
                db,
                pattern: pattern.into(),
                by: who.name.clone(),
                changed_ms: now_ms(),
                ..KeyDeletion::default()
            }),
            is_canceled: AtomicBool::new(false),
        });
        self.add(&job)?;

        tokio::spawn(async move {
            let result = job.run_pass(sweep).await;
            job.finish(result, DeletionState::Counted);
        });
        Ok(id)
    }

    /// Starts deleting the keys that the job `id` has counted.
    pub async fn confirm(&self, who: &Principal, service: &str, id: &str) -> Result<(), Error> {
        let job = self.find(service, id)?;
        let sweep = Sweep::open(&job.scope).await?;

        let jobs = self.jobs.lock();
        let counted = job.report();
        check_confirmable(&counted)?;
        check_limits(&jobs, service)?;

        let record = Record {
            service: service.into(),
            org: who.org.clone(),
            by: who.name.clone(),
            db: counted.db,
            matched: counted.matched,
            deleted: 0,
        };
        record.save(&self.services.store)?;
        job.status.send_modify(|status| {
            status.by.clone_from(&who.name);
            status.enter(DeletionState::Deleting);
        });
        drop(jobs);

        record.note_start(&self.events);
        let store = self.services.store.clone();
        tokio::spawn(delete(store, self.events.clone(), job, sweep, record));
        Ok(())
    }
}

/// Fails unless another pass may start on `service`.
fn check_limits(jobs: &[Arc<Job>], service: &str) -> Result<(), Error> {
    let running = || jobs.iter().filter(|job| job.state().is_running());
    if let Some(job) = running().find(|job| job.scope.service == service) {
        let other = job.report();
        return Err(Error::Conflict(format!(
            "deletion {} is still {} keys of this service; wait for it, or cancel it",
            other.id, other.state
        )));
    }
    if running().count() >= RUNNING_MAX {
        return Err(Error::Conflict(format!(
            "the console is running its limit of {RUNNING_MAX} deletions; try again later"
        )));
    }
    Ok(())
}

fn check_confirmable(deletion: &KeyDeletion) -> Result<(), Error> {
    let reason = match deletion.state {
        DeletionState::Counted if deletion.matched > 0 => return Ok(()),
        DeletionState::Counted => "no keys matched, so there is nothing to delete",
        DeletionState::Counting => "the count has not finished; wait for it",
        DeletionState::Deleting | DeletionState::Done => "this count was already confirmed",
        DeletionState::Expired => "this count has expired; count again",
        DeletionState::Canceled => "this deletion was canceled; count again",
        DeletionState::Failed => "this deletion has failed; count again",
    };
    Err(Error::Conflict(reason.into()))
}

async fn delete(
    store: Arc<Store>,
    events: Arc<EventLog>,
    job: Arc<Job>,
    sweep: Sweep,
    mut record: Record,
) {
    let mut pass = pin!(job.run_pass(sweep));
    let result = loop {
        if let Ok(result) = tokio::time::timeout(SAVE_INTERVAL, &mut pass).await {
            break result;
        }
        record.deleted = job.report().deleted;
        if let Err(error) = record.save(&store) {
            tracing::warn!(%error, "cannot store the progress of a deletion");
        }
    };

    // Close the record first: once the job has finished, the service's next job can replace it.
    record.close(&store, &events, &job.report(), result.as_ref().err());
    job.finish(result, DeletionState::Done);
}
