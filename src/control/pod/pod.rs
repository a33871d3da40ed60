//! This pod's identity and launch parameters, and the node configuration derived from them.
//!
//! Invariant: the node listens on the wildcard address, because `kubectl port-forward` connects to
//! localhost inside the pod.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde_json::json;

use pontoon_common::limits::LOG_SPACE_LOW;
use pontoon_config as config;
use pontoon_disk_key::Source;
use pontoon_kube::launch::{NodeLaunch, env, path};
use pontoon_kube::names::{CLIENT_PORT, METRICS_PORT, Names, PEER_PORT};

/// A node's pod.
#[derive(Debug, Clone)]
pub(crate) struct Pod {
    pub launch: NodeLaunch,
    pub ip: IpAddr,
    pub machine: String,
    /// The directory that the mount points are relative to: `/`, except in tests.
    root: PathBuf,
}

fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| {
        format!("cannot read {name}; this command runs only in the pods that the operator creates")
    })
}

/// Parses the launch parameters that the operator passes in the `POD_LAUNCH` environment variable.
pub(crate) fn launch<T: DeserializeOwned>() -> anyhow::Result<T> {
    let text = variable(env::LAUNCH)?;
    serde_json::from_str(&text).with_context(|| format!("{} is invalid", env::LAUNCH))
}

/// Fails if this pod was copied from another namespace, as it would join the original's cluster.
fn refuse_copy(launch: &NodeLaunch) -> anyhow::Result<()> {
    let actual = std::fs::read_to_string("/var/run/secrets/kubernetes.io/serviceaccount/namespace");
    anyhow::ensure!(
        actual
            .iter()
            .all(|actual| actual.trim() == launch.namespace),
        "this pod is a copy of one in the namespace {}; see the status of its Cache",
        launch.namespace
    );
    Ok(())
}

impl Pod {
    pub(crate) fn from_env() -> anyhow::Result<Pod> {
        let launch = launch()?;
        refuse_copy(&launch)?;

        let ip = variable(env::IP)?;
        let invalid = || format!("{}={ip:?} is not an IP address", env::IP);
        Ok(Pod {
            launch,
            ip: ip.parse().with_context(invalid)?,
            machine: variable(env::MACHINE)?,
            root: "/".into(),
        })
    }

    /// Whether this pod belongs to a shard other than 0, which serves a share of the service URI.
    pub(crate) fn takes_guests(&self) -> bool {
        self.launch.is_shard && pontoon_control::shards::split(&self.launch.cache).1 > 0
    }

