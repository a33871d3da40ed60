//! Opens the archives of services. The other files of this crate add the lists of backups, the
//! jobs, the schedule, retention and restores to [`Backups`].

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use serde::Deserialize;

use pontoon_backup as backup;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::key::{DatabaseKey, MasterKey};
use pontoon_backup::manifest::Kind;
use pontoon_backup::stall::stalled;
use pontoon_backup::{ManifestCache, Repository};
use pontoon_console_db::Store;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::provider::{Deployment, DiscoveredService};
use pontoon_console_provisioning::restore_target::RestoreTarget;
use pontoon_console_provisioning::{Error, limits};
use pontoon_console_service_admin::rules::RulesCopier;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::{DesiredState, Service};
use pontoon_supervisor::self_exec::watched;

use crate::pending_forks::PendingForks;
use crate::turns::Turns;

pub(crate) const DAY_MS: i64 = 24 * 3600 * 1000;
/// How long backups are kept after a deletion, a downgrade or a restore.
pub const GRACE_DAYS: u32 = pontoon_supervisor::replaced::GRACE_DAYS;
/// [`GRACE_DAYS`] in milliseconds.
pub const GRACE_MS: i64 = GRACE_DAYS as i64 * DAY_MS;
/// How long a service that is about to stop waits for the last writes to be archived.
pub(crate) const FINAL_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The name of the master key's file.
pub const MASTER_KEY: &str = "master.key";
/// The per-service setting that names the newest full backup until it has been verified.
pub(crate) const UNVERIFIED: &str = "unproven";

/// The cached manifests of each timeline's archive, by cluster ID.
#[derive(Default)]
pub struct Read(Mutex<HashMap<String, Arc<ManifestCache>>>);

impl Read {
    fn of(&self, cluster: &str) -> Arc<ManifestCache> {
        let mut caches = self.0.lock();
        let is_full = caches.len() >= limits::ARCHIVES_KNOWN_MAX && !caches.contains_key(cluster);
        // Evict an arbitrary entry. Unlike LRU, this still gives hits when archives are read in
        // rotation.
        let victim = caches.keys().next().filter(|_| is_full).cloned();
        if let Some(victim) = victim {
            caches.remove(&victim);
        }
        caches.entry(cluster.into()).or_default().clone()
    }

    /// Makes the next reader fetch and authenticate every manifest again.
    pub(crate) fn forget(&self, cluster: &str) {
        self.0.lock().remove(cluster);
    }
}

/// The location of the console's archives, and their master key.
pub struct Archives {
    pub(crate) url: String,
    pub(crate) key_file: PathBuf,
    pub(crate) key: MasterKey,
    /// The directory for the unencrypted copy of the console's database while it is backed up.
    pub(crate) scratch: PathBuf,
    /// The directory for the encrypted temporary files of backup verifications.
    verify_dir: PathBuf,
    /// A random ID that distinguishes the backup files that this process writes from those of
    /// earlier console processes.
    run: u32,
}

impl Archives {
    /// Reads the master key for the archives at `url`, and empties the directory `scratch`.
    ///
    /// # Errors
    /// Fails if the master key cannot be read, or `scratch` cannot be emptied.
    pub fn open(url: String, key_file: PathBuf, scratch: PathBuf) -> anyhow::Result<Archives> {
        let path = key_file.display().to_string();
        let text = pontoon_common::input::read_text(&key_file).with_context(|| path.clone())?;
        let key = MasterKey::parse(&text).context(path)?;

        // Remove the leftovers of a console that was killed.
        for entry in scratch
            .read_dir()
            .with_context(|| scratch.display().to_string())?
        {
            std::fs::remove_dir_all(entry?.path())
                .with_context(|| scratch.display().to_string())?;
        }

        Ok(Archives {
            url,
            key_file,
            key,
            verify_dir: scratch.clone(),
            scratch,
            run: rand::random(),
        })
    }
}

/// Makes verifications use `dir` instead of the scratch directory, which may be in memory.
pub fn verify_in(archives: &mut Archives, dir: PathBuf) {
    archives.verify_dir = dir;
}

/// The key with which the console encrypts the secrets in its database.
pub fn database_key(archives: &Archives) -> DatabaseKey {
    DatabaseKey::of(&archives.key)
}

