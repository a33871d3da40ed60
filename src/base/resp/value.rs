//! A reply parser for RESP2 and RESP3, used by tests, tools and the benchmark.
//!
//! Invariants: only complete replies are consumed. No memory is allocated from a declared length,
//! and nesting depth is bounded.

use pontoon_common::limits::BULK_LEN_MAX;

use crate::limits::REPLY_DEPTH_MAX;
use crate::number::{parse_f64, parse_i64};

/// A parsed reply. Each variant is documented with its RESP type byte.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A simple string, or status reply (`+`).
    Simple(String),
    /// An error (`-` or `!`): the message, including its error code. Invalid UTF-8 is replaced.
    Error(String),
    /// An integer (`:`).
    Int(i64),
    /// A bulk string (`$`).
    Bulk(Vec<u8>),
    /// A null (`$-1` in RESP2, `_` in RESP3).
    Null,
    /// A RESP2 null array (`*-1`).
    NullArray,
    /// An array (`*`).
    Array(Vec<Value>),
    /// A RESP3 map (`%`).
    Map(Vec<(Value, Value)>),
    /// A RESP3 set (`~`).
    Set(Vec<Value>),
    /// A RESP3 out-of-band push message (`>`).
    Push(Vec<Value>),
    /// A RESP3 double (`,`).
    Double(f64),
    /// A RESP3 boolean (`#`).
    Bool(bool),
    /// A RESP3 big number (`(`), as its decimal digits.
    BigNumber(String),
    /// A RESP3 verbatim string (`=`): its format, such as `txt`, and its text.
    Verbatim([u8; 3], Vec<u8>),
    /// A RESP3 attribute (`|`): its key-value pairs, and the reply that they annotate.
    Attribute(Vec<(Value, Value)>, Box<Value>),
}

impl Value {
    /// The bytes of a bulk string, verbatim or status reply.
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            Self::Bulk(bytes) | Self::Verbatim(_, bytes) => Some(bytes),
            Self::Simple(text) => Some(text.as_bytes()),
            _ => None,
        }
    }

    /// The value of an integer reply.
    pub fn as_int(&self) -> Option<i64> {
        match self {
            Self::Int(value) => Some(*value),
            _ => None,
        }
    }

    /// The elements of an array, set or push.
    pub fn as_slice(&self) -> Option<&[Value]> {
        match self {
            Self::Array(values) | Self::Set(values) | Self::Push(values) => Some(values),
            _ => None,
        }
    }

    /// The text of an error reply.
    pub fn as_error(&self) -> Option<&str> {
        match self {
            Self::Error(text) => Some(text),
            _ => None,
        }
    }
}

/// An error in parsing a reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("a reply starts with 0x{0:02x}, which is not a RESP type")]
    UnknownType(u8),
    #[error("a reply line does not end in CR LF")]
    LineEnd,
    #[error("malformed reply line: {0:?}")]
    Malformed(String),
    #[error("a reply nests deeper than {REPLY_DEPTH_MAX} levels")]
    TooDeep,
}

/// Parses the reply at the start of `buffer`, and returns it with its length in bytes. Returns
/// `None` if the reply is incomplete.
///
/// # Errors
/// Fails if the bytes are not the start of a valid reply.
pub fn parse_value(buffer: &[u8]) -> Result<Option<(Value, usize)>, ValueError> {
    let mut reader = Reader { buffer, at: 0 };
    Ok(reader.value(0)?.map(|value| (value, reader.at)))
}

struct Reader<'a> {
    buffer: &'a [u8],
    at: usize,
}

/// Unwraps a parsed item, or returns early on an error or an incomplete reply.
macro_rules! try_parse {
    ($parsed:expr) => {
        match $parsed? {
            Some(value) => value,
            None => return Ok(None),
        }
    };
}

