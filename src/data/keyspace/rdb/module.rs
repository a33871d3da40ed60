//! JSON documents and Bloom filters, in the formats of Redis's modules (RDB type 7).
//!
//! A module's value is a type ID, a list of tagged fields and an end tag. A document has one field,
//! its JSON text or, from Redis 8.8, CBOR. `pontoon_bloom` defines the fields of a filter.
//!
//! Invariant: the stored bytes of a value are never written or read. The commands trust those
//! bytes, so only the crate that owns a type builds them, from fields that it has validated.

use std::convert::Infallible;
use std::io::Read;

use pontoon_bloom::Part;
use pontoon_json::Node;
use pontoon_module::{VALUE_LEN_MAX, ValueType};

use super::budget::{self, Growth};
use super::input::Input;
use super::output::put_len;
use super::{Error, Value, ValueRef};
use crate::modules::ModuleValue;

/// The name `ReJSON-RL` with version 3.
const JSON_ID: u64 = 0x45e2_5238_df91_2c03;
/// The same name with version 4, which is only read.
const CBOR_JSON_ID: u64 = JSON_ID + 1;
/// The name `MBbloom--` with version 4.
const BLOOM_ID: u64 = 0x3016_e5a2_89be_f804;
/// The bits of a type ID that hold the version.
const VERSION_MASK: u64 = 0x3ff;

/// More fields than the largest valid filter has.
const FIELDS_MAX: usize = 4096;
/// The memory to allow for each byte of a document that is converted to or from text. For example,
/// one stored byte can become `\u0000`.
const CONVERSION_FACTOR: usize = 6;

const INVALID_TAG: Error = Error::Corrupt("invalid module value");
const UNEXPECTED_FIELDS: &str = "unexpected fields";

pub(super) mod tag {
    pub(in crate::rdb) const END: u64 = 0;
    pub(super) const SIGNED: u64 = 1;
    pub(in crate::rdb) const UNSIGNED: u64 = 2;
    pub(super) const FLOAT: u64 = 3;
    pub(super) const DOUBLE: u64 = 4;
    pub(in crate::rdb) const STRING: u64 = 5;
}

