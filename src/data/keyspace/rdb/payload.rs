//! The payload of DUMP and RESTORE: a value, the RDB version and a checksum.

use super::dialect::Family;
use super::input::Input;
use super::{Dialect, Error, KEY_METADATA, VERSION, Value, ValueRef, crc64, decode, encode, kind};
use crate::types::Limits;

/// The length of a payload's footer: two bytes of RDB version and eight of checksum, both
/// little-endian.
const FOOTER_LEN: usize = 10;

/// The result of decoding a value.
#[derive(Debug)]
pub struct Decoded {
    pub value: Value,
    /// Describes any data that was stored with the value and dropped.
    pub dropped: Option<&'static str>,
}

/// Encodes a value as a DUMP payload. It uses RDB version 11, unless the value needs a newer one.
pub fn encode(value: ValueRef<'_>, limits: &Limits) -> Vec<u8> {
    encode_as(value.dialect(), value, limits)
}

/// Encodes a value as a DUMP payload in `dialect`, omitting what that dialect cannot represent (see
/// [`ValueRef::loss_in`]).
pub fn encode_as(dialect: Dialect, value: ValueRef<'_>, limits: &Limits) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.push(encode::kind_as(dialect, value));
    encode::body_as(dialect, value, limits, &mut out);
    add_footer_as(dialect.version(), out)
}

/// Completes a payload by appending its footer: RDB version 11 and the checksum.
pub fn add_footer(out: Vec<u8>) -> Vec<u8> {
    add_footer_as(VERSION, out)
}

/// Completes a payload by appending its footer: the given RDB version and the checksum.
pub fn add_footer_as(version: u16, mut out: Vec<u8>) -> Vec<u8> {
    out.extend_from_slice(&version.to_le_bytes());
    let sum = crc64::extend(0, &out);
    out.extend_from_slice(&sum.to_le_bytes());
    out
}

/// Whether RESTORE accepts payloads of this version.
pub fn is_known(version: u16) -> bool {
    version <= Dialect::Redis88.version() || version == Dialect::Valkey9.version()
}

/// Returns a payload without its footer, or `None` if the version is unknown or the checksum wrong.
pub fn strip_known_footer(payload: &[u8]) -> Option<&[u8]> {
    let (version, body) = strip_footer(payload)?;
    is_known(version).then_some(body)
}

/// Returns a payload's version, even an unknown one, and its body without the footer. Returns
/// `None` if the checksum is wrong.
pub fn strip_footer(payload: &[u8]) -> Option<(u16, &[u8])> {
    let (body, footer) = payload.split_last_chunk::<FOOTER_LEN>()?;
    let &[low, high, sum @ ..] = footer;
    let summed = &payload[..payload.len() - 8];
    let is_intact = crc64::extend(0, summed) == u64::from_le_bytes(sum);
    is_intact.then_some((u16::from_le_bytes([low, high]), body))
}

/// Decodes the body of a payload that Pontoon wrote. Other servers' payloads need [`read`].
pub fn decode(body: &[u8], limits: &Limits) -> Result<Value, Error> {
    let mut input = Input::new(body);
    let kind = input.byte()?;
    decode::value(&mut input, kind, limits)
}

/// Decodes a complete payload from any server.
pub fn read(payload: &[u8], limits: &Limits) -> Result<Decoded, Error> {
    let (version, body) = strip_footer(payload).ok_or(Error::Checksum)?;
    read_from(Input::for_large_values(body), version, limits)
}

/// Decodes the result of [`strip_footer`]. Bytes after the value are ignored, as in Redis.
pub fn read_body(version: u16, body: &[u8], limits: &Limits) -> Result<Decoded, Error> {
    read_from(Input::new(body), version, limits)
}

fn read_from(mut input: Input<&[u8]>, version: u16, limits: &Limits) -> Result<Decoded, Error> {
    let family = Family::of_version(version);
    let mut kind = input.byte()?;
    let mut metadata = None;
    if family == Family::Redis && kind == kind::KEY_METADATA {
        metadata = decode::skip_key_metadata(&mut input)?.then_some(KEY_METADATA);
        kind = input.byte()?;
    }
    let mut decoded = decode::read(&mut input, family, kind, limits)??;
    decoded.dropped = metadata.or(decoded.dropped);
    Ok(decoded)
}
