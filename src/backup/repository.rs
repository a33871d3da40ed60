//! The archive of one service in an object store: a local directory, S3, Azure Blob Storage or
//! Google Cloud Storage.
//!
//! A backup file is stored completely before the manifest that names it, and a manifest is never
//! overwritten.

pub(crate) mod conditional;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path as FsPath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use tempfile::NamedTempFile;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use pontoon_common::fs::sync_dir;
use pontoon_common::incremental_sync::IncrementalSyncWriter;
use pontoon_common::limits;

use super::key::{DataKey, MasterKey};
use super::manifest::{self, Link, Manifest, Part};
use super::stores::{Location, local_dir, store_of, store_with};
use super::upload::Upload;
use super::{Error, StoreCredentials};

/// Maximum number of attempts to read an archive that is being pruned concurrently.
const READ_ATTEMPTS_MAX: u32 = 5;
/// Number of bytes of a backup file that one request downloads. The store's timeout applies to each
/// request, not to the whole file.
const FETCH_LEN: u64 = 8 << 20;
/// A backup file that is being written to a local directory is synced after this many bytes.
const SYNC_LEN: u64 = 512 * 1024;
/// Maximum number of manifests that are fetched concurrently.
const CONCURRENT_READS_MAX: usize = 32;
/// A marker in the names of the backup files that a console or operator writes. It is followed by a
/// run ID, which changes each time that process restarts.
const RUN_MARKER: &str = "-console-";

/// A backup file that is being written, called a draft. Dropping it discards the file.
pub(super) enum PendingUpload {
    /// A temporary file, used when the archive is in a local directory.
    Local(NamedTempFile),
    Remote(Upload),
}

impl PendingUpload {
    /// Returns a blocking writer for the file's content.
    pub(crate) fn writer(&self) -> io::Result<Box<dyn Write + Send>> {
        Ok(match self {
            PendingUpload::Local(file) => {
                let file = file.as_file().try_clone()?;
                Box::new(BufWriter::new(IncrementalSyncWriter::new(file, SYNC_LEN)))
            }
            PendingUpload::Remote(upload) => Box::new(upload.clone()),
        })
    }

    pub(crate) async fn discard(self) {
        if let PendingUpload::Remote(upload) = self {
            upload.abort().await;
        }
    }
}

/// The last valid chain that was read from an archive, by manifest number. Unchanged manifests are
/// not read again, because an archive can have thousands.
#[derive(Default)]
pub struct ManifestCache(tokio::sync::Mutex<BTreeMap<u64, Link>>);

impl ManifestCache {
    /// Returns the cached manifests, oldest first, without reading the archive.
    pub async fn chain(&self) -> Vec<Manifest> {
        let links = self.0.lock().await;
        links.values().map(|link| link.manifest.clone()).collect()
    }
}

/// The archive of a service.
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    /// The object store's local directory, or `None` for a remote store.
    dir: Option<PathBuf>,
    root: Path,
    service: String,
    pub key: DataKey,
    cache: Arc<ManifestCache>,
    /// The suffix for the names of new backup files.
    suffix: String,
    /// Number of bytes of backup files downloaded so far, for progress reports.
    read: AtomicU64,
    /// Number of bytes that the current restore must download in total; 0 if unknown.
    needed: AtomicU64,
}

impl Repository {
    /// Opens the archive of `service`, a cluster ID. `url` is a directory, or an `s3://`, `az://`
    /// or `gs://` URL that the provider's environment variables configure. With `create`, a missing
    /// archive is created.
    ///
    /// # Errors
    /// Fails if the store is unreachable, the master key is wrong, or there is no archive.
    pub async fn open(
        url: &str,
        master: &MasterKey,
        service: &str,
        create: bool,
    ) -> Result<Repository, Error> {
        Repository::open_in(store_of(url)?, url, master, service, create).await
    }

