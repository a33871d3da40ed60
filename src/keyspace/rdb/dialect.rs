//! The variants of the RDB format that are written, and the two families that are read.
//!
//! Invariant: a value is written exactly in a dialect unless [`Dialect::loss`] names what is lost.

use super::{VERSION, ValueRef};

/// Valkey numbers its versions from here, and leaves those below to Redis.
const VALKEY_VERSION: u16 = 80;

/// The server that wrote the data. Redis and Valkey give different meanings to the type bytes and
/// opcodes added since version 11.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Redis,
    Valkey,
}

impl Family {
    /// The family of a DUMP payload, which has no other mark of its origin than its version.
    pub(super) fn of_version(version: u16) -> Family {
        if version >= VALKEY_VERSION {
            Family::Valkey
        } else {
            Family::Redis
        }
    }

    /// The start of a file's nine-byte header. The rest is the version in decimal digits.
    pub(super) fn magic(self) -> &'static str {
        match self {
            Family::Redis => "REDIS",
            Family::Valkey => "VALKEY",
        }
    }
}

/// The format of one server release.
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

impl Dialect {
    /// The dialect in which DUMP writes a value: Redis 7.2's, unless that cannot hold it.
    pub fn needed_by(value: ValueRef<'_>) -> Dialect {
        match value {
            ValueRef::Hash(hash) if hash.expiring() > 0 => Dialect::Valkey9,
            ValueRef::Stream(stream) if stream.has_released() => Dialect::Redis88,
            _ => Dialect::Redis72,
        }
    }

    /// The part of a value that this dialect cannot hold.
    pub fn loss(self, value: ValueRef<'_>) -> Option<&'static str> {
        match value {
            ValueRef::Hash(hash) if self == Dialect::Redis72 && hash.expiring() > 0 => {
                Some("hash field expiry times")
            }
            ValueRef::Stream(stream) if self != Dialect::Redis88 && stream.has_released() => {
                Some("pending entries without a consumer")
            }
            _ => None,
        }
    }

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

    /// The first nine bytes of a file.
    pub(super) fn header(self) -> String {
        let magic = Family::of_version(self.version()).magic();
        let version = self.version();
        let digits = 9 - magic.len();
        format!("{magic}{version:0digits$}")
    }
}
