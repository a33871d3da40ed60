//! The RDB encodings of hashes, including the five that have field expiry times.
//!
//! | Type | Server | Layout |
//! | --- | --- | --- |
//! | 22 | Valkey 9 | per field: name, value, time in eight bytes (-1 for none) |
//! | 24 | Redis 7.4 | earliest time; per field: time - earliest + 1 (0 for none), name, value |
//! | 25 | Redis 7.4 | earliest time; a listpack of name, value, time (0 for none) |
//! | 22, 23 | Redis 7.4's release candidates | as 24 and 25, with absolute times and no earliest |
//!
//! Invariant: decoding keeps expired fields, because only the caller knows the current time.

use std::io::Read;

use super::budget::Growth;
use super::decode::{DUPLICATE_ELEMENT, MISSING_VALUE, for_each_pair, read_blob, read_items};
use super::dialect::Family;
use super::input::Input;
use super::output::{put_len, put_string};
use super::{Dialect, Error, kind, legacy, listpack};
use crate::types::view::parse_int;
use crate::types::{Hash, Limits};

/// The latest field expiry time that Redis's commands accept, in the year 4199. Valkey's is
/// `i64::MAX`.
const REDIS_TIME_MAX: u64 = (1 << 46) - 1;
/// The latest field expiry time that Redis accepts when it loads a file.
const REDIS_LOADED_TIME_MAX: u64 = (1 << 48) - 1;
/// The expiry time that Valkey writes for a field that does not expire.
const VALKEY_NO_TIME: i64 = -1;

/// The bytes that are reserved for a hash, which spares most hashes a reallocation for each field.
const TYPICAL_LEN: usize = 512;

const INVALID_TIME: Error = Error::Corrupt("invalid hash field expiry time");

/// Reads a hash in any encoding.
pub(super) fn decode<R: Read>(
    input: &mut Input<R>,
    family: Family,
    kind: u8,
    limits: &Limits,
) -> Result<Hash, Error> {
    let mut hash = Hash::with_capacity(TYPICAL_LEN);
    let mut growth = Growth::default();
    let mut set = |field: &[u8], value: &[u8], at: u64| {
        growth.add(field.len() + value.len())?;
        if hash.set(field, value, limits).is_some() {
            return Err(DUPLICATE_ELEMENT);
        }
        if at != 0 {
            hash.set_expiry(field, at);
        }
        Ok(())
    };

    let earliest = match kind {
        kind::HASH_EXPIRING | kind::HASH_LISTPACK_EXPIRING => input.u64()?,
        _ => 1,
    };
    match kind {
        kind::HASH => read_items(
            input,
            |input| Ok((input.element()?, input.element()?)),
            |(field, value)| set(&field, &value, 0),
        )?,
        kind::HASH_ZIPMAP => read_blob(input, |blob| {
            for_each_pair(legacy::zipmap(blob)?, |f, v| set(f, v, 0))
        })?,
        kind::HASH_ZIPLIST => read_blob(input, |blob| {
            for_each_pair(legacy::ziplist(blob)?, |f, v| set(f, v, 0))
        })?,
        kind::HASH_LISTPACK => read_blob(input, |blob| {
            for_each_pair(listpack::entries(blob)?, |f, v| set(f, v, 0))
        })?,
        kind::VALKEY_HASH_EXPIRING if family == Family::Valkey => read_items(
            input,
            |input| Ok((input.element()?, input.element()?, input.u64()? as i64)),
            |(field, value, at)| match at {
                VALKEY_NO_TIME => set(&field, &value, 0),
                // Valkey treats 0 as already expired, but here it would mean "never", so use 1.
                0.. => set(&field, &value, at.max(1) as u64),
                _ => Err(INVALID_TIME),
            },
        )?,
        kind::HASH_EXPIRING | kind::HASH_EXPIRING_OLD => read_items(
            input,
            |input| Ok((input.count()?, input.element()?, input.element()?)),
            |(offset, field, value)| match offset.checked_sub(1) {
                None => set(&field, &value, 0),
                Some(offset) => {
                    let at = check_redis_time(earliest.checked_add(offset))?;
                    set(&field, &value, at.max(1))
                }
            },
        )?,
        _ => read_blob(input, |blob| {
            let mut entries = listpack::entries(blob)?;
            while let Some(field) = entries.next() {
                let field = field?;
                let value = entries.next().ok_or(MISSING_VALUE)??;
                let at = parse_int(&entries.next().ok_or(INVALID_TIME)??);
                let at = check_redis_time(at.and_then(|at| u64::try_from(at).ok()))?;
                set(&field, &value, at)?;
            }
            Ok(())
        })?,
    }
    hash.release_spare_capacity();
    Ok(hash)
}

fn check_redis_time(at: Option<u64>) -> Result<u64, Error> {
    at.filter(|&at| at <= REDIS_LOADED_TIME_MAX)
        .ok_or(INVALID_TIME)
}

/// Encodes a hash that has expiring fields, one field at a time. The Redis 7.2 dialect omits the
/// expiry times.
#[derive(Debug, Clone, Copy)]
pub struct ExpiringForm {
    dialect: Dialect,
    earliest: u64,
}

impl ExpiringForm {
    /// Creates an encoder. `earliest` must not be later than the expiry time of any field.
    pub fn new(dialect: Dialect, earliest: u64) -> ExpiringForm {
        let earliest = earliest.min(REDIS_TIME_MAX);
        ExpiringForm { dialect, earliest }
    }

    /// Returns the RDB type byte of the hash in this dialect.
    pub fn kind(self) -> u8 {
        match self.dialect {
            Dialect::Redis72 => kind::HASH,
            Dialect::Redis74 | Dialect::Redis88 => kind::HASH_EXPIRING,
            Dialect::Valkey9 => kind::VALKEY_HASH_EXPIRING,
        }
    }

    /// Appends the header of a hash with `len` fields.
    pub fn put_head(self, out: &mut Vec<u8>, len: u64) {
        if self.kind() == kind::HASH_EXPIRING {
            out.extend_from_slice(&self.earliest.to_le_bytes());
        }
        put_len(out, len);
    }

    /// Appends a field with its value and its expiry time `at` (0 for none). The time is clamped to
    /// the latest that the target server accepts.
    pub fn put_field(self, out: &mut Vec<u8>, field: &[u8], value: &[u8], at: u64) {
        if self.kind() == kind::HASH_EXPIRING {
            let offset = at.min(REDIS_TIME_MAX).saturating_sub(self.earliest) + 1;
            put_len(out, if at == 0 { 0 } else { offset });
        }

        put_string(out, field);
        put_string(out, value);

        if self.dialect == Dialect::Valkey9 {
            let at = match at {
                0 => VALKEY_NO_TIME,
                at => i64::try_from(at).unwrap_or(i64::MAX),
            };
            out.extend_from_slice(&at.to_le_bytes());
        }
    }
}
