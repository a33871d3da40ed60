//! Verifies a full backup: restores it, loads it as a node would, and compares its digest with the
//! one recorded when the backup was taken.

use std::path::Path;

use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::{Error, Repository, scratch};
use pontoon_raft::state_machine;

use super::restore;

/// Proves the newest base of the archive, or the one of manifest `number`, in a scratch folder below `place`. The base, and
/// how many keys it has.
///
/// # Errors
/// When there is none, a part is not what was written, or the data is not what was recorded.
pub async fn verify(
    vault: &Repository,
    seen: u64,
    number: Option<u64>,
    place: &Path,
) -> Result<(Manifest, u64), Error> {
    let mut chain = vault.chain(seen).await?;
    let mut attempts = 1;
    loop {
        match attempt(vault, &chain, number, place).await {
            Err(error) => chain = vault.after_pruning(error, seen, &mut attempts).await?,
            done => return done,
        }
    }
}

async fn attempt(
    vault: &Repository,
    chain: &[Manifest],
    number: Option<u64>,
    place: &Path,
) -> Result<(Manifest, u64), Error> {
    let mut bases = chain.iter().filter(|m| m.part.kind == Kind::Base);
    let base = match number {
        Some(number) => bases.find(|m| m.number == number),
        None => bases.next_back(),
    };
    let base = base.ok_or_else(|| Error::Reach("the archive has no such full backup".into()))?;
    let dir = scratch::below(place, base.part.len)?;
    let (sealed, unpacked) = (dir.path().join("sealed"), dir.path().join("base"));
    restore::unpack(vault, base, chain, &sealed, &unpacked).await?;
    let inside = dir.path().to_path_buf();
    let loaded = tokio::task::spawn_blocking(move || state_machine::prove(&inside, &unpacked));
    let loaded = loaded.await.map_err(|e| Error::Content(e.to_string()))?;
    let name = &base.part.name;
    let (digest, keys) = loaded.map_err(|e| Error::Content(format!("{name}: {e:#}")))?;
    let recorded = base.part.digest.as_deref().unwrap_or("");
    if recorded != hex::encode(digest.to_be_bytes()) {
        return Err(Error::Content(format!(
            "{name}: digest mismatch: the restored data has {digest:032x}, but the manifest \
             records {recorded}"
        )));
    }
    Ok((base.clone(), keys))
}
