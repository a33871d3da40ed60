//! Encodes CBOR (RFC 8949) as a stored document. Redis 8.8 saves its documents in this form.
//!
//! Redis writes definite lengths and text keys, and does not compress the CBOR. It packs an array
//! of numbers of one type into a tagged byte string (RFC 8746). Anything else is refused.
//!
//! Invariants: a declared length allocates nothing, and the limits on depth and size are those of
//! JSON text. A float keeps its exact value, as with the FPHA option of JSON.SET.

use half::{bf16, f16};
use pontoon_module::Error;

use crate::budget::UNCHECKED;
use crate::format::{Kind, put_cell, put_float, put_int, tag};
use crate::heap::{Heap, check_depth, compact};
use crate::parse::remove_duplicates;

/// The major types, in the top three bits of an item's first byte.
mod major {
    pub(super) const UNSIGNED: u8 = 0;
    pub(super) const NEGATIVE: u8 = 1;
    pub(super) const BYTES: u8 = 2;
    pub(super) const TEXT: u8 = 3;
    pub(super) const ARRAY: u8 = 4;
    pub(super) const MAP: u8 = 5;
    pub(super) const TAG: u8 = 6;
}

/// The first bytes of the simple values and of floats.
mod simple {
    pub(super) const FALSE: u8 = 0xf4;
    pub(super) const TRUE: u8 = 0xf5;
    pub(super) const NULL: u8 = 0xf6;
    pub(super) const F16: u8 = 0xf9;
    pub(super) const F32: u8 = 0xfa;
    pub(super) const F64: u8 = 0xfb;
}

/// Returns the stored value for a document in CBOR.
pub fn encode_cbor(cbor: &[u8]) -> Result<Vec<u8>, Error> {
    let mut decoder = Decoder {
        rest: cbor,
        heap: Heap::for_new_document(cbor.len(), UNCHECKED)?,
        names: Vec::new(),
        has_garbage: false,
    };
    decoder.value(0)?;
    if !decoder.rest.is_empty() {
        return Err(invalid("bytes follow the document"));
    }

    let document = decoder.heap.into_document();
    if decoder.has_garbage {
        return compact(&document, UNCHECKED);
    }
    Ok(document)
}

fn invalid(reason: &str) -> Error {
    Error::text(format!("ERR invalid CBOR: {reason}"))
}

/// The type of a number.
#[derive(Clone, Copy)]
enum Number {
    Unsigned,
    Signed,
    F16,
    Bf16,
    F32,
    F64,
}

impl Number {
    /// Returns the type and the width in bytes of the little-endian elements of a typed array.
    fn of_tag(array_tag: u64) -> Option<(Number, usize)> {
        Some(match array_tag {
            64 => (Number::Unsigned, 1),
            69 => (Number::Unsigned, 2),
            70 => (Number::Unsigned, 4),
            71 => (Number::Unsigned, 8),
            72 => (Number::Signed, 1),
            77 => (Number::Signed, 2),
            78 => (Number::Signed, 4),
            79 => (Number::Signed, 8),
            84 => (Number::F16, 2),
            85 => (Number::F32, 4),
            86 => (Number::F64, 8),
            // The RFC has no tag for this type, so Redis has its own.
            0x1_0000 => (Number::Bf16, 2),
            _ => return None,
        })
    }

    /// Encodes the number whose representation is in the low bits of `bits`. A signed integer must
    /// be extended to 64 bits.
    fn put(self, out: &mut Vec<u8>, bits: u64) {
        let float = match self {
            Number::Unsigned if bits.cast_signed() < 0 => {
                return put_cell(out, tag::UNSIGNED, &bits.to_le_bytes());
            }
            Number::Unsigned | Number::Signed => return put_int(out, bits.cast_signed()),
            Number::F16 => f16::from_bits(bits as u16).to_f64(),
            Number::Bf16 => bf16::from_bits(bits as u16).to_f64(),
            Number::F32 => f32::from_bits(bits as u32).into(),
            Number::F64 => f64::from_bits(bits),
        };

        // JSON has no infinity or NaN. Redis shows them as null.
        if float.is_finite() {
            put_float(out, float);
        } else {
            out.push(tag::NULL);
        }
    }
}

struct Decoder<'a> {
    /// The input that has not been read yet.
    rest: &'a [u8],
    heap: Heap<'a>,
    /// A reused buffer for [`remove_duplicates`].
    names: Vec<(u32, u32)>,
    /// Whether a repeated name has displaced a value.
    has_garbage: bool,
}

