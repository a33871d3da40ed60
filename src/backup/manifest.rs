//! The chain of manifests that lists the content of an archive. Each manifest is authenticated and
//! bound to the previous one.
//!
//! In a valid chain, numbers increase by one from the oldest retained manifest, each manifest holds
//! the hash of its predecessor, the log continues without a gap, at least one file is a full
//! backup, and the timeline never decreases.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use pontoon_common::time::stamp;

use super::key::DataKey;
use super::{Error, object};

/// A place in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term in which a leader proposed it.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

/// What a part holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// A checkpoint of the store: all up to its last entry.
    Base,
    /// Committed entries, from the first to the last.
    Log,
}

/// One object of the archive, as its manifest describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its name in the store.
    pub name: String,
    /// What it holds.
    pub kind: Kind,
    /// Its first entry; of a base, its last.
    pub first: LogPosition,
    /// Its last entry.
    pub last: LogPosition,
    /// Service time of the last entry, Unix milliseconds.
    pub last_time_ms: u64,
    /// The digest of the data set after the last entry, where it was recorded, hexadecimal.
    pub digest: Option<String>,
    /// Bytes as stored.
    pub len: u64,
    /// SHA-256 as stored, hexadecimal.
    pub sha256: String,
}

/// One link of the chain: one part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Counts from 1.
    pub number: u64,
    /// The cluster that was backed up.
    pub cluster: String,
    /// The timeline: each restore or forced recovery begins a new one.
    pub timeline: u64,
    /// SHA-256 of the previous manifest as stored, hexadecimal; empty for the first ever.
    pub previous: String,
    /// What it adds.
    pub part: Part,
}

impl Manifest {
    /// The name of manifest `number` in the store. It sorts by number.
    pub fn name_of(number: u64) -> String {
        format!("manifest/{number:020}")
    }

    /// The manifest as stored: encrypted and authenticated, under its name and number.
    pub fn seal(&self, key: &DataKey) -> Result<Vec<u8>, Error> {
        let name = Self::name_of(self.number);
        let text = serde_json::to_vec(self).map_err(|e| Error::Io(name.clone(), e.into()))?;
        let mut out = Vec::new();
        object::seal(key, &name, &text[..], &mut out).map_err(|e| Error::Io(name, e))?;
        Ok(out)
    }

    /// Reads what is stored as manifest `number`.
    fn open(key: &DataKey, number: u64, sealed: &[u8]) -> Result<Self, Error> {
        let name = Self::name_of(number);
        let mut text = Vec::new();
        object::open(key, &name, sealed, &mut text)?;
        serde_json::from_slice(&text).map_err(|e| Error::Io(name, e.into()))
    }
}

/// The hash of an object as stored, hexadecimal.
pub fn hash(stored: &[u8]) -> String {
    hex::encode(Sha256::digest(stored))
}

/// The same, piece by piece.
#[derive(Default)]
pub struct Hasher(Sha256);

impl Hasher {
    /// Of nothing so far.
    pub fn new() -> Hasher {
        Hasher::default()
    }

    /// Of this as well.
    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// Hexadecimal.
    pub fn finish(self) -> String {
        hex::encode(self.0.finalize())
    }
}

/// A manifest as it was read.
#[derive(Clone, Debug)]
pub struct Link {
    /// What it says.
    pub manifest: Manifest,
    /// The hash of what is stored.
    pub hash: String,
    /// What the store said of it: of one that is written over it says something else.
    pub look: u64,
}

impl Link {
    /// Opens what is stored as manifest `number`.
    pub fn open(key: &DataKey, number: u64, sealed: &[u8], look: u64) -> Result<Link, Error> {
        Ok(Link {
            manifest: Manifest::open(key, number, sealed)?,
            hash: hash(sealed),
            look,
        })
    }
}

/// The chain that `links` are by number, checked from its oldest. `seen` is the newest number that is known to have been
/// written (kept outside the archive): an older archive was rolled back.
pub fn checked(
    cluster: &str,
    links: &BTreeMap<u64, &Link>,
    seen: u64,
) -> Result<Vec<Manifest>, Error> {
    let found = links.keys().next_back().copied().unwrap_or(0);
    if found < seen {
        return Err(Error::RolledBack { found, seen });
    }
    let mut chain: Vec<Manifest> = Vec::new();
    let mut previous_hash: Option<&String> = None;
    // A base may be of a standby that lagged, and what was archived before it reach further.
    let mut reach: Option<LogPosition> = None;
    for (&number, link) in links {
        let manifest = link.manifest.clone();
        let broken = |what| Err(Error::Broken { number, what });
        if manifest.number != number || manifest.cluster != cluster {
            return broken("it has another manifest number or belongs to another cluster");
        }
        if let Some(before) = chain.last() {
            if number != before.number + 1 {
                return Err(Error::Missing(Manifest::name_of(before.number + 1)));
            }
            if previous_hash != Some(&manifest.previous) {
                return broken("the previous manifest has been replaced");
            }
            if manifest.timeline < before.timeline {
                return broken("its timeline is older than that of the previous manifest");
            }
            if let Some(what) = gap(reach.as_ref(), &manifest.part) {
                return broken(what);
            }
        }
        reach = reach.max(Some(manifest.part.last));
        previous_hash = Some(&link.hash);
        chain.push(manifest);
    }
    // What went by its age may leave log before the oldest base, which begins within it.
    match chain.first() {
        Some(first) if chain.iter().all(|m| m.part.kind != Kind::Base) => Err(Error::Broken {
            number: first.number,
            what: "the chain has no full backup",
        }),
        _ => Ok(chain),
    }
}

