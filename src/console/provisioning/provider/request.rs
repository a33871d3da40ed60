//! Typed requests to restore a backup, in place or as a new service.
//!
//! A restore needs RocksDB and runs as a child process. This file is the only place that
//! translates a request to the flags of `pontoon backup restore`.

use std::path::PathBuf;

/// Which backup to restore, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The URL or directory of the backup store.
    pub store: String,
    /// The file with the master key.
    pub master_key: PathBuf,
    /// The timeline's name: the id that the cluster had when it was backed up.
    pub timeline: String,
    /// The number of the newest manifest known to exist. If the archive lacks that manifest, it has
    /// been rolled back to an older state.
    pub seen: u64,
    /// Where the restore stops.
    pub to: RestoreTo,
    /// Whether each key gets the time to live that it had at the restore point, instead of keeping
    /// its absolute expiry time.
    pub shift_expiry: bool,
    /// A file with the users, allow-list and settings to start with.
    pub rules: Option<PathBuf>,
}

/// The point in a timeline at which a restore stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreTo {
    /// The end of the archive.
    Newest,
    /// Stop at this log index.
    Index(u64),
    /// Stop at this time, in RFC 3339 format.
    Time(String),
}

/// Options for the new service that a fork creates. That service starts with one node and a new
/// password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForkOptions {
    /// The port of the new service's endpoint.
    pub port: u16,
    /// The memory of the new service's node, in MiB.
    pub memory_mib: u32,
    /// The file that lists the Docker hosts, if the new service's nodes are containers.
    pub engines: Option<PathBuf>,
    /// The new service's domain name, if it has one.
    pub name: Option<String>,
}

impl RestoreRequest {
    /// Returns the `pontoon backup restore` flags for this request.
    pub fn to_args(&self) -> Vec<String> {
        let mut args = vec![
            format!("--store={}", self.store),
            format!("--master-key={}", self.master_key.display()),
            format!("--service={}", self.timeline),
            format!("--seen={}", self.seen),
        ];
        args.extend(match &self.to {
            RestoreTo::Newest => None,
            RestoreTo::Index(index) => Some(format!("--index={index}")),
            RestoreTo::Time(time) => Some(format!("--time={time}")),
        });
        args.extend(self.shift_expiry.then(|| "--shift-expiry".into()));
        args.extend(
            self.rules
                .iter()
                .map(|p| format!("--rules={}", p.display())),
        );
        args
    }
}

impl ForkOptions {
    /// Returns the `pontoon backup restore` flags that configure the new service, except for its
    /// port and directory.
    pub(crate) fn to_args(&self) -> Vec<String> {
        let mut args = vec![
            "--plan=startup".into(),
            "--new-password".into(),
            // The console has checked the restore point, and decides on the encryption itself.
            "--archive-only".into(),
            "--allow-unencrypted".into(),
            format!("--memory={}", self.memory_mib),
        ];
        args.extend(
            self.engines
                .iter()
                .map(|p| format!("--engines={}", p.display())),
        );
        args.extend(self.name.iter().map(|name| format!("--name={name}")));
        args
    }
}

/// The flags of `pontoon backup restore` that create a fork.
pub fn fork_args(request: &RestoreRequest, options: &ForkOptions) -> Vec<String> {
    [request.to_args(), options.to_args()].concat()
}
