//! A borrowed view of a value that is stored as bytes or as an integer, and a parser for integers
//! in canonical decimal form.
//!
//! Invariant: `parse_int(t) == Some(i)` exactly when `t` is `i` written in decimal.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

/// Maximum length in bytes of an `i64` in decimal, including the sign.
const INT_LEN_MAX: usize = 20;

/// Borrowed bytes, or the decimal text of a value that is stored as an integer. It dereferences to
/// a byte slice.
#[derive(Clone, Copy)]
pub enum View<'a> {
    /// Bytes as stored.
    Bytes(&'a [u8]),
    /// The decimal text of an integer, stored inline.
    Int(IntText),
}

/// The decimal text of an `i64`, without allocation.
#[derive(Clone, Copy)]
pub struct IntText {
    text: [u8; INT_LEN_MAX],
    len: u8,
}

impl IntText {
    /// Formats `value` in decimal.
    fn new(value: i64) -> Self {
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(value).as_bytes();
        let mut text = [0; INT_LEN_MAX];
        text[..digits.len()].copy_from_slice(digits);
        Self {
            text,
            len: digits.len() as u8,
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.text[..usize::from(self.len)]
    }
}

impl View<'_> {
    /// Returns a view of `value` formatted in decimal.
    pub(crate) fn int(value: i64) -> Self {
        View::Int(IntText::new(value))
    }

    /// Copies the bytes into a new allocation.
    pub fn to_boxed(self) -> Box<[u8]> {
        Box::from(&*self)
    }
}

impl Deref for View<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            View::Bytes(bytes) => bytes,
            View::Int(text) => text.as_bytes(),
        }
    }
}

impl AsRef<[u8]> for View<'_> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl PartialEq for View<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for View<'_> {}

impl std::hash::Hash for View<'_> {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl PartialOrd for View<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for View<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(&**other)
    }
}

impl fmt::Debug for View<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

/// Parses canonical decimal text, which has no plus sign, leading zero or spaces, and is not "-0".
#[inline]
pub(crate) fn parse_int(text: &[u8]) -> Option<i64> {
    pontoon_resp::number::parse_i64(text)
}

#[cfg(test)]
mod tests {
    use super::{View, parse_int};

    #[test]
    fn only_canonical_text_is_an_integer() {
        for value in [
            0,
            1,
            -1,
            10,
            9007199254740993,
            i64::MAX,
            i64::MIN,
            i64::MIN + 1,
        ] {
            assert_eq!(parse_int(&View::int(value)), Some(value));
            assert_eq!(&*View::int(value), value.to_string().as_bytes());
        }

        for text in [
            "",
            "-",
            "+1",
            "01",
            "-0",
            "-01",
            "1 ",
            " 1",
            "1.0",
            "1e3",
            "9223372036854775808",
            "-9223372036854775809",
            "99999999999999999999",
            "abc",
            "1a",
        ] {
            assert_eq!(parse_int(text.as_bytes()), None, "{text}");
        }
    }
}