    /// Opens an archive in a remote store with `credentials` instead of the environment variables.
    ///
    /// # Errors
    /// Fails if the credentials are incomplete for the store, or for the same reasons as
    /// [`Repository::open`].
    pub async fn open_with(
        url: &str,
        credentials: &StoreCredentials,
        master: &MasterKey,
        service: &str,
        create: bool,
    ) -> Result<Repository, Error> {
        Repository::open_in(store_with(url, credentials)?, url, master, service, create).await
    }

    async fn open_in(
        (store, base): Location,
        url: &str,
        master: &MasterKey,
        service: &str,
        create: bool,
    ) -> Result<Repository, Error> {
        let root = base.join(service);
        let location = root.clone().join("key");
        let key = match store.get(&location).await {
            Ok(found) => master.unwrap(&found.bytes().await?, service)?,
            Err(object_store::Error::NotFound { .. }) if create => {
                let key = DataKey::fresh();
                let wrapped = master.wrap(&key, service)?;
                // Never overwrite a key that another process has created meanwhile.
                conditional::create(&*store, &location, wrapped.into()).await?;
                key
            }
            Err(object_store::Error::NotFound { .. }) => {
                return Err(Error::Reach(format!(
                    "{url} holds no archive of service {service}"
                )));
            }
            Err(error) => return Err(error.into()),
        };

        Ok(Repository {
            store,
            dir: local_dir(url).map(PathBuf::from),
            root,
            service: service.to_string(),
            key,
            cache: Arc::default(),
            suffix: String::new(),
            read: AtomicU64::new(0),
            needed: AtomicU64::new(0),
        })
    }

    /// Uses a manifest cache that is shared with other readers of this archive.
    #[must_use]
    pub fn knowing(self, cache: Arc<ManifestCache>) -> Repository {
        Repository { cache, ..self }
    }

    /// Adds the run ID `run` to the names of new backup files, so that a later run can delete
    /// unfinished ones with [`Repository::remove_unfinished`]. Only the console or operator that
    /// maintains this archive may call this, with a different `run` after each restart.
    #[must_use]
    pub fn of_console(self, run: u32) -> Repository {
        let suffix = format!("{RUN_MARKER}{run:08x}");
        Repository { suffix, ..self }
    }

    /// The services that have an archive below `url`.
    pub async fn services(url: &str) -> Result<Vec<String>, Error> {
        let (store, base) = store_of(url)?;
        let below = store.list_with_delimiter(Some(&base)).await?;
        let names = below.common_prefixes.iter();
        Ok(names
            .filter_map(|p| p.filename().map(str::to_string))
            .filter(|name| name != super::CONSOLE)
            .collect())
    }

    /// Rotates the master key of a service's archive from `old` to `new`. Returns false if there is
    /// no archive. An interrupted rotation can be repeated.
    ///
    /// # Errors
    /// Fails if neither key opens the archive, or the store fails.
    pub async fn rewrap(
        url: &str,
        service: &str,
        old: &MasterKey,
        new: &MasterKey,
    ) -> Result<bool, Error> {
        Repository::rewrap_in(store_of(url)?, service, old, new).await
    }

    /// Changes the master key of an archive in a remote store with `credentials` instead of the
    /// environment variables.
    ///
    /// # Errors
    /// Fails if the credentials are incomplete for the store, or for the same reasons as
    /// [`Repository::rewrap`].
    pub async fn rewrap_with(
        url: &str,
        credentials: &StoreCredentials,
        service: &str,
        old: &MasterKey,
        new: &MasterKey,
    ) -> Result<bool, Error> {
        Repository::rewrap_in(store_with(url, credentials)?, service, old, new).await
    }

