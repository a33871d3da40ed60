//! The files with which a cluster directory takes part in a pair of regions: the link, the
//! invitation that carries its other end, and a copy that is about to replace the nodes' data.
//!
//! Invariants: a copy takes effect with one write of `cluster.json`, after all its nodes are
//! complete. A standby that has no copy yet never starts as an empty service.

pub mod last_role;
pub mod requests;
pub mod resync;

use std::fs::File;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use pontoon_common::{fs, input, lock_file, secret};
use pontoon_control::invitation;
use pontoon_net::region_link::{End, FILE_NAME, FORMER_FILE_NAME, Link, parse_secret};

use crate::replaced::unless_missing;
use crate::spec::{self, Spec, new_cluster_id};
use crate::status_file::{SERVICE_PASSWORD, node_dir};
use crate::{ClusterDir, certs, shards};

/// The directory in which a copy is downloaded, and its nodes are built.
const STAGING: &str = "copy";
const LOCK: &str = "region-lock";
/// Exists while only some shards have switched to a copy, and holds the source's endpoint.
const SWITCHING: &str = "copy-incomplete";
/// The file in which the supervisor describes a copy for other processes.
pub const PROGRESS_FILE: &str = "copy-progress";
/// The progress from the end of a copy until its nodes have a primary.
pub const STARTING_COPY: &str = "starting the nodes of the new copy";
/// The backup store for a superseded service's data, its master key, and the file that names the
/// newest archive there.
pub const UNREPLICATED_STORE: &str = "unreplicated";
pub const UNREPLICATED_KEY: &str = "unreplicated.key";
pub const UNREPLICATED_ID: &str = "unreplicated.id";

/// An invitation that is created from, or accepted in, a cluster directory.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct Invitation(invitation::Invitation);

