//! The directories of a service with shards.
//!
//! The service's directory is the cluster directory of shard 0, and holds those of the others as
//! `shard-1`, `shard-2` and so on. They link to its CA, password and link to another region.
//! `shards.json` records their number. Shard N listens on the service's port plus N, if it can.
//! `pontoon dev` supervises all shards in one process, and a console gives each shard a supervisor of
//! its own.
//!
//! Invariants: `shards.json` is written before the first `cluster.json`, so no shard ever starts as
//! a service without shards. Once the service has run, a missing shard is never created again.

pub(crate) mod directory;
pub mod resize;
mod separate;
mod stop_reason;
mod supervise;

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use pontoon_common::fs::{self, sync_dir};
use pontoon_control::combinations::NAME_WITH_SHARDS;
pub use pontoon_net::shard_directory::SHARDS_MAX;
use pontoon_net::tls::files;

pub use self::separate::{start_others, stop_others};
pub use self::stop_reason::why_stopped;
pub use self::supervise::run;
use crate::cluster_dir::{ClusterDir, refuse_console_dir, try_held};
use crate::docker_host::DockerHosts;
use crate::spec::{self, Spec, SpecOverrides, read_spec, replace};
use crate::{Error, certs, status_file};

const _: () = assert!(SHARDS_MAX == pontoon_control::shards::SHARDS_MAX);

const FILE: &str = "shards.json";
const VERSION: u32 = 1;
/// The file from which the nodes learn the shards' addresses.
pub(crate) const DIRECTORY: &str = pontoon_net::shard_directory::FILE_NAME;
/// A file that exists while some shards have switched to restored data, and others have not.
const RESTORING: &str = "restoring";
/// The file in which a restore describes its progress, which a console shows to clients.
pub const RESTORE_PROGRESS: &str = "restore-progress";

const SHARED_FILES: [&str; 6] = [
    "ca.pem",
    "ca.key",
    certs::PASSWORD,
    status_file::SERVICE_PASSWORD,
    pontoon_net::region_link::FILE_NAME,
    pontoon_net::region_link::FORMER_FILE_NAME,
];

/// The content of `shards.json`.
#[derive(Clone, Serialize, Deserialize)]
struct Layout {
    version: u32,
    count: u16,
    /// The number of shards that an unfinished change leads to. Until that ends, there may be
    /// directories beyond `count`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    goal: Option<u16>,
    /// See [`pontoon_net::shard_directory::Directory::is_converted`].
    #[serde(default)]
    is_converted: bool,
    /// A console runs a supervisor for each shard.
    #[serde(default)]
    is_managed: bool,
}

impl Layout {
    fn of(count: u16) -> Layout {
        Layout {
            version: VERSION,
            count,
            goal: None,
            is_converted: false,
            is_managed: false,
        }
    }

    /// Writes the file, or removes it for a service without shards.
    fn write(&self, root: &Path) -> anyhow::Result<()> {
        if self.count == 1 && self.goal.is_none() {
            return remove_file(&root.join(FILE));
        }
        create_dir(root)?;
        replace(&root.join(FILE), &serde_json::to_vec(self)?, true)
    }
}

/// Whether the service in `root` has shards, or has had any.
pub fn has_had_shards(root: &Path) -> bool {
    root.join(DIRECTORY).exists()
}

/// Whether a console runs the shards of the service in `root`.
pub fn is_managed(root: &Path) -> bool {
    read_layout(root).is_ok_and(|layout| layout.is_managed)
}

/// The number of shards of the service in `root`. It is 1 for any other directory.
///
/// # Errors
/// Fails if `shards.json` is unreadable or corrupt, or does not cover all shards in the directory.
pub fn count(root: &Path) -> anyhow::Result<u16> {
    let path = root.join(FILE);
    let Layout { count, goal, .. } = read_layout(root)?;

    let has_cluster = |number| dir_of(root, number).join(spec::FILE).exists();
    if goal.is_none() && has_cluster(0) && has_cluster(count) {
        let found = (0..SHARDS_MAX)
            .take_while(|number| has_cluster(*number))
            .count();
        bail!(
            "{} is missing or wrong, because the directory holds {found} shards; write \
             {{\"version\":{VERSION},\"count\":{found}}} to that file",
            path.display()
        );
    }
    Ok(count)
}

