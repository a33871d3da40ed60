//! A service whose archives are real, and whose data is one number. It calls the shared code in the
//! order in which the console does.

use std::io::Read;
use std::sync::Arc;

use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;
use parking_lot::Mutex;

use pontoon_keyspace::mutation::entry::{self, Header};
use pontoon_wal::{Entry, Id, KIND_NORMAL};

use super::Fault;
use super::oracle::{self, File, Truth};
use crate::chain::{self, Chain};
use crate::download::read_part;
use crate::history::{Fate, History, Timeline};
use crate::inventory::Inventory;
use crate::key::MasterKey;
use crate::manifest::{self, Kind, LogPosition, Manifest, Part};
use crate::restore::Search;
use crate::retention::{self, Period};
use crate::schedule::DAY_MS;
use crate::target::Target;
use crate::{Error, Repository, findings, format, object};

pub(super) const GRACE_MS: u64 = 7 * DAY_MS;

pub(super) struct Archive {
    pub store: Arc<InMemory>,
    pub repository: Repository,
    pub truth: Truth,
}

/// The result of a restore.
#[derive(Debug, Clone, Copy)]
pub(super) struct Restored {
    /// The position of the timeline.
    pub timeline: usize,
    pub index: u64,
    pub data: u64,
    pub has_skipped_damage: bool,
}

impl Archive {
    pub(super) async fn create(cluster: &str, truth: Truth) -> Result<Archive, Error> {
        let store = Arc::new(InMemory::new());
        let master = MasterKey::parse(&"ab".repeat(32))?;
        let location = (store.clone() as _, Path::default());
        let repository = Repository::open_in(location, "memory://", &master, cluster, true).await?;
        Ok(Archive {
            store,
            repository,
            truth,
        })
    }

    pub(super) fn path_of(&self, name: &str) -> Path {
        format!("{}/{name}", self.repository.service()).into()
    }

    fn seen(&self) -> u64 {
        self.truth.files.last().map_or(0, |file| file.number)
    }

    pub(super) async fn inventory(&self) -> Result<Inventory, Error> {
        Inventory::read(&self.repository, self.seen()).await
    }

    async fn add(&mut self, mut file: File, plain: &[u8]) -> Result<(), Error> {
        let kind = if file.is_full { Kind::Base } else { Kind::Log };
        file.name = self.repository.part_name(file.first, kind.into());
        let mut sealed = Vec::new();
        object::seal(&self.repository.key, &file.name, plain, &mut sealed).unwrap();

        let position = |index| LogPosition { term: 1, index };
        let last = self.truth.at(file.last);
        let part = Part {
            name: file.name.clone(),
            kind,
            first: position(file.first),
            last: position(file.last),
            last_time_ms: last.time_ms,
            digest: Some(last.data.to_string()),
            len: sealed.len() as u64,
            sha256: manifest::hash(&sealed),
        };
        self.store
            .put(&self.path_of(&file.name), sealed.into())
            .await?;

        let listing = self.repository.read_manifests(self.seen()).await?;
        let notes = crate::manifest::Notes::default();
        file.number = self.repository.append(listing, part, notes).await?.number;
        self.truth.files.push(file);
        Ok(())
    }

    pub(super) async fn add_full_backup(
        &mut self,
        index: u64,
        is_wrong: bool,
    ) -> Result<(), Error> {
        let data = self.truth.at(index).data ^ u64::from(is_wrong);
        let file = File {
            is_full: true,
            first: index,
            last: index,
            is_wrong,
            ..File::default()
        };
        self.add(file, &data.to_be_bytes()).await
    }

    /// Archives the log. With `leave_gap`, the nodes have purged it up to the newest full backup.
    pub(super) async fn add_log(&mut self, leave_gap: bool) -> Result<(), Error> {
        let manifests = self.inventory().await?.manifests;
        let Some((log_end, newest)) = crate::create::archive_ends(&manifests) else {
            return Ok(());
        };
        let first = if leave_gap { newest } else { log_end }.index + 1;
        let last = self.truth.head();
        if first > last {
            return Ok(());
        }

        let mut plain = Vec::new();
        for index in first..=last {
            let write = self.truth.at(index);
            let header = Header {
                epoch: 1,
                sequence: index,
                time_ms: write.time_ms,
                part: 0,
                more: false,
                cut: false,
                digest: 0,
            };
            let entry = Entry {
                id: Id { term: 1, index },
                kind: KIND_NORMAL,
                body: entry::encode_batch(&header, &write.value.to_be_bytes()).into(),
            };
            format::entry(&entry, &mut plain).unwrap();
        }

        let file = File {
            first,
            last,
            ..File::default()
        };
        self.add(file, &plain).await
    }

    /// Reads a full backup. Like a node, it fails if the data does not match the digest.
    async fn load(&self, base: &Manifest) -> Result<u64, Error> {
        let read = |file: &mut dyn Read| {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).map(|_| bytes)
        };
        let bytes = read_part(&self.repository, &base.part, &[], read).await?;

