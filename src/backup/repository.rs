//! The archive of one service in an object store: a local directory, S3, Azure Blob Storage or
//! Google Cloud Storage.
//!
//! A backup file is stored completely before the manifest that names it, and a manifest is never
//! overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path as File, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use tempfile::NamedTempFile;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use pontoon_common::fs::sync_dir;
use pontoon_common::incremental_sync::IncrementalSyncWriter;
use pontoon_common::limits;

use super::key::{DataKey, MasterKey};
use super::manifest::{self, Link, Manifest, Part};
use super::scratch::check_room;
use super::stores::{Location, folder_of, store_of, store_with};
use super::upload::Upload;
use super::{Error, StoreCredentials};

/// How often a reader starts over because the archive was pruned under it. Beyond: it fails.
const READ_ATTEMPTS_MAX: u32 = 5;
/// Bytes of a backup file that one request fetches. The timeout applies to each request.
const FETCH_LEN: u64 = 8 << 20;
/// A draft in a directory is synced after this many bytes.
const SYNC_LEN: u64 = 512 * 1024;
/// Manifests that are asked for at once.
const MANIFESTS_AT_ONCE: usize = 32;
/// In the names of a console's parts and drafts, before the number of its run.
const OF_CONSOLE: &str = "-console-";

/// A part that is being sealed. Dropped, it is gone.
pub(super) enum PendingUpload {
    /// A file in an archive that is a directory.
    Local(NamedTempFile),
    Remote(Upload),
}

impl PendingUpload {
    /// Writes its content. Writing blocks.
    pub fn writer(&self) -> io::Result<Box<dyn Write + Send>> {
        Ok(match self {
            PendingUpload::Local(file) => {
                let file = file.as_file().try_clone()?;
                Box::new(BufWriter::new(IncrementalSyncWriter::new(file, SYNC_LEN)))
            }
            PendingUpload::Remote(upload) => Box::new(upload.clone()),
        })
    }

    pub async fn discard(self) {
        if let PendingUpload::Remote(upload) = self {
            upload.abort().await;
        }
    }
}

/// The manifests of an archive as they were last read, by number: a chain that was checked. Those that are there as they were are not
/// read again: a log that is archived every few minutes has thousands.
#[derive(Default)]
pub struct ManifestCache(tokio::sync::Mutex<BTreeMap<u64, Link>>);

impl ManifestCache {
    /// The chain, as it was last read.
    pub async fn chain(&self) -> Vec<Manifest> {
        let links = self.0.lock().await;
        links.values().map(|link| link.manifest.clone()).collect()
    }
}

/// The archive of a service.
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    /// Where it is, if that is a folder of this machine.
    folder: Option<PathBuf>,
    root: Path,
    service: String,
    pub key: DataKey,
    known: Arc<ManifestCache>,
    /// What the names of its parts end with.
    mark: String,
    /// Bytes of parts that were brought here, and that a restore needs; 0 while that is not known.
    read: AtomicU64,
    needed: AtomicU64,
}

impl Repository {
    /// Opens the archive of `service` (its cluster's id) below `url`: a folder's path, or s3://bucket/path, az://, gs:// with
    /// what the provider's own environment variables say. With `make`, a service that has none yet gets one.
    ///
    /// # Errors
    /// When the store does not answer, the master key is another, or there is no archive.
    pub async fn open(
        url: &str,
        master: &MasterKey,
        service: &str,
        make: bool,
    ) -> Result<Repository, Error> {
        Repository::open_in(store_of(url)?, url, master, service, make).await
    }

    /// Opens an archive in a remote store with `credentials` instead of the environment variables.
    ///
    /// # Errors
    /// When the credentials are incomplete for that store, or as [`Repository::open`] does.
    pub async fn open_with(
        url: &str,
        credentials: &StoreCredentials,
        master: &MasterKey,
        service: &str,
        make: bool,
    ) -> Result<Repository, Error> {
        Repository::open_in(store_with(url, credentials)?, url, master, service, make).await
    }

    async fn open_in(
        (store, base): Location,
        url: &str,
        master: &MasterKey,
        service: &str,
        make: bool,
    ) -> Result<Repository, Error> {
        let root = base.join(service);
        let at = root.clone().join("key");
        let key = match store.get(&at).await {
            Ok(found) => master.unwrap(&found.bytes().await?, service)?,
            Err(object_store::Error::NotFound { .. }) if make => {
                let key = DataKey::fresh();
                let wrapped = master.wrap(&key, service)?;
                // Not over another's, which came in between.
                let new = PutMode::Create.into();
                store.put_opts(&at, wrapped.into(), new).await?;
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
            folder: folder_of(url).map(PathBuf::from),
            root,
            service: service.to_string(),
            key,
            known: Arc::default(),
            mark: String::new(),
            read: AtomicU64::new(0),
            needed: AtomicU64::new(0),
        })
    }

