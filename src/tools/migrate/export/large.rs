//! Exports the keys that are too large for DUMP.
//!
//! They are read from a replication snapshot, which the service streams from its disk. If the
//! service refuses PSYNC, they are read in pages.
//!
//! **Invariant**: the caller receives each key at most once, with a value and an expiry time from a
//! single point in time.

use std::collections::BTreeSet;

use anyhow::{Context, bail};

use pontoon_keyspace::rdb::file::Key;
use pontoon_keyspace::rdb::{Item, Reader};
use pontoon_keyspace::types::Limits;
use pontoon_psync::{Conn, Source};

use crate::read::large;

/// Maximum number of attempts to read a changing key in pages before the export fails.
const ATTEMPTS_MAX: usize = 3;

/// A set of keys, each identified by its database number and name.
pub(crate) type Names = BTreeSet<(u32, Vec<u8>)>;
/// Opens another connection to the service.
pub(crate) type Connect<'a> = &'a dyn Fn() -> anyhow::Result<Conn>;

/// Reads the keys in `names`, and passes each key that still exists to `write`.
pub(crate) fn read(
    connect: Connect<'_>,
    mut names: Names,
    mut write: impl FnMut(Key) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if names.is_empty() {
        return Ok(());
    }

    let refusal = match open_snapshot(connect) {
        Ok(mut snapshot) => loop {
            match next_key(&mut snapshot, &mut names) {
                Ok(Some(key)) => write(key)?,
                Ok(None) => return Ok(()),
                Err(error) => break error,
            }
        },
        Err(error) => error,
    };

    let mut service = connect()?;
    for (db, name) in names {
        let key = read_unchanged(&mut service, db, name);
        let key = key.with_context(|| format!("no snapshot is available ({refusal:#})"))?;
        key.map_or(Ok(()), &mut write)?;
    }
    Ok(())
}

fn open_snapshot(connect: Connect<'_>) -> anyhow::Result<Reader<Source>> {
    let mut conn = connect()?;
    conn.ask(&[b"REPLCONF", b"rdb-only", b"1"])?;

    let mut source = Source::open(conn, None)?;
    source.begin(None)?;
    source.copy_begins()?;
    Ok(Reader::new(source, Limits::default())?)
}

/// Returns the snapshot's next key that is in `names`, and removes it from `names`.
fn next_key(snapshot: &mut Reader<Source>, names: &mut Names) -> anyhow::Result<Option<Key>> {
    while !names.is_empty() {
        match snapshot.next_item()? {
            Some(Item::Key(key)) if names.remove(&(key.db, key.key.clone())) => {
                return Ok(Some(key));
            }
            Some(Item::Unsupported(key)) => bail!(key.why),
            Some(_) => {}
            None => break,
        }
    }
    Ok(None)
}

/// Reads a key in pages, and uses WATCH to prove that it did not change meanwhile.
fn read_unchanged(service: &mut Conn, db: u32, key: Vec<u8>) -> anyhow::Result<Option<Key>> {
    service.ask(&[b"SELECT", db.to_string().as_bytes()])?;
    for _ in 0..ATTEMPTS_MAX {
        service.ask(&[b"WATCH", &key])?;
        let value = large::read(service, &key)?;
        let expire_at = service.ask(&[b"PEXPIRETIME", &key])?;

        // EXEC only checks the WATCH. The reads are outside the transaction, because a service that
        // is out of memory refuses to queue commands.
        service.ask(&[b"MULTI"])?;
        if service.ask(&[b"EXEC"])?.as_slice().is_some() {
            return Ok(value.map(|value| Key {
                db,
                key,
                value,
                expire_at: expire_at.as_int().unwrap_or(0).max(0) as u64,
                idle: None,
                freq: None,
            }));
        }
    }

    bail!(
        "the large key \"{}\" in database {db} keeps changing; stop its writers, or allow REPLCONF \
         and PSYNC",
        key.escape_ascii()
    )
}