/// The range of points that a chain can restore: from its oldest full backup to its last entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The log index of the oldest full backup.
    pub from_index: u64,
    /// Its cluster time, Unix milliseconds.
    pub from_ms: u64,
    /// The last log index.
    pub to_index: u64,
    /// Its cluster time, Unix milliseconds.
    pub to_ms: u64,
}

impl Coverage {
    /// `None` if the chain has no full backup.
    pub fn of(chain: &[Manifest]) -> Option<Coverage> {
        let parts = || chain.iter().map(|m| &m.part);
        let bases = parts().filter(|part| part.kind == Kind::Base);
        let from = bases.min_by_key(|part| part.last)?;
        let to = parts().max_by_key(|part| (part.last.index, part.last_time_ms))?;
        Some(Coverage {
            from_index: from.last.index,
            from_ms: from.last_time_ms,
            to_index: to.last.index,
            to_ms: to.last_time_ms,
        })
    }

    /// Whether the log index is in the range.
    pub fn has_index(&self, index: u64) -> bool {
        (self.from_index..=self.to_index).contains(&index)
    }

    /// Whether the range reaches back to that time. A time after its end restores its last entry.
    pub fn has_time(&self, ms: u64) -> bool {
        self.from_ms <= ms
    }
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let from = stamp(self.from_ms);
        let to = stamp(self.to_ms);
        let first = self.from_index;
        let last = self.to_index;
        write!(
            f,
            "log index {first} ({from}) up to log index {last} ({to})"
        )
    }
}

/// The number of the first manifest that is kept where nothing before `from_ms` has to be restored: of the newest base that is
/// no newer, or of the log that goes on from it. `chain` was checked.
pub fn first_kept(chain: &[Manifest], from_ms: u64) -> Option<u64> {
    let bases = chain.iter().filter(|m| m.part.kind == Kind::Base);
    let base = bases
        .filter(|m| m.part.last_time_ms <= from_ms)
        .max_by_key(|m| (m.part.last, m.number))?;
    let logs = chain.iter().filter(|m| m.part.kind == Kind::Log);
    let log = logs.filter(|m| m.part.last > base.part.last);
    log.map(|m| m.number).chain([base.number]).min()
}

/// What is wrong where `part` follows parts that reach up to `reach`.
fn gap(reach: Option<&LogPosition>, part: &Part) -> Option<&'static str> {
    if part.last < part.first {
        return Some("its last entry is before its first");
    }
    match part.kind {
        // A base is cut at a standby while log is archived: its place may be anywhere in what is covered.
        Kind::Base => None,
        Kind::Log => match reach {
            Some(reach) if part.first.index > reach.index + 1 => {
                Some("log entries before it are missing")
            }
            Some(reach) if part.last.term < reach.term => {
                Some("its term is older than that of the log before it")
            }
            _ => None,
        },
    }
}