impl Deref for Invitation {
    type Target = invitation::Invitation;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

pub fn link_path(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Reads the link of the cluster in `dir`, if it has one.
pub fn link(dir: &Path) -> anyhow::Result<Option<Link>> {
    Link::read(&link_path(dir))
}

/// Deletes the link, after which the other region cannot connect.
pub(crate) fn remove_link(dir: &Path) -> anyhow::Result<()> {
    let path = link_path(dir);
    unless_missing(std::fs::remove_file(&path), &path)?;
    Ok(fs::sync_dir(dir)?)
}

/// Revokes the link of the service in `root`, whose pair has ended in this `generation`. After a
/// promotion, the nodes keep it as the former link, because the old source may still be running.
pub fn end_link(root: &Path, generation: u64) -> anyhow::Result<()> {
    if let Some(link) = link(root).ok().flatten().filter(|_| generation > 1) {
        link_in_shards(root)?;
        link.write(&root.join(FORMER_FILE_NAME))?;
    }
    remove_link(root)
}

/// The shards of earlier releases were created without names for the files of links.
fn link_in_shards(root: &Path) -> anyhow::Result<()> {
    for shard in &shards::dirs(root)?[1..] {
        if shard.exists() {
            shards::link_shared_files(shard)?;
        }
    }
    Ok(())
}

/// The `host:port` at which the other region reaches a service.
pub fn endpoint(spec: &Spec) -> String {
    format!("{}:{}", spec.host(), spec.port)
}

/// Whether only processes on the service's own machine reach `endpoint`, and no containers.
pub fn is_loopback(endpoint: &str) -> bool {
    let address = endpoint.parse::<std::net::SocketAddr>();
    endpoint.starts_with("localhost:") || address.is_ok_and(|at| at.ip().is_loopback())
}

/// Fails for a kind of cluster that cannot be part of a pair.
pub fn check_supported(dir: &Path, spec: &Spec) -> anyhow::Result<()> {
    shards::refuse_shard(dir, "--dir")?;
    ensure!(
        spec.engines.is_none() || !is_loopback(&endpoint(spec)),
        "the service in {} runs on Docker hosts, and has no --service-host that containers can \
         reach, so it cannot be paired with another region",
        dir.display()
    );
    Ok(())
}

impl Invitation {
    /// Gives the cluster in `dir` a new link, in place of any other. `standby` overrides the
    /// endpoint that the standby will announce.
    pub fn create(dir: &Path, standby: Option<&str>) -> anyhow::Result<Invitation> {
        let spec = spec::require(dir)?;
        check_supported(dir, &spec)?;
        link_in_shards(dir)?;

        let (own, link) = Link::create(&endpoint(&spec), standby.unwrap_or_default())?;
        let service_password = dir.join(SERVICE_PASSWORD);
        let invitation = invitation::Invitation {
            link,
            password: certs::password(dir)?,
            service_password: input::read_password(&service_password).ok(),
            plan: spec.plan,
            memory_mib: spec.memory_mib,
            encrypted_disks: spec.disk_key.is_some(),
        };
        own.write(&link_path(dir))?;
        Ok(Invitation(invitation))
    }

    pub fn read(path: &Path) -> anyhow::Result<Invitation> {
        let shown = path.display();
        let text = input::read_text(path).with_context(|| format!("cannot read {shown}"))?;
        let invitation: Invitation = parse_secret(&text).with_context(|| {
            format!("{shown} is not an invitation; create one with `pontoon dev invite`")
        })?;

        invitation.link.check().with_context(|| shown.to_string())?;
        Ok(invitation)
    }

    /// Writes the invitation to a new file, for its owner alone.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        secret::write_new(path, &text).with_context(|| path.display().to_string())
    }

    /// Makes a cluster that has never run the invited standby. It still needs its copy.
    pub fn accept(&self, cluster: &ClusterDir) -> anyhow::Result<()> {
        self.accept_in(&cluster.dir)
    }

    /// Like [`Invitation::accept`], for a cluster that a supervisor has yet to create in `dir`.
    pub fn accept_in(&self, dir: &Path) -> anyhow::Result<()> {
        shards::create_dir(dir)?;
        let passwords = [
            (certs::PASSWORD, Some(&self.password)),
            (SERVICE_PASSWORD, self.service_password.as_ref()),
        ];
        for (name, password) in passwords {
            let path = dir.join(name);
            if let Some(password) = password {
                secret::write(&path, password).with_context(|| path.display().to_string())?;
            }
        }
        self.link.write(&link_path(dir))
    }
}

/// Makes a cluster that was created as a standby announce its current endpoint.
pub fn announce_endpoint(cluster: &ClusterDir) -> anyhow::Result<()> {
    let own = endpoint(&cluster.spec);
    let found = link(&cluster.dir)?.filter(|link| link.end == End::Second && link.own != own);
    let Some(mut link) = found else {
        return Ok(());
    };

    link.own = own;
    link.write(&link_path(&cluster.dir))
}

/// Whether the service in `dir` was created as a standby. That is false for a shard other than 0,
/// which shares the link, but starts empty if the service adds it after a promotion.
fn is_invited(dir: &Path) -> anyhow::Result<bool> {
    let is_service = shards::refuse_shard(dir, "--dir").is_ok();
    Ok(is_service && link(dir)?.is_some_and(|link| link.end == End::Second))
}

/// Whether the cluster is a standby that has not got its first copy.
pub fn lacks_first_copy(cluster: &ClusterDir) -> anyhow::Result<bool> {
    Ok(!cluster.spec.formed && is_invited(&cluster.dir)?)
}

/// Keeps the stopped service in `root` from starting without another copy from `peer`, until
/// [`end_switch`].
pub fn begin_switch(root: &Path, peer: &str) -> anyhow::Result<()> {
    spec::replace(&root.join(SWITCHING), peer.as_bytes(), true)
}

pub fn end_switch(root: &Path) -> anyhow::Result<()> {
    let path = root.join(SWITCHING);
    unless_missing(std::fs::remove_file(&path), &path)?;
    Ok(fs::sync_dir(root)?)
}

/// The source's endpoint, if a switch of the service in `root` to a copy was interrupted.
pub fn interrupted_switch(root: &Path) -> anyhow::Result<Option<String>> {
    let path = root.join(SWITCHING);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => Ok(Some(read.with_context(|| path.display().to_string())?)),
    }
}