/// The part of the output of `pontoon backup prove` that the console reads.
#[derive(Deserialize)]
struct Verified {
    index: u64,
    keys: u64,
}

/// Backs up and restores the services of one console.
pub struct Backups {
    pub(crate) store: Arc<Store>,
    pub(crate) services: Arc<Services>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) rules: Arc<RulesCopier>,
    pub(crate) archives: Archives,
    /// Serializes each service's backups.
    pub(crate) locks: Turns,
    /// The cached manifests of archives.
    pub(crate) manifest_cache: Read,
    pub pending_forks: PendingForks,
}

impl Backups {
    pub fn new(
        services: Arc<Services>,
        events: Arc<EventLog>,
        rules: Arc<RulesCopier>,
        archives: Archives,
    ) -> Backups {
        Backups {
            store: services.store.clone(),
            services,
            events,
            rules,
            archives,
            locks: Turns::default(),
            manifest_cache: Read::default(),
            pending_forks: PendingForks::default(),
        }
    }

    /// The inventory that was last read from a timeline, unless it lacks the manifest `seen`.
    pub(crate) fn cached_inventory(&self, cluster: &str, seen: u64) -> Option<Arc<Inventory>> {
        let cached = Inventory::cached(&self.manifest_cache.of(cluster));
        cached.filter(|inventory| inventory.newest >= seen)
    }

    pub(crate) async fn inventory(
        &self,
        id: &str,
        cluster: &str,
        seen: u64,
    ) -> Result<Inventory, Error> {
        let repository = self.open_timeline(id, cluster).await?;
        Ok(Inventory::read(&repository, seen).await?)
    }

    /// Like [`Backups::inventory`], but also reads what remains of an archive that was rolled back.
    pub(crate) async fn remains(
        &self,
        id: &str,
        cluster: &str,
        seen: u64,
    ) -> Result<Inventory, Error> {
        let repository = self.open_timeline(id, cluster).await?;
        Ok(Inventory::read_remains(&repository, seen).await?)
    }

    /// Opens an archive for reading. One that is missing or has another master key is a conflict.
    async fn open_timeline(&self, id: &str, cluster: &str) -> Result<Repository, Error> {
        match self.open_repository(id, cluster, false).await {
            Err(Error::Failed(error))
                if matches!(error.downcast_ref(), Some(backup::Error::WrongKey(_))) =>
            {
                Err(Error::Conflict(error.to_string()))
            }
            opened => opened,
        }
    }

    pub(crate) fn started_deployment(&self, id: &str) -> Result<Deployment, Error> {
        self.services.service(id)?;
        let deployment = self
            .services
            .provider
            .place(id)?
            .filter(|p| !p.cluster.is_empty());
        deployment.ok_or_else(|| Error::Conflict("the service has not started yet".into()))
    }

    /// The number of the newest manifest known to be in the archive of `cluster`, or 0.
    pub(crate) fn seen(&self, id: &str, cluster: &str) -> anyhow::Result<u64> {
        let mut timelines = self.store.timelines(id)?;
        // The timelines of a removed shard are recorded under their own names.
        timelines.extend(self.store.timelines(cluster)?);

        let timeline = timelines.iter().find(|(name, _)| name == cluster);
        Ok(timeline.map_or(0, |(_, seen)| *seen))
    }

    /// With `create`, a missing archive is created, unless it is known to have had manifests.
    pub(crate) async fn open_repository(
        &self,
        id: &str,
        cluster: &str,
        create: bool,
    ) -> Result<Repository, Error> {
        let url = self.backup_store_url(id)?;
        let key = &self.archives.key;
        let repository = if create {
            let seen = self.seen(id, cluster)?;
            Repository::open_for_writing(&url, key, cluster, seen).await?
        } else {
            Repository::open(&url, key, cluster, false).await?
        };
        let repository = repository.of_console(self.archives.run);
        Ok(repository.knowing(self.manifest_cache.of(cluster)))
    }