fn read_layout(root: &Path) -> anyhow::Result<Layout> {
    let path = &root.join(FILE);
    let shown = path.display();
    let text = match std::fs::read(path) {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Layout::of(1));
        }
        read => read.with_context(|| shown.to_string())?,
    };

    let layout: Layout =
        serde_json::from_slice(&text).with_context(|| format!("{shown} is corrupt"))?;
    ensure!(
        layout.version == VERSION,
        "{shown} has format version {}, but this release supports only version {VERSION}",
        layout.version
    );
    ensure!(
        (1..=SHARDS_MAX).contains(&layout.count),
        "{shown} is corrupt"
    );
    Ok(layout)
}

/// The cluster directories of all shards of the service in `root`, by number. For any other
/// directory, that is the directory alone.
///
/// # Errors
/// Fails as [`count`] does.
pub fn dirs(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    Ok((0..count(root)?)
        .map(|number| dir_of(root, number))
        .collect())
}

/// The cluster directory of the shard `number` of the service in `root`.
pub fn dir_of(root: &Path, number: u16) -> PathBuf {
    match number {
        0 => root.into(),
        _ => root.join(format!("shard-{number}")),
    }
}

/// If `dir` is the directory of a shard, returns that of its service.
pub fn root_of(dir: &Path) -> Option<PathBuf> {
    if dir.join(FILE).exists() {
        return Some(dir.into());
    }

    let dir = dir.canonicalize().ok()?;
    let number = dir.file_name()?.to_str()?.strip_prefix("shard-")?;
    let root = dir.parent().filter(|root| root.join(FILE).exists())?;
    number.parse::<u16>().is_ok().then(|| root.into())
}

/// Fails if `dir` is the directory of a shard other than the first. The error advises `flag` with
/// the service's directory.
pub fn refuse_shard(dir: &Path, flag: &str) -> anyhow::Result<()> {
    match root_of(dir).filter(|service| service != dir) {
        Some(service) => bail!(
            "{} is one shard of a service; use {flag} {}",
            dir.display(),
            service.display()
        ),
        None => Ok(()),
    }
}

/// If `dir` holds a shard other than 0, the names under which the service URI can lead to it.
pub(crate) fn names_of_uri(dir: &Path) -> Vec<String> {
    let root = root_of(dir).filter(|root| root != dir);
    let names = root.map(|root| files::names(&root.join("server.pem")).unwrap_or_default());
    names.unwrap_or_default()
}

/// The definitions of all shards of the service in `root`.
///
/// # Errors
/// Fails if one is missing or unreadable.
pub fn specs(root: &Path) -> anyhow::Result<Vec<Spec>> {
    dirs(root)?.iter().map(|dir| spec::require(dir)).collect()
}

/// The ports that the service in `dir` needs for its endpoints, if it listens on `port`.
pub(crate) fn endpoint_ports(dir: &Path, port: u16) -> impl Iterator<Item = u16> {
    (0..count(dir).unwrap_or(1)).filter_map(move |number| port.checked_add(number))
}

/// Checks that the service in `root` can be created or resumed with these flags. Returns its number
/// of shards.
fn check_flags(root: &Path, wanted: Option<u16>, overrides: &SpecOverrides) -> anyhow::Result<u16> {
    refuse_console_dir(root)?;
    refuse_shard(root, "--dir")?;

    let is_new = !fs::exists(&root.join(spec::FILE))?;
    let count = if is_new {
        wanted.unwrap_or(1)
    } else {
        count(root)?
    };
    if let Some(wanted) = wanted.filter(|wanted| *wanted != count) {
        bail!(
            "--shards {wanted} conflicts with the service in {}, which has --shards {count}; omit \
             the flag, and use `pontoon dev reshard` to change the number",
            root.display()
        );
    }
    if count == 1 {
        return check_not_restoring(root).map(|()| count);
    }

    ensure!(overrides.name.is_empty(), NAME_WITH_SHARDS.reason);
    check_not_restoring(root)?;
    if is_new {
        check_ports(root, count, overrides)?;
    }
    Ok(count)
}