impl<'a> Decoder<'a> {
    fn take(&mut self, len: u64) -> Result<&'a [u8], Error> {
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let parts = self.rest.split_at_checked(len);
        let (taken, rest) = parts.ok_or_else(|| invalid("the document is truncated"))?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads an item's first byte and its argument: a value, a length, a tag or a float's bits.
    fn head(&mut self) -> Result<(u8, u64), Error> {
        let first = self.take(1)?[0];
        let argument = match first & 0x1f {
            small @ 0..24 => small.into(),
            width @ 24..28 => {
                let bytes = self.take(1 << (width - 24))?;
                bytes.iter().fold(0, |n, &byte| n << 8 | u64::from(byte))
            }
            _ => return Err(invalid("a length is indefinite or reserved")),
        };
        Ok((first, argument))
    }

    fn value(&mut self, depth: usize) -> Result<(), Error> {
        let (first, argument) = self.head()?;
        let stack = &mut self.heap.stack;

        match (first >> 5, first) {
            (major::UNSIGNED, _) => Number::Unsigned.put(stack, argument),
            (major::NEGATIVE, _) => {
                let value = i64::try_from(argument);
                let value = value.map_err(|_| invalid("an integer is out of range"))?;
                put_int(stack, -1 - value);
            }
            (major::TEXT, _) => self.text(argument)?,
            (major::ARRAY, _) => self.array(argument, depth)?,
            (major::MAP, _) => self.object(argument, depth)?,
            (major::TAG, _) => self.typed_array(argument, depth)?,
            (_, simple::FALSE) => stack.push(tag::FALSE),
            (_, simple::TRUE) => stack.push(tag::TRUE),
            (_, simple::NULL) => stack.push(tag::NULL),
            (_, simple::F16) => Number::F16.put(stack, argument),
            (_, simple::F32) => Number::F32.put(stack, argument),
            (_, simple::F64) => Number::F64.put(stack, argument),
            _ => return Err(invalid("a value has a type that JSON lacks")),
        }
        self.heap.reserve(0)
    }

    fn text(&mut self, len: u64) -> Result<(), Error> {
        let bytes = self.take(len)?;
        str::from_utf8(bytes).map_err(|_| invalid("a string is not UTF-8"))?;
        self.heap.push_string(bytes)
    }

    fn array(&mut self, count: u64, depth: usize) -> Result<(), Error> {
        check_depth(depth)?;
        let start = self.heap.stack.len();

        for _ in 0..count {
            self.value(depth + 1)?;
        }

        self.heap.close_container(Kind::Array, start);
        Ok(())
    }

    fn object(&mut self, count: u64, depth: usize) -> Result<(), Error> {
        check_depth(depth)?;
        let start = self.heap.stack.len();

        for _ in 0..count {
            let (first, len) = self.head()?;
            if first >> 5 != major::TEXT {
                return Err(invalid("a member's name is not a string"));
            }
            self.text(len)?;
            self.value(depth + 1)?;
        }

        self.has_garbage |= remove_duplicates(&mut self.heap, start, &mut self.names, UNCHECKED)?;
        self.heap.close_container(Kind::Object, start);
        Ok(())
    }

