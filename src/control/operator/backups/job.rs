//! Runs a backup job for a cache: opens the archive, and stores the results in the backup record.
//!
//! Invariants: each cache runs one job at a time, and semaphores limit the jobs across all caches.
//! A slow full backup does not delay archiving another cache's log. Each new backup file is
//! recorded right after it is stored; if that fails, the next job finds the file in the archive.

use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use kube::ResourceExt;

use pontoon_admin_client::grpc;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::job::{LOGS, Owner, connect_sources};
use pontoon_backup::manifest::Manifest;
use pontoon_backup::schedule::{Base, ranked_sources};
use pontoon_backup::{self as backup, Repository, events, now_ms};
use pontoon_kube::Cache;
use pontoon_kube::launch::ArchiveSource;
use pontoon_kube::names::{reason, request};
use pontoon_kube::status::RequestReport;

use super::error::Error;
use super::forks;
use super::ledger::{Stored, destination};
use super::record::Record;
use super::rules::RulesCopy;
use super::task::TaskContext;
use crate::observe::Cluster;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The value of a backup or archive request annotation is truncated to this many characters.
const REQUEST_LEN_MAX: usize = 256;

/// Distinguishes the files that this process writes from those of earlier operator processes.
static RUN: LazyLock<u32> = LazyLock::new(rand::random);

/// A user's pending requests for a full backup and for archiving the log. Each holds the value of
/// the annotation that made the request.
#[derive(Clone, Default)]
pub(super) struct Requests {
    pub backup: Option<String>,
    pub archive: Option<String>,
}

