//! The list of a service's archives, if it has shards. Each shard has an archive of its own.
//!
//! Invariant: every one of those archives holds the list before its first backup, so any of them
//! leads to the whole service, and none passes for the archive of a service without shards.

pub mod coverage;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::chain;
use crate::inventory::Inventory;
use crate::target::Target;
use crate::{Error, Repository};

pub(crate) const NAME: &str = "shards";
/// The number of former shards that a list remembers.
const FORMER_MAX: usize = 256;

#[derive(Default, Serialize, Deserialize)]
struct List {
    /// The shards' cluster IDs, which name their archives.
    archives: Vec<String>,
    /// The shards that were removed or replaced, oldest first.
    #[serde(default)]
    former: Vec<Former>,
    /// When each archive was added, unless that was before the first backup.
    #[serde(default)]
    since_ms: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
struct Former {
    number: usize,
    archive: String,
    /// When the change was recorded, which is some time after it.
    until_ms: u64,
}

/// The flag of `pontoon backup restore` that takes a [`Source`] for each shard, as JSON.
pub const SOURCES_FLAG: &str = "--shard-sources";

/// The archive and the point from which a console restores one shard. It chooses them for each
/// shard, because a shard that was recovered alone has more timelines than the others.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Source {
    pub timeline: String,
    /// The number of the newest manifest that the archive must have.
    pub seen: u64,
    pub target: Target,
    pub shift_expiry: bool,
}

/// Returns the names of the archives of all shards, by number, or `None` if the service has no
/// shards.
///
/// # Errors
/// Fails if the store fails, or the list is corrupt.
pub async fn read(repository: &Repository) -> anyhow::Result<Option<Vec<String>>> {
    let archives = read_list(repository).await?.archives;
    Ok((archives.len() > 1).then_some(archives))
}

/// Returns the names of the current shards' archives by number, and then those of former shards.
///
/// # Errors
/// Fails as [`read`] does.
pub async fn ever_listed(repository: &Repository) -> anyhow::Result<Vec<String>> {
    let list = read_list(repository).await?;
    let former = list.former.into_iter().map(|former| former.archive);
    Ok(list.archives.into_iter().chain(former).collect())
}

async fn read_list(repository: &Repository) -> anyhow::Result<List> {
    let names = repository.kept_names(NAME).await?;
    if names.iter().all(|(name, _)| name != NAME) {
        return Ok(List::default());
    }
    Ok(serde_json::from_slice(&repository.kept(NAME).await?)?)
}

/// Returns the names of the archives that `repository` listed at the time `ms`, by number. Unlike
/// [`at_time`], this reads no other archive, which may have another master key.
///
/// # Errors
/// Fails if the store fails, or the list is corrupt.
pub async fn listed_at(repository: &Repository, ms: u64) -> anyhow::Result<Vec<String>> {
    let list = read_list(repository).await?;
    let own = repository.service();
    let name_of = |number: usize| {
        let former = list.former.iter().rev();
        let former = former.filter(|former| former.number == number && former.until_ms > ms);
        let current = list.archives.get(number).into_iter();
        let mut newest_first = current.chain(former.map(|former| &former.archive));
        newest_first.find(|name| *name == own || list.since_ms.get(*name) <= Some(&ms))
    };

    let names: Vec<String> = (0..).map_while(name_of).cloned().collect();
    Ok(if names.is_empty() {
        vec![own.into()]
    } else {
        names
    })
}

/// Returns the names of the archives from which the service can be restored to the time `ms`, by
/// number. `first` is the archive of shard 0.
///
/// A shard is included from its first full backup on. It may own no slot at that time, which only
/// the restored slot maps show.
///
/// # Errors
/// Fails if the store fails, or the list is corrupt.
pub async fn at_time<F: Future<Output = anyhow::Result<Repository>>>(
    first: &Repository,
    ms: u64,
    open: impl Fn(String) -> F,
) -> anyhow::Result<Vec<String>> {
    let list = read_list(first).await?;
    let mut chosen = vec![first.service().to_string()];
    'shards: for number in 1.. {
        let former = list
            .former
            .iter()
            .rev()
            .filter(|former| former.number == number && former.until_ms > ms);
        let newest_first: Vec<String> = list
            .archives
            .get(number)
            .into_iter()
            .chain(former.map(|former| &former.archive))
            .cloned()
            .collect();
        for name in newest_first {
            let inventory = Inventory::read(&open(name.clone()).await?, 0).await?;
            if chain::full_backup(&inventory, Target::Time(ms)).is_ok() {
                chosen.push(name);
                continue 'shards;
            }
        }
        break;
    }
    Ok(chosen)
}

/// Stores the names of the archives of all shards. A shard's name changes when it is restored or
/// recovered alone. The archive of a replaced shard keeps the list of its own time.
///
/// # Errors
/// Fails if the store fails.
pub async fn record(repository: &Repository, archives: &[String]) -> Result<(), Error> {
    if archives.iter().all(|name| name != repository.service()) {
        return Ok(());
    }

    // A corrupt list is replaced.
    let mut list = match read_list(repository).await {
        Err(error)
            if !error.is::<serde_json::Error>()
                && !matches!(
                    error.downcast_ref(),
                    Some(Error::Tampered(_) | Error::Truncated(_) | Error::Swapped { .. })
                ) =>
        {
            return Err(Error::Content(format!(
                "cannot read the list of shards: {error:#}"
            )));
        }
        list => list.unwrap_or_default(),
    };
    if list.archives == archives {
        return Ok(());
    }

    let until_ms = crate::now_ms();
    if !repository.read_manifests(0).await?.readable.is_empty() {
        let added = archives.iter().filter(|name| !list.archives.contains(name));
        list.since_ms
            .extend(added.map(|name| (name.clone(), until_ms)));
    }

    let old = std::mem::replace(&mut list.archives, archives.to_vec());
    let gone = old
        .into_iter()
        .enumerate()
        .filter(|(_, name)| !archives.contains(name));
    list.former.extend(gone.map(|(number, archive)| Former {
        number,
        archive,
        until_ms,
    }));
    list.former
        .drain(..list.former.len().saturating_sub(FORMER_MAX));
    let is_former = |name: &String| list.former.iter().any(|former| former.archive == *name);
    list.since_ms
        .retain(|name, _| archives.contains(name) || is_former(name));
    repository
        .keep(NAME, serde_json::json!(list).to_string().as_bytes())
        .await
}