impl<'a> Reader<'a> {
    fn value(&mut self, depth: usize) -> Result<Option<Value>, ValueError> {
        if depth > REPLY_DEPTH_MAX {
            return Err(ValueError::TooDeep);
        }
        let Some(&kind) = self.buffer.get(self.at) else {
            return Ok(None);
        };
        if !b"+-:$*_#,(!=%~>|".contains(&kind) {
            return Err(ValueError::UnknownType(kind));
        }

        self.at += 1;
        let line = try_parse!(self.line());
        let malformed = || ValueError::Malformed(String::from_utf8_lossy(line).into_owned());
        let text = || String::from_utf8_lossy(line).into_owned();

        Ok(Some(match kind {
            b'+' => Value::Simple(text()),
            b'-' => Value::Error(text()),
            b':' => Value::Int(parse_i64(line).ok_or_else(malformed)?),
            b'_' => Value::Null,
            b'#' => Value::Bool(match line {
                b"t" => true,
                b"f" => false,
                _ => return Err(malformed()),
            }),
            b',' if line == b"nan" => Value::Double(f64::NAN),
            b',' => Value::Double(parse_f64(line).ok_or_else(malformed)?),
            b'(' => Value::BigNumber(text()),
            b'$' if line == b"-1" => Value::Null,
            b'*' if line == b"-1" => Value::NullArray,
            _ => {
                let count = parse_i64(line)
                    .and_then(|n| usize::try_from(n).ok())
                    .ok_or_else(malformed)?;
                match kind {
                    b'$' => Value::Bulk(try_parse!(self.bulk(count)).to_vec()),
                    b'!' => Value::Error(
                        String::from_utf8_lossy(try_parse!(self.bulk(count))).into_owned(),
                    ),
                    b'=' => match try_parse!(self.bulk(count)) {
                        [a, b, c, b':', text @ ..] => Value::Verbatim([*a, *b, *c], text.to_vec()),
                        _ => return Err(malformed()),
                    },
                    b'*' => Value::Array(try_parse!(self.values(count, depth))),
                    b'~' => Value::Set(try_parse!(self.values(count, depth))),
                    b'>' => Value::Push(try_parse!(self.values(count, depth))),
                    b'%' => Value::Map(try_parse!(self.pairs(count, depth))),
                    _ => {
                        let pairs = try_parse!(self.pairs(count, depth));
                        Value::Attribute(pairs, Box::new(try_parse!(self.value(depth + 1))))
                    }
                }
            }
        }))
    }

