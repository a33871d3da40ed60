//! The instructions that the operator passes to a pod, and the results that the pod reports.
//!
//! A pod may run an older or a newer release than the operator, so unknown fields are ignored and
//! every added field needs a default. No secret is passed this way: secrets are mounted as files.

use std::net::{Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

pub use pontoon_backup::target::Target;
use pontoon_control::pair::LastRole;

/// Environment variables of a pod.
pub mod env {
    /// A [`NodeLaunch`](super::NodeLaunch) for `pontoon pod node`, a
    /// [`VolumeLaunch`](super::VolumeLaunch) for `pontoon pod archive`, or an
    /// [`ArchiveSource`](super::ArchiveSource) for `pontoon pod verify`, as JSON.
    pub const LAUNCH: &str = "POD_LAUNCH";
    /// The pod's IP address.
    pub const IP: &str = "POD_IP";
    /// The name of the pod's machine.
    pub const MACHINE: &str = "POD_MACHINE";
}

/// Returns the address to listen on. In a pod with an IPv6 address, `0.0.0.0` becomes `[::]`,
/// because the kubelet sends its probes over IPv6.
pub fn listen_addr(mut addr: SocketAddr) -> SocketAddr {
    let is_ipv6 = std::env::var(env::IP).is_ok_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    if is_ipv6 && addr.ip().is_unspecified() {
        addr.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    addr
}

/// Mount points in a pod.
pub mod path {
    /// The node's persistent volume. The data directory is a subdirectory of it.
    pub const VOLUME: &str = "/var/lib/pontoon";
    /// An `emptyDir`, which survives a restart of the container.
    pub const SCRATCH: &str = "/tmp";
    /// The node's own Secret: `tls.crt`, `tls.key` and `ca.crt`, and the link to another region.
    pub const PEER: &str = "/etc/pontoon/peer";
    /// The Secret for serving clients: `tls.crt`, `tls.key` and `password`.
    pub const SERVER: &str = "/etc/pontoon/server";
    /// The Secret that lists the shards in [`SHARD_DIRECTORY`], with their admin certificates.
    pub const SHARDS: &str = "/etc/pontoon/shards";
    /// The name of that file.
    pub const SHARD_DIRECTORY: &str = "directory.json";
    /// The Secret with the keys of an encrypted volume, as [`DISK_KEY_FILE`].
    pub const DISK_KEY: &str = "/etc/pontoon/disk-key";
    /// The name of that file, which is absent while the Secret is.
    pub const DISK_KEY_FILE: &str = "disk.key";
    /// The credentials of the backup store, one file for each variable.
    pub const STORE_CREDENTIALS: &str = "/etc/pontoon/store";
    /// The Secret with the master key, as `master.key`.
    pub const MASTER_KEY: &str = "/etc/pontoon/master-key";
    /// The Secret with the users and settings to start with, as `rules.json`, which may be absent.
    pub const RULES: &str = "/etc/pontoon/rules";
    /// The directory of ServiceAccount tokens for workload identity. Each file is named after the
    /// URL scheme of its object store (`s3` or `az`).
    pub const IDENTITY: &str = "/etc/pontoon/identity";
}

/// Exit codes with which a node's container reports to the operator. The termination message has
/// the details.
pub mod exit {
    /// The volume is corrupt.
    pub const VOLUME_CORRUPT: i32 = 65;
    /// The volume once held this node's data and no longer does.
    pub const VOLUME_EMPTY: i32 = 66;
    /// The restore, recovery or copy failed before the node served any client.
    pub const RESTORE_FAILED: i32 = 67;
}

/// The parameters with which the operator starts a node's pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeLaunch {
    /// The cache's name.
    pub cache: String,
    /// The cache's namespace.
    pub namespace: String,
    /// The cluster's ID.
    pub cluster: String,
    /// The node's ID.
    pub id: u64,
    /// Whether the node is a witness.
    pub witness: bool,
    /// The container's memory limit.
    pub memory_mib: u64,
    /// The size of the volume.
    pub disk_mib: u64,
    /// The cluster's members. A node with an empty log either bootstraps the cluster with them, or
    /// asks them whether it may join.
    pub members: Vec<Member>,
    /// The source of the node's data.
    pub origin: Origin,
    /// The host names of the service endpoint and of the replica endpoint.
    #[serde(default)]
    pub hosts: Option<(String, String)>,
    /// The allow-list that applies until the operator or the console has set one.
    #[serde(default)]
    pub allow_list: String,
    /// Whether the cluster is a shard. The pod then also gets the flag `--sharded`, which an earlier
    /// release refuses instead of serving every slot.
    #[serde(default)]
    pub is_shard: bool,
    /// Whether the node may start only once its cluster's slice is without
    /// [`HOLD`](crate::names::slice::HOLD). Release 0.4.0 ignores this.
    #[serde(default)]
    pub is_held: bool,
    /// Whether the volume is encrypted. The pod then also gets the flag `--encrypted`, which an
    /// earlier release refuses instead of writing unencrypted data.
    #[serde(default)]
    pub is_encrypted: bool,
}

/// A member of a cluster. Its DNS name is derived from its node ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's ID.
    pub id: u64,
    /// Whether it is a witness.
    pub witness: bool,
}

