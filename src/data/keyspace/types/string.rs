//! The value of a string key.
//!
//! Invariants: a [`Str`] takes 24 bytes plus at most one allocation, or two if it is
//! reference-counted or was changed in place. The integer encoding is used only for canonical
//! decimal text. Once a value has been changed in place, OBJECT ENCODING reports it as "raw", as in
//! Redis.

use std::sync::Arc;

use super::size::{alloc_size, vec_bytes, zero_padded};
use super::view::{View, parse_int};

/// Maximum length in bytes of a string that is stored inline, without an allocation.
const INLINE_MAX: usize = 22;
/// The maximum length in bytes of a string that Redis reports as "embstr".
const EMBSTR_MAX: usize = 44;
/// Minimum length in bytes of a value that is reference-counted, so that a write batch for the
/// store can share it instead of copying it.
const SHARED_MIN: usize = 128 * 1024;
/// From this length on, a buffer grows by an eighth instead of doubling.
const GROWTH_SLOW_FROM: usize = 1024 * 1024;

/// A string value. It is stored as an integer, inline, in an allocation of its exact size, or in a
/// growable buffer once it has been changed in place.
#[derive(Clone, Debug)]
pub struct Str(Repr);

/// Whether a long string's digest hashes each 128-byte piece separately, instead of each 16 KiB
/// chunk; see `crate::strings`.
type ByPiece = bool;

#[derive(Clone, Debug)]
enum Repr {
    Int(i64),
    Inline {
        len: u8,
        bytes: [u8; INLINE_MAX],
    },
    Boxed(Box<[u8]>, ByPiece),
    /// A large value that write batches can share. It is copied on write, unless this is the last
    /// reference.
    Shared(Arc<Vec<u8>>, ByPiece),
    // The vector is boxed, because storing it inline would make every `Str` 32 bytes.
    #[allow(clippy::box_collection)]
    Buffer(Box<Vec<u8>>, ByPiece),
}

impl Str {
    /// Creates a value as SET does: the canonical text of an integer is stored as an integer.
    pub fn new(bytes: &[u8]) -> Self {
        match parse_int(bytes) {
            Some(int) => Self(Repr::Int(int)),
            None => Self::plain(bytes),
        }
    }

    /// Like [`Str::new`], but a long value takes over the allocation.
    pub fn from_vec(mut bytes: Vec<u8>) -> Self {
        if bytes.len() <= INLINE_MAX {
            return Self::new(&bytes);
        }

        bytes.shrink_to_fit();
        Self(if bytes.len() < SHARED_MIN {
            Repr::Boxed(bytes.into(), false)
        } else {
            Repr::Shared(Arc::new(bytes), false)
        })
    }

    pub fn from_int(int: i64) -> Self {
        Self(Repr::Int(int))
    }

    /// Creates a value without using the integer encoding, as INCRBYFLOAT does.
    pub(crate) fn plain(bytes: &[u8]) -> Self {
        Self(if bytes.len() <= INLINE_MAX {
            let mut inline = [0; INLINE_MAX];
            inline[..bytes.len()].copy_from_slice(bytes);
            Repr::Inline {
                len: bytes.len() as u8,
                bytes: inline,
            }
        } else if bytes.len() < SHARED_MIN {
            Repr::Boxed(bytes.into(), false)
        } else {
            Repr::Shared(Arc::new(bytes.to_vec()), false)
        })
    }

    /// Returns the value's reference-counted buffer. Returns `None` if the value is shorter than
    /// `SHARED_MIN` bytes or has been changed in place.
    pub fn shared(&self) -> Option<&Arc<Vec<u8>>> {
        match &self.0 {
            Repr::Shared(bytes, _) => Some(bytes),
            _ => None,
        }
    }

    /// A value with the "raw" encoding, as SETRANGE and SETBIT create it.
    pub fn buffer(bytes: Vec<u8>) -> Self {
        Self(Repr::Buffer(Box::new(bytes), false))
    }

    /// Whether the value was changed in place.
    pub(crate) fn is_edited(&self) -> bool {
        matches!(self.0, Repr::Buffer(..))
    }

