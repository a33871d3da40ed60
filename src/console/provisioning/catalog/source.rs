//! Parses and validates the text of a catalog.
//!
//! Invariants: every validation error names the file and the line at fault. A valid catalog has
//! unique IDs, and each of its plans has resource limits with which a node can start.

use std::fmt::Display;
use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use pontoon_common::input;
use pontoon_control::plan::Plan as Tier;

use super::{Catalog, Cloud, DEFAULT, OWN, Plan, Region, Release};
use crate::catalog::kubernetes::{Regions, take_regions};
use crate::limits::{HISTORY_DAYS_MAX, LOG_SPACE_LOW};

/// The URL schemes that the object store library accepts.
const STORE_SCHEMES: [&str; 12] = [
    "s3", "s3a", "gs", "az", "adl", "azure", "abfs", "abfss", "http", "https", "file", "memory",
];

/// The text of a catalog, and the file that it came from.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub path: &'a Path,
    pub text: &'a str,
}

/// One TOML table of the catalog file: a plan, a cloud, a region or a release.
#[derive(Clone, Copy)]
struct Entry<'a> {
    source: Source<'a>,
    kind: &'static str,
    id: &'a str,
    /// `None` for a default plan, which is not in the file.
    table: Option<&'a Spanned<DeValue<'a>>>,
}

impl Source<'_> {
    /// Formats a byte offset as `FILE, line N`, for error messages.
    pub(crate) fn at(self, offset: usize) -> String {
        let line = input::line_at(self.text, offset);
        format!("{}, line {line}", self.path.display())
    }

    /// Adds the file and line number to a TOML syntax or type error. The line's text is not quoted,
    /// because a backup store's URL can contain a secret.
    pub(crate) fn invalid(self, error: &toml::de::Error) -> anyhow::Error {
        let offset = error.span().map_or(0, |span| span.start);
        anyhow!("{}: {}", self.at(offset), error.message())
    }

    /// Parses and validates the catalog and its Kubernetes regions. A catalog without plans gets
    /// the default ones.
    pub(super) fn load(self) -> anyhow::Result<(Catalog, Regions)> {
        let original = DeTable::parse(self.text).map_err(|error| self.invalid(&error))?;
        let mut document = original.clone();
        let regions = take_regions(document.get_mut(), self)?;
        if !document.get_ref().contains_key("plan") {
            let plans = DeTable::parse(DEFAULT)?.get_mut().remove_entry("plan");
            document.get_mut().extend(plans);
        }
        let catalog = Catalog::deserialize(Deserializer::from(document));
        let catalog = catalog.map_err(|error| self.invalid(&error))?;
        validate(self, original.get_ref(), &catalog)?;
        Ok((catalog, regions))
    }
}

impl Entry<'_> {
    /// Returns the byte offset in the file of `key`'s value, or of the table if it has no such key.
    fn offset(&self, key: &str) -> usize {
        let value = |table: &Spanned<DeValue<'_>>| {
            let own = table.get_ref().get(key);
            own.map_or(table.span().start, |value| value.span().start)
        };
        self.table.map_or(0, value)
    }

    fn error(&self, key: &str, why: impl Display) -> anyhow::Error {
        let at = self.source.at(self.offset(key));
        anyhow!("{at}: {} {:?}: {why}", self.kind, self.id)
    }

    fn require(&self, condition: bool, key: &str, why: impl Display) -> anyhow::Result<()> {
        ensure!(condition, self.error(key, why));
        Ok(())
    }
}

/// Pairs each ID in `ids` with its table in the TOML `array`. Fails if an ID is empty or repeated.
fn entries<'a>(
    source: Source<'a>,
    kind: &'static str,
    array: Option<&'a Spanned<DeValue<'a>>>,
    ids: impl Iterator<Item = &'a String>,
) -> anyhow::Result<Vec<Entry<'a>>> {
    let mut all: Vec<Entry<'a>> = Vec::new();
    for (position, id) in ids.enumerate() {
        let table = array.and_then(|array| array.get_ref().get(position));
        let entry = Entry {
            source,
            kind,
            id,
            table,
        };
        entry.require(!input::trim(id).is_empty(), "id", "the ID cannot be empty")?;
        if let Some(first) = all.iter().find(|other| other.id.eq_ignore_ascii_case(id)) {
            let line = input::line_at(source.text, first.offset("id"));
            let why = format!("duplicate ID, first used on line {line}; rename or remove one");
            return Err(entry.error("id", why));
        }
        all.push(entry);
    }
    Ok(all)
}