/// Where a node's data comes from when it first starts. On every later start, including a container
/// restart within the same pod, the data must already be on the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub enum Origin {
    /// The node has run before. An empty volume means that its data is lost.
    Existing,
    /// The node creates a new cluster that consists of [`NodeLaunch::members`].
    Bootstrap,
    /// The node starts empty and waits to be added to an existing cluster.
    Join,
    /// The node restores a backup and becomes the only voter of the cluster.
    Restore(Restore),
    /// The volume belongs to the cluster `from`, which lost its majority. The node continues with
    /// that data as the only voter of the new cluster.
    Recover {
        /// The previous cluster's ID.
        from: String,
    },
    /// The node copies the other region's data, and becomes the only voter of a standby region.
    Standby(RegionCopy),
}

/// What the nodes that a copy replaces knew about their pair of regions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RegionCopy {
    /// The generation of their data; 0 for a first copy.
    pub generation: u64,
    /// The other region's endpoint, for a link that does not name it.
    pub peer: String,
    /// What to copy. Release 0.5.0 ignores this, and a source with shards then refuses the copy.
    pub part: CopiedPart,
}

/// The part of a source that one pod copies. `generation` is the source's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub enum CopiedPart {
    /// A source without shards. Only an operator of release 0.5.0 asks for this.
    #[default]
    Unsharded,
    /// Shard 0, or a source without shards. The pod reports a [`CopiedSource`].
    First,
    /// Another shard, in a copy of all shards.
    Other { number: u16, generation: u64 },
    /// A shard that the source has added, for a standby that is running.
    Added { number: u16, generation: u64 },
}

/// What the copy of shard 0 has shown about the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopiedSource {
    /// The number of its shards.
    pub shards: u16,
    /// The generation in which the other shards must be copied.
    pub generation: u64,
}

/// The location of one cluster's archive, and the names of the Secrets needed to read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveSource {
    /// The URL of the backup store.
    pub store: String,
    /// The Secret that is mounted at [`path::STORE_CREDENTIALS`].
    pub credentials_secret: String,
    /// The Secret that is mounted at [`path::MASTER_KEY`].
    pub master_key_secret: String,
    /// The ID of the cluster that was backed up.
    pub timeline: String,
    /// The number of the newest manifest known to exist. An archive that lacks it was rolled back.
    pub seen: u64,
}

/// The parameters of a pod that reads the volume of a stopped node. Its termination message is the
/// position of the last log entry, or `null`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumeLaunch {
    /// The cluster's ID.
    pub cluster: String,
    /// The node's ID.
    pub id: u64,
    /// Whether the node is a witness.
    pub witness: bool,
    /// The archive to which the pod adds the volume's writes, if it should.
    pub archive: Option<ArchiveSource>,
}

/// A backup to restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    /// Where the backup is.
    pub source: ArchiveSource,
    /// The time or log index to restore to.
    pub target: Target,
    /// Whether each key gets the time to live that it had at the restore point, instead of keeping
    /// its absolute expiry time.
    pub shift_expiry: bool,
    /// The Secret with the saved users, allow-list and settings, mounted at [`path::RULES`].
    /// Without it, the node starts with those in the backup. Either way, the default user accepts
    /// only the cache's own password.
    pub rules_secret: Option<String>,
    /// The cache's last role, if the restore replaces data that is paired with another region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pair: Option<LastRole>,
}

/// The point that a restore or a recovery reached, or the source of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restored {
    /// The index of the last restored log entry.
    pub index: u64,
    /// The time of the last restored log entry, in Unix milliseconds; 0 if it is not known.
    pub time_ms: u64,
    /// The number of damaged files in the archive, without which the restore succeeded.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub damaged_files: usize,
    /// For the data of a shard, an encoded [`pontoon_backup::shards::coverage::RestoredShard`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<String>,
    /// For a copy of another region, that region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<CopiedSource>,
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// The termination message of a verification that succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// The last log index in the full backup.
    pub index: u64,
    /// The number of keys that were loaded.
    pub keys: u64,
}