/// Holds a stored object, by its hash and length, against its description. `others` are the descriptions of the whole
/// chain, so that an object in another's place is named.
pub fn check_stored<'a>(
    part: &Part,
    found: &str,
    len: u64,
    others: impl IntoIterator<Item = &'a Part>,
) -> Result<(), Error> {
    if found == part.sha256 {
        return Ok(());
    }
    if let Some(other) = others.into_iter().find(|other| other.sha256 == found) {
        return Err(Error::Swapped {
            name: part.name.clone(),
            found: other.name.clone(),
        });
    }
    if len < part.len {
        Err(Error::Truncated(part.name.clone()))
    } else {
        Err(Error::Tampered(part.name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(kind: Kind, first: u64, last: u64, stored: &[u8]) -> Part {
        let place = |index| LogPosition { term: 1, index };
        Part {
            name: format!("part/{last}"),
            kind,
            first: place(first),
            last: place(last),
            last_time_ms: last * 1000,
            digest: None,
            len: stored.len() as u64,
            sha256: hash(stored),
        }
    }

    fn chain_of(key: &DataKey, parts: Vec<Part>) -> BTreeMap<u64, Vec<u8>> {
        let mut stored = BTreeMap::new();
        let mut previous = String::new();
        for (number, part) in (1..).zip(parts) {
            let cluster = "c".into();
            let timeline = 1;
            let manifest = Manifest {
                number,
                cluster,
                timeline,
                previous,
                part,
            };
            let sealed = manifest.seal(key).unwrap();
            previous = hash(&sealed);
            stored.insert(number, sealed);
        }
        stored
    }

    fn read_chain(
        key: &DataKey,
        cluster: &str,
        stored: &BTreeMap<u64, Vec<u8>>,
        seen: u64,
    ) -> Result<Vec<Manifest>, Error> {
        let mut links = BTreeMap::new();
        for (&number, sealed) in stored {
            links.insert(number, Link::open(key, number, sealed, 0)?);
        }
        let links: BTreeMap<u64, &Link> = links.iter().map(|(n, link)| (*n, link)).collect();
        checked(cluster, &links, seen)
    }

    fn sound() -> Vec<Part> {
        vec![
            part(Kind::Base, 10, 10, b"base"),
            part(Kind::Log, 11, 20, b"one"),
            part(Kind::Log, 21, 30, b"two"),
        ]
    }

    #[test]
    fn a_sound_chain_is_read() {
        let key = DataKey::fresh();
        let chain = read_chain(&key, "c", &chain_of(&key, sound()), 3).unwrap();
        assert_eq!(
            chain.into_iter().map(|m| m.part).collect::<Vec<_>>(),
            sound()
        );
    }

    #[test]
    fn a_base_of_a_standby_that_lagged_is_no_gap() {
        let key = DataKey::fresh();
        let mut parts = sound();
        parts.push(part(Kind::Base, 25, 25, b"newer base"));
        parts.push(part(Kind::Log, 31, 40, b"three"));
        let stored = chain_of(&key, parts);
        let chain = read_chain(&key, "c", &stored, 5).unwrap();
        // The log that the newer base begins within is kept with it.
        assert_eq!(first_kept(&chain, 25_000), Some(3));
        assert_eq!(first_kept(&chain, 24_999), Some(1));
        assert_eq!(first_kept(&chain, 9_999), None);
        let kept: BTreeMap<u64, Vec<u8>> = stored.into_iter().filter(|(n, _)| *n >= 3).collect();
        assert_eq!(read_chain(&key, "c", &kept, 5).unwrap().len(), 3);
        let only_log = kept.into_iter().filter(|(n, _)| *n == 3).collect();
        let error = read_chain(&key, "c", &only_log, 3).unwrap_err();
        assert!(
            error.to_string().contains("the chain has no full backup"),
            "{error}"
        );
    }

    #[test]
    fn a_wrong_chain_is_refused() {
        let key = DataKey::fresh();
        let good = chain_of(&key, sound());
        let read = |stored: &BTreeMap<u64, Vec<u8>>| read_chain(&key, "c", stored, 3);
        let changed = |number: u64, sealed: Option<Vec<u8>>| {
            let mut stored = good.clone();
            stored.remove(&number);
            stored.extend(sealed.map(|sealed| (number, sealed)));
            stored
        };
        // Missing: within, first, last.
        assert!(matches!(read(&changed(2, None)), Err(Error::Missing(_))));
        assert!(matches!(
            read(&changed(1, None)),
            Err(Error::Broken { number: 2, .. })
        ));
        assert!(matches!(
            read(&changed(3, None)),
            Err(Error::RolledBack { found: 2, seen: 3 })
        ));
        // Another's manifest in its place; its own, cut and changed.
        assert!(matches!(
            read(&changed(2, Some(good[&3].clone()))),
            Err(Error::Tampered(_))
        ));
        let cut = good[&2][..40].to_vec();
        assert!(matches!(
            read(&changed(2, Some(cut))),
            Err(Error::Truncated(_))
        ));
        let mut flipped = good[&2].clone();
        flipped[60] ^= 1;
        assert!(matches!(
            read(&changed(2, Some(flipped))),
            Err(Error::Tampered(_))
        ));
        // A valid one of the same number, of an older history.
        let older = chain_of(&key, sound())[&2].clone();
        assert!(matches!(
            read(&changed(2, Some(older))),
            Err(Error::Broken { .. })
        ));
        assert!(matches!(
            read_chain(&key, "d", &good, 3),
            Err(Error::Broken { number: 1, .. })
        ));
        assert!(matches!(
            read_chain(&DataKey::fresh(), "c", &good, 3),
            Err(Error::Tampered(_))
        ));
    }

    #[test]
    fn log_must_continue() {
        let key = DataKey::fresh();
        let mut parts = sound();
        parts[2].first.index = 22;
        let read = read_chain(&key, "c", &chain_of(&key, parts), 0);
        assert!(matches!(read, Err(Error::Broken { number: 3, .. })));
        let read = read_chain(&key, "c", &chain_of(&key, sound()[1..].to_vec()), 0);
        assert!(matches!(read, Err(Error::Broken { number: 1, .. })));
    }

    #[test]
    fn a_stored_part_is_held_against_its_description() {
        let parts = sound();
        let check =
            |stored: &[u8]| check_stored(&parts[1], &hash(stored), stored.len() as u64, &parts);
        assert!(check(b"one").is_ok());
        assert!(matches!(check(b"two"), Err(Error::Swapped { .. })));
        assert!(matches!(check(b"on"), Err(Error::Truncated(_))));
        assert!(matches!(check(b"onf"), Err(Error::Tampered(_))));
    }
}