    /// The value's bytes. An integer is formatted as decimal text.
    pub fn as_bytes(&self) -> View<'_> {
        match &self.0 {
            Repr::Int(int) => View::int(*int),
            Repr::Inline { len, bytes } => View::Bytes(&bytes[..usize::from(*len)]),
            Repr::Boxed(bytes, _) => View::Bytes(bytes),
            Repr::Shared(bytes, _) => View::Bytes(bytes),
            Repr::Buffer(bytes, _) => View::Bytes(bytes),
        }
    }

    /// The value as an integer, if it is canonical decimal text, regardless of its encoding.
    pub fn as_int(&self) -> Option<i64> {
        match &self.0 {
            Repr::Int(int) => Some(*int),
            _ => parse_int(&self.as_bytes()),
        }
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::Int(int) => View::int(*int).len(),
            Repr::Inline { len, .. } => usize::from(*len),
            Repr::Boxed(bytes, _) => bytes.len(),
            Repr::Shared(bytes, _) => bytes.len(),
            Repr::Buffer(bytes, _) => bytes.len(),
        }
    }

    /// Whether it is the empty string.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the name that OBJECT ENCODING reports: "int", "embstr" (at most 44 bytes, never
    /// changed in place) or "raw".
    pub fn encoding(&self) -> &'static str {
        match &self.0 {
            Repr::Int(_) => "int",
            Repr::Inline { .. } => "embstr",
            Repr::Boxed(bytes, _) if bytes.len() <= EMBSTR_MAX => "embstr",
            Repr::Boxed(..) | Repr::Shared(..) | Repr::Buffer(..) => "raw",
        }
    }

    /// Writes `bytes` at `offset`, padding with zeros if the string is shorter. The caller must
    /// enforce the maximum string length.
    pub(crate) fn set_range(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        let buffer = self.buffer_mut();
        if end > buffer.capacity() && end > 2 * buffer.len() {
            *buffer = zero_padded(buffer, alloc_size(end));
            buffer.truncate(end);
        } else if end > buffer.len() {
            reserve(buffer, end - buffer.len());
            buffer.resize(end, 0);
        }
        buffer[offset..end].copy_from_slice(bytes);
    }

    /// Replaces the value without allocating, if it has an unshared, fixed-size allocation of the
    /// same length as `bytes`. Returns whether it did.
    pub(crate) fn overwrite(&mut self, bytes: &[u8]) -> bool {
        match &mut self.0 {
            Repr::Boxed(stored, _) if stored.len() == bytes.len() => {
                stored.copy_from_slice(bytes);
                true
            }
            _ => false,
        }
    }

    /// Whether [`Str::overwrite`] would succeed with these bytes.
    pub(crate) fn can_overwrite(&self, bytes: &[u8]) -> bool {
        matches!(&self.0, Repr::Boxed(stored, _) if stored.len() == bytes.len())
    }

    /// Shortens the value to at most `len` bytes.
    pub(crate) fn truncate(&mut self, len: usize) {
        if len >= self.len() {
            return;
        }

        let buffer = self.buffer_mut();
        buffer.truncate(len);
        if buffer.capacity() / 2 > len {
            buffer.shrink_to_fit();
        }
    }

    /// Converts the value into owned bytes, reusing its allocation if possible.
    fn into_boxed(self) -> Box<[u8]> {
        match self.0 {
            Repr::Boxed(bytes, _) => bytes,
            Repr::Shared(bytes, _) => Arc::unwrap_or_clone(bytes).into_boxed_slice(),
            Repr::Buffer(bytes, _) => bytes.into_boxed_slice(),
            other => Str(other).as_bytes().to_boxed(),
        }
    }

    /// The bytes allocated on the heap, excluding the 24 bytes of the value itself.
    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Repr::Int(_) | Repr::Inline { .. } => 0,
            Repr::Boxed(bytes, _) => alloc_size(bytes.len()),
            Repr::Shared(bytes, _) => alloc_size(bytes.len()),
            Repr::Buffer(bytes, _) => alloc_size(size_of::<Vec<u8>>()) + vec_bytes(bytes),
        }
    }

    pub(crate) fn is_digested_by_piece(&self) -> bool {
        matches!(
            self.0,
            Repr::Boxed(_, true) | Repr::Shared(_, true) | Repr::Buffer(_, true)
        )
    }

    /// Records that this long string's digest is computed over 128-byte pieces instead of chunks.
    /// The flag survives changes in place and cloning.
    pub(crate) fn set_digested_by_piece(&mut self) {
        if let Repr::Boxed(_, mark) | Repr::Shared(_, mark) | Repr::Buffer(_, mark) = &mut self.0 {
            *mark = true;
        }
    }

    fn buffer_mut(&mut self) -> &mut Vec<u8> {
        if !matches!(self.0, Repr::Buffer(..)) {
            let by_piece = self.is_digested_by_piece();
            let bytes = std::mem::replace(self, Self::from_int(0))
                .into_boxed()
                .into_vec();
            self.0 = Repr::Buffer(Box::new(bytes), by_piece);
        }
        match &mut self.0 {
            Repr::Buffer(bytes, _) => bytes,
            _ => unreachable!("it was just made a buffer"),
        }
    }
}

