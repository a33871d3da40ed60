//! Verifies a full backup: recomputes the digest from its rows, and compares that with the digest
//! recorded when the backup was taken.
//!
//! Invariants: the data set is never built in memory, and no unencrypted data is written to a file.

mod digest;

use std::collections::HashMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;

use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::spool::Spool;
use pontoon_backup::{Error, Repository, download, format};
use pontoon_store::sst::{Checkpoint, Files};

/// The files of a full backup, buffered in an encrypted temporary file. They are downloaded one
/// after another, but merging their rows reads several at once.
struct SpooledFiles {
    spool: Spool,
    ranges: HashMap<String, Range<u64>>,
}

impl SpooledFiles {
    fn unpack(backup: &mut dyn Read, mut spool: Spool) -> io::Result<SpooledFiles> {
        let mut ranges = HashMap::new();
        format::each_file(backup, |name, _, content| {
            match ranges.insert(name, spool.copy_from(content)?) {
                None => Ok(()),
                Some(_) => Err(io::Error::other("the full backup has a file twice")),
            }
        })?;
        Ok(SpooledFiles { spool, ranges })
    }
}

impl Files for SpooledFiles {
    fn size(&self, name: &str) -> Option<u64> {
        self.ranges.get(name).map(|range| range.end - range.start)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Box<dyn Read + '_> {
        let start = self.ranges[name].start;
        Box::new(self.spool.reader(start + range.start..start + range.end))
    }
}

/// Verifies the newest full backup, or that of manifest `number`, with encrypted temporary files in
/// the directory `temp_dir`. Returns the backup's manifest and its number of keys.
///
/// # Errors
/// Fails if there is no such backup, its file is corrupt, or its data does not match the digest.
pub async fn verify(
    repository: &Repository,
    seen: u64,
    number: Option<u64>,
    temp_dir: &Path,
) -> Result<(Manifest, u64), Error> {
    let mut chain = repository.chain(seen).await?;
    let mut attempts = 1;
    loop {
        match try_verify(repository, &chain, number, temp_dir).await {
            Err(error) => chain = repository.after_pruning(error, seen, &mut attempts).await?,
            done => return done,
        }
    }
}

async fn try_verify(
    repository: &Repository,
    chain: &[Manifest],
    number: Option<u64>,
    temp_dir: &Path,
) -> Result<(Manifest, u64), Error> {
    let mut full_backups = chain.iter().filter(|m| m.part.kind == Kind::Base);
    let full_backup = match number {
        Some(number) => full_backups.find(|m| m.number == number),
        None => full_backups.next_back(),
    };
    let full_backup =
        full_backup.ok_or_else(|| Error::Reach("the archive has no such full backup".into()))?;

    let unusable = |error| Error::Io(temp_dir.display().to_string(), error);
    let for_files = Spool::create(temp_dir, full_backup.part.len).map_err(unusable)?;
    let for_keys = Spool::create(temp_dir, 0).map_err(unusable)?;
    let unpack = |backup: &mut dyn Read| SpooledFiles::unpack(backup, for_files);
    let files = download::read_part(repository, &full_backup.part, chain, unpack).await?;

    let recompute = move || digest::recompute(&Checkpoint::open(&files)?, for_keys);
    let computed = tokio::task::spawn_blocking(recompute).await;
    let computed = computed.map_err(|e| Error::Content(e.to_string()))?;
    let name = &full_backup.part.name;
    let (digest, keys) = computed.map_err(|e| Error::Content(format!("{name}: {e:#}")))?;

    let recorded = full_backup.part.digest.as_deref().unwrap_or("");
    if recorded != hex::encode(digest.to_be_bytes()) {
        return Err(Error::Content(format!(
            "{name}: digest mismatch: the restored data has {digest:032x}, but the manifest \
             records {recorded}"
        )));
    }
    Ok((full_backup.clone(), keys))
}