    /// Removes the unfinished backup files that a killed console left in a service's archives.
    pub(crate) async fn remove_unfinished(&self, id: &str) -> Result<(), Error> {
        let mut timelines = self.store.timelines(id)?;
        // A timeline is not in the database until its first full backup is complete.
        let current = self
            .started_deployment(id)
            .ok()
            .map(|deployment| deployment.cluster);
        let current =
            current.filter(|current| timelines.iter().all(|(recorded, _)| recorded != current));
        timelines.extend(current.map(|current| (current, 0)));

        let _guard = self.locks.of(id).await;
        // Limit the concurrency, because all services do this when the console starts.
        let _permit = backup::job::LOGS.acquire().await;

        for (cluster, seen) in timelines {
            let repository = match self.open_repository(id, &cluster, false).await {
                // The timeline has no archive yet.
                Err(Error::Conflict(_)) => continue,
                opened => opened?,
            };
            // In the archive of another console, an unfinished file may be a backup in progress.
            if self.try_claim(id, &repository).await? {
                repository.remove_unfinished(seen).await?;
            }
        }
        Ok(())
    }

    /// The URL of a service's backup store: that of its region, or else the console's.
    pub(crate) fn backup_store_url(&self, id: &str) -> anyhow::Result<String> {
        let id = pontoon_control::shards::service_of(id);
        let service = match self.store.service(id)? {
            None => self.store.tombstone(id)?.map(|deleted| deleted.service(id)),
            found => found,
        };
        let own = service.and_then(|s| self.services.catalog.backup_store(&s).cloned());
        Ok(own.unwrap_or_else(|| self.archives.url.clone()))
    }

    /// Returns the URLs of the region-specific backup stores, each with its cloud and region IDs.
    /// Kubernetes regions are omitted, because only their operators have the stores' credentials.
    pub(crate) fn region_stores(&self) -> impl Iterator<Item = (&String, (&String, &String))> {
        let regions = self
            .services
            .catalog
            .places()
            .map(|(cloud, r)| (&cloud.id, r));
        let local = regions.filter(|(cloud, r)| !self.services.remotes.has_region(cloud, &r.id));
        local.filter_map(|(cloud, r)| Some((r.backup_store.as_ref()?, (cloud, &r.id))))
    }

    /// Verifies the newest full backup of a service in a child process. Returns its log index and
    /// its number of keys, or `None` if the service has no archive.
    pub(crate) async fn verify_newest_backup(&self, id: &str) -> Result<Option<(u64, u64)>, Error> {
        let Some(timeline) = self.store.timelines(id)?.into_iter().next() else {
            return Ok(None);
        };

        let mut args = vec!["backup".into(), "prove".into(), "--output=json".into()];
        let request = self.restore_request(id, &timeline, &RestoreTarget::NEWEST)?;
        args.extend(request.to_args());
        args.push(format!("--scratch={}", self.archives.verify_dir.display()));
        // Verify only this shard, because the archive may list shards that the service no longer
        // has. An archive without a list of shards counts as shard 0.
        let (_, number) = pontoon_control::shards::split(id);
        args.push(format!("--shard={number}"));

        let output = watched(&args, stalled).await?;
        let output = serde_json::from_slice(&output).unwrap_or(serde_json::Value::Null);
        let Verified { index, keys } =
            Verified::deserialize(output.pointer("/shards/0").unwrap_or(&output))
                .context("invalid output from the backup verification")?;
        Ok(Some((index, keys)))
    }
}

/// Returns the file's kind, last log index and time, the input of
/// [`backup::manifest::coverage_of`].
pub(crate) fn end_of(file: &Backup) -> (Kind, u64, u64) {
    let is_full = file.kind == <&str>::from(Kind::Base);
    let kind = if is_full { Kind::Base } else { Kind::Log };
    (kind, file.last, file.time_ms)
}

pub(crate) fn ensure_on(service: &Service) -> Result<(), Error> {
    if service.wanted == DesiredState::On {
        return Ok(());
    }
    Err(Error::Conflict(format!(
        "service {} is not running; power it on first",
        service.name
    )))
}