    /// The same, with what others read of its manifests.
    #[must_use]
    pub fn knowing(self, known: Arc<ManifestCache>) -> Repository {
        Repository { known, ..self }
    }

    /// Marks new backup files as those of the one console or operator that maintains this archive.
    /// `run` must differ after each restart; see [`Repository::remove_unfinished`].
    #[must_use]
    pub fn of_console(self, run: u32) -> Repository {
        let mark = format!("{OF_CONSOLE}{run:08x}");
        Repository { mark, ..self }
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

    /// Has the key of a service's archive open by the master key `new` instead of `old`; false where there is none. What was broken off
    /// can be done again.
    ///
    /// # Errors
    /// When neither opens it, or the store fails.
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
    /// When the credentials are incomplete for that store, or as [`Repository::rewrap`] does.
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
        let at = base.join(service).join("key");
        let wrapped = match store.get(&at).await {
            Ok(found) => found.bytes().await?,
            Err(object_store::Error::NotFound { .. }) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        if new.unwrap(&wrapped, service).is_err() {
            let key = old.unwrap(&wrapped, service)?;
            store.put(&at, new.wrap(&key, service)?.into()).await?;
        }
        Ok(true)
    }

    /// Keeps something small under a name, sealed as parts are; what had that name before is replaced.
    ///
    /// # Errors
    /// When the store does not take it.
    pub async fn keep(&self, name: &str, plain: &[u8]) -> Result<(), Error> {
        let mut sealed = Vec::new();
        super::object::seal(&self.key, name, plain, &mut sealed)
            .map_err(|e| Error::Io(name.into(), e))?;
        self.store.put(&self.at(name), sealed.into()).await?;
        Ok(())
    }

    /// What is kept under a name.
    ///
    /// # Errors
    /// When there is nothing, or it is not what was kept.
    pub async fn kept(&self, name: &str) -> Result<Vec<u8>, Error> {
        let sealed = self.store.get(&self.at(name)).await?.bytes().await?;
        let mut plain = Vec::new();
        super::object::open(&self.key, name, &sealed[..], &mut plain)?;
        Ok(plain)
    }

    /// The names under which something is kept, with when that was, Unix milliseconds, the newest first.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn kept_names(&self, prefix: &str) -> Result<Vec<(String, u64)>, Error> {
        let below = self.store.list_with_delimiter(Some(&self.root)).await?;
        let named = below.objects.iter().filter_map(|o| {
            let name = o.location.filename()?.to_string();
            let at = u64::try_from(o.last_modified.timestamp_millis()).ok()?;
            name.starts_with(prefix).then_some((name, at))
        });
        let mut all: Vec<_> = named.collect();
        all.sort_unstable_by_key(|(_, at)| std::cmp::Reverse(*at));
        Ok(all)
    }

    /// Starts counting the progress of a restore that reads `needed` bytes.
    pub fn expect(&self, needed: u64) {
        self.read.store(0, Relaxed);
        self.needed.store(needed, Relaxed);
    }

    /// How far a restore from it has come, for people; empty where there is none.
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

    /// Whose archive it is.
    pub fn service(&self) -> &str {
        &self.service
    }

    /// The store's directory, unless it is remote.
    pub(super) fn directory(&self) -> Option<&File> {
        self.folder.as_deref()
    }

    fn at(&self, name: &str) -> Path {
        name.split('/')
            .fold(self.root.clone(), |at, part| at.join(part))
    }

    /// The chain of manifests, checked. `seen` is the newest that is known to have been written.
    ///
    /// # Errors
    /// When it was tampered with, is not whole, or is older than `seen`.
    pub async fn chain(&self, seen: u64) -> Result<Vec<Manifest>, Error> {
        Ok(self.chain_and_hash(seen).await?.0)
    }

    /// The same, and the hash of the newest.
    async fn chain_and_hash(&self, seen: u64) -> Result<(Vec<Manifest>, String), Error> {
        // Who reads it at the same time waits, and finds what is read here.
        let mut known = self.known.0.lock().await;
        let mut found = self.manifests().await?;
        for _ in 1..READ_ATTEMPTS_MAX {
            let listed: BTreeSet<Path> = found.iter().map(|meta| meta.location.clone()).collect();
            let error = match self.chain_of(found, &mut known, seen).await {
                Err(error @ (Error::Broken { .. } | Error::RolledBack { .. })) => error,
                done => return done,
            };
            // A full backup may have been added, and all before it pruned, since the listing.
            found = self.manifests().await?;
            if found.iter().all(|meta| listed.contains(&meta.location)) {
                return Err(error);
            }
        }
        self.chain_of(found, &mut known, seen).await
    }

