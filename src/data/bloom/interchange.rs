//! The fields that Redis's two dump formats, chunks and RDB, have in common.
//!
//! Invariant: a dump is untrusted. One whose items might map to other bits here is refused, because
//! loading it would cause false negatives.

use pontoon_module::Error;

use crate::format::Layout;
use crate::layer::Layer;
use crate::limits::EXPANSION_MAX;

/// The options of a filter that has 64-bit hashes and bitmaps of any length.
const SCALING_OPTIONS: u64 = 5;
const NON_SCALING_OPTIONS: u64 = 13;

/// The fields that precede the layers in a dump.
pub(crate) struct DumpHeader {
    pub(crate) items: u64,
    pub(crate) layers: u64,
    pub(crate) options: u64,
    pub(crate) expansion: u64,
}

pub(crate) struct DumpLayer {
    pub(crate) layer: Layer,
    pub(crate) bitmap_len: u64,
    /// Zero, unless an old Redis rounded the bitmap up to this power of two.
    pub(crate) power_of_two: u64,
}

impl DumpHeader {
    pub(crate) fn of(layout: &Layout) -> DumpHeader {
        DumpHeader {
            items: layout.items(),
            layers: layout.layers.len() as u64,
            options: if layout.scales {
                SCALING_OPTIONS
            } else {
                NON_SCALING_OPTIONS
            },
            expansion: layout.expansion.into(),
        }
    }

    /// Validates a dump. A layer that the caller could not decode is `None`.
    pub(crate) fn into_layout(
        self,
        layers: impl Iterator<Item = Option<DumpLayer>>,
    ) -> Result<Layout, Error> {
        let scales = match self.options {
            SCALING_OPTIONS => true,
            NON_SCALING_OPTIONS => false,
            options => return Err(unsupported(&format!("options {options}"))),
        };
        if self.expansion > EXPANSION_MAX.into() || (scales && self.expansion == 0) {
            return Err(unsupported(&format!("expansion {}", self.expansion)));
        }

        let mut layout = Layout::new(scales, self.expansion as u32);
        for dumped in layers {
            let dumped = dumped.ok_or_else(|| bad_data("a sub-filter is malformed"))?;
            if dumped.power_of_two != 0 {
                return Err(unsupported("a size rounded to a power of two"));
            }
            if dumped.bitmap_len.checked_mul(8) != Some(dumped.layer.bits)
                || !dumped.layer.is_consistent()
            {
                return Err(bad_data("a sub-filter has inconsistent dimensions"));
            }
            layout.push(dumped.layer)?;
        }

        if self.layers == 0 || self.layers != layout.layers.len() as u64 {
            return Err(bad_data("the number of sub-filters is wrong"));
        }
        if self.items != layout.items() {
            return Err(bad_data("the number of items is wrong"));
        }
        Ok(layout)
    }
}

pub(crate) fn bad_data(reason: &str) -> Error {
    Error::text(format!("ERR received bad data: {reason}"))
}

fn unsupported(feature: &str) -> Error {
    Error::text(format!(
        "ERR cannot load a filter with {feature}; rebuild it from its items"
    ))
}
