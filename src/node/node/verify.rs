//! Verifies a full backup: recomputes the digest from its rows, and compares that with the digest
//! recorded when the backup was taken.
//!
//! Invariants: the data set is never built in memory, and no unencrypted data is written to a file.

mod digest;

use std::collections::HashMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use pontoon_backup::inventory::Inventory;
use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::spool::Spool;
use pontoon_backup::{Error, Repository, download, findings, format, meter, repair};
use pontoon_common::transfer::Meter;
use pontoon_store::sst::{Checkpoint, Files};

/// The files of a full backup, buffered in an encrypted temporary file. They are downloaded one
/// after another, but merging their rows reads several at once.
struct SpooledFiles {
    spool: Spool,
    ranges: HashMap<String, Range<u64>>,
    meter: Arc<Meter>,
}

/// Counts the bytes that are read as progress.
struct Metered<'a, R>(R, &'a Meter);

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0
            .read(buffer)
            .inspect(|len| self.1.advance(*len as u64))
    }
}

impl SpooledFiles {
    fn unpack(
        backup: &mut dyn Read,
        mut spool: Spool,
        meter: Arc<Meter>,
    ) -> io::Result<SpooledFiles> {
        let mut ranges = HashMap::new();
        format::each_file(backup, |name, _, content| {
            match ranges.insert(name, spool.copy_from(content)?) {
                None => Ok(()),
                Some(_) => Err(io::Error::other("the full backup has a file twice")),
            }
        })?;
        meter.start(
            ranges.values().map(|range| range.end - range.start).sum(),
            "checked",
        );
        Ok(SpooledFiles {
            spool,
            ranges,
            meter,
        })
    }
}

impl Files for SpooledFiles {
    fn size(&self, name: &str) -> Option<u64> {
        self.ranges.get(name).map(|range| range.end - range.start)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Box<dyn Read + '_> {
        let start = self.ranges[name].start;
        let reader = self.spool.reader(start + range.start..start + range.end);
        Box::new(Metered(reader, &self.meter))
    }
}

/// Verifies the newest full backup, or that of manifest `number`, with encrypted temporary files in
/// the directory `temp_dir`. Returns the backup's manifest and its number of keys. The result
/// is recorded in the archive, unless the failure says nothing about the backup.
///
/// # Errors
/// Fails if there is no such backup, its file is corrupt, or its data does not match the digest.
pub async fn verify(
    repository: &Repository,
    seen: u64,
    number: Option<u64>,
    temp_dir: &Path,
) -> Result<(Manifest, u64), Error> {
    let mut attempts = 1;
    loop {
        let inventory = Inventory::read(repository, seen).await?;
        let full_backup = find(&inventory, number)?;

        let error = match try_verify(repository, &inventory, full_backup, temp_dir).await {
            Ok(keys) => {
                findings::record_verified(repository, full_backup).await;
                repair::scrub(repository, &inventory, full_backup).await?;
                return Ok((full_backup.clone(), keys));
            }
            Err(Failure::Inconclusive(error)) => return Err(error),
            Err(Failure::Damaged(error)) => error,
        };
        if !pontoon_backup::restore::is_pruned(repository, &error, seen, &mut attempts).await? {
            findings::record_damaged(repository, full_backup).await;
            return Err(error);
        }
    }
}

/// The full backup of manifest `number`, or else the newest.
fn find(inventory: &Inventory, number: Option<u64>) -> Result<&Manifest, Error> {
    let is_wanted =
        |m: &&Manifest| m.part.kind == Kind::Base && number.is_none_or(|n| n == m.number);
    let found = inventory.manifests.iter().rfind(is_wanted);

    // A lost manifest may be that of the wanted backup, so an older one must not pass in its place.
    let lost = match number {
        Some(number) => inventory.lost.get_key_value(&number),
        None => inventory.lost.range(found.map_or(0, |m| m.number)..).next(),
    };
    if let Some((_, reason)) = lost {
        return Err(Error::Content(reason.clone()));
    }
    found.ok_or_else(|| Error::Reach("the archive has no such full backup".into()))
}

enum Failure {
    Damaged(Error),
    /// The backup may be intact: the store or the disk failed, or a newer release wrote it.
    Inconclusive(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match findings::damaged_object(&error) {
            Some(_) => Failure::Damaged(error),
            None => Failure::Inconclusive(error),
        }
    }
}

/// Returns the number of keys in `full_backup`.
async fn try_verify(
    repository: &Repository,
    inventory: &Inventory,
    full_backup: &Manifest,
    temp_dir: &Path,
) -> Result<u64, Failure> {
    let part = &full_backup.part;
    let unusable = |error| Error::Io(temp_dir.display().to_string(), error);
    let for_files = Spool::create(temp_dir, part.len).map_err(unusable)?;
    let for_keys = Spool::create(temp_dir, 0).map_err(unusable)?;
    let meter = meter(repository).clone();
    repository.expect(part.len);
    let unpack = |backup: &mut dyn Read| SpooledFiles::unpack(backup, for_files, meter);
    let files = download::read_part(repository, part, &inventory.manifests, unpack).await?;

    let recompute = move || digest::recompute(&Checkpoint::open(&files)?, for_keys);
    let computed = tokio::task::spawn_blocking(recompute).await;
    let computed = computed.map_err(|e| Error::Content(e.to_string()))?;
    let name = &part.name;
    let (digest, keys) = computed.map_err(|cause| {
        let error = Error::Content(format!("{name}: {cause:#}"));
        match cause.downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::InvalidData) => Failure::Damaged(error),
            _ => Failure::Inconclusive(error),
        }
    })?;

    let recorded = part.digest.as_deref().unwrap_or("");
    if recorded != hex::encode(digest.to_be_bytes()) {
        return Err(Failure::Damaged(Error::Content(format!(
            "{name}: digest mismatch: the restored data has {digest:032x}, but the manifest \
             records {recorded}"
        ))));
    }
    Ok(keys)
}
