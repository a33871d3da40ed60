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

/// Vectors with fewer dimensions have no 8-bit copy, which would save little and mislead often.
pub(crate) const QUANTIZED_DIMENSIONS_MIN: usize = 32;

/// A walk by estimates finds at least this many nodes more than `k`, or an eighth more, because
/// estimates can put the last results in the wrong order.
pub(crate) const SPARE_CANDIDATES_MIN: usize = 7;

/// The errors of a walk's estimates are judged by at least this many exact distances.
pub(crate) const ERROR_SAMPLES_MIN: usize = 8;

/// A query asks whether to stop after about this many elements.
pub(crate) const STOP_CHECK_ELEMENTS: usize = 32 << 10;
/// Visiting a vector costs at least as much as reading this many elements.
pub(crate) const VISIT_ELEMENTS_MIN: usize = 64;