/// Fails if only some shards of the service in `root` have switched to restored data.
pub fn check_not_restoring(root: &Path) -> anyhow::Result<()> {
    ensure!(
        !fs::exists(&root.join(RESTORING))?,
        "a restore of {} was interrupted, so only some shards have the restored data, or it lacks \
         its last writes; repeat the restore in place, or delete the directory if that restore \
         created it",
        root.display()
    );
    Ok(())
}

fn check_ports(root: &Path, count: u16, overrides: &SpecOverrides) -> anyhow::Result<()> {
    let first = overrides.port.unwrap_or(spec::DEFAULT_PORT);
    let bind = overrides.bind.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let mut taken = spec::neighbor_ports(&std::path::absolute(root)?);
    taken.extend(overrides.replica_port.into_iter().chain(overrides.console));

    let is_free = |port: u16| !taken.contains(&port) && TcpListener::bind((bind, port)).is_ok();
    for number in 0..count {
        ensure!(
            first.checked_add(number).is_some_and(is_free),
            "shard {number} needs port {}, which is in use or belongs to a cluster in a sibling \
             directory; choose a --port from which {count} ports in a row are free",
            u32::from(first) + u32::from(number)
        );
    }
    Ok(())
}

/// Checks everything that [`open`] and a start would need, and returns warnings.
///
/// # Errors
/// Fails if the service, or a part of it, would not start.
pub fn check_start(
    root: &Path,
    wanted: Option<u16>,
    overrides: &SpecOverrides,
) -> anyhow::Result<Vec<String>> {
    let count = check_flags(root, wanted, overrides)?;
    let mut warnings = crate::preflight::check_start(root, overrides)?;

    let first = read_spec(root)?;
    for number in 1..count {
        let dir = dir_of(root, number);
        if let Some(first) = &first
            && exists(&dir, first)?
        {
            warnings.extend(crate::preflight::check_start(&dir, &resumed(overrides))?);
        }
    }
    Ok(warnings)
}

/// Creates a service with the `wanted` number of shards in `root`, or opens the existing one and
/// applies `overrides` to each shard. Returns the shards by number.
///
/// # Errors
/// Fails if the flags conflict with the service, a shard is missing, or as [`ClusterDir::open`].
pub fn open(
    root: &Path,
    wanted: Option<u16>,
    overrides: &SpecOverrides,
) -> anyhow::Result<Vec<ClusterDir>> {
    let count = check_flags(root, wanted, overrides)?;
    if !fs::exists(&root.join(spec::FILE))? {
        ensure!(!try_held(root)?, Error::AlreadyRunning { dir: root.into() });
        record_count(root, count)?;
    }

    let first = ClusterDir::open(root, overrides)?;
    let mut shards = Vec::new();
    for number in 1..count {
        let dir = dir_of(&first.dir, number);
        let overrides = if exists(&dir, &first.spec)? {
            resumed(overrides)
        } else {
            created(overrides, &first.spec, number)
        };
        link_shared_files(&dir)?;
        shards.push(ClusterDir::open(&dir, &overrides).with_context(|| format!("shard {number}"))?);
    }

    shards.insert(0, first);
    Ok(shards)
}

/// Opens only the shard in `dir`. Shard 0 first creates the service, with the number of shards that
/// [`record_count`] has recorded.
///
/// # Errors
/// Fails as [`open`] does, or if `dir` is not the directory of a shard.
pub fn open_one(dir: &Path, overrides: &SpecOverrides) -> anyhow::Result<ClusterDir> {
    let root = root_of(dir).with_context(|| format!("{} is not a shard", dir.display()))?;
    let shard = open_in(&root, dir, overrides)?;

    let layout = read_layout(&root)?;
    if !layout.is_managed {
        Layout {
            is_managed: true,
            ..layout
        }
        .write(&root)?;
    }
    Ok(shard)
}

fn open_in(root: &Path, dir: &Path, overrides: &SpecOverrides) -> anyhow::Result<ClusterDir> {
    check_not_restoring(root)?;

    if root != dir {
        ensure!(dir.join(spec::FILE).exists(), missing(dir));
        // A switch that begins after this check finds the shard locked, and stops it.
        let shard = ClusterDir::open(dir, overrides)?;
        return crate::region::check_not_switching(root).map(|()| shard);
    }

    let dirs = dirs(root)?;
    let is_complete = dirs.iter().all(|dir| dir.join(spec::FILE).exists());
    if is_complete || read_spec(root)?.is_some_and(|first| first.formed) {
        return ClusterDir::open(dir, overrides);
    }
    Ok(open(root, Some(dirs.len().try_into()?), overrides)?.swap_remove(0))
}

