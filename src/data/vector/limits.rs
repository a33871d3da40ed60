//! Bounds on the graph's shape, and the thresholds for choosing an exact scan.

/// The range of `m`. The upper bound limits the work of one removal.
pub(crate) const M_MIN: usize = 4;
pub(crate) const M_MAX: usize = 256;

/// Limits the work of one step of the linker.
pub(crate) const EF_CONSTRUCTION_MAX: usize = 4096;

/// The highest level of the graph.
pub(crate) const LEVEL_MAX: usize = 15;

/// A query over at most this many vectors is always exact.
pub(crate) const EXACT_VECTORS_MAX: usize = 2048;

/// A range query over at most this many elements is always exact.
pub(crate) const EXACT_RANGE_ELEMENTS_MAX: usize = 4 << 20;

/// The width of a range query's first search of the graph.
pub(crate) const RANGE_EF_MIN: usize = 128;

/// A walk reads only the upper bits of vectors with at least this many dimensions.
pub(crate) const COARSE_DIMENSIONS_MIN: usize = 64;
/// It also needs this many results, from which it estimates its errors.
pub(crate) const COARSE_EF_MIN: usize = 8;

/// It is repeated with all bits if its errors differ by more than this share of its results' range.
pub(crate) const COARSE_ERROR_MAX: f32 = 0.25;

/// A query asks whether to stop after about this many elements.
pub(crate) const STOP_CHECK_ELEMENTS: usize = 32 << 10;