/// A part of an encoded value.
pub enum Piece<'a> {
    /// Bytes to write as they are.
    Encoded(&'a [u8]),
    /// Bytes to write as an RDB string. The caller decides whether to compress them.
    String(&'a [u8]),
}

/// Returns the most temporary memory that [`encode`] needs for a value, in bytes.
pub fn scratch_len(value: ValueRef<'_>) -> usize {
    match value.module_value() {
        Some((ValueType::Json, stored)) => CONVERSION_FACTOR * stored.len(),
        _ => 0,
    }
}

/// Passes the encoding of a stored value, without its type byte, to `emit`. Equal contents give
/// equal pieces, however a document was edited.
///
/// # Errors
/// Returns the first error from `emit`.
pub fn encode<E>(
    (value_type, stored): (ValueType, &[u8]),
    mut emit: impl FnMut(Piece<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut text = Vec::new();
    let (id, parts) = match value_type {
        ValueType::Json => {
            Node::root(stored).write_text(&mut text);
            (JSON_ID, vec![Part::Bytes(&text)])
        }
        ValueType::Bloom => (BLOOM_ID, pontoon_bloom::to_parts(stored)),
    };

    let mut encoded = Vec::new();
    put_len(&mut encoded, id);
    for part in parts {
        match part {
            Part::Unsigned(number) => {
                put_len(&mut encoded, tag::UNSIGNED);
                put_len(&mut encoded, number);
            }
            Part::Double(number) => {
                put_len(&mut encoded, tag::DOUBLE);
                encoded.extend(number.to_le_bytes());
            }
            Part::Bytes(bytes) => {
                put_len(&mut encoded, tag::STRING);
                emit(Piece::Encoded(&encoded))?;
                emit(Piece::String(bytes))?;
                encoded.clear();
            }
        }
    }

    put_len(&mut encoded, tag::END);
    emit(Piece::Encoded(&encoded))
}

/// Like [`encode`], for a visitor that cannot fail.
pub(super) fn for_each_piece(value: &ModuleValue, mut visit: impl FnMut(Piece<'_>)) {
    let Some(value) = value.typed() else {
        return;
    };
    let Ok(()) = encode::<Infallible>(value, |piece| {
        visit(piece);
        Ok(())
    });
}

/// Decodes a module's value after its type byte. An inner `Err` says why the value was skipped.
/// After an outer `Err`, the input cannot be read further.
pub(super) fn read<R: Read>(input: &mut Input<R>) -> Result<Result<Value, Error>, Error> {
    let id = input.count()?;
    if ![JSON_ID, CBOR_JSON_ID, BLOOM_ID].contains(&id) {
        skip_fields(input)?;
        return Ok(Err(unknown_type(id)));
    }

    let fields = read_fields(input)?;
    if let Some(fault) = input.take_fault() {
        return Ok(Err(refused(id, &fault.to_string())));
    }

    let parts: Option<Vec<Part<'_>>> = fields.iter().map(Field::to_part).collect();
    let stored = match (id, parts.as_deref()) {
        (JSON_ID, Some([Part::Bytes(text)])) => {
            budget::require(CONVERSION_FACTOR * text.len())?;
            pontoon_json::encode(text)
        }
        (CBOR_JSON_ID, Some([Part::Bytes(cbor)])) => {
            budget::require(CONVERSION_FACTOR * cbor.len())?;
            pontoon_json::encode_cbor(cbor)
        }
        (BLOOM_ID, Some(parts)) => {
            budget::require(fields.iter().map(Field::heap_bytes).sum())?;
            pontoon_bloom::from_parts(parts)
        }
        _ => return Ok(Err(refused(id, UNEXPECTED_FIELDS))),
    };

    Ok(match stored {
        Ok(stored) => Ok(Value::Module(ModuleValue::new(stored))),
        Err(error) => Err(refused(id, error.0.trim_start_matches("ERR "))),
    })
}

fn unknown_type(id: u64) -> Error {
    let has_same_name = |known: &u64| (known ^ id) & !VERSION_MASK == 0;
    if [JSON_ID, BLOOM_ID].iter().any(has_same_name) {
        return refused(id, &format!("unknown format version {}", id & VERSION_MASK));
    }
    Error::Module(name(id))
}

fn refused(id: u64, reason: &str) -> Error {
    let reason = reason.to_string();
    Error::RefusedModuleValue { id, reason }
}

enum Field {
    Unsigned(u64),
    Double(f64),
    String(Vec<u8>),
    /// A kind of field that neither documents nor filters use.
    Other,
}

impl Field {
    fn to_part(&self) -> Option<Part<'_>> {
        match self {
            Field::Unsigned(number) => Some(Part::Unsigned(*number)),
            Field::Double(number) => Some(Part::Double(*number)),
            Field::String(bytes) => Some(Part::Bytes(bytes)),
            Field::Other => None,
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Field::String(bytes) => bytes.len(),
            _ => 0,
        }
    }
}

/// Reads up to the end tag. Fields beyond the limits are skipped, and become the input's fault.
fn read_fields<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, Error> {
    let mut fields = Vec::new();
    let mut len = 0;
    let mut growth = Growth::default();

    loop {
        let field = match input.count()? {
            tag::END => return Ok(fields),
            tag::UNSIGNED => Field::Unsigned(input.count()?),
            tag::DOUBLE => Field::Double(input.double()?),
            tag::STRING => Field::String(input.element()?),
            other => skip_field(input, other).map(|()| Field::Other)?,
        };

        len += field.heap_bytes();
        growth.add(field.heap_bytes())?;
        input.interpret(|| {
            if fields.len() == FIELDS_MAX || len > VALUE_LEN_MAX {
                return Err(Error::TooLarge);
            }
            fields.push(field);
            Ok(())
        });
    }
}

/// Skips the fields of any module, and their end tag.
pub(super) fn skip_fields<R: Read>(input: &mut Input<R>) -> Result<(), Error> {
    loop {
        match input.count()? {
            tag::END => return Ok(()),
            other => skip_field(input, other)?,
        }
    }
}

pub(super) fn skip_field<R: Read>(input: &mut Input<R>, field_tag: u64) -> Result<(), Error> {
    match field_tag {
        tag::SIGNED | tag::UNSIGNED => input.skip_counts(1),
        tag::FLOAT => input.array::<4>().map(drop),
        tag::DOUBLE => input.array::<8>().map(drop),
        tag::STRING => input.skip_string(),
        _ => Err(INVALID_TAG),
    }
}

/// Decodes the name in a module type ID: nine characters of six bits each, from the top bit down.
pub(super) fn name(id: u64) -> String {
    const CHARACTERS: &[u8; 64] =
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let character = |i: u32| CHARACTERS[(id >> (58 - 6 * i) & 63) as usize] as char;
    (0..9).map(character).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::output::put_string;
    use crate::rdb::{Item, Reader, Writer, kind, payload};
    use crate::types::Limits;

    fn body(id: u64, strings: &[&[u8]]) -> Vec<u8> {
        let mut body = vec![kind::MODULE];
        put_len(&mut body, id);
        for string in strings {
            put_len(&mut body, tag::STRING);
            put_string(&mut body, string);
        }
        put_len(&mut body, tag::END);
        body
    }

    #[test]
    fn a_document_is_one_string_of_text() {
        let limits = Limits::default();
        for text in ["7", r#"{"b":[1,1.0,null],"a":"\u0000"}"#] {
            let dump = payload::add_footer(body(JSON_ID, &[text.as_bytes()]));
            let value = payload::read(&dump, &limits).unwrap().value;

            assert_eq!(value.view().type_name(), name(JSON_ID));
            assert_eq!(payload::encode(value.view(), &limits), dump);
        }
    }

    #[test]
    fn a_value_that_cannot_be_loaded_is_named_and_the_file_continues() {
        let stored = pontoon_json::encode(b"[1]").unwrap();
        let deep = "[".repeat(1000) + &"]".repeat(1000);
        let many = vec![&b""[..]; FIELDS_MAX + 1];

        for (refused, type_name, reason) in [
            (body(JSON_ID, &[&stored]), "ReJSON-RL", "invalid JSON"),
            (body(JSON_ID, &[deep.as_bytes()]), "ReJSON-RL", "128"),
            (body(JSON_ID, &[b"1", b"2"]), "ReJSON-RL", UNEXPECTED_FIELDS),
            (body(CBOR_JSON_ID, &[b"[1]"]), "ReJSON-RL", "invalid CBOR"),
            (body(JSON_ID + 2, &[b"1"]), "ReJSON-RL", "version 5"),
            (body(BLOOM_ID, &[b"1"]), "MBbloom--", "malformed"),
            (body(BLOOM_ID, &many), "MBbloom--", "size limit"),
        ] {
            let valid = body(JSON_ID, &[b"1"]);
            let mut writer =
                Writer::with_dialect(Vec::new(), crate::rdb::Dialect::Redis72, &[]).unwrap();
            writer.key_opened(0, b"refused", &refused, 0).unwrap();
            writer.key_opened(0, b"valid", &valid, 0).unwrap();
            let file = writer.finish().unwrap();

            let mut reader = Reader::new(&file[..], Limits::default()).unwrap();
            let Some(Item::Unsupported(key)) = reader.next_item().unwrap() else {
                panic!("the value was not refused: {reason}");
            };
            assert_eq!(key.type_name, type_name);
            assert!(key.why.contains(reason), "{}", key.why);
            assert!(matches!(reader.next_item(), Ok(Some(Item::Key(_)))));
        }
    }
}