impl Requests {
    pub(super) fn pending(cache: &Cache, record: &Record) -> Requests {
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
    pub(super) fn fail(&self, record: &mut Record, error: &str) {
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

pub(super) struct Job {
    pub task: TaskContext,
    pub cluster: Cluster,
    pub base: Base,
    pub requests: Requests,
}

/// An archive that is open for writing.
pub(super) struct OpenArchive {
    repository: Repository,
    pub source: ArchiveSource,
}

impl Job {
    pub(super) async fn run(self) -> Result<(), Error> {
        let _writing = self.task.shared.writing.lock().await;
        let started = now_ms();
        let result = self.back_up().await;
        if let Err(error) = &result {
            let error = error.to_string();
            forks::answer(&self.task, started, Some(&error));
            let fail = |stored: &mut Stored| self.requests.fail(&mut stored.record, &error);
            // If this fails too, the requests stay pending.
            let _ = self.task.update(fail).await;
        }
        result
    }

    async fn back_up(&self) -> Result<(), Error> {
        let log_permit = LOGS.acquire().await.ok();
        let opener = Opener {
            task: &self.task,
            id: &self.cluster.id,
            job: Some(self),
        };
        let archive = opener.open_or_branch().await?;

        let job = backup::job::Job {
            repository: &archive.repository,
            seen: archive.source.seen,
            base: self.base,
        };
        let mut recorder = Recorder {
            job: self,
            archive: &archive,
        };
        job.run(&mut recorder, log_permit).await.map(drop)
    }

    /// Connects to the nodes that a backup can be taken from. Returns at least one client, in order
    /// of preference: caught-up standbys come before the primary.
    async fn sources(&self) -> Result<Vec<backup::Client>, Error> {
        let Cluster {
            credentials,
            topology,
            ..
        } = &self.cluster;

        // Use each node's last status regardless of its age, because this job may have been queued
        // since the nodes were polled.
        let connected = topology.nodes.iter().filter(|(_, node)| node.connected);
        let statuses = connected.filter_map(|(id, node)| Some((*id, node.status.as_ref()?)));
        let committed = statuses.clone().map(|(_, s)| s.committed).max();
        let lag = |applied| committed.unwrap_or(0).saturating_sub(applied);
        let ranked = ranked_sources(statuses.map(|(id, s)| (id, s.role.as_str(), lag(s.applied))));

        let connect = |id| {
            let addr = &topology.nodes[&id].address.peer;
            grpc::connect(credentials, addr, Some(id), CONNECT_TIMEOUT)
        };
        let attempts = ranked.into_iter().map(connect).collect();
        Ok(connect_sources(attempts)
            .await
            .map_err(backup::Error::Node)?)
    }
}

/// Opens the archive of a cache's current cluster for writing.
pub(super) struct Opener<'a> {
    pub task: &'a TaskContext,
    /// The cluster's ID.
    pub id: &'a str,
    /// The running job, whose nodes are checked for a log that continues the archive; `None` if the
    /// nodes have stopped.
    pub job: Option<&'a Job>,
}

impl Opener<'_> {
    pub(super) async fn open_or_branch(&self) -> Result<OpenArchive, Error> {
        match self.open().await? {
            Some(archive) => Ok(archive),
            None => self.branch_off().await,
        }
    }

    /// Starts a new archive under another path, because the existing one belongs to another copy of
    /// the cluster. The existing archive is not changed.
    async fn branch_off(&self) -> Result<OpenArchive, Error> {
        let now = now_ms();
        self.task.update(|s| s.record.branch_off(now)).await?;
        let taken = || Error::Other("the path for a new archive is in use".into());
        let archive = self.open().await?.ok_or_else(taken)?;

        let text = format!(
            "the archive of {} has another writer or another history, as after a recovery from \
             copied volumes, and is left as it is; new backups go to {}",
            self.id, archive.source.store
        );
        self.task.warn(reason::PROBLEM, text).await;
        Ok(archive)
    }

    /// Opens the archive that the spec names, and makes it the current timeline. Returns `None` if
    /// another cache created that archive, or if the cluster's log has diverged from it.
    async fn open(&self) -> Result<Option<OpenArchive>, Error> {
        let task = self.task;
        let id = self.id;
        let no_store = || Error::Other("spec.backup is not set".into());
        let source = destination(&task.cache, id).ok_or_else(no_store)?;
        let stored = task.update(|s| s.follow(&task.cache, Some(id))).await?;
        let mut source = stored.record.branched(source);

        let access = task.access(&stored);
        let credentials = access.credentials(&source).await?;
        let key = access.master_key(&source).await?;

        let mut known = stored.record.find(&source);
        if known.take_if(|timeline| timeline.is_expired).is_some() {
            Repository::remove_with(&source.store, &credentials, id).await?;
            task.update(|s| s.record.forget(&source)).await?;
        }
        source.seen = known.map_or(0, |timeline| timeline.source.seen);

        let store = &source.store;
        let key_secret = &source.master_key_secret;
        let open = |create| Repository::open_with(store, &credentials, &key, id, create);

        // The operator records a timeline before creating its archive. An existing archive that is
        // not in the record was therefore created for another cache.
        let is_unknown = stored
            .record
            .timelines
            .iter()
            .all(|t| t.source.timeline != id);
        let repository = match open(false).await {
            Ok(_) | Err(backup::Error::WrongKey(_)) if is_unknown => return Ok(None),
            Err(backup::Error::Reach(_)) if source.seen == 0 => {
                task.update(|s| s.record.begin(&source)).await?;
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

        let manifests = task.shared.manifests(&source);
        let repository = repository.of_console(*RUN).knowing(manifests);
        let chain = Inventory::read(&repository, source.seen).await?.manifests;
        if let Some(job) = self.job
            && backup::continuity::diverges(&repository, &chain, &job.sources().await?).await?
        {
            return Ok(None);
        }

        task.update(|s| s.record.begin(&source)).await?;
        // During a deletion, the record of which shards exist may be gone.
        if self.job.is_some() || source.seen == 0 {
            self.record_archives(&repository).await?;
        }
        if !task.shared.is_swept.swap(true, Relaxed)
            && let Err(error) = repository.remove_unfinished(source.seen).await
        {
            // Only warn: pruning also removes unfinished files, once they are a day old.
            let cache = task.cache.name_any();
            let error = error.redacted();
            tracing::warn!(cache, error, "cannot remove unfinished backup files");
        }
        Ok(Some(OpenArchive { repository, source }))
    }

    /// If the cache is a shard, stores the names of all shards' archives in its `repository`. For a
    /// shard whose `Cache` is missing, the stored name is kept.
    async fn record_archives(&self, repository: &Repository) -> Result<(), Error> {
        let task = self.task;
        let stored = backup::shards::read(repository).await.ok().flatten();
        let Some(own) = task.cache.shard() else {
            let alone = [self.id.to_string()];
            return match stored {
                Some(_) => Ok(backup::shards::record(repository, &alone).await?),
                None => Ok(()),
            };
        };

        let mut names = stored.unwrap_or_default();
        names.resize(own.count.into(), String::new());
        for (name, shard) in names.iter_mut().zip(task.ctx.shards_of(&task.cache)) {
            if let Some(status) = shard.as_ref().and_then(|shard| shard.status.as_ref()) {
                name.clone_from(&status.cluster_id);
            }
        }
        names[usize::from(own.number)] = self.id.into();
        // A shard that is being added may have no cluster yet.
        while names.last().is_some_and(String::is_empty) {
            names.pop();
        }
        Ok(backup::shards::record(repository, &names).await?)
    }
}

/// Stores a job's results in the cache's backup record, and completes the users' and forks'
/// requests that were waiting for them.
struct Recorder<'a> {
    job: &'a Job,
    archive: &'a OpenArchive,
}

#[async_trait]
impl Owner for Recorder<'_> {
    type Error = Error;

    async fn sources(&self) -> Result<Vec<backup::Client>, Error> {
        self.job.sources().await
    }

    async fn record_log(&mut self, log: Option<Manifest>, started_ms: u64) -> Result<(), Error> {
        let Recorder { job, archive } = *self;
        let seen = log.map_or(archive.source.seen, |log| log.number);
        let chain = Inventory::read(&archive.repository, seen).await?.manifests;
        // Ignore a failure to read the users and settings: the `upkeep` task reports it.
        let rules = RulesCopy::read(&job.cluster).await.ok().flatten();

        let change = |stored: &mut Stored| {
            let record = &mut stored.record;
            record.change(&archive.source, |timeline| {
                timeline.update_from(&chain, started_ms);
                timeline.archived_ms = started_ms;
            });
            answer(&mut record.archive_request, &job.requests.archive, None);
            if let Some(rules) = &rules {
                rules.store(stored);
            }
        };
        job.task.update(change).await?;

        forks::answer(&job.task, started_ms, None);
        Ok(())
    }

    async fn record_base(&mut self, base: Manifest, started_ms: u64) -> Result<(), Error> {
        let Recorder { job, archive } = *self;
        let chain = Inventory::read(&archive.repository, base.number)
            .await?
            .manifests;
        let change = |stored: &mut Stored| {
            let record = &mut stored.record;
            record.change(&archive.source, |t| t.update_from(&chain, started_ms));
            answer(&mut record.backup_request, &job.requests.backup, None);
        };
        job.task.update(change).await?;

        let text = events::base_taken(base.part.last.index);
        job.task.note(reason::BACKUP, text).await;
        Ok(())
    }

    async fn warn(&self, text: String) {
        self.job.task.warn(reason::PROBLEM, text).await;
    }
}
