//! The number formats in which clients send vectors. An index holds all of them as `f32`.

use half::{bf16, f16};

/// The format of one element of a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementType {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    Uint8,
}

impl ElementType {
    /// The size of one element in bytes.
    pub fn size(self) -> usize {
        match self {
            Self::Float64 => 8,
            Self::Float32 => 4,
            Self::Float16 | Self::BFloat16 => 2,
            Self::Int8 | Self::Uint8 => 1,
        }
    }

    /// Decodes little-endian elements, ignoring an incomplete one at the end.
    pub fn decode(self, blob: &[u8]) -> Vec<f32> {
        match self {
            Self::Float32 => decode_each(blob, f32::from_le_bytes),
            Self::Float64 => decode_each(blob, |bytes| f64::from_le_bytes(bytes) as f32),
            Self::Float16 => decode_each(blob, |bytes| f16::from_le_bytes(bytes).to_f32()),
            Self::BFloat16 => decode_each(blob, |bytes| bf16::from_le_bytes(bytes).to_f32()),
            Self::Int8 => decode_each(blob, |bytes| i8::from_le_bytes(bytes).into()),
            Self::Uint8 => decode_each(blob, |[byte]| byte.into()),
        }
    }
}

fn decode_each<const SIZE: usize>(blob: &[u8], decode: impl Fn([u8; SIZE]) -> f32) -> Vec<f32> {
    blob.as_chunks().0.iter().copied().map(decode).collect()
}