/// Finds and records the archive of an adopted service: one that exists on disk but was missing
/// from the database. If the archive is in a region's backup store, the service is assigned to that
/// region.
pub async fn adopt_archive(backups: Arc<Backups>, found: DiscoveredService) {
    let own = backups.region_stores().map(|(url, at)| (url, Some(at)));
    // The console's store comes last, because it may hold backups from before the region had a
    // store.
    let stores: Vec<_> = own.chain([(&backups.archives.url, None)]).collect();

    let mut failure = None;
    for (url, region) in stores {
        let newest_manifest = async {
            let repository =
                Repository::open(url, &backups.archives.key, &found.cluster, false).await?;
            Ok::<_, backup::Error>(Inventory::read(&repository, 0).await?.newest)
        };

        match newest_manifest.await {
            Ok(newest) => {
                let store = &backups.store;
                let id = &found.id;
                let recorded = region.map_or(Ok(()), |(cloud, at)| store.set_region(id, cloud, at));
                let recorded = recorded.and_then(|()| store.archived(id, &found.cluster, newest));
                if let Err(error) = recorded {
                    tracing::error!(%error, "cannot record the archive of an adopted service");
                }
                return;
            }
            Err(backup::Error::Reach(_)) => {}
            Err(error) => failure = Some(error),
        }
    }

    if let Some(error) = failure {
        let text = format!("cannot use the archive of this service: {error}");
        backups.events.note(Some(&found.id), "problem", &text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{backups, backups_with_one};

    #[tokio::test(flavor = "multi_thread")]
    async fn an_archive_that_has_disappeared_gets_no_new_key() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let store = dir.path().join("archive");

        // The second timeline is that of a removed shard.
        for (owner, cluster) in [("s-1", "c-1"), ("c-2", "c-2")] {
            backups.open_repository("s-1", cluster, true).await.unwrap();
            backups.store.archived(owner, cluster, 4).unwrap();
            backups.open_repository("s-1", cluster, true).await.unwrap();
            std::fs::remove_dir_all(&store).unwrap();

            let opened = backups.open_repository("s-1", cluster, true).await;
            let error = opened.err().unwrap().to_string();
            assert!(error.contains("is 0, but manifest 4 was"), "{error}");
            assert!(!store.join(cluster).exists());

            backups.store.forget_timeline(owner, cluster).unwrap();
            backups.open_repository("s-1", cluster, true).await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_adopted_service_gets_the_region_whose_store_has_its_archive() {
        let dir = tempfile::tempdir().unwrap();
        let url = dir.path().join("eu").display().to_string();
        let region = "id = \"eu-central-1\"";
        let own = format!("{region}\nbackup_store = {url:?}");
        let catalog = include_str!("../catalog.toml").replacen(region, &own, 1);
        std::fs::write(dir.path().join("catalog.toml"), catalog).unwrap();

        let backups = backups(dir.path());
        let key = &backups.archives.key;
        Repository::open(&url, key, "c-1", true).await.unwrap();

        for (id, name, cluster, port) in [("s-1", "one", "c-1", 7100), ("s-2", "", "c-2", 7101)] {
            let found = DiscoveredService {
                id: id.into(),
                name: name.into(),
                cluster: cluster.into(),
                plan: "startup".into(),
                port,
                memory_mib: 64,
                program: String::new(),
                containers: false,
            };
            backups.store.adopt(&found, "main", 7).unwrap();
            adopt_archive(backups.clone(), found).await;
        }

        let region = |id| backups.services.service(id).unwrap().region;
        assert_eq!([region("s-1"), region("s-2")], ["eu-central-1", ""]);
        let name = |id| backups.services.service(id).unwrap().name;
        assert_eq!([name("s-1"), name("s-2")], ["one", "s-2"]);
        assert_eq!(backups.backup_store_url("s-1").unwrap(), url);
        let archived = backups.store.timelines("s-1").unwrap();
        assert_eq!(archived, [("c-1".to_string(), 0)]);
        assert!(backups.store.timelines("s-2").unwrap().is_empty());
    }

    #[test]
    fn manifest_caches_are_shared_and_bounded() {
        let caches = Read::default();
        let one = caches.of("one");
        assert!(Arc::ptr_eq(&one, &caches.of("one")));
        caches.forget("one");
        assert!(!Arc::ptr_eq(&one, &caches.of("one")));

        for n in 0..limits::ARCHIVES_KNOWN_MAX * 2 {
            let name = n.to_string();
            assert!(Arc::ptr_eq(&caches.of(&name), &caches.of(&name)));
        }
        assert_eq!(caches.0.lock().len(), limits::ARCHIVES_KNOWN_MAX);
    }
}
