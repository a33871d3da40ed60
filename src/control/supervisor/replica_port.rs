//! Chooses the port of a cluster's replica endpoint.
//!
//! - The port is saved in `cluster.json`, and changes only if `--replica-port` asks for another.
//! - It is the service port plus 10000 if that is free. Firewall rules can then name a range, and a
//!   cluster gets the same port again after an earlier release dropped the field from the file.
//! - It is never the port of a neighboring cluster, even a stopped one, nor in [`SERVICE_PORTS`].

use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, ensure};

use crate::spec::{Spec, ephemeral_ports, free_port, neighbor_ports};

/// The ports that a console gives to service endpoints by default.
pub const SERVICE_PORTS: Range<u16> = 7_100..9_900;
/// The distance from a service port to its preferred replica port.
const OFFSET: u16 = 10_000;

/// Returns the default replica port for a service port, or `None` if that would be out of range or
/// an ephemeral port, which an outgoing connection could take.
pub(crate) fn preferred(port: u16) -> Option<u16> {
    let port = port.checked_add(OFFSET)?;
    (!ephemeral_ports().contains(&port)).then_some(port)
}

/// Whether `port` is kept free for the replica endpoint of a console's service.
pub(crate) fn is_reserved(port: u16) -> bool {
    let service = port.checked_sub(OFFSET);
    service.is_some_and(|service| SERVICE_PORTS.contains(&service))
}

/// Chooses the replica port for the cluster in `dir`: the one in `overrides`, else the saved one,
/// else a free one.
pub(crate) fn choose(spec: &Spec, overrides: Option<u16>, dir: &Path) -> anyhow::Result<u16> {
    if let Some(port) = overrides.filter(|port| *port != spec.replica_port) {
        ensure!(
            !spec.ports().contains(&port),
            "the cluster already uses port {port} for something else; choose another --replica-port"
        );
        let addr = SocketAddr::new(spec.bind, port);
        TcpListener::bind(addr)
            .with_context(|| format!("cannot listen on {addr}; choose another --replica-port"))?;
        return Ok(port);
    }

    if spec.replica_port != 0 {
        return Ok(spec.replica_port);
    }

    let mut taken = [neighbor_ports(dir), spec.ports()].concat();
    let is_free =
        |port: &u16| !taken.contains(port) && TcpListener::bind((spec.bind, *port)).is_ok();
    match preferred(spec.port).filter(is_free) {
        Some(port) => Ok(port),
        None => free_port(spec.bind, true, &mut taken),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{FILE, read_spec};
    use crate::{ClusterDir, Plan, SpecOverrides, free_ports};

    /// Returns the options for a new cluster whose preferred replica port is free. The cluster
    /// binds 127.0.8.`host`, and each test passes a different `host` to avoid port conflicts.
    fn overrides(host: u8) -> SpecOverrides {
        let ports = std::iter::repeat_with(|| free_ports(1).unwrap()[0] - OFFSET);
        let mut ports = ports.filter(|port| *port > 1024);
        let bind = std::net::IpAddr::from([127, 0, 8, host]);
        SpecOverrides {
            plan: Some(Plan::Startup),
            port: ports.find(|port| TcpListener::bind((bind, *port)).is_ok()),
            bind: Some(bind),
            ..SpecOverrides::default()
        }
    }

    fn open(dir: &Path, overrides: &SpecOverrides) -> Spec {
        ClusterDir::open(dir, overrides).unwrap().spec
    }

    /// Rewrites `cluster.json` as a release without replica ports does.
    fn drop_the_field(dir: &Path) {
        let mut spec = serde_json::to_value(read_spec(dir).unwrap()).unwrap();
        spec.as_object_mut()
            .unwrap()
            .remove("replica_port")
            .unwrap();
        std::fs::write(dir.join(FILE), spec.to_string()).unwrap();
    }

    #[test]
    fn the_port_survives_an_earlier_release() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("one");
        let first = open(&dir, &overrides(1));
        assert_eq!(first.replica_port, first.port + OFFSET);

        drop_the_field(&dir);
        let mut running = ClusterDir::open(&dir, &SpecOverrides::default()).unwrap();
        assert_eq!(running.spec, first);

        drop_the_field(&dir);
        running.reload().unwrap();
        assert_eq!(running.spec, first);
        assert_eq!(read_spec(&dir).unwrap(), Some(first));
    }

    #[test]
    fn a_port_of_a_stopped_neighbor_or_of_another_process_is_avoided() {
        let top = tempfile::tempdir().unwrap();
        let same = overrides(2);
        let first = open(&top.path().join("one"), &same);
        let second = open(&top.path().join("two"), &same);
        assert!(!first.ports().contains(&second.replica_port));

        let elsewhere = tempfile::tempdir().unwrap();
        let dir = elsewhere.path().join("three");
        let other = TcpListener::bind((first.bind, first.replica_port)).unwrap();
        let third = open(&dir, &same);
        assert_ne!(third.replica_port, first.replica_port);
        drop(other);
        assert_eq!(open(&dir, &same).replica_port, third.replica_port);
    }

    #[test]
    fn a_flag_moves_the_port_to_a_free_one() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("one");
        let first = open(&dir, &overrides(3));
        let flag = |port| SpecOverrides {
            replica_port: Some(port),
            ..SpecOverrides::default()
        };

        let other = TcpListener::bind((first.bind, 0)).unwrap();
        let port = other.local_addr().unwrap().port();
        for taken in [first.port, first.nodes[0].peer_port, port] {
            let error = ClusterDir::open(&dir, &flag(taken))
                .unwrap_err()
                .to_string();
            assert!(error.contains("choose another --replica-port"), "{error}");
        }

        let free = free_ports(1).unwrap()[0];
        assert_eq!(open(&dir, &flag(free)).replica_port, free);
        assert_eq!(open(&dir, &SpecOverrides::default()).replica_port, free);
    }

    #[test]
    fn no_node_gets_the_replica_port_of_a_future_service() {
        assert!(is_reserved(17_100) && is_reserved(19_899));
        assert!(!is_reserved(17_099) && !is_reserved(19_900));
        assert!(!free_ports(200).unwrap().into_iter().any(is_reserved));
    }
}