/// Sorts `hosts` for a new node of the cluster in `dir`. Those with the fewest nodes of its other
/// shards come first. Among equals, each shard starts with another host, which spreads the first
/// primaries.
pub(crate) fn sort_hosts(mut hosts: DockerHosts, dir: &Path) -> DockerHosts {
    let all = root_of(dir).and_then(|root| dirs(&root).ok());
    let all = all.unwrap_or_default();
    let number = all.iter().position(|other| other == dir).unwrap_or(0);
    let shift = number.checked_rem(hosts.all.len()).unwrap_or(0);
    hosts.all.rotate_left(shift);

    let others = all.iter().filter(|other| *other != dir);
    let nodes = others
        .filter_map(|dir| read_spec(dir).ok()?)
        .flat_map(|spec| spec.nodes);
    let used: Vec<String> = nodes.filter_map(|node| Some(node.home?.engine)).collect();
    hosts
        .all
        .sort_by_key(|host| used.iter().filter(|name| **name == host.name).count());
    hosts
}

/// Creates a directory that only its owner can read.
pub(crate) fn create_dir(dir: &Path) -> anyhow::Result<()> {
    let created = std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir);
    created.with_context(|| format!("cannot create directory {}", dir.display()))
}

/// Records the number of shards of a new service. A failed start may have left another number.
///
/// # Errors
/// Fails if `root` holds the shards of another service, or a file cannot be written.
pub fn record_count(root: &Path, count: u16) -> anyhow::Result<()> {
    ensure!(
        !fs::exists(&dir_of(root, 1).join(spec::FILE))?,
        "{} has lost its {}, but still holds shards; restore the service into a new directory",
        root.display(),
        spec::FILE
    );
    Layout::of(count).write(root)
}

fn remove_file(path: &Path) -> anyhow::Result<()> {
    if !fs::exists(path)? {
        return Ok(());
    }
    let removed = std::fs::remove_file(path).and_then(|()| path.parent().map_or(Ok(()), sync_dir));
    removed.with_context(|| path.display().to_string())
}

/// Whether the shard in `dir` has been created. Fails if it is missing from a service that has run.
fn exists(dir: &Path, first: &Spec) -> anyhow::Result<bool> {
    let exists = fs::exists(&dir.join(spec::FILE))?;
    ensure!(exists || !first.formed, missing(dir));
    Ok(exists)
}

fn missing(dir: &Path) -> String {
    format!(
        "the shard in {} is missing; put its directory back, or restore the service into a new \
         directory",
        dir.display()
    )
}

/// The flags for an existing shard other than the first, which has its own ports.
fn resumed(overrides: &SpecOverrides) -> SpecOverrides {
    SpecOverrides {
        port: None,
        replica_port: None,
        console: None,
        name: String::new(),
        ..overrides.clone()
    }
}

/// The flags for a new shard. They follow the `first`, in case an earlier start created that.
fn created(overrides: &SpecOverrides, first: &Spec, number: u16) -> SpecOverrides {
    SpecOverrides {
        plan: Some(first.plan),
        port: Some(first.port.saturating_add(number)),
        memory_mib: Some(first.memory_mib),
        disk_mib: Some(first.disk_mib),
        bind: Some(first.bind),
        service_host: first.service_host.clone(),
        given: first.given.clone(),
        cpu_percent: Some(first.cpu_percent),
        disk_key: first.disk_key.clone(),
        engines: first.engines.as_ref().map(|hosts| hosts.file.clone()),
        program: (!first.program.is_empty()).then(|| first.program.clone().into()),
        ..resumed(overrides)
    }
}

pub(crate) fn link_shared_files(dir: &Path) -> anyhow::Result<()> {
    create_dir(dir)?;
    for name in SHARED_FILES {
        let link = dir.join(name);
        match std::os::unix::fs::symlink(Path::new("..").join(name), &link) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            linked => linked.with_context(|| link.display().to_string())?,
        }
    }
    Ok(())
}

