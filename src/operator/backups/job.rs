//! One backup job: archives a cache's log and, if that is due, takes a full backup.
//!
//! Always: a cache runs one job at a time, and all caches together only a few. A slow full backup
//! does not delay the log of another cache. Each step is recorded as soon as it is in the archive,
//! and a step that was not recorded is found there by the next job.

use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kube::ResourceExt;
use tokio::sync::Semaphore;

use pontoon_admin_client::grpc;
use pontoon_backup::manifest::Coverage;
use pontoon_backup::schedule::ranked_sources;
use pontoon_backup::{self as backup, Repository, now_ms};
use pontoon_kube::Cache;
use pontoon_kube::launch::ArchiveSource;
use pontoon_kube::names::{reason, request};
use pontoon_kube::status::RequestReport;

use super::error::Error;
use super::forks;
use super::ledger::{Stored, destination};
use super::record::Record;
use super::rules::RulesCopy;
use super::schedule::Base;
use super::work::Work;
use crate::observe::Cluster;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Only so many characters of a request's annotation are compared and reported.
const REQUEST_LEN_MAX: usize = 256;

/// Limits the logs that are archived at once. An upload buffers up to 16 MiB.
static LOGS: Semaphore = Semaphore::const_new(4);
/// Limits the full backups that are taken at once.
static BASES: Semaphore = Semaphore::const_new(2);
/// Tells the files that this process writes from those of earlier operators.
static RUN: LazyLock<u32> = LazyLock::new(rand::random);

pub fn are_bases_busy() -> bool {
    BASES.available_permits() == 0
}

/// The values of the annotations that have not been answered.
#[derive(Default)]
pub struct Requests {
    pub backup: Option<String>,
    pub archive: Option<String>,
}

impl Requests {
    pub fn pending(cache: &Cache, record: &Record) -> Requests {
        let pending = |key: &str, answered: &Option<RequestReport>| {
            let value = cache.annotations().get(key)?;
            let value: String = value.chars().take(REQUEST_LEN_MAX).collect();
            let is_new = answered.as_ref().is_none_or(|a| a.value != value);
            is_new.then_some(value)
        };
        Requests {
            backup: pending(request::BACKUP, &record.backup_request),
            archive: pending(request::ARCHIVE, &record.archive_request),
        }
    }

    /// Reports the requests that are still unanswered as failed.
    pub fn fail(&self, record: &mut Record, error: &str) {
        answer(&mut record.backup_request, &self.backup, Some(error));
        answer(&mut record.archive_request, &self.archive, Some(error));
    }
}

fn answer(report: &mut Option<RequestReport>, request: &Option<String>, error: Option<&str>) {
    if let Some(value) = request
        && report.as_ref().is_none_or(|report| report.value != *value)
    {
        let value = value.clone();
        let error = error.map(String::from);
        *report = Some(RequestReport { value, error });
    }
}

pub struct Job {
    pub work: Work,
    pub cluster: Cluster,
    pub base: Base,
    pub requests: Requests,
}

/// An archive that is open for writing.
struct Target {
    repository: Repository,
    source: ArchiveSource,
}

impl Job {
    pub async fn run(self) -> Result<(), Error> {
        let started = now_ms();
        let done = self.back_up().await;
        if let Err(error) = &done {
            let error = error.to_string();
            forks::answer(&self.work, started, Some(&error));
            let fail = |stored: &mut Stored| self.requests.fail(&mut stored.record, &error);
            // If this fails too, the requests stay pending.
            let _ = self.work.update(fail).await;
        }
        done
    }

    async fn back_up(&self) -> Result<(), Error> {
        let log_turn = LOGS.acquire().await;
        let target = match self.open().await? {
            Some(target) => target,
            None => self.branch_off().await?,
        };
        let chain = target.repository.chain(target.source.seen).await?;
        let mut needs_base = Coverage::of(&chain).is_none();
        if !needs_base {
            match self.archive_log(&target).await {
                Err(Error::Archive(backup::Error::LogPurged(why))) if self.base != Base::Never => {
                    let text = format!(
                        "the archive fell behind the log and continues with a new full backup; \
                         the time between the last archived log and that backup cannot be \
                         restored: {why}"
                    );
                    self.work.warn(reason::PROBLEM, text).await;
                    needs_base = true;
                }
                done => done?,
            }
        }
        drop(log_turn);
        let base_turn = match (self.base, needs_base) {
            (Base::Never, _) | (Base::IfNeeded, false) => None,
            (Base::Daily, false) => BASES.try_acquire().ok(),
            (Base::Requested, _) | (_, true) => BASES.acquire().await.ok(),
        };
        if base_turn.is_some() {
            self.take_base(&target).await?;
            if needs_base {
                // The standby that it came from may have lagged.
                self.archive_log(&target).await?;
            }
        }
        Ok(())
    }

    /// Starts an archive of the cache's own.
    async fn branch_off(&self) -> Result<Target, Error> {
        let now = now_ms();
        self.work.update(|s| s.record.branch_off(now)).await?;
        let taken = || Error::Other("the path for a new archive is in use".into());
        let target = self.open().await?.ok_or_else(taken)?;

        let text = format!(
            "the archive of {} has another writer or another history, as after a recovery from \
             copied volumes, and is left as it is; new backups go to {}",
            self.cluster.id, target.source.store
        );
        self.work.warn(reason::PROBLEM, text).await;
        Ok(target)
    }