    async fn rewrap_in(
        (store, base): Location,
        service: &str,
        old: &MasterKey,
        new: &MasterKey,
    ) -> Result<bool, Error> {
        let location = base.join(service).join("key");
        let wrapped = match store.get(&location).await {
            Ok(found) => found.bytes().await?,
            Err(object_store::Error::NotFound { .. }) => return Ok(false),
            Err(error) => return Err(error.into()),
        };

        if new.unwrap(&wrapped, service).is_err() {
            let key = old.unwrap(&wrapped, service)?;
            store
                .put(&location, new.wrap(&key, service)?.into())
                .await?;
        }
        Ok(true)
    }

    /// Encrypts and stores a small object, replacing any other of that name.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn keep(&self, name: &str, plain: &[u8]) -> Result<(), Error> {
        let mut sealed = Vec::new();
        super::object::seal(&self.key, name, plain, &mut sealed)
            .map_err(|e| Error::Io(name.into(), e))?;
        self.store.put(&self.path_of(name), sealed.into()).await?;
        Ok(())
    }

    /// Reads an object that [`Repository::keep`] stored.
    ///
    /// # Errors
    /// Fails if the object is missing or has been tampered with.
    pub async fn kept(&self, name: &str) -> Result<Vec<u8>, Error> {
        let sealed = self.store.get(&self.path_of(name)).await?.bytes().await?;
        let mut plain = Vec::new();
        super::object::open(&self.key, name, &sealed[..], &mut plain)?;
        Ok(plain)
    }

    /// Lists the objects stored with [`Repository::keep`] whose names start with `prefix`, newest
    /// first, each with its modification time in Unix milliseconds.
    ///
    /// # Errors
    /// Fails if the object store cannot be listed.
    pub async fn kept_names(&self, prefix: &str) -> Result<Vec<(String, u64)>, Error> {
        let listing = self.store.list_with_delimiter(Some(&self.root)).await?;
        let named = listing.objects.iter().filter_map(|o| {
            let name = o.location.filename()?.to_string();
            let modified_ms = u64::try_from(o.last_modified.timestamp_millis()).ok()?;
            name.starts_with(prefix).then_some((name, modified_ms))
        });
        let mut names: Vec<_> = named.collect();
        names.sort_unstable_by_key(|(_, modified_ms)| std::cmp::Reverse(*modified_ms));
        Ok(names)
    }

    /// Starts counting the progress of a restore that reads `needed` bytes.
    pub fn expect(&self, needed: u64) {
        self.read.store(0, Relaxed);
        self.needed.store(needed, Relaxed);
    }

    /// Describes the progress of the current restore; empty if there is none.
    pub fn progress(&self) -> String {
        let read = self.read.load(Relaxed);
        let needed = self.needed.load(Relaxed);
        let read = read.min(needed) >> 20;
        let all = needed >> 20;
        match needed {
            0 => String::new(),
            _ => format!("{read} of {all} MiB read"),
        }
    }

    /// The ID of the cluster that the archive belongs to.
    pub fn service(&self) -> &str {
        &self.service
    }

    /// Returns the object store's local directory, or `None` for a remote store.
    pub(super) fn directory(&self) -> Option<&FsPath> {
        self.dir.as_deref()
    }

    fn path_of(&self, name: &str) -> Path {
        name.split('/')
            .fold(self.root.clone(), |location, part| location.join(part))
    }

    /// Reads and validates the chain of manifests. `seen` is the number of the newest manifest
    /// known to have been written, and is used to detect a rollback.
    ///
    /// # Errors
    /// Fails if the chain has been tampered with, is incomplete, or ends before `seen`.
    pub async fn chain(&self, seen: u64) -> Result<Vec<Manifest>, Error> {
        Ok(self.chain_and_hash(seen).await?.0)
    }

    /// Like [`Repository::chain`], but also returns the hash of the newest manifest.
    async fn chain_and_hash(&self, seen: u64) -> Result<(Vec<Manifest>, String), Error> {
        // Hold the lock while fetching, so that concurrent readers wait and then use the cache
        // instead of fetching the same manifests.
        let mut cache = self.cache.0.lock().await;
        let mut found = self.manifests().await?;

        for _ in 1..READ_ATTEMPTS_MAX {
            let listed: BTreeSet<Path> = found.iter().map(|meta| meta.location.clone()).collect();
            let error = match self.chain_of(found, &mut cache, seen).await {
                Err(error @ (Error::Broken { .. } | Error::RolledBack { .. })) => error,
                done => return done,
            };

            // The listing may be stale: another process may since have added a full backup and
            // pruned all older files. Retry if a new listing shows new manifests.
            found = self.manifests().await?;
            if found.iter().all(|meta| listed.contains(&meta.location)) {
                return Err(error);
            }
        }
        self.chain_of(found, &mut cache, seen).await
    }

    /// Decides whether a read of the archive that failed with `error` can be retried. If a needed
    /// file was pruned during the read, returns the current chain to start over with; otherwise
    /// returns the error. `attempts` is the number of attempts so far, starting at 1.
    pub async fn after_pruning(
        &self,
        error: Error,
        seen: u64,
        attempts: &mut u32,
    ) -> Result<Vec<Manifest>, Error> {
        let Error::Missing(name) = &error else {
            return Err(error);
        };

        // Pruning deletes a manifest before its file. If the chain still lists the missing file,
        // the file was lost, not pruned.
        let chain = self.chain(seen).await?;
        if chain.iter().any(|manifest| manifest.part.name == *name) {
            return Err(error);
        }

        if *attempts == READ_ATTEMPTS_MAX {
            return Err(Error::Reach(format!(
                "the archive was pruned {attempts} times while it was being read; try again"
            )));
        }
        *attempts += 1;
        Ok(chain)
    }

    /// Returns the metadata of the object at `location`, or `None` if it does not exist.
    async fn find(&self, location: &Path) -> Result<Option<ObjectMeta>, Error> {
        match self.store.head(location).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// Deletes an object. A missing object is not an error: another process may have pruned it.
    async fn delete(&self, location: &Path) -> Result<(), Error> {
        match self.store.delete(location).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => Ok(deleted?),
        }
    }

    /// Repairs gaps in a listing of manifests that concurrent changes have caused. A listing is not
    /// atomic: it can skip a manifest that was being added or pruned, and still show its
    /// neighbours. A gap left by a lost manifest remains, so that validation reports it.
    async fn close_gaps(&self, listed: &mut BTreeMap<u64, ObjectMeta>) -> Result<(), Error> {
        let mut above = listed.keys().next_back().copied().unwrap_or(0);
        while let Some(below) = listed.range(..above).next_back().map(|(number, _)| *number) {
            above -= 1;
            if below == above {
                continue;
            }

            if let Some(added) = self.find(&self.path_of(&Manifest::name_of(above))).await? {
                listed.insert(above, added);
                continue;
            }
            // Pruning deletes the oldest manifests first. If the manifest below the gap is gone
            // too, pruning caused the gap, so drop all manifests below it.
            if self.find(&listed[&below].location).await?.is_none() {
                *listed = listed.split_off(&above);
            }
            break;
        }
        Ok(())
    }

    async fn manifests(&self) -> Result<Vec<ObjectMeta>, Error> {
        let dir = self.path_of("manifest");
        Ok(self.store.list(Some(&dir)).try_collect().await?)
    }

    /// Reads the manifests in the listing `found`, of which the oldest may have been pruned since.
    /// Returns the chain and the hash of its newest manifest.
    async fn chain_of(
        &self,
        found: Vec<ObjectMeta>,
        cache: &mut BTreeMap<u64, Link>,
        seen: u64,
    ) -> Result<(Vec<Manifest>, String), Error> {
        let mut listed = BTreeMap::new();
        for meta in found {
            let number = meta.location.filename().and_then(|n| n.parse::<u64>().ok());
            let Some(number) = number else {
                return Err(Error::Tampered(meta.location.to_string()));
            };
            listed.insert(number, meta);
        }
        self.close_gaps(&mut listed).await?;

        let mut present: BTreeSet<u64> = listed.keys().copied().collect();
        let mut reads = Vec::new();
        for (number, meta) in listed {
            let fingerprint = fingerprint_of(&meta);
            if cache
                .get(&number)
                .is_none_or(|link| link.look != fingerprint)
            {
                let store = self.store.clone();
                reads.push(async move {
                    let sealed = match store.get(&meta.location).await {
                        Err(object_store::Error::NotFound { .. }) => None,
                        found => Some(found?.bytes().await?),
                    };
                    Ok::<_, Error>((number, fingerprint, sealed))
                });
            }
        }

        // Fetch the manifests concurrently: one at a time could take longer than the archiving
        // interval.
        let read: Vec<_> = stream::iter(reads)
            .buffer_unordered(CONCURRENT_READS_MAX)
            .try_collect()
            .await?;

        // Pruning removes the oldest first, so all manifests before a missing one are gone too.
        let gone = read.iter().filter(|(.., sealed)| sealed.is_none());
        let pruned = gone.map(|(number, ..)| *number).max();
        // Pruning never deletes the newest manifest. If the newest listed one is gone, the listing
        // is stale, and this error makes the caller list the manifests again.
        if let Some(number) =
            pruned.filter(|number| present.last() == Some(number) && *number > seen)
        {
            let what = "it was removed while it was being read";
            return Err(Error::Broken { number, what });
        }
        present.retain(|number| Some(*number) > pruned);

        let mut new = BTreeMap::new();
        for (number, fingerprint, sealed) in read {
            if let Some(sealed) = sealed.filter(|_| present.contains(&number)) {
                new.insert(number, Link::open(&self.key, number, &sealed, fingerprint)?);
            }
        }

        let (chain, hash) = {
            let stays = |number: &u64| present.contains(number) && !new.contains_key(number);
            let old = cache.iter().filter(|(number, _)| stays(number));
            let links = old.chain(&new).map(|(number, link)| (*number, link));
            let links: BTreeMap<u64, &Link> = links.collect();
            let newest = links.values().next_back();
            let hash = newest.map_or(String::new(), |link| link.hash.clone());
            let chain = manifest::checked(&self.service, &links, seen)?;
            (chain, hash)
        };

        cache.retain(|number, _| present.contains(number));
        cache.extend(new);
        Ok((chain, hash))
    }

    /// A unique name for a backup file that starts at the log index `index`.
    pub(super) fn part_name(&self, index: u64, kind: &str) -> String {
        let random = rand::random::<u32>();
        format!("part/{index:020}-{kind}-{random:08x}{}", self.suffix)
    }

    /// Starts writing a new backup file. In a local archive, the file is written directly in the
    /// archive's directory and synced gradually. Copying a finished file there would need one large
    /// sync, which stalls other syncs on that disk.
    pub(super) fn draft(&self, name: &str, len_max: u64) -> io::Result<PendingUpload> {
        let Some(dir) = &self.dir else {
            return Ok(PendingUpload::Remote(Upload::new(
                self.store.clone(),
                self.path_of(name),
                len_max,
            )));
        };

        let parts = dir.join(self.path_of("part").as_ref());
        std::fs::create_dir_all(&parts)?;
        // Use the permissions of the archive's other files, not the private ones of a temporary
        // file.
        let permissions = std::fs::Permissions::from_mode(0o666);
        let mut builder = tempfile::Builder::new();
        builder
            .prefix("draft-")
            .suffix(&self.suffix)
            .permissions(permissions);
        Ok(PendingUpload::Local(builder.tempfile_in(parts)?))
    }

    /// Checks that a file of `len` bytes leaves enough free space in a local archive. Nodes may
    /// share the disk, and they refuse writes when it is nearly full.
    pub(super) fn check_space(&self, len: u64) -> Result<(), Error> {
        let Some(dir) = &self.dir else {
            return Ok(());
        };
        let failed = |e: io::Error| Error::Io(dir.display().to_string(), e);
        let stats = rustix::fs::statvfs(dir.as_path()).map_err(|e| failed(e.into()))?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        if free < len.saturating_add(limits::LOG_SPACE_LOW) {
            Err(failed(io::Error::other(
                "not enough disk space for a full backup",
            )))
        } else {
            Ok(())
        }
    }

    /// Adds a completed [`Repository::draft`] to the archive: first the file, then its manifest.
    pub(super) async fn add(&self, draft: PendingUpload, part: Part) -> Result<Manifest, Error> {
        let location = self.path_of(&part.name);
        let local = match draft {
            PendingUpload::Local(file) => {
                let dir = self.dir.as_ref();
                dir.map(|dir| (file, dir.join(location.as_ref())))
            }
            PendingUpload::Remote(upload) => upload.finish().await.map(|()| None)?,
        };

        // Read the chain only now, because it may have grown during the upload.
        let (chain, previous) = self.chain_and_hash(0).await?;
        if let Some((draft, to)) = local {
            let named = to.display().to_string();
            let naming = tokio::task::spawn_blocking(move || persist(draft, &to));
            let done = naming.await.map_err(io::Error::other);
            done.and_then(|d| d).map_err(|e| Error::Io(named, e))?;
        }

        let newest = chain.last();
        let manifest = Manifest {
            number: newest.map_or(1, |m| m.number + 1),
            cluster: self.service.clone(),
            timeline: newest.map_or(1, |m| m.timeline),
            previous,
            part,
        };

        let sealed = PutPayload::from(manifest.seal(&self.key)?);
        let location = self.path_of(&Manifest::name_of(manifest.number));
        conditional::create(&*self.store, &location, sealed).await?;
        Ok(manifest)
    }

    /// Removes the files that are not needed to restore `from_ms` (Unix milliseconds) or later, and
    /// unfinished files that are a day old. Returns the number of files removed.
    ///
    /// # Errors
    /// Fails if the store fails, or the chain is invalid, in which case nothing is removed.
    pub async fn prune(&self, seen: u64, from_ms: u64) -> Result<usize, Error> {
        let chain = self.chain(seen).await?;
        let keep = manifest::first_kept(&chain, from_ms).unwrap_or(0);
        let (old, kept): (Vec<_>, Vec<_>) = chain.iter().partition(|m| m.number < keep);

        // Delete the oldest first, so that an interruption leaves a valid chain.
        for manifest in &old {
            let location = self.path_of(&Manifest::name_of(manifest.number));
            self.delete(&location).await?;
        }

        let unneeded: BTreeSet<Path> = old.iter().map(|m| self.path_of(&m.part.name)).collect();
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let day_ago = i64::try_from(now.as_secs()).unwrap_or(i64::MAX) - 86_400;
        // A recent file without a manifest may belong to a backup in progress.
        let is_obsolete = |meta: &ObjectMeta| {
            meta.last_modified.timestamp() < day_ago || unneeded.contains(&meta.location)
        };
        self.remove_parts(kept, is_obsolete).await
    }

    /// Removes the unfinished backup files that this console or operator left before a restart,
    /// which will never get a manifest. Returns the number of files removed.
    ///
    /// # Errors
    /// Fails if the store fails, or the chain is invalid, in which case nothing is removed.
    pub async fn remove_unfinished(&self, seen: u64) -> Result<usize, Error> {
        let chain = self.chain(seen).await?;
        let is_obsolete = |meta: &ObjectMeta| {
            let name = meta.location.filename().unwrap_or_default();
            name.contains(RUN_MARKER) && !name.ends_with(&self.suffix)
        };
        self.remove_parts(chain.iter().collect(), is_obsolete).await
    }

    /// Removes the files that match `is_obsolete` and are not in `kept`. Returns their number.
    async fn remove_parts(
        &self,
        kept: Vec<&Manifest>,
        is_obsolete: impl Fn(&ObjectMeta) -> bool,
    ) -> Result<usize, Error> {
        let named: BTreeSet<Path> = kept.iter().map(|m| self.path_of(&m.part.name)).collect();
        let parts = self.store.list(Some(&self.path_of("part")));
        let mut found: Vec<ObjectMeta> = parts.try_collect().await?;
        found.retain(|meta| !named.contains(&meta.location) && is_obsolete(meta));
        for meta in &found {
            self.delete(&meta.location).await?;
        }
        Ok(found.len())
    }

    /// Deletes the archive. Its data key is deleted first, which makes all other files unreadable.
    ///
    /// # Errors
    /// Fails if the store fails. The removal can then be repeated.
    pub async fn remove(url: &str, service: &str) -> Result<(), Error> {
        Repository::remove_in(store_of(url)?, url, service).await
    }

    /// Removes an archive from a remote store with `credentials` instead of the environment
    /// variables.
    ///
    /// # Errors
    /// Fails if the credentials are incomplete for the store, or for the same reasons as
    /// [`Repository::remove`].
    pub async fn remove_with(
        url: &str,
        credentials: &StoreCredentials,
        service: &str,
    ) -> Result<(), Error> {
        Repository::remove_in(store_with(url, credentials)?, url, service).await
    }

    async fn remove_in((store, base): Location, url: &str, service: &str) -> Result<(), Error> {
        let root = base.join(service);
        match store.delete(&root.clone().join("key")).await {
            Err(error) if !matches!(error, object_store::Error::NotFound { .. }) => {
                return Err(error.into());
            }
            _ => {}
        }

        let found: Vec<_> = store.list(Some(&root)).try_collect().await?;
        for meta in found {
            store.delete(&meta.location).await?;
        }

        // The store leaves empty directories behind, which would be listed as an archive.
        if let Some(dir) = local_dir(url) {
            let left = dir.join(root.as_ref());
            match std::fs::remove_dir_all(&left) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(Error::Io(left.display().to_string(), e));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Downloads a backup file to `out` without decrypting it, and then checks its hash against its
    /// manifest.
    pub(super) async fn download(
        &self,
        part: &Part,
        chain: &[Manifest],
        mut out: impl AsyncWrite + Unpin,
    ) -> Result<(), Error> {
        let location = self.path_of(&part.name);
        let missing = || Error::Missing(part.name.clone());
        let size = self.find(&location).await?.ok_or_else(missing)?.size;
        let failed = |e| Error::Io(part.name.clone(), e);

        let mut hash = manifest::Hasher::new();
        let mut len = 0;
        while len < size {
            let end = size.min(len + FETCH_LEN);
            let bytes = match self.store.get_range(&location, len..end).await {
                Err(object_store::Error::NotFound { .. }) => return Err(missing()),
                bytes => bytes?,
            };
            hash.update(&bytes);
            len += bytes.len() as u64;
            self.read.fetch_add(bytes.len() as u64, Relaxed);
            out.write_all(&bytes).await.map_err(failed)?;
        }

        out.flush().await.map_err(failed)?;
        manifest::check_stored(part, &hash.finish(), len, chain.iter().map(|m| &m.part))
    }
}

/// A hash of an object's modification time, size and ETag.
fn fingerprint_of(meta: &ObjectMeta) -> u64 {
    let metadata = format!("{} {} {:?}", meta.last_modified, meta.size, meta.e_tag);
    xxhash_rust::xxh3::xxh3_64(metadata.as_bytes())
}

/// Syncs the temporary file `draft`, renames it to `to`, and syncs the directory.
fn persist(draft: NamedTempFile, to: &FsPath) -> io::Result<()> {
    draft.as_file().sync_all()?;
    draft.persist_noclobber(to).map_err(|e| e.error)?;
    let dir = to.parent().ok_or(io::ErrorKind::InvalidInput)?;
    sync_dir(dir)
}

#[cfg(test)]
mod tests;