        let data = u64::from_be_bytes(bytes.try_into().unwrap());
        if base.part.digest != Some(data.to_string()) {
            return Err(Error::Content("digest mismatch".into()));
        }
        Ok(data)
    }

    /// Verifies the newest full backup.
    pub(super) async fn verify(&mut self) -> Result<(), Error> {
        let inventory = self.inventory().await?;
        let Some(base) = inventory.of_kind(Kind::Base).next_back() else {
            return Ok(());
        };
        if self.load(base).await.is_err() {
            findings::record_damaged(&self.repository, base).await;
            return Ok(());
        }

        findings::record_verified(&self.repository, base).await;
        self.truth.files[base.number as usize - 1].is_verified = true;
        Ok(())
    }

    async fn read(&self, search: &Search<'_>, chain: &Chain) -> Result<(u64, u64), Error> {
        let data = Arc::new(Mutex::new(self.load(&chain.base).await?));
        let shared = data.clone();
        let apply = move |entries: Vec<Entry>| {
            let mut data = shared.lock();
            for entry in entries {
                let value = u64::from_be_bytes(*entry.body.last_chunk().unwrap());
                *data = oracle::apply(*data, value);
            }
            Ok(())
        };

        let reached = search.replay(chain, apply).await?;
        Ok((reached.position.index, *data.lock()))
    }
}

pub(super) struct Service {
    /// Oldest first; the last is the current one.
    pub archives: Vec<Archive>,
    /// The cluster and log index from which the current cluster was restored.
    pub origin: Option<(String, Target)>,
    pub days: u32,
    pub fault: Option<Fault>,
}

impl Service {
    pub(super) fn current(&mut self) -> &mut Archive {
        self.archives.last_mut().unwrap()
    }

    async fn history(&self) -> Result<(History, Vec<Inventory>), Error> {
        let mut history = History {
            origin: self.origin.clone(),
            point_in_time: true,
            ..History::default()
        };
        let mut inventories = Vec::new();
        for archive in &self.archives {
            let inventory = Inventory::read_remains(&archive.repository, archive.seen()).await?;
            let replaced_ms = archive.truth.replaced_ms;
            history.current = archive.repository.service().into();
            history.timelines.push(Timeline {
                cluster: history.current.clone(),
                coverage: inventory.coverage(),
                until_ms: replaced_ms.unwrap_or(u64::MAX),
                kept_until_ms: replaced_ms.map_or(0, |ms| ms + GRACE_MS),
                is_inherited: false,
            });
            inventories.push(inventory);
        }
        Ok((history, inventories))
    }

    /// Restores `target` from the timeline at position `named`, or else from the one that has it.
    pub(super) async fn restore(
        &self,
        named: Option<usize>,
        target: Target,
    ) -> Result<Restored, Error> {
        let (history, inventories) = self.history().await?;
        let last = inventories.len() - 1;
        let named = named.or(inventories[last].may_have_lost(target).then_some(last));
        let chosen = named
            .map(|at| (at, target))
            .or_else(|| history.choose(target));
        let (timeline, target) = chosen.ok_or_else(|| Error::Reach("out of range".into()))?;

        let archive = &self.archives[timeline];
        let inventory = &inventories[timeline];
        chain::check(inventory, target)?;

        let mut search = Search::start(&archive.repository, inventory.newest, target).await?;
        loop {
            let chain = match self.fault {
                Some(Fault::NoFallback) => {
                    chain::choose_among(inventory, target, |_| true).unwrap()
                }
                _ => search.chain()?,
            };
            match archive.read(&search, &chain).await {
                Ok((index, data)) => {
                    let remains = search.finish(&chain).await;
                    let mut damaged = remains.damaged.keys();
                    return Ok(Restored {
                        timeline,
                        index,
                        data,
                        has_skipped_damage: damaged.any(|number| *number > chain.base.number),
                    });
                }
                Err(error) if self.fault == Some(Fault::NoFallback) => return Err(error),
                Err(Error::Content(why)) => search.skip_full_backup(&chain, why)?,
                Err(error) => search.recover(&chain, error).await?,
            }
        }
    }

    /// Prunes the archives, and returns the fate of each. The caller removes those that expire.
    pub(super) async fn prune(&self, now_ms: u64) -> Result<Vec<Fate>, Error> {
        let period = Period::of_days(self.days, now_ms);
        let is_by_age = self.fault == Some(Fault::PruneByAge) && self.days > 0;
        let (history, _) = self.history().await?;

        let current = self.archives.last().unwrap();
        let is_secured = match current.inventory().await {
            Ok(mut inventory) if history.has_expirable(period) => {
                is_by_age || retention::is_secured(&current.repository, &mut inventory).await?
            }
            _ => false,
        };

        let fates = history.fates(period, is_secured);
        for (archive, fate) in self.archives.iter().zip(&fates) {
            let repository = &archive.repository;
            let (Fate::Prune, Ok(mut inventory)) = (fate, archive.inventory().await) else {
                continue;
            };
            if is_by_age {
                let keep = first_kept(&inventory.manifests, period.from_ms).unwrap_or(0);
                retention::delete_before(repository, &inventory, keep).await?;
            } else {
                let anchor = retention::find_anchor(repository, &mut inventory, period).await?;
                retention::prune(repository, &inventory, anchor).await?;
            }
        }
        Ok(fates)
    }
}

/// Returns the number of the oldest manifest that pruning by age alone keeps for `from_ms`. It
/// trusts the newest full backup up to that time, whether or not that can be read.
fn first_kept(chain: &[Manifest], from_ms: u64) -> Option<u64> {
    let bases = chain.iter().filter(|m| m.part.kind == Kind::Base);
    let base = bases
        .filter(|m| m.part.last_time_ms <= from_ms)
        .max_by_key(|m| (m.part.last, m.number))?;
    let logs = chain.iter().filter(|m| m.part.kind == Kind::Log);
    let log = logs.filter(|m| m.part.last > base.part.last);
    log.map(|m| m.number).chain([base.number]).min()
}