/// Keeps the stopped service in `root` from starting until [`end_restore`] is called, because only
/// some of its shards may have the restored data. `record` has what another process needs to finish
/// the restore, or is empty if the restore would have to be repeated.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn begin_restore(root: &Path, record: &[u8]) -> anyhow::Result<()> {
    replace(&root.join(RESTORING), record, true)
}

/// The record of [`begin_restore`], if a restore of the service in `root` has not ended.
pub fn unfinished_restore(root: &Path) -> Option<Vec<u8>> {
    std::fs::read(root.join(RESTORING)).ok()
}

/// Lets the service start again after [`begin_restore`].
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn end_restore(root: &Path) -> anyhow::Result<()> {
    remove_file(&root.join(RESTORING))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Plan;

    /// Flags with a loopback address that no other test uses, so that all of its ports are free.
    fn flags(host: u8) -> SpecOverrides {
        SpecOverrides {
            plan: Some(Plan::Hobbyist),
            bind: Some([127, 58, 0, host].into()),
            port: Some(4100),
            ..SpecOverrides::default()
        }
    }

    fn error_of(root: &Path, wanted: Option<u16>, flags: &SpecOverrides) -> String {
        format!("{:#}", open(root, wanted, flags).unwrap_err())
    }

    #[test]
    fn shards_share_the_ca_and_the_password_and_no_port() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("service");
        let shards = open(&root, Some(3), &flags(1)).unwrap();

        let mut ports: Vec<u16> = shards.iter().flat_map(|shard| shard.spec.ports()).collect();
        ports.retain(|port| *port != 0);
        ports.sort_unstable();
        assert_eq!(ports[..3], [4100, 4101, 4102]);
        assert!(ports.is_sorted_by(|a, b| a < b), "{ports:?}");

        for name in ["ca.pem", certs::PASSWORD] {
            let read = |shard: &ClusterDir| std::fs::read(shard.dir.join(name)).unwrap();
            assert_eq!(read(&shards[0]), read(&shards[2]));
        }
        for shard in &shards {
            let config = std::fs::read_to_string(shard.config_path(1)).unwrap();
            assert!(config.contains("/service/shard-directory.json"), "{config}");
        }
    }

    #[test]
    fn a_service_resumes_only_whole_and_with_its_number_of_shards() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("service");
        open(&root, Some(3), &flags(2)).unwrap()[0]
            .set_formed(&[])
            .unwrap();
        assert_eq!(open(&root, None, &flags(2)).unwrap().len(), 3);

        assert!(error_of(&root, Some(2), &flags(2)).contains("which has --shards 3"));
        assert!(error_of(&dir_of(&root, 1), None, &flags(2)).contains("is one shard"));

        begin_restore(&root, b"").unwrap();
        assert!(error_of(&root, None, &flags(2)).contains("was interrupted"));
        end_restore(&root).unwrap();

        std::fs::remove_file(root.join(FILE)).unwrap();
        let repair = r#"{"version":1,"count":3}"#;
        assert!(error_of(&root, None, &flags(2)).contains(repair));
        std::fs::write(root.join(FILE), repair).unwrap();

        std::fs::remove_dir_all(dir_of(&root, 2)).unwrap();
        assert!(error_of(&root, None, &flags(2)).contains("shard-2 is missing"));
    }

    #[test]
    fn the_first_shard_creates_the_others_only_once() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().canonicalize().unwrap().join("service");
        let resume = SpecOverrides::default();
        record_count(&root, 3).unwrap();

        let mut first = open_one(&root, &flags(4)).unwrap();
        let second = open_one(&dir_of(&root, 1), &resume).unwrap();
        assert_eq!((first.spec.port, second.spec.port), (4100, 4101));
        first.set_formed(&[]).unwrap();
        drop(first);

        let lost = dir_of(&root, 2);
        std::fs::remove_file(lost.join(spec::FILE)).unwrap();
        open_one(&root, &resume).unwrap();
        let error = open_one(&lost, &resume).unwrap_err().to_string();
        assert!(error.contains("shard-2 is missing"), "{error}");
    }

    #[test]
    fn nothing_is_created_unless_all_ports_are_free() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("service");
        let _taken = TcpListener::bind("127.58.0.3:4102").unwrap();

        assert!(error_of(&root, Some(3), &flags(3)).contains("shard 2 needs port 4102"));
        assert!(!root.exists());
    }
}