    fn line(&mut self) -> Result<Option<&'a [u8]>, ValueError> {
        let rest = &self.buffer[self.at..];
        let Some(end) = rest.iter().position(|&byte| byte == b'\r') else {
            return Ok(None);
        };
        match rest.get(end + 1) {
            None => Ok(None),
            Some(b'\n') => {
                self.at += end + 2;
                Ok(Some(&rest[..end]))
            }
            Some(_) => Err(ValueError::LineEnd),
        }
    }

    fn bulk(&mut self, len: usize) -> Result<Option<&'a [u8]>, ValueError> {
        // A bulk string in a reply can somewhat exceed `BULK_LEN_MAX`, the limit for requests.
        // Treat it as malformed only above twice that limit.
        if len > 2 * BULK_LEN_MAX {
            return Err(ValueError::Malformed(len.to_string()));
        }

        let rest = &self.buffer[self.at..];
        if rest.len() < len + 2 {
            return Ok(None);
        }
        if &rest[len..len + 2] != b"\r\n" {
            return Err(ValueError::LineEnd);
        }
        self.at += len + 2;
        Ok(Some(&rest[..len]))
    }

    fn values(&mut self, count: usize, depth: usize) -> Result<Option<Vec<Value>>, ValueError> {
        let mut values = Vec::new();
        for _ in 0..count {
            values.push(try_parse!(self.value(depth + 1)));
        }
        Ok(Some(values))
    }

    fn pairs(
        &mut self,
        count: usize,
        depth: usize,
    ) -> Result<Option<Vec<(Value, Value)>>, ValueError> {
        let mut pairs = Vec::new();
        for _ in 0..count {
            let key = try_parse!(self.value(depth + 1));
            pairs.push((key, try_parse!(self.value(depth + 1))));
        }
        Ok(Some(pairs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Proto, ReplyBuffer};

    fn bulk(text: &str) -> Value {
        Value::Bulk(text.as_bytes().to_vec())
    }

    /// One reply of every type, written by `ReplyBuffer`.
    fn every_reply_type(proto: Proto) -> ReplyBuffer {
        let mut out = ReplyBuffer::new(proto);
        out.array(14);
        out.ok();
        out.error("ERR no");
        out.int(-7);
        out.bulk(b"a\r\nb");
        out.null();
        out.null_array();

        out.map(1);
        out.bulk(b"k");
        out.bool(true);
        out.set(1);
        out.bool(false);
        out.push(0);

        out.double(-1.25);
        out.double(f64::INFINITY);
        out.big_number("12345678901234567890");
        out.verbatim(*b"txt", b"hi");

        if out.attribute(1) {
            out.bulk(b"ttl");
            out.int(3);
        }
        out.simple("last");
        out
    }

    #[test]
    fn resp3_types() {
        let out = every_reply_type(Proto::Resp3);
        let expected = Value::Array(vec![
            Value::Simple("OK".into()),
            Value::Error("ERR no".into()),
            Value::Int(-7),
            bulk("a\r\nb"),
            Value::Null,
            Value::Null,
            Value::Map(vec![(bulk("k"), Value::Bool(true))]),
            Value::Set(vec![Value::Bool(false)]),
            Value::Push(vec![]),
            Value::Double(-1.25),
            Value::Double(f64::INFINITY),
            Value::BigNumber("12345678901234567890".into()),
            Value::Verbatim(*b"txt", b"hi".to_vec()),
            Value::Attribute(
                vec![(bulk("ttl"), Value::Int(3))],
                Box::new(Value::Simple("last".into())),
            ),
        ]);

        assert_eq!(parse_value(out.as_slice()), Ok(Some((expected, out.len()))));
    }

    #[test]
    fn resp2_types() {
        let out = every_reply_type(Proto::Resp2);
        let (value, len) = parse_value(out.as_slice()).unwrap().unwrap();
        assert_eq!(len, out.len());
        let values = value.as_slice().unwrap();
        assert_eq!(values[4..6], [Value::Null, Value::NullArray]);
        assert_eq!(values[6], Value::Array(vec![bulk("k"), Value::Int(1)]));
        assert_eq!(values[9], bulk("-1.25"));
    }

    #[test]
    fn every_prefix_is_incomplete() {
        for proto in [Proto::Resp2, Proto::Resp3] {
            let out = every_reply_type(proto);
            for len in 0..out.len() {
                assert_eq!(parse_value(&out.as_slice()[..len]), Ok(None), "{len} bytes");
            }
        }
    }

    #[test]
    fn malformed_replies_are_rejected() {
        assert_eq!(parse_value(b"hello"), Err(ValueError::UnknownType(b'h')));
        assert_eq!(parse_value(b"+OK\rx"), Err(ValueError::LineEnd));
        assert_eq!(parse_value(b"$1\r\nabc"), Err(ValueError::LineEnd));

        assert!(matches!(
            parse_value(b":x\r\n"),
            Err(ValueError::Malformed(_))
        ));
        assert!(matches!(
            parse_value(b"*-2\r\n"),
            Err(ValueError::Malformed(_))
        ));
        assert!(matches!(
            parse_value(b"#x\r\n"),
            Err(ValueError::Malformed(_))
        ));
        assert!(matches!(
            parse_value(b"$9999999999\r\n"),
            Err(ValueError::Malformed(_))
        ));

        assert_eq!(
            parse_value(&b"*1\r\n".repeat(REPLY_DEPTH_MAX + 2)),
            Err(ValueError::TooDeep)
        );
        assert_eq!(parse_value(b"*9223372036854775807\r\n"), Ok(None));
    }
}
