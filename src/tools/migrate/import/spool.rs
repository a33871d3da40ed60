//! Temporary files for data that does not fit in memory.

use std::fs::File;

use anyhow::Context;

pub(crate) const SPOOL_FAILED: &str =
    "cannot write a temporary copy of the source; set TMPDIR to a directory with enough space";

/// Creates an unnamed temporary file, which is deleted when it is closed.
pub(crate) fn spool() -> anyhow::Result<File> {
    tempfile::tempfile().context(SPOOL_FAILED)
}
