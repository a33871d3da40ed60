//! The limits of a filter. Its size is limited by [`pontoon_module::VALUE_LEN_MAX`].

/// Together with [`HASHES_MAX`], this bounds the time to look up an item.
pub(crate) const LAYERS_MAX: usize = 256;
/// The most bits that an item sets. Each layer needs one more than the layer before it.
pub(crate) const HASHES_MAX: u64 = 512;
/// A filter with this error rate reaches [`LAYERS_MAX`] just before [`HASHES_MAX`].
pub(crate) const ERROR_RATE_MIN: f64 = 1e-75;
/// A higher requested rate is lowered to this, because the sizing formula does not hold for it.
pub(crate) const ERROR_RATE_MAX: f64 = 0.25;
pub(crate) const EXPANSION_MAX: u32 = 32_768;
/// Keeps sums and products of capacities from overflowing. Real filters reach the size limit first.
pub(crate) const LAYER_CAPACITY_MAX: u64 = 1 << 40;
/// The longest chunk that BF.SCANDUMP returns. BF.LOADCHUNK also accepts longer ones.
pub(crate) const CHUNK_LEN_MAX: usize = 1 << 20;
/// The number of changed bytes at which a command writes them out, to bound its own memory.
pub(crate) const PATCH_LEN_MAX: usize = 16 << 10;
