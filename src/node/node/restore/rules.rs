//! Reads the newest users and settings in an archive, for a restore to an earlier point that has no
//! current ones. The rules of that point would admit a user who has been removed since.
//!
//! Invariant: the data set is not loaded into memory.

use std::path::Path;
use std::sync::mpsc::sync_channel;

use pontoon_backup::chain::{self, Chain, Unreachable};
use pontoon_backup::inventory::Inventory;
use pontoon_backup::restore::Search;
use pontoon_backup::rules::Rules;
use pontoon_backup::target::Target;
use pontoon_backup::{Error, Repository};
use pontoon_raft::force_recover::rules_in_backup;
use pontoon_wal::{Entry, Id};

use super::{NewNode, Request, unpack};

/// Returns the rules at the last point that can be restored, with its log position. Returns `None`
/// if `node` does not need them.
pub(super) async fn newest(
    repository: &Repository,
    request: Request,
    data_dir: &Path,
    node: &NewNode,
) -> Result<Option<(Id, Rules)>, Error> {
    if request.target == Target::Newest || node.keeps_earlier_rules {
        return Ok(None);
    }

    let search = Search::start(repository, request.seen, Target::Newest).await?;
    if !is_needed(search.inventory(), request.target, node) {
        return Ok(None);
    }
    at_end(repository, search, data_dir).await
}

/// Returns the rules at the last point that can be restored, if there is one. The full backup is
/// unpacked in `data_dir`, so that it is encrypted like a node's data there.
///
/// # Errors
/// Fails if the store or the disk fails, or the backup files cannot be decoded.
pub async fn last_rules(repository: &Repository, data_dir: &Path) -> Result<Option<Rules>, Error> {
    let search = Search::start(repository, 0, Target::Newest).await?;
    let found = at_end(repository, search, data_dir).await?;
    Ok(found.map(|(_, rules)| rules))
}

async fn at_end(
    repository: &Repository,
    mut search: Search<'_>,
    data_dir: &Path,
) -> Result<Option<(Id, Rules)>, Error> {
    loop {
        let last_readable = || {
            let newest = chain::choose(search.inventory(), Target::Newest);
            let offer = newest.err().and_then(Unreachable::offer)?;
            chain::choose(search.inventory(), Target::Index(offer.index)).ok()
        };
        // If no point can be reached, the restore itself reports why.
        let Some(chain) = search.chain().ok().or_else(last_readable) else {
            return Ok(None);
        };

        match read(repository, &search, &chain, data_dir).await {
            Ok(Ok(found)) => return Ok(Some(found)),
            Ok(Err(error)) => {
                return Err(Error::Content(format!(
                    "cannot read the newest users and settings in the archive: {error:#}"
                )));
            }
            Err(error) => search.recover(&chain, error).await?,
        }
    }
}

fn is_needed(inventory: &Inventory, target: Target, node: &NewNode) -> bool {
    let Some(range) = inventory.coverage() else {
        return false;
    };
    let is_earlier = match target {
        Target::Newest => false,
        Target::Index(index) => index < range.to_index,
        Target::Time(ms) => ms < range.to_ms,
    };

    // Without a console, nothing refreshes the copy of the rules that the last restore has saved.
    let predates_archive = |at: Id| at.index <= range.from_index;
    let rules = &node.rules;
    is_earlier && (rules.current.is_none() || rules.read_at.is_some_and(predates_archive))
}

/// Reads the rules at the end of `chain`. The inner error is a failure to decode its files.
async fn read(
    repository: &Repository,
    search: &Search<'_>,
    chain: &Chain,
    data_dir: &Path,
) -> Result<anyhow::Result<(Id, Rules)>, Error> {
    repository.expect(chain.stored_len());
    let (scratch, checkpoint) = unpack(repository, search, chain, data_dir).await?;

    let (out, batches) = sync_channel::<Vec<Entry>>(1);
    let reading = tokio::task::spawn_blocking(move || {
        rules_in_backup(scratch.path(), &checkpoint, batches.into_iter().flatten())
    });
    let pass_on = move |batch| {
        // If the reader has failed, it reports the cause.
        let _ = out.send(batch);
        Ok(())
    };

    let replayed = search.replay(chain, pass_on).await;
    let rules = reading.await.map_err(|e| Error::Content(e.to_string()))?;
    let end = replayed?.position;
    let position = Id {
        term: end.term,
        index: end.index,
    };
    Ok(rules.map(|rules| (position, rules)))
}