    /// Handles the `error` of a reader. If pruning removed a backup file that it needed, returns
    /// the new chain to start over with. `attempts` counts from 1.
    pub async fn after_pruning(
        &self,
        error: Error,
        seen: u64,
        attempts: &mut u32,
    ) -> Result<Vec<Manifest>, Error> {
        let Error::Missing(name) = &error else {
            return Err(error);
        };
        // Pruning removes a manifest before its file, so a file that is still listed was lost.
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

    /// The object at `at`, if it exists.
    async fn find(&self, at: &Path) -> Result<Option<ObjectMeta>, Error> {
        match self.store.head(at).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// Removes an object, unless another process that prunes the archive was faster.
    async fn delete(&self, at: &Path) -> Result<(), Error> {
        match self.store.delete(at).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => Ok(deleted?),
        }
    }

    /// Corrects a listing of manifests. A listing is not a snapshot: it can skip a manifest that
    /// was added or pruned meanwhile, and still show its neighbours. A real gap stays.
    async fn close_gaps(&self, listed: &mut BTreeMap<u64, ObjectMeta>) -> Result<(), Error> {
        let mut above = listed.keys().next_back().copied().unwrap_or(0);
        while let Some(below) = listed.range(..above).next_back().map(|(number, _)| *number) {
            above -= 1;
            if below == above {
                continue;
            }
            if let Some(added) = self.find(&self.at(&Manifest::name_of(above))).await? {
                listed.insert(above, added);
                continue;
            }
            // Pruning removes the oldest first, so it leaves nothing below a gap.
            if self.find(&listed[&below].location).await?.is_none() {
                *listed = listed.split_off(&above);
            }
            break;
        }
        Ok(())
    }

    async fn manifests(&self) -> Result<Vec<ObjectMeta>, Error> {
        let folder = self.at("manifest");
        Ok(self.store.list(Some(&folder)).try_collect().await?)
    }

    /// The chain and its newest hash, of the manifests that were `found`; the oldest may have been pruned since.
    async fn chain_of(
        &self,
        found: Vec<ObjectMeta>,
        known: &mut BTreeMap<u64, Link>,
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
        let mut there: BTreeSet<u64> = listed.keys().copied().collect();
        let mut reads = Vec::new();
        for (number, meta) in listed {
            let look = look_of(&meta);
            if known.get(&number).is_none_or(|link| link.look != look) {
                let store = self.store.clone();
                reads.push(async move {
                    let sealed = match store.get(&meta.location).await {
                        Err(object_store::Error::NotFound { .. }) => None,
                        found => Some(found?.bytes().await?),
                    };
                    Ok::<_, Error>((number, look, sealed))
                });
            }
        }
        // One after the other takes a store longer than the log has until it is archived again.
        let read: Vec<_> = stream::iter(reads)
            .buffer_unordered(MANIFESTS_AT_ONCE)
            .try_collect()
            .await?;
        // The oldest are pruned first: with one that is gone, those before it are.
        let gone = read.iter().filter(|(.., sealed)| sealed.is_none());
        let pruned = gone.map(|(number, ..)| *number).max();
        // Pruning keeps the newest manifest, so an empty chain means that there is a newer one.
        if let Some(number) = pruned.filter(|number| there.last() == Some(number) && *number > seen)
        {
            let what = "it was removed while it was being read";
            return Err(Error::Broken { number, what });
        }
        there.retain(|number| Some(*number) > pruned);
        let mut new = BTreeMap::new();
        for (number, look, sealed) in read {
            if let Some(sealed) = sealed.filter(|_| there.contains(&number)) {
                new.insert(number, Link::open(&self.key, number, &sealed, look)?);
            }
        }
        let (chain, hash) = {
            let stays = |number: &u64| there.contains(number) && !new.contains_key(number);
            let old = known.iter().filter(|(number, _)| stays(number));
            let links = old.chain(&new).map(|(number, link)| (*number, link));
            let links: BTreeMap<u64, &Link> = links.collect();
            let newest = links.values().next_back();
            let hash = newest.map_or(String::new(), |link| link.hash.clone());
            let chain = manifest::checked(&self.service, &links, seen)?;
            (chain, hash)
        };
        known.retain(|number, _| there.contains(number));
        known.extend(new);
        Ok((chain, hash))
    }

    /// A name for a new part that begins at a log index.
    pub(super) fn part_name(&self, index: u64, kind: &str) -> String {
        let own = rand::random::<u32>();
        format!("part/{index:020}-{kind}-{own:08x}{}", self.mark)
    }

    /// A file for a part that is being sealed. An archive that is a folder has it there from the start: a copy would leave all of it to one
    /// sync, which everybody who syncs on that disk would wait for.
    pub(super) fn draft(&self, name: &str, len_max: u64) -> io::Result<PendingUpload> {
        let Some(folder) = &self.folder else {
            return Ok(PendingUpload::Remote(Upload::new(
                self.store.clone(),
                self.at(name),
                len_max,
            )));
        };
        let parts = folder.join(self.at("part").as_ref());
        std::fs::create_dir_all(&parts)?;
        // As readable as the rest of the archive.
        let open = std::fs::Permissions::from_mode(0o666);
        let mut named = tempfile::Builder::new();
        named.prefix("draft-").suffix(&self.mark).permissions(open);
        Ok(PendingUpload::Local(named.tempfile_in(parts)?))
    }

    /// Checks that a file of `len` bytes leaves room in an archive that is a folder. Nodes may be on its disk, and where that is nearly
    /// full they take no writes.
    pub(super) fn has_room(&self, len: u64) -> Result<(), Error> {
        let Some(folder) = &self.folder else {
            return Ok(());
        };
        let failed = |e: io::Error| Error::Io(folder.display().to_string(), e);
        let of = rustix::fs::statvfs(folder.as_path()).map_err(|e| failed(e.into()))?;
        let free = of.f_bavail.saturating_mul(of.f_frsize);
        if free < len.saturating_add(limits::LOG_SPACE_LOW) {
            Err(failed(io::Error::other(
                "not enough disk space for a full backup",
            )))
        } else {
            Ok(())
        }
    }

    /// Adds a part, which lies sealed in a [`Repository::draft`]: the object first, then its manifest.
    pub(super) async fn add(&self, draft: PendingUpload, part: Part) -> Result<Manifest, Error> {
        let at = self.at(&part.name);
        let local = match draft {
            PendingUpload::Local(file) => {
                let folder = self.folder.as_ref();
                folder.map(|folder| (file, folder.join(at.as_ref())))
            }
            PendingUpload::Remote(upload) => upload.finish().await.map(|()| None)?,
        };
        // Only now: others may have added to it while that took its time.
        let (chain, previous) = self.chain_and_hash(0).await?;
        if let Some((draft, to)) = local {
            let named = to.display().to_string();
            let naming = tokio::task::spawn_blocking(move || name(draft, &to));
            let done = naming.await.map_err(io::Error::other);
            done.and_then(|d| d).map_err(|e| Error::Io(named, e))?;
        }
        let before = chain.last();
        let manifest = Manifest {
            number: before.map_or(1, |m| m.number + 1),
            cluster: self.service.clone(),
            timeline: before.map_or(1, |m| m.timeline),
            previous,
            part,
        };
        let sealed = PutPayload::from(manifest.seal(&self.key)?);
        let at = self.at(&Manifest::name_of(manifest.number));
        let new = PutMode::Create.into();
        self.store.put_opts(&at, sealed, new).await?;
        Ok(manifest)
    }

    /// Removes what is not needed to restore any time from `from_ms` (Unix milliseconds) on, and what an attempt that was
    /// broken off left a day ago or earlier. How many parts went.
    ///
    /// # Errors
    /// When the chain is not sound (then nothing is removed), or the store fails.
    pub async fn prune(&self, seen: u64, from_ms: u64) -> Result<usize, Error> {
        let chain = self.chain(seen).await?;
        let keep = manifest::first_kept(&chain, from_ms).unwrap_or(0);
        let (old, kept): (Vec<_>, Vec<_>) = chain.iter().partition(|m| m.number < keep);
        // The oldest first: whatever is left is a chain, also where this is broken off.
        for manifest in &old {
            let at = self.at(&Manifest::name_of(manifest.number));
            self.delete(&at).await?;
        }
        let unneeded: BTreeSet<Path> = old.iter().map(|m| self.at(&m.part.name)).collect();
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let day_ago = i64::try_from(now.as_secs()).unwrap_or(i64::MAX) - 86_400;
        // One that no manifest names may be about to get its own.
        let goes = |meta: &ObjectMeta| {
            meta.last_modified.timestamp() < day_ago || unneeded.contains(&meta.location)
        };
        self.remove_parts(kept, goes).await
    }

    /// Removes what earlier runs of this console had begun and not finished: nobody is about to give that a manifest. How many
    /// parts went.
    ///
    /// # Errors
    /// When the chain is not sound (then nothing is removed), or the store fails.
    pub async fn remove_unfinished(&self, seen: u64) -> Result<usize, Error> {
        let chain = self.chain(seen).await?;
        let goes = |meta: &ObjectMeta| {
            let name = meta.location.filename().unwrap_or_default();
            name.contains(OF_CONSOLE) && !name.ends_with(&self.mark)
        };
        self.remove_parts(chain.iter().collect(), goes).await
    }

    /// Removes the parts that none of `kept` names, of those for which `goes` says so. How many.
    async fn remove_parts(
        &self,
        kept: Vec<&Manifest>,
        goes: impl Fn(&ObjectMeta) -> bool,
    ) -> Result<usize, Error> {
        let named: BTreeSet<Path> = kept.iter().map(|m| self.at(&m.part.name)).collect();
        let parts = self.store.list(Some(&self.at("part")));
        let mut found: Vec<ObjectMeta> = parts.try_collect().await?;
        found.retain(|meta| !named.contains(&meta.location) && goes(meta));
        for meta in &found {
            self.delete(&meta.location).await?;
        }
        Ok(found.len())
    }

    /// Removes the archive: its key first, so that nothing of the rest can be read from then on.
    ///
    /// # Errors
    /// When the store fails; then it can be done again.
    pub async fn remove(url: &str, service: &str) -> Result<(), Error> {
        Repository::remove_in(store_of(url)?, url, service).await
    }

    /// Removes an archive from a remote store with `credentials` instead of the environment
    /// variables.
    ///
    /// # Errors
    /// When the credentials are incomplete for that store, or as [`Repository::remove`] does.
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
        // Directories are no objects, and without them nobody takes it for an archive that is there.
        if let Some(folder) = folder_of(url) {
            let left = folder.join(root.as_ref());
            match std::fs::remove_dir_all(&left) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(Error::Io(left.display().to_string(), e));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Brings a part into `file`, sealed as it is, and holds it against its description. `all` is the whole chain.
    ///
    /// # Errors
    /// When it is missing or not what was written.
    pub async fn fetch(&self, part: &Part, all: &[Manifest], file: &File) -> Result<(), Error> {
        let out = tokio::fs::File::create(file).await;
        let out = out.map_err(|e| Error::Io(file.display().to_string(), e))?;
        check_room(file.parent().unwrap_or(file), part.len)
            .map_err(|e| Error::Io(part.name.clone(), e))?;
        self.download(part, all, out).await
    }

    /// Writes a backup file to `out` as it is stored, and then checks it against its manifest.
    pub(super) async fn download(
        &self,
        part: &Part,
        all: &[Manifest],
        mut out: impl AsyncWrite + Unpin,
    ) -> Result<(), Error> {
        let at = self.at(&part.name);
        let missing = || Error::Missing(part.name.clone());
        let size = self.find(&at).await?.ok_or_else(missing)?.size;
        let failed = |e| Error::Io(part.name.clone(), e);

        let mut hash = manifest::Hasher::new();
        let mut len = 0;
        while len < size {
            let end = size.min(len + FETCH_LEN);
            let piece = match self.store.get_range(&at, len..end).await {
                Err(object_store::Error::NotFound { .. }) => return Err(missing()),
                piece => piece?,
            };
            hash.update(&piece);
            len += piece.len() as u64;
            self.read.fetch_add(piece.len() as u64, Relaxed);
            out.write_all(&piece).await.map_err(failed)?;
        }

        out.flush().await.map_err(failed)?;
        manifest::check_stored(part, &hash.finish(), len, all.iter().map(|m| &m.part))
    }
}

/// What a store says of an object that is there, but for its name.
fn look_of(meta: &ObjectMeta) -> u64 {
    let said = format!("{} {} {:?}", meta.last_modified, meta.size, meta.e_tag);
    xxhash_rust::xxh3::xxh3_64(said.as_bytes())
}

/// Gives a draft its name, for good.
fn name(draft: NamedTempFile, to: &File) -> io::Result<()> {
    draft.as_file().sync_all()?;
    draft.persist_noclobber(to).map_err(|e| e.error)?;
    let folder = to.parent().ok_or(io::ErrorKind::InvalidInput)?;
    sync_dir(folder)
}

#[cfg(test)]
mod tests;
