//! The encoding of rounds and parts.
//!
//! Invariant: shards of different releases exchange these, so a change needs a new cluster version.

use pontoon_module::Error;

use crate::value::Value;

pub(crate) const MALFORMED: Error =
    Error::new("ERR a shard sent a malformed search message; run one release on all shards");

/// The first byte of a part. All shards answer a round with the same kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartKind {
    /// The counts on which scores depend.
    Statistics,
    /// The candidates for the highest score.
    Scores,
    /// The leading results of FT.SEARCH.
    Hits,
    /// Anything that the command's handler merges in a further round.
    Contribution,
}

impl PartKind {
    /// Starts a part of this kind.
    pub(crate) fn start(self) -> Encoder {
        Encoder(vec![self as u8])
    }

    /// Separates a part's kind from its contents.
    pub(super) fn split(part: &[u8]) -> Result<(PartKind, &[u8]), Error> {
        let kinds = [
            PartKind::Statistics,
            PartKind::Scores,
            PartKind::Hits,
            PartKind::Contribution,
        ];
        let (kind, contents) = part.split_first().ok_or(MALFORMED)?;
        Ok((*kinds.get(usize::from(*kind)).ok_or(MALFORMED)?, contents))
    }
}

const MISSING: u8 = 0;
const NULL: u8 = 1;
const NUMBER: u8 = 2;
const TEXT: u8 = 3;

#[derive(Default)]
pub(crate) struct Encoder(pub(crate) Vec<u8>);

impl Encoder {
    /// Writes seven bits in each byte, the lowest first.
    pub(crate) fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    pub(crate) fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    pub(crate) fn flag(&mut self, flag: bool) {
        self.number(flag.into());
    }

    pub(crate) fn optional(&mut self, number: Option<u64>) {
        self.flag(number.is_some());
        if let Some(number) = number {
            self.number(number);
        }
    }

    pub(crate) fn float(&mut self, number: f64) {
        self.0.extend(number.to_le_bytes());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.extend_from_slice(bytes);
    }

    /// Writes a value that was read from a document.
    pub(crate) fn value(&mut self, value: &Value) {
        match value {
            Value::Missing => self.0.push(MISSING),
            Value::Null => self.0.push(NULL),
            Value::Number(number) => {
                self.0.push(NUMBER);
                self.float(*number);
            }
            Value::Text(text) => {
                self.0.push(TEXT);
                self.bytes(text);
            }
            Value::List(_) => unreachable!("only expressions and reducers yield lists"),
        }
    }
}

/// The bytes that remain to be read.
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn byte(&mut self) -> Result<u8, Error> {
        self.0.split_off_first().copied().ok_or(MALFORMED)
    }

    pub(crate) fn number(&mut self) -> Result<u64, Error> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(MALFORMED)
    }

    pub(crate) fn count(&mut self) -> Result<usize, Error> {
        Ok(self.number()? as usize)
    }

    pub(crate) fn flag(&mut self) -> Result<bool, Error> {
        Ok(self.number()? != 0)
    }

    pub(crate) fn optional(&mut self) -> Result<Option<u64>, Error> {
        self.flag()?.then(|| self.number()).transpose()
    }

    pub(crate) fn float(&mut self) -> Result<f64, Error> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(MALFORMED)?;
        self.0 = rest;
        Ok(f64::from_le_bytes(*bytes))
    }

    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Error> {
        let len = self.count()?;
        self.0.split_off(..len).ok_or(MALFORMED)
    }

    pub(crate) fn text(&mut self) -> Result<String, Error> {
        Ok(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    pub(crate) fn value(&mut self) -> Result<Value, Error> {
        Ok(match self.byte()? {
            MISSING => Value::Missing,
            NULL => Value::Null,
            NUMBER => Value::Number(self.float()?),
            TEXT => Value::text(self.bytes()?),
            _ => return Err(MALFORMED),
        })
    }

    pub(crate) fn skip_value(&mut self) -> Result<(), Error> {
        match self.byte()? {
            NUMBER => self.float().map(drop),
            TEXT => self.bytes().map(drop),
            _ => Ok(()),
        }
    }
}
