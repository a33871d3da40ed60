//! The format of an RDB file that an earlier server must be able to load.
//!
//! A [`Dialect`] starts at version 11. A [`Target`] can also be one of the versions 8 to 10, of
//! Redis 4.0 to 7.0.
//!
//! Invariant: a file has no type or opcode that is newer than its version.

use std::io::{self, Write};

use super::output::{put_len, put_string};
use super::{Dialect, VERSION, ValueRef, Writer, encode, file, kind, stream};
use crate::types::Limits;

/// The first versions with binary scores, with streams, and with functions.
const REDIS_4: u16 = 8;
const REDIS_5: u16 = 9;
const REDIS_7: u16 = 10;

/// The features of a data set that old RDB versions cannot represent.
#[derive(Debug, Clone, Copy, Default)]
pub struct Features {
    pub streams: bool,
    pub functions: bool,
    pub field_expiry: bool,
    /// Pending stream entries without a consumer.
    pub released_entries: bool,
}

/// The server that is expected to load a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loader {
    /// The RDB version that the server writes.
    pub version: u16,
    pub is_valkey: bool,
}

impl Loader {
    /// The loader to assume if none is known: Debian 12's Redis 7.0.
    pub fn unknown(is_valkey: bool) -> Loader {
        Loader {
            version: if is_valkey { VERSION } else { REDIS_7 },
            is_valkey,
        }
    }
}

/// An RDB version, with the dialect in which its values are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub dialect: Dialect,
    pub version: u16,
}

impl From<Dialect> for Target {
    fn from(dialect: Dialect) -> Target {
        let version = dialect.version();
        Target { dialect, version }
    }
}

impl Target {
    /// Returns the oldest format that can hold data with these features. Streams have gained
    /// counters in versions 10 and 11, which are omitted only if `loader` cannot read them.
    pub fn oldest(features: Features, loader: Loader) -> Target {
        if features.released_entries && !loader.is_valkey {
            return Dialect::Redis88.into();
        }
        if features.field_expiry && loader.is_valkey {
            return Dialect::Valkey9.into();
        }
        if features.field_expiry {
            return Dialect::Redis74.into();
        }

        let mut version = REDIS_4;
        if features.streams {
            version = loader.version.clamp(REDIS_5, VERSION);
        }
        if features.functions {
            version = version.max(REDIS_7);
        }
        Target {
            dialect: Dialect::Redis72,
            version,
        }
    }

    /// The RDB type byte of a stream.
    pub fn stream_kind(self) -> u8 {
        match self.version {
            ..REDIS_7 => kind::STREAM,
            REDIS_7 => kind::STREAM_2,
            _ => stream::kind_as(self.dialect),
        }
    }

    /// Writes the header and the auxiliary fields of a file.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn start_file<W: Write>(self, out: W, fields: &[(&str, &str)]) -> io::Result<Writer<W>> {
        file::start(out, self, fields)
    }

    /// Like [`ValueRef::write_to`], for a file that [`Target::start_file`] has started.
    ///
    /// # Errors
    /// Fails if writing to the file fails.
    pub fn write_key<W: Write>(
        self,
        file: &mut Writer<W>,
        (db, key): (u32, &[u8]),
        value: ValueRef<'_>,
        expire_at: u64,
        limits: &Limits,
    ) -> io::Result<()> {
        if self.version >= VERSION {
            return value.write_to(file, db, key, expire_at, limits);
        }

        let mut body = Vec::new();
        let kind = self.put_plain_value(value, limits, &mut body);
        file.begin_key(db, kind, key, expire_at)?;
        file.raw(&body)
    }

    /// Appends a value without the compact encodings, which differ between the old versions.
    /// Returns its type byte.
    fn put_plain_value(self, value: ValueRef<'_>, limits: &Limits, out: &mut Vec<u8>) -> u8 {
        match value {
            ValueRef::Str(_) | ValueRef::Module(_) => {
                encode::body_as(self.dialect, value, limits, out);
                encode::kind_as(self.dialect, value)
            }
            ValueRef::List(list) => {
                put_len(out, list.len() as u64);
                list.iter().for_each(|element| put_string(out, element));
                kind::LIST
            }
            ValueRef::Set(set) => {
                encode::put_set(out, set);
                kind::SET
            }
            ValueRef::Hash(hash) => {
                encode::put_hash(out, hash);
                kind::HASH
            }
            ValueRef::ZSet(zset) => {
                encode::put_zset(out, zset);
                kind::ZSET_2
            }
            ValueRef::Stream(data) => {
                stream::encode_for(self, data, limits, out);
                self.stream_kind()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_oldest_that_holds_the_data() {
        let version = |names: &str, version, is_valkey| {
            let features = Features {
                streams: names.contains("streams"),
                functions: names.contains("functions"),
                field_expiry: names.contains("expiry"),
                released_entries: names.contains("released"),
            };
            Target::oldest(features, Loader { version, is_valkey }).version
        };

        assert_eq!(version("", 14, false), 8);
        assert_eq!(version("streams", 8, false), 9);
        assert_eq!(version("streams", 10, false), 10);
        assert_eq!(version("streams", 80, true), 11);
        assert_eq!(version("streams functions", 9, false), 10);
        assert_eq!(version("expiry", 10, false), 12);
        assert_eq!(version("expiry streams released", 80, true), 80);
        assert_eq!(version("expiry streams released", 14, false), 14);
    }
}
