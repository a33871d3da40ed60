//! Converts a filter to and from the fields of the RDB module type `MBbloom--`, version 4.
//!
//! The fields are items, layers, options and expansion, and then for each layer its capacity, error
//! rate, hashes, bits per item, bits, power of two, bitmap and items. The caller frames them.

use pontoon_module::Error;

use self::Part::{Bytes, Double, Unsigned};
use crate::format::Layout;
use crate::interchange::{DumpHeader, DumpLayer, bad_data};
use crate::layer::Layer;

const PARTS_PER_LAYER: usize = 8;

/// A field of a module's value in an RDB file.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Part<'a> {
    Unsigned(u64),
    Double(f64),
    Bytes(&'a [u8]),
}

/// Returns the fields of a stored filter, or no fields if the value is not a readable filter.
pub fn to_parts(value: &[u8]) -> Vec<Part<'_>> {
    let Ok(layout) = Layout::parse(value) else {
        return Vec::new();
    };

    let header = DumpHeader::of(&layout);
    let mut parts = vec![
        Unsigned(header.items),
        Unsigned(header.layers),
        Unsigned(header.options),
        Unsigned(header.expansion),
    ];

    for stored in &layout.layers {
        parts.extend([
            Unsigned(stored.layer.capacity),
            Double(stored.layer.error_rate),
            Unsigned(stored.layer.hashes),
            Double(stored.layer.bits_per_item),
            Unsigned(stored.layer.bits),
            Unsigned(0),
            Bytes(&value[stored.bitmap_start()..stored.end()]),
            Unsigned(stored.layer.items),
        ]);
    }
    parts
}

/// Validates untrusted fields and builds the stored filter, which is about as long as they are.
pub fn from_parts(parts: &[Part<'_>]) -> Result<Vec<u8>, Error> {
    let [
        Unsigned(items),
        Unsigned(layers),
        Unsigned(options),
        Unsigned(expansion),
        ref rest @ ..,
    ] = *parts
    else {
        return Err(bad_data("the header is malformed"));
    };
    let header = DumpHeader {
        items,
        layers,
        options,
        expansion,
    };
    let layout = header.into_layout(rest.chunks(PARTS_PER_LAYER).map(decode_layer))?;

    let mut value = Vec::new();
    value
        .try_reserve_exact(layout.value_len())
        .map_err(|_| Error::new("OOM not enough memory to load the filter"))?;
    value.extend_from_slice(&layout.header());

    let bitmaps = rest.iter().filter_map(|part| match part {
        Bytes(bitmap) => Some(bitmap),
        _ => None,
    });
    for (stored, bitmap) in layout.layers.iter().zip(bitmaps) {
        value.extend_from_slice(&stored.header());
        value.extend_from_slice(bitmap);
    }
    Ok(value)
}

fn decode_layer(parts: &[Part<'_>]) -> Option<DumpLayer> {
    let [
        Unsigned(capacity),
        Double(error_rate),
        Unsigned(hashes),
        Double(bits_per_item),
        Unsigned(bits),
        Unsigned(power_of_two),
        Bytes(bitmap),
        Unsigned(items),
    ] = *parts
    else {
        return None;
    };

    Some(DumpLayer {
        layer: Layer {
            items,
            capacity,
            bits,
            hashes,
            error_rate,
            bits_per_item,
        },
        bitmap_len: bitmap.len() as u64,
        power_of_two,
    })
}
