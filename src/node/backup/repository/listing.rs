//! Reads the manifests of an archive, which other processes may be adding to and pruning meanwhile.
//!
//! Invariants: an object that does not have a manifest's name is ignored. A manifest that has
//! no intact copy is reported as lost, and does not hide the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::ObjectMeta;
use object_store::path::Path;

use super::Repository;
use super::copies::{Side, split_damage};
use crate::Error;
use crate::inventory::Inventory;
use crate::manifest::{self, Link, Manifest};

/// Maximum number of attempts to read an archive that is being pruned concurrently.
pub(crate) const READ_ATTEMPTS_MAX: u32 = 5;
/// Maximum number of manifests that are fetched concurrently.
const CONCURRENT_READS_MAX: usize = 32;

/// What was last read from an archive. Unchanged manifests are not read again, because an archive
/// can have thousands.
#[derive(Default)]
pub struct ManifestCache {
    pub(super) links: tokio::sync::Mutex<BTreeMap<u64, Link>>,
    pub(crate) inventory: parking_lot::Mutex<Option<Arc<Inventory>>>,
    /// When the largest full backup in the whole store was measured, and its size.
    pub(super) store_reserve: parking_lot::Mutex<Option<(Instant, u64)>>,
}

impl ManifestCache {
    /// Returns the cached manifests, oldest first, without reading the archive.
    pub async fn chain(&self) -> Vec<Manifest> {
        let links = self.links.lock().await;
        links.values().map(|link| link.manifest.clone()).collect()
    }

    pub(super) async fn largest_file_len(&self) -> u64 {
        let links = self.links.lock().await;
        let lens = links.values().map(|link| link.manifest.part.len);
        lens.max().unwrap_or(0)
    }
}

/// The manifests of an archive.
#[derive(Debug)]
pub(crate) struct Listing {
    /// Oldest first.
    pub readable: Vec<Manifest>,
    /// Each damaged manifest, and the first of each run of missing ones.
    pub lost: BTreeMap<u64, Error>,
    /// The highest number in the store; 0 for an empty archive.
    pub newest: u64,
    /// The hash of manifest `newest`; empty unless that manifest is readable.
    pub newest_hash: String,
}

impl Listing {
    fn is_complete(&self) -> bool {
        self.lost.is_empty() && manifest::check_complete(&self.readable).is_ok()
    }

    /// Returns the manifests, unless one is lost or they do not form a complete chain.
    pub(super) fn into_chain(mut self) -> Result<Vec<Manifest>, Error> {
        if let Some((_, cause)) = self.lost.pop_first() {
            return Err(cause);
        }
        manifest::check_complete(&self.readable)?;
        Ok(self.readable)
    }
}

impl Repository {
    /// Reads and validates the chain of manifests. `seen` is the number of the newest manifest
    /// known to have been written, and is used to detect a rollback.
    ///
    /// # Errors
    /// Fails if the chain has been tampered with, is incomplete, or ends before `seen`.
    pub async fn chain(&self, seen: u64) -> Result<Vec<Manifest>, Error> {
        self.read_manifests(seen).await?.into_chain()
    }

    /// Like [`Repository::chain`], but lists lost manifests instead of failing.
    pub(crate) async fn read_manifests(&self, seen: u64) -> Result<Listing, Error> {
        // Hold the lock while fetching, so that concurrent readers wait and then use the cache
        // instead of fetching the same manifests.
        let mut cache = self.cache.links.lock().await;
        let mut found = self.manifests().await?;

        for _ in 1..READ_ATTEMPTS_MAX {
            let listed: BTreeSet<Path> = found.iter().map(|meta| meta.location.clone()).collect();
            let result = self.listing_of(found, &mut cache, seen).await;
            match &result {
                Ok(listing) if !listing.is_complete() => {}
                Err(Error::Broken { .. } | Error::RolledBack { .. }) => {}
                _ => return result,
            }

            // The listing may be stale: another process may since have added a full backup and
            // pruned all older files. Retry if a new listing shows new manifests.
            found = self.manifests().await?;
            if found.iter().all(|meta| listed.contains(&meta.location)) {
                return result;
            }
        }
        self.listing_of(found, &mut cache, seen).await
    }

    /// Lists the copies and then the originals, so that an original stands for its manifest.
    pub(super) async fn manifests(&self) -> Result<Vec<ObjectMeta>, Error> {
        let mut found = self.list(&Side::Copy.of("manifest")).await?;
        found.extend(self.list("manifest").await?);
        Ok(found)
    }

    /// The number of the manifest at `location`; `None` for a foreign file.
    fn number_at(&self, location: &Path) -> Option<u64> {
        let number = location.filename()?.parse().ok()?;
        let name = Manifest::name_of(number);
        let own = Side::BOTH.map(|side| side.path(&self.root, &name));
        own.contains(location).then_some(number)
    }

