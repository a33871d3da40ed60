//! Reads a data directory's files for a server that starts on them, instead of for an import.

use std::path::{Path, PathBuf};

use anyhow::Context;

use pontoon_common::input::read_text;
use pontoon_keyspace::rdb::Item;

use super::input::Input;
use super::{Files, manifest};

/// What reading the files has shown, apart from their items.
pub struct Summary {
    /// The version of the RDB data, if there is any.
    pub rdb_version: Option<u16>,
    /// The length in bytes of an incomplete command or transaction at the end.
    pub truncated_bytes: u64,
    /// Descriptions of the parts of the files that were not read.
    pub left_out: Vec<String>,
}

/// Returns the files that the manifest of an append-only file lists, in the order of loading.
///
/// # Errors
/// Fails if the manifest is unreadable or invalid.
pub fn manifest_files(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let names = manifest::parse(&read_text(path)?)?;
    Ok(names.iter().map(|name| path.with_file_name(name)).collect())
}

/// Passes to `visit` the items that Redis would hold after loading an RDB file, an append-only file
/// or a manifest at the time `now_ms`. That includes expired keys.
///
/// # Errors
/// Fails if a file is unreadable or corrupt, or `visit` fails.
pub fn read_at_startup(
    path: &Path,
    now_ms: u64,
    visit: &mut dyn FnMut(Item) -> anyhow::Result<()>,
) -> anyhow::Result<Summary> {
    let name = path.to_str().context("the path is not valid UTF-8")?;
    let mut files = Files {
        inputs: vec![(Input::open(name, &mut Vec::new())?, None)],
        notes: Vec::new(),
    };
    files.survey(false)?;
    let report = files.read(now_ms, visit)?;

    let surveys = files
        .inputs
        .iter()
        .filter_map(|(_, survey)| survey.as_ref());
    let extents = surveys.flat_map(|survey| &survey.extents);
    let version_of = |format: &String| format.rsplit(' ').next()?.parse().ok();
    Ok(Summary {
        rdb_version: report.formats.iter().find_map(version_of),
        truncated_bytes: extents.map(|extent| extent.truncated).sum(),
        left_out: report.left_out.into_keys().collect(),
    })
}