    /// Opens the archive that the spec names, and makes it the current timeline. `None` if it has
    /// another writer or another history.
    async fn open(&self) -> Result<Option<Target>, Error> {
        let work = &self.work;
        let id = self.cluster.id.as_str();
        let no_store = || Error::Other("spec.backup is not set".into());
        let source = destination(&work.cache, id).ok_or_else(no_store)?;
        let stored = work.update(|s| s.follow(&work.cache, Some(id))).await?;
        let mut source = stored.record.branched(source);
        let access = work.access(&stored);
        let credentials = access.credentials(&source).await?;
        let key = access.master_key(&source).await?;
        let mut known = stored.record.find(&source);
        if known.take_if(|timeline| timeline.is_expired).is_some() {
            Repository::remove_with(&source.store, &credentials, id).await?;
            work.update(|s| s.record.forget(&source)).await?;
        }
        source.seen = known.map_or(0, |timeline| timeline.source.seen);
        let store = &source.store;
        let key_secret = &source.master_key_secret;
        let open = |make| Repository::open_with(store, &credentials, &key, id, make);

        // A timeline is recorded before its archive is created, so an unknown one is somebody else's.
        let is_unknown = stored
            .record
            .timelines
            .iter()
            .all(|t| t.source.timeline != id);
        let repository = match open(false).await {
            Ok(_) | Err(backup::Error::WrongKey(_)) if is_unknown => return Ok(None),
            Err(backup::Error::Reach(_)) if source.seen == 0 => {
                work.update(|s| s.record.begin(&source)).await?;
                open(true).await?
            }
            Err(backup::Error::Reach(_)) => {
                return Err(Error::Other(format!(
                    "the backups in {store}/{id} have disappeared; put them back, or set \
                     spec.backup.store to another path to start over"
                )));
            }
            Err(backup::Error::WrongKey(_)) => {
                let previous = known.map(|timeline| &timeline.source);
                let Some(previous) = previous.filter(|p| p.master_key_secret != *key_secret) else {
                    return Err(Error::Other(format!(
                        "the master key in the Secret {key_secret} does not open {store}/{id}; put \
                         the previous key back (to change the key, name another Secret in \
                         spec.backup.masterKeySecret), or set spec.backup.store to another path"
                    )));
                };
                let old = access.master_key(previous).await?;
                Repository::rewrap_with(store, &credentials, id, &old, &key).await?;
                open(false).await?
            }
            opened => opened?,
        };

        let manifests = work.shared.manifests(&source);
        let repository = repository.of_console(*RUN).knowing(manifests);
        let chain = repository.chain(source.seen).await?;
        if backup::continuity::diverges(&repository, &chain, &self.sources().await?).await? {
            return Ok(None);
        }

        work.update(|s| s.record.begin(&source)).await?;
        if !work.shared.is_swept.swap(true, Relaxed)
            && let Err(error) = repository.remove_unfinished(source.seen).await
        {
            // Pruning removes them once they are a day old.
            let cache = work.cache.name_any();
            let error = error.redacted();
            tracing::warn!(cache, error, "cannot remove unfinished backup files");
        }
        Ok(Some(Target { repository, source }))
    }

    async fn archive_log(&self, target: &Target) -> Result<(), Error> {
        let started = now_ms();
        let made = backup::archive(&target.repository, &self.sources().await?).await?;
        let seen = made.map_or(target.source.seen, |log| log.number);
        let chain = target.repository.chain(seen).await?;
        // A failure is reported by the regular copy of the rules.
        let rules = RulesCopy::read(&self.cluster).await.ok().flatten();
        let archived = |stored: &mut Stored| {
            let record = &mut stored.record;
            record.change(&target.source, |timeline| {
                timeline.absorb(&chain, started);
                timeline.archived_ms = started;
            });
            answer(&mut record.archive_request, &self.requests.archive, None);
            if let Some(rules) = &rules {
                rules.store(stored);
            }
        };
        self.work.update(archived).await?;
        forks::answer(&self.work, started, None);
        Ok(())
    }

    async fn take_base(&self, target: &Target) -> Result<(), Error> {
        let started = now_ms();
        let node = self.sources().await?.swap_remove(0);
        let base = backup::base(&target.repository, node).await?;
        let chain = target.repository.chain(base.number).await?;
        let taken = |stored: &mut Stored| {
            let record = &mut stored.record;
            record.change(&target.source, |timeline| timeline.absorb(&chain, started));
            answer(&mut record.backup_request, &self.requests.backup, None);
        };
        self.work.update(taken).await?;
        let text = format!("full backup taken at log index {}", base.part.last.index);
        self.work.note(reason::BACKUP, text).await;
        Ok(())
    }

    /// Connects to the nodes that a backup can be taken from: at least one, the best first.
    async fn sources(&self) -> Result<Vec<backup::Client>, Error> {
        let Cluster {
            credentials,
            topology,
            ..
        } = &self.cluster;
        // The job may have waited since the poll, so the age of a status means nothing here.
        let connected = topology.nodes.iter().filter(|(_, node)| node.connected);
        let statuses = connected.filter_map(|(id, node)| Some((*id, node.status.as_ref()?)));
        let committed = statuses.clone().map(|(_, s)| s.committed).max();
        let lag = |applied| committed.unwrap_or(0).saturating_sub(applied);
        let ranked = ranked_sources(statuses.map(|(id, s)| (id, s.role.as_str(), lag(s.applied))));
        let mut clients = Vec::new();
        let mut failure = "no data node is reachable".to_string();
        for id in ranked {
            let addr = &topology.nodes[&id].address.peer;
            match grpc::connect(credentials, addr, Some(id), CONNECT_TIMEOUT).await {
                Ok(client) => clients.push(client),
                Err(error) => failure = error.to_string(),
            }
        }
        if clients.is_empty() {
            return Err(backup::Error::Node(failure).into());
        }
        Ok(clients)
    }
}
