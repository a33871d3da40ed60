//! Verifies a full backup: recomputes the digest from its rows, and compares that with the digest
//! recorded when the backup was taken.
//!
//! Invariants: the data set is never built in memory, and no plain data is written to a file.

mod digest;

use std::collections::HashMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;

use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::spool::Spool;
use pontoon_backup::{Error, Repository, download, format};
use pontoon_store::sst::{Checkpoint, Files};

/// The files of a full backup. They arrive one after another, but must be read side by side.
struct SpooledFiles {
    spool: Spool,
    places: HashMap<String, Range<u64>>,
}

impl SpooledFiles {
    fn unpack(backup: &mut dyn Read, mut spool: Spool) -> io::Result<SpooledFiles> {
        let mut places = HashMap::new();
        format::each_file(backup, |name, _, content| {
            match places.insert(name, spool.copy_from(content)?) {
                None => Ok(()),
                Some(_) => Err(io::Error::other("the full backup has a file twice")),
            }
        })?;
        Ok(SpooledFiles { spool, places })
    }
}

impl Files for SpooledFiles {
    fn size(&self, name: &str) -> Option<u64> {
        self.places.get(name).map(|place| place.end - place.start)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Box<dyn Read + '_> {
        let start = self.places[name].start;
        Box::new(self.spool.reader(start + range.start..start + range.end))
    }
}

/// Verifies the newest full backup, or that of manifest `number`, with encrypted temporary files in
/// the directory `place`. Returns the backup's manifest and its number of keys.
///
/// # Errors
/// When there is none, a part is not what was written, or the data is not what was recorded.
pub async fn verify(
    repository: &Repository,
    seen: u64,
    number: Option<u64>,
    place: &Path,
) -> Result<(Manifest, u64), Error> {
    let mut chain = repository.chain(seen).await?;
    let mut attempts = 1;
    loop {
        match attempt(repository, &chain, number, place).await {
            Err(error) => chain = repository.after_pruning(error, seen, &mut attempts).await?,
            done => return done,
        }
    }
}

async fn attempt(
    repository: &Repository,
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

    let unusable = |error| Error::Io(place.display().to_string(), error);
    let for_files = Spool::create(place, base.part.len).map_err(unusable)?;
    let for_keys = Spool::create(place, 0).map_err(unusable)?;
    let unpack = |backup: &mut dyn Read| SpooledFiles::unpack(backup, for_files);
    let files = download::read_part(repository, &base.part, chain, unpack).await?;

    let recompute = move || digest::recompute(&Checkpoint::open(&files)?, for_keys);
    let computed = tokio::task::spawn_blocking(recompute).await;
    let computed = computed.map_err(|e| Error::Content(e.to_string()))?;
    let name = &base.part.name;
    let (digest, keys) = computed.map_err(|e| Error::Content(format!("{name}: {e:#}")))?;

    let recorded = base.part.digest.as_deref().unwrap_or("");
    if recorded != hex::encode(digest.to_be_bytes()) {
        return Err(Error::Content(format!(
            "{name}: digest mismatch: the restored data has {digest:032x}, but the manifest \
             records {recorded}"
        )));
    }
    Ok((base.clone(), keys))
}