    /// Repairs gaps in a listing of manifests that concurrent changes have caused. A listing is not
    /// atomic: it can skip a manifest that was being added or pruned, and still show its
    /// neighbours. A gap left by a lost manifest remains, and is reported.
    async fn close_gaps(&self, listed: &mut BTreeMap<u64, ObjectMeta>) -> Result<(), Error> {
        let mut above = listed.keys().next_back().copied().unwrap_or(0);
        while let Some(below) = listed.range(..above).next_back().map(|(number, _)| *number) {
            above -= 1;
            if below == above {
                continue;
            }

            if let Some(added) = self.find_either(&Manifest::name_of(above)).await? {
                listed.insert(above, added);
                continue;
            }
            // Pruning deletes the oldest manifests first. If the manifest below the gap is gone
            // too, pruning caused the gap, so drop all manifests below it.
            if self.find_either(&Manifest::name_of(below)).await?.is_none() {
                *listed = listed.split_off(&above);
                break;
            }
            above = below;
        }
        Ok(())
    }

    /// Downloads and authenticates one manifest. The inner error is damage to that manifest.
    async fn fetch_link(&self, number: u64, look: u64) -> Result<Result<Link, Error>, Error> {
        let sealed = self.get_either(&Manifest::name_of(number)).await;
        split_damage(sealed.and_then(|sealed| Link::open(&self.key, number, &sealed, look)))
    }

    /// Reads the manifests among the objects `found`, of which the oldest may have been pruned
    /// since.
    pub(super) async fn listing_of(
        &self,
        found: Vec<ObjectMeta>,
        cache: &mut BTreeMap<u64, Link>,
        seen: u64,
    ) -> Result<Listing, Error> {
        let numbered = |meta: ObjectMeta| Some((self.number_at(&meta.location)?, meta));
        let mut listed = found.into_iter().filter_map(numbered).collect();
        self.close_gaps(&mut listed).await?;

        let mut reads = Vec::new();
        for (&number, meta) in &listed {
            let look = fingerprint_of(meta);
            if cache.get(&number).is_none_or(|link| link.look != look) {
                reads.push(async move {
                    Ok::<_, Error>((number, self.fetch_link(number, look).await?))
                });
            }
        }
        // Fetch the manifests concurrently: one at a time could take longer than the archiving
        // interval.
        let reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
        let mut read: BTreeMap<u64, Result<Link, Error>> = reads.try_collect().await?;

        // Pruning removes the oldest first, so all manifests before a missing one are gone too.
        let is_gone = |link: &Result<Link, Error>| matches!(link, Err(Error::Missing(_)));
        let pruned = read.iter().rfind(|(_, link)| is_gone(link));
        if let Some(number) = pruned.map(|(number, _)| *number) {
            listed.retain(|other, _| *other > number);
            read.retain(|other, _| *other > number);
            // Pruning never deletes the newest manifest. If the newest listed one is gone, the
            // listing is stale, and this error makes the caller list the manifests again.
            if listed.is_empty() && number > seen {
                let what = "it was removed while it was being read";
                return Err(Error::Broken { number, what });
            }
        }

        let newest = listed.keys().next_back().copied().unwrap_or(0);
        if newest < seen {
            let found = newest;
            return Err(Error::RolledBack { found, seen });
        }

        let mut lost = BTreeMap::new();
        let mut new = BTreeMap::new();
        for (number, link) in read {
            match link {
                Ok(link) => drop(new.insert(number, link)),
                Err(cause) => drop(lost.insert(number, cause)),
            }
        }
        for number in listed.range(..newest).map(|(number, _)| number + 1) {
            if !listed.contains_key(&number) {
                lost.insert(number, Error::Missing(Manifest::name_of(number)));
            }
        }

        let readable = listed.keys().filter(|number| !lost.contains_key(number));
        let link_of = |n: &u64| Some((*n, new.get(n).or(cache.get(n))?));
        let links: BTreeMap<u64, &Link> = readable.filter_map(link_of).collect();
        let listing = Listing {
            readable: manifest::linked(&self.service, &links)?,
            newest_hash: links
                .get(&newest)
                .map_or_else(String::new, |link| link.hash.clone()),
            newest,
            lost,
        };

        cache.retain(|number, _| listed.contains_key(number));
        cache.extend(new);
        Ok(listing)
    }
}

/// A hash of an object's modification time, size and ETag.
fn fingerprint_of(meta: &ObjectMeta) -> u64 {
    let metadata = format!("{} {} {:?}", meta.last_modified, meta.size, meta.e_tag);
    xxhash_rust::xxh3::xxh3_64(metadata.as_bytes())
}
