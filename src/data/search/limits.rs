//! The limits of indexes and queries.
//!
//! Invariant: a limit on definitions is never lowered, because stored definitions must still load.

use std::time::Duration;

use pontoon_module::Error;

/// The cluster version from which every node knows FT.CURSOR, FT.EXPLAIN and FT.HYBRID, and can
/// load a definition with NOFIELDS, NOFREQS, TEMPORARY or a CJK language.
pub const CLUSTER_VERSION_OF_ADDITIONS: u32 = 4;

/// Indexes in one database.
pub(crate) const INDEXES_MAX: usize = 1000;
/// Aliases in one database.
pub(crate) const ALIASES_MAX: usize = 1000;
/// Bytes in the name of an index, an alias or a property.
pub(crate) const NAME_LEN_MAX: usize = 1024;
/// Bytes in the arguments that define an index.
pub(crate) const DEFINITION_LEN_MAX: usize = 256 << 10;
pub(crate) const PREFIXES_MAX: usize = 256;
/// Fields in a schema, and properties in a result.
pub(crate) const FIELDS_MAX: usize = 1024;
pub(crate) const DIMENSIONS_MAX: usize = 32_768;
/// The HNSW parameter M.
pub(crate) const GRAPH_DEGREE_MAX: usize = 512;
pub(crate) const EF_CONSTRUCTION_MAX: usize = 4096;
/// The weight of a field or a clause.
pub(crate) const WEIGHT_MAX: f64 = 1e9;

/// Bytes in all the indexed values of a document.
pub(crate) const INDEXED_LEN_MAX: usize = 16 << 20;
/// Words, tags, numbers and points in a document.
pub(crate) const INDEXED_VALUES_MAX: usize = 500_000;
/// Keys that one slice of a scan or a backlog indexes.
pub(crate) const BUILD_KEYS_MAX: usize = 2048;
/// Keys that a scan adds to the backlog of an index before it waits.
pub(crate) const SCAN_BACKLOG_MAX: usize = 1024;
/// The bytes of text up to which a document is indexed under the engine's lock, which takes about a
/// millisecond.
pub(crate) const LOCKED_WORK_MAX: usize = 16 << 10;
/// The seconds of TEMPORARY.
pub(crate) const IDLE_SECONDS_MAX: usize = u32::MAX as usize;

/// Cursors on one node, and the time for which one is kept without a read.
pub(crate) const CURSORS_MAX: usize = 1024;
pub(crate) const CURSOR_IDLE_MAX: Duration = Duration::from_secs(300);
/// SUMMARIZE's FRAGS and LEN.
pub(crate) const FRAGMENTS_MAX: usize = 1000;
pub(crate) const FRAGMENT_WORDS_MAX: usize = 100_000;

/// Arguments in a command.
pub(crate) const ARGUMENTS_MAX: usize = 250_000;
/// Bytes in a query or a parameter.
pub(crate) const QUERY_LEN_MAX: usize = 1 << 20;
/// Levels of nesting in a query or an expression.
pub(crate) const DEPTH_MAX: usize = 64;
/// Terms to which all the patterns of a query expand.
pub(crate) const EXPANSIONS_MAX: usize = 100_000;
/// Bytes in a fuzzy term.
pub(crate) const FUZZY_LEN_MAX: usize = 128;
/// The k of a KNN query, and EF_RUNTIME.
pub(crate) const NEIGHBORS_MAX: usize = 100_000;
/// The offset and the count of FT.SEARCH's LIMIT.
pub(crate) const RESULTS_MAX: usize = 1_000_000;
/// Arguments in a list such as INKEYS or PARAMS.
pub(crate) const LIST_LEN_MAX: usize = 100_000;
/// Bytes of temporary memory for one query.
pub(crate) const SCRATCH_MAX: usize = 256 << 20;

/// Steps in an aggregation.
pub(crate) const STEPS_MAX: usize = 256;
/// Properties in one SORTBY.
pub(crate) const SORT_KEYS_MAX: usize = 8;
/// Bytes in an expression.
pub(crate) const EXPRESSION_LEN_MAX: usize = 64 << 10;
/// Bytes in a string that a function takes or returns.
pub(crate) const STRING_LEN_MAX: usize = 1 << 20;
/// Bytes in the format of a time.
pub(crate) const TIME_FORMAT_LEN_MAX: usize = 256;
/// Values that RANDOM_SAMPLE keeps.
pub(crate) const SAMPLE_MAX: usize = 1000;

/// Fails if `count` exceeds `limit`. `things` is a plural, such as "fields in the schema".
pub(crate) fn check(count: usize, limit: usize, things: &str) -> Result<(), Error> {
    if count > limit {
        return Err(Error::text(format!(
            "ERR too many {things}: the limit is {limit}"
        )));
    }
    Ok(())
}
