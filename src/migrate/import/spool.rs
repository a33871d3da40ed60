//! Temporary files for data that does not fit in memory.

use std::fs::File;

use anyhow::Context;

pub(crate) const SPOOL_FAILED: &str =
    "cannot write a temporary copy of the source; set TMPDIR to a directory with enough space";

/// An unnamed temporary file, for a source that must be read twice.
pub(crate) fn spool() -> anyhow::Result<File> {
    tempfile::tempfile().context(SPOOL_FAILED)
}