fn validate<'a>(
    source: Source<'a>,
    document: &'a DeTable<'a>,
    catalog: &'a Catalog,
) -> anyhow::Result<()> {
    ensure!(
        !catalog.plans.is_empty() && catalog.places().next().is_some(),
        "{}: the catalog needs at least one plan and one region",
        source.path.display()
    );

    let ids = catalog.plans.iter().map(|plan| &plan.id);
    let plans = entries(source, "plan", document.get("plan"), ids)?;
    for (entry, plan) in plans.iter().zip(&catalog.plans) {
        validate_plan(entry, plan)?;
    }

    let ids = catalog.clouds.iter().map(|cloud| &cloud.id);
    let clouds = entries(source, "cloud", document.get("cloud"), ids)?;
    for (entry, cloud) in clouds.iter().zip(&catalog.clouds) {
        validate_cloud(entry, cloud, catalog)?;
    }

    let ids = catalog.releases.iter().map(|release| &release.id);
    let releases = entries(source, "release", document.get("release"), ids)?;
    for (entry, release) in releases.iter().zip(&catalog.releases) {
        validate_release(entry, release)?;
    }
    Ok(())
}

fn validate_plan(entry: &Entry<'_>, plan: &Plan) -> anyhow::Result<()> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    let id = &plan.id;
    let tiers = Tier::NAMES.join(", ");
    ensure!(
        Tier::of_id(id).is_some() && id.chars().all(is_allowed) && !id.ends_with('-'),
        "{}: unknown plan {id:?}; expected one of {tiers}, optionally followed by a hyphen and a \
         size in lower-case letters and digits, as in startup-4",
        entry.source.at(entry.offset("id"))
    );

    let check_range = |key: &str, value: u64, min: u64, max: u64| {
        let why = format!("{key} = {value}; the value must be between {min} and {max}");
        entry.require((min..=max).contains(&value), key, why)
    };
    check_range("memory_mib", plan.memory_mib.into(), 64, 1 << 20)?;
    check_range("cpu_percent", plan.cpu_percent, 0, 1024 * 100)?;
    check_range(
        "history_days",
        plan.history_days.into(),
        0,
        HISTORY_DAYS_MAX.into(),
    )?;
    if plan.disk_mib > 0 {
        // A node refuses a disk limit so small that even an empty disk counts as low on space.
        check_range(
            "disk_mib",
            plan.disk_mib,
            (LOG_SPACE_LOW >> 20) + 1,
            1 << 30,
        )?;
    }
    Ok(())
}

fn validate_cloud<'a>(
    entry: &Entry<'a>,
    cloud: &'a Cloud,
    catalog: &Catalog,
) -> anyhow::Result<()> {
    // The form that creates a service joins the cloud ID and the region ID with a slash.
    entry.require(
        !cloud.id.contains('/'),
        "id",
        "the ID cannot contain a slash",
    )?;
    validate_prices(entry, cloud.prices.keys(), catalog)?;

    let array = entry.table.and_then(|table| table.get_ref().get("region"));
    let ids = cloud.regions.iter().map(|region| &region.id);
    let regions = entries(entry.source, "region", array, ids)?;
    for (entry, region) in regions.iter().zip(&cloud.regions) {
        validate_prices(entry, region.prices.keys(), catalog)?;
        validate_region(entry, region)?;
    }
    Ok(())
}

fn validate_prices<'a>(
    entry: &Entry<'_>,
    plans: impl Iterator<Item = &'a String>,
    catalog: &Catalog,
) -> anyhow::Result<()> {
    for id in plans {
        let plan = catalog.chosen(id);
        let plan = plan.map_err(|why| entry.error("prices", format!("invalid prices: {why}")))?;
        let why = format!("invalid prices: write {id:?} as {:?}", plan.id);
        entry.require(plan.id == *id, "prices", why)?;
    }
    Ok(())
}

