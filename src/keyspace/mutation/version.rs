//! Cluster versions: the version that introduced each kind of mutation, and the record of the
//! current version.
//!
//! Invariants: a kind is written only if the current cluster version includes it, and the version
//! is raised only when every member supports it (`raft/cluster_version.rs`). A service without the
//! record is at version 1.

use pontoon_common::fault_injection::staged;

/// The newest version that this build knows. Each has all kinds of the one before.
const NEWEST: u32 = 3;
/// The version that introduced expiry times for hash fields.
pub const FIELD_EXPIRY: u32 = 2;
/// The version that introduced pending stream entries without a consumer.
pub const UNOWNED_PENDING: u32 = 2;
/// The version from which a change to a part of a list or string stores and digests only that part.
/// It adds no kind of mutation.
pub const PARTIAL_WRITES: u32 = 3;
/// The version from which every member has the compact layout, and counts memory accordingly.
pub const COMPACT_LAYOUT: u32 = 3;
/// The version that introduced the S3-FIFO policies, which an older node would take for noeviction.
pub const S3FIFO: u32 = 3;
/// The version from which every member closes the forwarded sessions that saw lost writes.
pub const ASYNC_WRITES: u32 = 3;
/// The name of the entry that says which version is in force, in a table of its own beside the databases.
pub const NAME: &[u8] = b"in force";
/// A staged next version, for tests: COPY is new in it.
const NEXT: &str = "next-vocabulary";

/// The newest version that this node knows.
pub fn known() -> u32 {
    NEWEST + u32::from(staged(NEXT))
}

/// Since which version a kind is there. One that is not named here is in none, and never written.
#[inline]
pub(super) fn since(kind: u8) -> u32 {
    match kind {
        6 if staged(NEXT) => NEWEST + 1,
        1..=29 => 1,
        30 => FIELD_EXPIRY,
        31 => UNOWNED_PENDING,
        // The version in force is itself written by these.
        100 | 101 => 0,
        _ => u32::MAX,
    }
}

/// The entry that puts a version in force: its number, and which build raised it, for people.
pub fn entry(version: u32) -> String {
    format!("{version} {}", env!("CARGO_PKG_VERSION"))
}

/// The version that an entry says, and the build; one that cannot be read is newer than all.
fn parts(entry: &[u8]) -> (u32, String) {
    let text = String::from_utf8_lossy(entry);
    let mut words = text.split(' ');
    let version = words.next().and_then(|word| word.parse().ok());
    (
        version.unwrap_or(u32::MAX),
        words.next().unwrap_or("?").into(),
    )
}

/// The version that an entry puts in force.
pub fn of_entry(entry: &[u8]) -> u32 {
    parts(entry).0
}

/// A service whose version in force this node does not know: it must not start on its data, nor go on.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "cluster version {version} was set by Pontoon {build}; this binary ({}) supports up to \
     version {}: start this node with Pontoon {build} or later",
    env!("CARGO_PKG_VERSION"),
    known()
)]
pub struct TooOld {
    version: u32,
    build: String,
}

/// Refuses an entry with a version that this node does not know.
///
/// # Errors
/// Which build is needed.
pub fn check(entry: &[u8]) -> Result<(), TooOld> {
    match parts(entry) {
        (version, _) if version <= known() => Ok(()),
        (version, build) => Err(TooOld { version, build }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation::codec::{Error, Reader};

    #[test]
    fn every_kind_has_a_version_and_old_versions_get_no_more() {
        for kind in 0..0x80 {
            let unknown = Some(Err(Error::UnknownKind(kind)));
            let read = Reader::new(&[kind]).next() != unknown;
            assert_eq!(read, since(kind) <= known(), "kind {kind}");
        }
        let kinds = [1, 2].map(|version| (0..0x80).filter(|k| since(*k) <= version).count());
        assert_eq!(kinds, [31, 33], "a new kind belongs to a new version");
    }

    #[test]
    fn a_build_that_is_too_old_is_told_which_one_is_needed() {
        assert_eq!(check(entry(known()).as_bytes()), Ok(()));
        let why = check(b"7 2.5.0").unwrap_err().to_string();
        assert!(
            why.contains("version 7 ") && why.contains("Pontoon 2.5.0;"),
            "{why}"
        );
        assert!(check(b"?").is_err());
    }
}
