//! Recomputes the digest of a checkpoint from its rows.
//!
//! A collection's element rows are stored under its generation, a number that identifies the
//! collection. One pass reads the keys and sorts those with elements by generation. A second pass
//! reads the elements, which are stored in that order.
//!
//! Invariant: every row is read and checked for corruption, including orphaned element rows, which
//! a node ignores when it loads its data.

use std::io;

use anyhow::ensure;

use pontoon_backup::spool::Spool;
use pontoon_keyspace::deltas::{DELTA, RowCursor};
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::owners::{Owner, Owners};
use pontoon_keyspace::row_digest::{Added, KeyDigest, RowDigest};
use pontoon_keyspace::rows;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::tiering::Resolver;
use pontoon_store::sst::{Checkpoint, Rows};

/// The maximum bytes of keys that are sorted in memory. With more keys, sorted runs are written to
/// a temporary file.
const SORT_LEN_MAX: usize = 48 << 20;
const AFTER_ELEMENTS: &[u8] = &[rows::ELEMENT + 1];

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the store has a malformed row")
}

/// Returns the digest and the number of keys. Blocks.
pub(super) fn recompute(checkpoint: &Checkpoint<'_>, spool: Spool) -> anyhow::Result<(u128, u64)> {
    let position = checkpoint.position()?;
    ensure!(
        !position.extra.is_empty(),
        "the checkpoint is from a witness and has no data"
    );
    // Check the cluster version first, because the rows of a newer version would look malformed.
    let version_row = rows::system_row(Table::ClusterVersion as u8, version::NAME);
    if let Some(entry) = checkpoint.get(&version_row)? {
        version::check(&entry)?;
    }

    let mut digest = RowDigest::default();
    let mut owners = Owners::new(SORT_LEN_MAX, spool);
    add_keys(checkpoint, &mut digest, &mut owners)?;
    add_elements(checkpoint, &mut digest, &owners)?;

    let (found, keys) = digest.finish().ok_or_else(malformed)?;
    if found != position.digest {
        let recorded = position.digest;
        let text =
            format!("the rows have digest {found:032x}, but the store records {recorded:032x}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text).into());
    }
    Ok((found, keys))
}

struct Cursor<'a>(Rows<'a>);

impl RowCursor for Cursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.0.row()
    }

    fn advance(&mut self) -> io::Result<()> {
        self.0.advance()
    }
}

/// Adds all rows except collection elements to `digest`, and collects in `owners` the keys that
/// have element rows.
fn add_keys(
    checkpoint: &Checkpoint<'_>,
    digest: &mut RowDigest,
    owners: &mut Owners<Spool>,
) -> io::Result<()> {
    if checkpoint.rows(&[], Some(&[DELTA]))?.row().is_some() {
        return Err(malformed());
    }

    let rows_of = |kind: u8| checkpoint.rows(&[kind], Some(&[kind + 1])).map(Cursor);
    let mut resolver = Resolver::new(rows_of(DELTA)?, rows_of(rows::VALUE)?)?;
    let before_values = checkpoint.rows(AFTER_ELEMENTS, Some(&[rows::VALUE]))?;
    for mut cursor in [before_values, checkpoint.rows(&[rows::VALUE + 1], None)?] {
        while let Some((row, value)) = cursor.row() {
            let value = &resolver.resolve(row, value)?;
            let added = digest.add_row(row, value).ok_or_else(malformed)?;
            if let Added::NeedsElements(generation) = added {
                owners.push(Owner {
                    generation,
                    row_key: row.to_vec(),
                    row_value: value.to_vec(),
                })?;
            }
            cursor.advance()?;
        }
    }

    resolver.finish()?;
    owners.finish();
    Ok(())
}

fn add_elements(
    checkpoint: &Checkpoint<'_>,
    digest: &mut RowDigest,
    owners: &Owners<Spool>,
) -> io::Result<()> {
    let first_time = rows::element_row(rows::expiry_generation(0), &[]);
    let mut elements = checkpoint.rows(&[rows::ELEMENT], Some(&first_time))?;
    let mut times = checkpoint.rows(&first_time, Some(AFTER_ELEMENTS))?;

    owners.each(|owner| {
        let mut key = KeyDigest::new(&owner.row_key, &owner.row_value).ok_or_else(malformed)?;
        read_generation(&mut elements, owner.generation, |name, value| {
            key.add_element(name, value)
        })?;
        let generation = rows::expiry_generation(owner.generation);
        read_generation(&mut times, generation, |field, value| {
            key.add_field_expiry(field, value)
        })?;
        digest.add_key(key).ok_or_else(malformed)
    })?;

    for mut cursor in [elements, times] {
        read_generation(&mut cursor, u64::MAX, |_, _| Some(()))?;
    }
    Ok(())
}

/// Passes to `add` the element rows of generation `wanted`, the number that identifies their
/// collection. Rows of lower generations belong to no key, and are skipped as they are when a node
/// loads its data.
fn read_generation(
    cursor: &mut Rows<'_>,
    wanted: u64,
    mut add: impl FnMut(&[u8], &[u8]) -> Option<()>,
) -> io::Result<()> {
    while let Some((row, value)) = cursor.row() {
        let (generation, name) = row[1..].split_first_chunk().ok_or_else(malformed)?;
        let generation = u64::from_be_bytes(*generation);
        if generation > wanted {
            break;
        }

        if generation == wanted {
            add(name, value).ok_or_else(malformed)?;
        }
        cursor.advance()?;
    }
    Ok(())
}