    pub(crate) fn names(&self) -> Names<'_> {
        Names {
            cache: &self.launch.cache,
            namespace: &self.launch.namespace,
        }
    }

    /// The path of `file` in one of the mount points of [`path`].
    pub(crate) fn file(&self, mount: &str, file: &str) -> PathBuf {
        self.root.join(mount.trim_start_matches('/')).join(file)
    }

    /// The data directory. Its name includes the node's ID, which the data does not record, so a
    /// node never adopts another node's log from a reused volume.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.file(path::VOLUME, &format!("node-{}", self.launch.id))
    }

    /// The keys of the volume, if it is encrypted.
    pub(crate) fn disk_keys(&self) -> Option<Source> {
        let file = self.file(path::DISK_KEY, path::DISK_KEY_FILE);
        self.launch.is_encrypted.then_some(Source::File(file))
    }

    /// This node as the first member of a cluster that starts with data.
    pub(crate) fn member(&self) -> pontoon_raft::types::Member {
        let id = self.launch.id;
        let names = self.names();
        pontoon_raft::types::Member {
            peer_addr: names.peer_addr(id),
            client_addr: names.client_addr(id),
            announced: names.client_addr(id),
            data: true,
        }
    }

    pub(crate) fn listen_addr(&self, port: u16) -> SocketAddr {
        match self.ip {
            IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, port).into(),
            IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, port).into(),
        }
    }

    /// The validated configuration of the node. Reads the password file.
    pub(crate) fn config(&self, bootstrap: bool) -> anyhow::Result<config::Node> {
        let launch = &self.launch;
        let names = self.names();
        let members = launch.members.iter().map(|member| config::Member {
            id: member.id,
            peer_addr: names.peer_addr(member.id),
            client_addr: names.client_addr(member.id),
            announced: names.client_addr(member.id),
            data: !member.witness,
        });

        let mut keys = json!({
            "node_id": launch.id,
            "cluster_id": launch.cluster,
            "data_dir": self.data_dir(),
            "client_addr": self.listen_addr(CLIENT_PORT),
            "announced": names.client_addr(launch.id),
            "peer_addr": self.listen_addr(PEER_PORT),
            "peer_cert": self.file(path::PEER, "tls.crt"),
            "peer_key": self.file(path::PEER, "tls.key"),
            "peer_ca": self.file(path::PEER, "ca.crt"),
            "metrics_addr": self.listen_addr(METRICS_PORT),
            "members": members.collect::<Vec<_>>(),
            "bootstrap": bootstrap,
            "memory_mib": launch.memory_mib,
            // Scale the low-space threshold to the volume: the default is half of a 1 GiB volume.
            "disk_low_mib": (launch.disk_mib / 8).min(LOG_SPACE_LOW >> 20),
        });

        if launch.witness {
            // A witness gets no disk quota, because it must retain all entries that a standby
            // lacks.
            keys["role"] = json!(config::Role::Witness);
        } else {
            keys["tls_cert"] = json!(self.file(path::SERVER, "tls.crt"));
            keys["tls_key"] = json!(self.file(path::SERVER, "tls.key"));
            keys["password_file"] = json!(self.file(path::SERVER, "password"));
            keys["disk_mib"] = json!(launch.disk_mib);
            // Limit the log to a quarter of the volume. The store shares the volume, and needs
            // twice its size during a compaction.
            keys["log_disk_cap_bytes"] = json!((launch.disk_mib / 4) << 20);
        }

        let mut config = config::Node::parse(&toml::to_string(&keys)?, &[], &[])?;
        self.add_optional_keys(&mut config);
        Ok(config)
    }

    /// Sets the endpoints, the shard directory, the disk key and the allow-list, if there are any.
    fn add_optional_keys(&self, config: &mut config::Node) {
        if let Some((host, replica_host)) = &self.launch.hosts {
            config.service_endpoint = format!("{host}:{CLIENT_PORT}");
            config.replica_endpoint = format!("{replica_host}:{CLIENT_PORT}");
        }
        if self.launch.is_shard && !self.launch.witness {
            config.shard_directory = self.file(path::SHARDS, path::SHARD_DIRECTORY);
        }

        if let Some(Source::File(file)) = self.disk_keys() {
            config.disk_key = file;
        }

        // The operator reports an invalid list in the spec, which must not keep the node down.
        if self
            .launch
            .allow_list
            .parse::<pontoon_net::allowlist::Allow>()
            .is_ok()
        {
            config.allow_list.clone_from(&self.launch.allow_list);
        }
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use pontoon_kube::launch::{Member, Origin};
    use tempfile::TempDir;

    use super::*;

    /// Node 1 of a Business cache, with its mount points in a temporary directory.
    pub(crate) fn example(origin: Origin) -> (Pod, TempDir) {
        let root = tempfile::tempdir().unwrap();
        let member = |id| Member {
            id,
            witness: id == 3,
        };
        let pod = Pod {
            launch: NodeLaunch {
                cache: "shop".into(),
                namespace: "prod".into(),
                cluster: "c-1".into(),
                id: 1,
                witness: false,
                memory_mib: 256,
                disk_mib: 1024,
                members: (1..=3).map(member).collect(),
                origin,
                hosts: None,
                allow_list: String::new(),
                is_shard: false,
                is_held: false,
                is_encrypted: false,
            },
            ip: [10, 0, 0, 1].into(),
            machine: "m1".into(),
            root: root.path().into(),
        };

        for mount in [path::VOLUME, path::SCRATCH, path::SERVER] {
            std::fs::create_dir_all(pod.file(mount, "")).unwrap();
        }
        std::fs::write(pod.file(path::SERVER, "password"), "secret").unwrap();
        (pod, root)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kube::launch::Origin;

    use super::testing::*;
    use super::*;

    #[test]
    fn every_volume_size_gives_a_valid_configuration() {
        let (mut pod, _root) = example(Origin::Bootstrap);
        let sizes = [1 << 10, 16 << 10, 1 << 30].map(|disk_mib| {
            pod.launch.disk_mib = disk_mib;
            let config = pod.config(true).unwrap();
            (config.log_disk_cap_bytes >> 20, config.disk_low_mib)
        });
        assert_eq!(sizes, [(256, 128), (4096, 512), (1 << 28, 512)]);
    }

    #[test]
    fn a_node_listens_in_its_address_family_and_announces_its_name() {
        let (mut pod, _root) = example(Origin::Join);
        pod.ip = "fd00::1".parse().unwrap();
        let config = pod.config(false).unwrap();

        assert_eq!(config.client_addr.to_string(), "[::]:6379");
        assert_eq!(config.metrics_addr, "[::]:9121");
        assert_eq!(config.announced, "shop-1.shop-nodes.prod.svc:6379");
        let witness = &config.members[2];
        assert_eq!(witness.peer_addr, "shop-3.shop-nodes.prod.svc:7379");
        assert!(!witness.data);
    }

    #[test]
    fn a_witness_needs_no_server_secret() {
        let (mut pod, _root) = example(Origin::Join);
        std::fs::remove_dir_all(pod.file(path::SERVER, "")).unwrap();
        pod.config(false).unwrap_err();
        pod.launch.id = 3;
        pod.launch.witness = true;
        assert_eq!(pod.config(false).unwrap().role, config::Role::Witness);
    }
}