impl PartialEq for Str {
    /// Whether the bytes are equal, whatever the encoding.
    fn eq(&self, other: &Self) -> bool {
        *self.as_bytes() == *other.as_bytes()
    }
}

impl Eq for Str {}

/// Reserves spare capacity so that appends are amortized O(1), without doubling a large buffer.
fn reserve(buffer: &mut Vec<u8>, extra: usize) {
    let need = buffer.len() + extra;
    if need > buffer.capacity() {
        let slack = if need < GROWTH_SLOW_FROM {
            need
        } else {
            need / 8
        };
        // Reserve no spare capacity on the first write: SETBIT and SETRANGE often write only once.
        let slack = if buffer.is_empty() { 0 } else { slack };
        buffer.reserve_exact(alloc_size(need + slack) - buffer.len());
    }
}

#[cfg(test)]
mod tests {
    use super::Str;

    #[test]
    fn is_small() {
        assert_eq!(size_of::<Str>(), 24);
        assert_eq!(size_of::<Option<Str>>(), 24);
    }

    #[test]
    fn encodings_follow_redis() {
        let long = [b'x'; 45];
        for (bytes, encoding) in [
            (&b"12"[..], "int"),
            (b"-9223372036854775808", "int"),
            (b"9223372036854775808", "embstr"),
            (b"012", "embstr"),
            (b"", "embstr"),
            (&long[..22], "embstr"),
            (&long[..23], "embstr"),
            (&long[..44], "embstr"),
            (&long[..45], "raw"),
        ] {
            let str = Str::new(bytes);
            assert_eq!(str.encoding(), encoding);
            assert_eq!(&*str.as_bytes(), bytes);
            assert_eq!(str.len(), bytes.len());
        }

        assert_eq!(Str::plain(b"12").encoding(), "embstr");
        assert_eq!(Str::plain(b"12").as_int(), Some(12));
        let mut str = Str::new(b"12");
        str.set_range(str.len(), b"3");
        assert_eq!((str.encoding(), str.as_int()), ("raw", Some(123)));
    }

    #[test]
    fn ranges_are_filled_with_zeros() {
        let mut str = Str::new(b"abc");
        str.set_range(5, b"xy");
        assert_eq!(&*str.as_bytes(), b"abc\0\0xy");
        str.set_range(1, b"BC");
        assert_eq!(&*str.as_bytes(), b"aBC\0\0xy");
        str.truncate(2);
        assert_eq!(&*str.as_bytes(), b"aB");
        assert_eq!(&*str.into_boxed(), b"aB");
    }

    #[test]
    fn changing_a_shared_value_leaves_its_readers_the_old_bytes() {
        let mut str = Str::new(&[1; super::SHARED_MIN]);
        let reader = str.shared().unwrap().clone();
        str.set_range(0, &[2]);
        assert_eq!((reader[0], str.as_bytes()[0]), (1, 2));
    }

    #[test]
    fn appending_wastes_at_most_half() {
        let mut str = Str::new(b"");
        for _ in 0..100_000 {
            str.set_range(str.len(), b"0123456789abcdef");
        }
        assert_eq!(str.len(), 1_600_000);
        assert!(str.heap_bytes() < 2_200_000, "{}", str.heap_bytes());
    }
}