    fn typed_array(&mut self, array_tag: u64, depth: usize) -> Result<(), Error> {
        check_depth(depth)?;
        let unknown = || invalid(&format!("unknown tag {array_tag}"));
        let (number, width) = Number::of_tag(array_tag).ok_or_else(unknown)?;
        let (first, len) = self.head()?;
        if first >> 5 != major::BYTES || !len.is_multiple_of(width as u64) {
            return Err(invalid("a typed array is malformed"));
        }

        let start = self.heap.stack.len();
        for element in self.take(len)?.chunks_exact(width) {
            let is_negative = matches!(number, Number::Signed) && element[width - 1] >= 0x80;
            let mut bytes = [if is_negative { 0xff } else { 0 }; 8];
            bytes[..width].copy_from_slice(element);

            number.put(&mut self.heap.stack, u64::from_le_bytes(bytes));
            self.heap.reserve(0)?;
        }

        self.heap.close_container(Kind::Array, start);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::limits::{DEPTH_MAX, ENCODED_LEN_MAX};
    use crate::{Node, encode};

    const DOCUMENTS: [(&[u8], &str); 12] = [
        (b"\x83\xf6\xf5\xf4", "[null,true,false]"),
        (b"\x83\x17\x18\x18\x39\x01\x00", "[23,24,-257]"),
        (
            b"\x1b\xff\xff\xff\xff\xff\xff\xff\xff",
            "18446744073709551615",
        ),
        (
            b"\x3b\x7f\xff\xff\xff\xff\xff\xff\xff",
            "-9223372036854775808",
        ),
        (
            b"\x83\xf9\x3c\x00\xf9\x80\x00\xf9\x7c\x00",
            "[1.0,-0.0,null]",
        ),
        (
            b"\x82\xfa\x3f\xc0\0\0\xfb\x3f\xb9\x99\x99\x99\x99\x99\x9a",
            "[1.5,0.1]",
        ),
        (b"\xa2\x61b\x80\x62\xc3\xa9\xa0", r#"{"b":[],"é":{}}"#),
        (b"\xa3\x61a\x01\x61b\x02\x61a\x03", r#"{"a":3,"b":2}"#),
        (
            b"\x82\xd8\x40\x42\x01\xff\xd8\x48\x42\x01\xff",
            "[[1,255],[1,-1]]",
        ),
        (
            b"\x82\xd8\x45\x42\x00\x80\xd8\x4d\x42\x00\x80",
            "[[32768],[-32768]]",
        ),
        (
            b"\x82\xd8\x54\x42\x00\x3e\xda\0\x01\0\0\x42\xc0\x3f",
            "[[1.5],[1.5]]",
        ),
        (b"\xd8\x55\x40", "[]"),
    ];

    fn error(cbor: &[u8]) -> String {
        encode_cbor(cbor).unwrap_err().0.to_string()
    }

    fn text_of(stored: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        Node::root(stored).write_text(&mut text);
        text
    }

    #[test]
    fn a_document_is_stored_like_its_text() {
        for (cbor, text) in DOCUMENTS {
            let expected = encode(text.as_bytes()).unwrap();
            assert_eq!(encode_cbor(cbor).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn what_redis_does_not_write_is_refused() {
        for (cbor, reason) in [
            (&b"\x01\x01"[..], "bytes follow"),
            (b"\x9f\xff", "indefinite"),
            (b"\x41a", "JSON lacks"),
            (b"\xf7", "JSON lacks"),
            (b"\x61\xff", "UTF-8"),
            (b"\xa1\x01\x01", "name"),
            (b"\xc2\x41\x01", "unknown tag 2"),
            (b"\xd8\x45\x41\x01", "typed array"),
            (b"\xd8\x40\x81\x01", "typed array"),
            (b"\x3b\x80\0\0\0\0\0\0\0", "out of range"),
            (b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff", "truncated"),
            (b"\x7b\xff\xff\xff\xff\xff\xff\xff\xff", "truncated"),
        ] {
            assert!(error(cbor).contains(reason), "{}", error(cbor));
        }
    }

    #[test]
    fn depth_and_size_are_limited() {
        let nested = |depth, innermost: &[u8]| [&vec![0x81; depth][..], innermost].concat();
        assert!(encode_cbor(&nested(DEPTH_MAX, b"\x01")).is_ok());
        for innermost in [&b"\x80"[..], b"\xa0", b"\xd8\x40\x40"] {
            assert!(error(&nested(DEPTH_MAX, innermost)).contains("128"));
        }
        assert!(error(&nested(1_000_000, b"\x01")).contains("128"));

        // Each element takes two bytes here, and five when it is stored.
        let len = ENCODED_LEN_MAX / 2;
        let mut large = [&b"\xd8\x54\x5a"[..], &(len as u32).to_be_bytes()].concat();
        large.resize(large.len() + len, 0x3d);
        assert_eq!(error(&large), crate::heap::too_large().0.to_string());
    }

    #[test]
    fn damaged_input_is_refused_or_gives_a_valid_document() {
        let mut rng = StdRng::seed_from_u64(1);
        for (cbor, _) in DOCUMENTS {
            assert!((0..cbor.len()).all(|len| encode_cbor(&cbor[..len]).is_err()));

            for _ in 0..2000 {
                let mut damaged = cbor.to_vec();
                damaged[rng.random_range(0..cbor.len())] = rng.random();
                if let Ok(stored) = encode_cbor(&damaged) {
                    let text = text_of(&stored);
                    assert_eq!(text_of(&encode(&text).unwrap()), text);
                }
            }
        }
    }
}
