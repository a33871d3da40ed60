//! The variants of the RDB format: the server releases for which Pontoon can write ([`Dialect`]),
//! and the two server families whose data it reads, Redis and Valkey.
//!
//! Invariant: a value is written without loss, unless [`ValueRef::loss_in`] reports a loss.

use super::{VERSION, ValueRef};

/// The first RDB version that is specific to Valkey. Lower versions belong to Redis.
const VALKEY_VERSION: u16 = 80;

/// The server that wrote the data. Redis and Valkey give different meanings to the type bytes and
/// opcodes added since version 11.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Redis,
    Valkey,
}

impl Family {
    /// Infers the family from an RDB version, which is the only sign of a DUMP payload's origin.
    pub(super) fn of_version(version: u16) -> Family {
        if version >= VALKEY_VERSION {
            Family::Valkey
        } else {
            Family::Redis
        }
    }

    /// Returns the magic string that starts an RDB file's nine-byte header. The rest of the header
    /// is the version in decimal digits.
    pub(super) fn magic(self) -> &'static str {
        match self {
            Family::Redis => "REDIS",
            Family::Valkey => "VALKEY",
        }
    }
}

/// The RDB format of one Redis or Valkey release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Dialect {
    /// Redis 7.2 and later, and every Valkey.
    #[default]
    Redis72,
    /// Redis 7.4 and later: adds hash field expiry times.
    Redis74,
    /// Redis 8.8 and later: adds pending stream entries without a consumer.
    Redis88,
    /// Valkey 9 and later: adds hash field expiry times.
    Valkey9,
}

impl ValueRef<'_> {
    /// Returns the dialect in which DUMP writes the value: Redis 7.2's, unless the value uses a
    /// feature that needs a newer format.
    pub(crate) fn dialect(self) -> Dialect {
        match self {
            ValueRef::Hash(hash) if hash.expiring() > 0 => Dialect::Valkey9,
            ValueRef::Stream(stream) if stream.has_released() => Dialect::Redis88,
            _ => Dialect::Redis72,
        }
    }

    /// Describes the part of the value that a dialect cannot represent, or returns `None` if
    /// nothing would be lost.
    pub fn loss_in(self, dialect: Dialect) -> Option<&'static str> {
        match self {
            ValueRef::Hash(hash) if dialect == Dialect::Redis72 && hash.expiring() > 0 => {
                Some("hash field expiry times")
            }
            ValueRef::Stream(stream) if dialect != Dialect::Redis88 && stream.has_released() => {
                Some("pending entries without a consumer")
            }
            _ => None,
        }
    }
}

impl Dialect {
    /// The first server release that reads this dialect.
    pub fn name(self) -> &'static str {
        match self {
            Dialect::Redis72 => "Redis 7.2",
            Dialect::Redis74 => "Redis 7.4",
            Dialect::Redis88 => "Redis 8.8",
            Dialect::Valkey9 => "Valkey 9",
        }
    }

    /// The RDB version.
    pub fn version(self) -> u16 {
        match self {
            Dialect::Redis72 => VERSION,
            Dialect::Redis74 => 12,
            Dialect::Redis88 => 14,
            Dialect::Valkey9 => VALKEY_VERSION,
        }
    }
}

/// Returns the nine-byte header of an RDB file, such as `REDIS0011`.
pub(super) fn header(version: u16) -> String {
    let magic = Family::of_version(version).magic();
    let digits = 9 - magic.len();
    format!("{magic}{version:0digits$}")
}