/// Fails unless all shards of the service in `root` are known to have data of the same copy.
pub(crate) fn check_not_switching(root: &Path) -> anyhow::Result<()> {
    ensure!(
        interrupted_switch(root)?.is_none(),
        "the service is switching to a new copy, which shard 0 must complete first"
    );
    Ok(())
}

/// Like [`lacks_first_copy`], for a directory that another process may be creating.
pub fn awaits_first_copy(dir: &Path) -> bool {
    is_invited(dir).unwrap_or(false)
        && spec::read_spec(dir).is_ok_and(|spec| spec.is_none_or(|spec| !spec.formed))
}

/// Whether a process holds the lock of [`try_lock`]. A concurrent attempt to take it may fail.
pub fn is_locked(dir: &Path) -> bool {
    lock_file::held(&dir.join(LOCK))
}

/// Keeps a forced promotion and the switch to a new copy apart. Returns `None` during the other.
pub fn try_lock(dir: &Path) -> anyhow::Result<Option<File>> {
    let path = dir.join(LOCK);
    lock_file::take(&path).with_context(|| path.display().to_string())
}

/// The nodes that a copy will become. Their files are deleted when this is dropped.
pub struct Replacement {
    staging: PathBuf,
    /// The cluster's definition before the copy.
    before: Spec,
    pub spec: Spec,
}

impl Replacement {
    /// Plans a node for each of those in `dir`, and creates an empty directory for them. A cluster
    /// that has run gets a new ID, because its log and its archive end here.
    pub fn plan(dir: &Path) -> anyhow::Result<Replacement> {
        let before = spec::require(dir)?;
        let mut spec = before.clone();
        if before.formed {
            spec.cluster_id = new_cluster_id();
            spec.replace_nodes(dir)?;
        }
        for node in &mut spec.nodes {
            node.disk_key.clone_from(&before.disk_key);
        }

        let staging = dir.join(STAGING);
        unless_missing(std::fs::remove_dir_all(&staging), &staging)?;
        shards::create_dir(&staging)?;
        Ok(Replacement {
            staging,
            before,
            spec,
        })
    }

    /// Where to download the copy. The directory does not exist yet.
    pub fn download_dir(&self) -> PathBuf {
        self.staging.join("checkpoint")
    }

    /// Where to build the data of node `id`.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        node_dir(&self.staging, id)
    }

    /// Makes the built nodes those of the stopped `cluster`. Its previous nodes are kept as after a
    /// restore.
    pub fn install(self, mut cluster: ClusterDir) -> anyhow::Result<()> {
        let ids = |spec: &Spec| spec.nodes.iter().map(|node| node.id).collect::<Vec<_>>();
        let current = &cluster.spec;
        ensure!(
            current.cluster_id == self.before.cluster_id
                && current.next_id == self.before.next_id
                && ids(current) == ids(&self.before),
            "the cluster's nodes have changed during the copy"
        );

        for id in ids(&self.spec) {
            let dir = cluster.node_dir(id);
            let data = dir.join("data");
            unless_missing(std::fs::remove_dir_all(&data), &data)?;
            shards::create_dir(&dir)?;
            fs::put(&self.data_dir(id), &data).with_context(|| data.display().to_string())?;
        }
        fs::sync_dir(&cluster.dir)?;

        cluster.spec.next_id = self.spec.next_id;
        cluster.become_copy(self.spec.nodes.clone(), &self.spec.cluster_id)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // The next copy deletes whatever remains.
        let _ = std::fs::remove_dir_all(&self.staging);
    }
}
