//! The stored form of a filter: a header, then one or more layers up to the end of the value.
//!
//! ```text
//! Header                                      Layer
//!  0  u8   ValueType::Bloom                    0  u64  items added
//!  1  u8   format version, 1                   8  u64  capacity
//!  2  u8   hash scheme, 1 (see hash.rs)       16  u64  bits, a multiple of 8
//!  3  u8   1 if the filter scales, or 0       24  u64  hashes per item
//!  4  u32  expansion                          32  f64  error rate
//!  8       24 reserved zero bytes             40  f64  bits per item
//!                                             48       16 reserved zero bytes
//!                                             64       bitmap, lowest bit of each byte first
//! ```
//!
//! Numbers are little-endian. Totals are not stored, so an add updates a single count. With the
//! reserved bytes, a new value is as long as the size that Redis's BF.INFO reports.
//!
//! Invariant: logs and backups hold this format. A change needs a new version.

use pontoon_module::{Error, Host, VALUE_LEN_MAX, ValueType};

use crate::hash::ItemHash;
use crate::layer::{Layer, TIGHTENING, too_large};
use crate::limits::LAYERS_MAX;

const PREFIX: [u8; 3] = [ValueType::Bloom as u8, VERSION, HASH_SCHEME];
const VERSION: u8 = 1;
const HASH_SCHEME: u8 = 1;
const HEADER_LEN: usize = 32;
const LAYER_HEADER_LEN: usize = 64;

pub(crate) const NOT_FOUND: Error = Error::new("ERR not found");
const UNREADABLE: Error =
    Error::new("ERR filter is damaged or has a newer format; upgrade the server or delete the key");

/// A layer and the position of its header in the value.
#[derive(Clone, Copy)]
pub(crate) struct StoredLayer {
    pub(crate) offset: usize,
    pub(crate) layer: Layer,
}

impl StoredLayer {
    pub(crate) fn bitmap_start(&self) -> usize {
        self.offset + LAYER_HEADER_LEN
    }

    pub(crate) fn end(&self) -> usize {
        self.bitmap_start() + self.layer.bitmap_len()
    }

    /// Returns an item's bits, each as an offset in the value and a mask.
    pub(crate) fn probes(&self, hash: ItemHash) -> impl Iterator<Item = (usize, u8)> {
        hash.probes(self.layer.hashes, self.layer.bits)
            .map(|(index, mask)| (self.bitmap_start() + index, mask))
    }

    pub(crate) fn header(&self) -> [u8; LAYER_HEADER_LEN] {
        let words = [
            self.layer.items,
            self.layer.capacity,
            self.layer.bits,
            self.layer.hashes,
            self.layer.error_rate.to_bits(),
            self.layer.bits_per_item.to_bits(),
        ];

        let mut header = [0; LAYER_HEADER_LEN];
        for (slot, word) in header.as_chunks_mut().0.iter_mut().zip(words) {
            *slot = word.to_le_bytes();
        }
        header
    }
}

/// Everything about a filter except its bitmaps.
pub(crate) struct Layout {
    pub(crate) scales: bool,
    pub(crate) expansion: u32,
    pub(crate) layers: Vec<StoredLayer>,
}

impl Layout {
    /// Starts a layout, to which the caller must push a layer.
    pub(crate) fn new(scales: bool, expansion: u32) -> Layout {
        Layout {
            scales,
            expansion,
            layers: Vec::new(),
        }
    }

    pub(crate) fn parse(value: &[u8]) -> Result<Layout, Error> {
        if value.len() <= HEADER_LEN || !value.starts_with(&PREFIX) {
            return Err(UNREADABLE);
        }

        let expansion = u32::from_le_bytes([value[4], value[5], value[6], value[7]]);
        let mut layout = Layout::new(value[3] == 1, expansion);
        while layout.value_len() != value.len() {
            let layer = value.get(layout.value_len()..).and_then(parse_layer);
            layout.push(layer.ok_or(UNREADABLE)?)?;
        }
        Ok(layout)
    }

    /// Looks up the layout of a key for a command that only reads.
    pub(crate) fn read(host: &mut dyn Host, key: &[u8]) -> Result<Option<Layout>, Error> {
        host.read(key, ValueType::Bloom)?
            .map(Layout::parse)
            .transpose()
    }

    pub(crate) fn header(&self) -> [u8; HEADER_LEN] {
        let mut header = [0; HEADER_LEN];
        header[..3].copy_from_slice(&PREFIX);
        header[3] = self.scales.into();
        header[4..8].copy_from_slice(&self.expansion.to_le_bytes());
        header
    }

    pub(crate) fn value_len(&self) -> usize {
        self.layers.last().map_or(HEADER_LEN, StoredLayer::end)
    }

    pub(crate) fn items(&self) -> u64 {
        self.layers.iter().map(|stored| stored.layer.items).sum()
    }

    pub(crate) fn last(&self) -> StoredLayer {
        *self.layers.last().expect("a filter has a layer")
    }

    pub(crate) fn contains(&self, value: &[u8], hash: ItemHash) -> bool {
        // Later layers hold more items, so they are more likely to end the search.
        self.layers.iter().rev().any(|stored| {
            stored
                .probes(hash)
                .all(|(offset, mask)| value[offset] & mask != 0)
        })
    }

    /// Appends a layer, unless that would exceed a limit.
    pub(crate) fn push(&mut self, layer: Layer) -> Result<StoredLayer, Error> {
        layer.check_limits()?;
        if self.layers.len() == LAYERS_MAX {
            return Err(Error::text(format!(
                "ERR filter would exceed {LAYERS_MAX} sub-filters; use a higher capacity or \
                 expansion"
            )));
        }

        let stored = StoredLayer {
            offset: self.value_len(),
            layer,
        };
        if stored.end() > VALUE_LEN_MAX {
            return Err(too_large());
        }

        self.layers.push(stored);
        Ok(stored)
    }

    /// Appends the layer that follows a full one.
    pub(crate) fn grow(&mut self) -> Result<StoredLayer, Error> {
        if !self.scales {
            return Err(Error::new("ERR non scaling filter is full"));
        }

        let full = self.last().layer;
        let capacity = full.capacity.saturating_mul(self.expansion.into());
        self.push(Layer::new(capacity, full.error_rate * TIGHTENING)?)
    }
}

fn parse_layer(bytes: &[u8]) -> Option<Layer> {
    let (words, _) = bytes.get(..LAYER_HEADER_LEN)?.as_chunks();
    let layer = Layer {
        items: u64::from_le_bytes(words[0]),
        capacity: u64::from_le_bytes(words[1]),
        bits: u64::from_le_bytes(words[2]),
        hashes: u64::from_le_bytes(words[3]),
        error_rate: f64::from_le_bytes(words[4]),
        bits_per_item: f64::from_le_bytes(words[5]),
    };

    let valid = layer.bits > 0 && layer.bits.is_multiple_of(8) && layer.items <= layer.capacity;
    valid.then_some(layer)
}