fn validate_region(entry: &Entry<'_>, region: &Region) -> anyhow::Result<()> {
    if let Some(engines) = &region.engines {
        check_engines(engines).map_err(|why| entry.error("engines", format!("{why:#}")))?;
    }

    let Some(store) = &region.backup_store else {
        return Ok(());
    };
    let is_valid = if store.contains("://") {
        url::Url::parse(store).is_ok_and(|url| STORE_SCHEMES.contains(&url.scheme()))
    } else {
        !store.is_empty() && !Path::new(store).is_file()
    };
    let why = "backup_store must be a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or \
               az://CONTAINER/PATH";
    entry.require(is_valid, "backup_store", why)
}

/// Validates a file of Docker hosts. No host is contacted.
pub(super) fn check_engines(path: &Path) -> anyhow::Result<()> {
    if !path.is_absolute() || !path.is_file() {
        bail!(
            "engines = {path:?}; the value must be the absolute path of a file that lists Docker \
             hosts"
        );
    }
    pontoon_supervisor::check_docker_hosts(path)
}

fn validate_release(entry: &Entry<'_>, release: &Release) -> anyhow::Result<()> {
    let why = "this ID is reserved for the console's own version; choose another";
    entry.require(release.id != OWN, "id", why)?;
    if release.program.is_empty() && !release.image.is_empty() {
        return Ok(());
    }

    let program = Path::new(&release.program);
    let why = format!(
        "program = {program:?}; the value must be the absolute path of a file, or omitted if there \
         is an image"
    );
    entry.require(program.is_absolute() && program.is_file(), "program", why)?;
    let is_executable = rustix::fs::access(program, rustix::fs::Access::EXEC_OK).is_ok();
    let why = format!("program = {program:?} is not executable; run chmod +x on it");
    entry.require(is_executable, "program", why)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: &str =
        "[[cloud]]\nid = \"a\"\nname = \"A\"\n[[cloud.region]]\nid = \"r\"\nname = \"R\"\n";

    fn plan(id: &str, more: &str) -> String {
        format!(
            "[[plan]]\nid = {id:?}\nname = \"P\"\nnodes = \"\"\nhistory = \"\"\nprice = \"\"\n\
             memory_mib = 64\n{more}\n"
        )
    }

    fn open(bytes: &[u8]) -> Result<Catalog, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("catalog.toml");
        std::fs::write(&path, bytes).unwrap();
        Catalog::open(&path, None).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn an_error_names_the_file_and_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let garbage = dir.path().join("garbage");
        std::fs::write(&garbage, "not TOML").unwrap();
        let release = |more: &str| format!("[[release]]\nid = \"1\"\nname = \"1\"\n{more}\n");

        for (more, line, expected) in [
            (plan("startup", "").repeat(2), 16, "first used on line 8"),
            (PLACE.replace("\"a\"", "\"A\""), 8, "duplicate ID"),
            (
                "[[cloud.region]]\nid = \"r\"\nname = \"\"".into(),
                8,
                "duplicate ID",
            ),
            (release("image = \"i\"").repeat(2), 12, "duplicate ID"),
            (plan("startup-", ""), 8, "unknown plan"),
            (plan("startup-4", "disk_mib = 512"), 14, "between 513 and"),
            (plan("startup", "colour = 1"), 14, "unknown field"),
            (
                release(&format!("program = {garbage:?}")),
                10,
                "not executable",
            ),
            (format!("engines = {garbage:?}"), 7, "garbage"),
            (
                "backup_store = \"s4://key:hunter2@b\"".into(),
                7,
                "s3://BUCKET",
            ),
            ("prices = { Startup = \"$1\" }".into(), 7, "as \"startup\""),
            ("backup_store = hunter2".into(), 7, ""),
        ] {
            let error = open(format!("{PLACE}{more}").as_bytes()).unwrap_err();
            let at = format!("catalog.toml, line {line}: ");
            assert!(error.contains(&at) && error.contains(expected), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn a_file_saved_on_windows_is_the_same_catalog() {
        let text = format!("{PLACE}{}", plan("premium-big", ""));
        let expected = open(text.as_bytes()).unwrap();
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(open(saved.as_bytes()).unwrap(), expected);
        assert_eq!(open(&utf16).unwrap(), expected);
    }
}
