//! The service's stable endpoints, and which of them a client has connected to.
//!
//! Invariant: the server reports the role of a replica at the replica endpoint, whichever node
//! serves the client. Drivers that are given both endpoints refuse to work with two primaries.

use std::borrow::Cow;
use std::sync::atomic::Ordering::Relaxed;

use crate::Server;
use crate::clients::Client;
use crate::dispatch::Exec;

/// The addresses of the endpoints as `host:port`. An unknown one is empty.
#[derive(Debug, Clone, Default)]
pub struct Endpoints {
    pub service: String,
    pub replica: String,
}

impl Endpoints {
    fn own(server: &Server) -> &Endpoints {
        server.endpoints.get_or_init(Endpoints::default)
    }

    /// The endpoints that a client knows. A guest has connected to those of shard 0.
    pub(crate) fn known_to(server: &Server, is_guest: bool) -> Cow<'_, Endpoints> {
        let shards = server.shards().filter(|_| is_guest);
        match shards.and_then(|shards| shards.directory().shards.first().cloned()) {
            Some(first) => Cow::Owned(Endpoints {
                service: first.endpoint,
                replica: first.replica_endpoint.unwrap_or_default(),
            }),
            None => Cow::Borrowed(Endpoints::own(server)),
        }
    }

    /// The endpoints that the client of a request knows.
    pub(crate) fn of<'a>(exec: &Exec<'a>) -> Cow<'a, Endpoints> {
        Endpoints::known_to(exec.server, exec.session.client.is_guest.load(Relaxed))
    }

    pub(crate) fn service(&self) -> Option<&str> {
        Some(self.service.as_str()).filter(|address| !address.is_empty())
    }

    pub(crate) fn replica(&self) -> Option<&str> {
        Some(self.replica.as_str()).filter(|address| !address.is_empty())
    }

    /// Whether a client that connected to `port`, and asked for `server_name` in its TLS handshake,
    /// has used the replica endpoint.
    pub(crate) fn is_replica(&self, port: u16, server_name: Option<&str>) -> bool {
        let Some((replica_host, replica_port)) = self.replica().map(split) else {
            return false;
        };
        let (service_host, service_port) = split(&self.service);
        if replica_port != service_port && replica_port == i64::from(port) {
            return true;
        }

        // The replica endpoint has further names in Kubernetes and in the console's DNS zone.
        let name = server_name.unwrap_or(service_host);
        let label = name.split('.').next().unwrap_or_default();
        let is_alias = label == "replica" || label.ends_with("-replica");
        !name.eq_ignore_ascii_case(service_host)
            && (is_alias || name.eq_ignore_ascii_case(replica_host))
    }
}

/// Sets a server's endpoints, before it accepts clients. Only the first call has an effect.
pub fn set(server: &Server, endpoints: Endpoints) {
    let _ = server.endpoints.set(endpoints);
}

/// Whether a client's session starts as if it had sent READONLY, which Sentinel clients never do.
pub(crate) fn starts_readonly(server: &Server, client: &Client) -> bool {
    server.live.acts_as_sentinel() && client.uses_replica_endpoint.load(Relaxed)
}

/// For a client of the replica endpoint, returns the address to report for its primary. A
/// cluster driver needs each node's own role, so this is `None` in redirect mode, unless Sentinel
/// clients verify the endpoint's role.
pub(crate) fn primary_of_replica_client<'a>(exec: &Exec<'a>) -> Option<&'a str> {
    let server = exec.server;
    let reports_own_role = server.standbys_redirect() && !server.live.acts_as_sentinel();
    let is_replica = exec.session.client.uses_replica_endpoint.load(Relaxed) && !reports_own_role;
    is_replica.then(|| Endpoints::own(server).service.as_str())
}

/// Splits an announced address into host and port. An IPv6 host is returned without brackets, as
/// Redis writes it.
pub fn split(announced: &str) -> (&str, i64) {
    match announced.rsplit_once(':') {
        Some((host, port)) => (
            host.trim_start_matches('[').trim_end_matches(']'),
            port.parse().unwrap_or(0),
        ),
        None => (announced, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(service: &str, replica: &str) -> Endpoints {
        Endpoints {
            service: service.into(),
            replica: replica.into(),
        }
    }

    #[test]
    fn the_replica_endpoint_is_recognized_by_its_port_or_its_name() {
        let ports = endpoints("db-replica.test:7100", "db-replica.test:17100");
        assert!(ports.is_replica(17100, None));
        assert!(!ports.is_replica(7100, Some("db-replica.test")));
        assert!(ports.is_replica(40000, Some("replica.s-1.zone")));

        let names = endpoints("db.test:6379", "read.test:6379");
        assert!(names.is_replica(6379, Some("read.test")));
        assert!(names.is_replica(6379, Some("db-replica.shop.svc")));
        assert!(!names.is_replica(6379, Some("db-any")));
        assert!(!names.is_replica(6379, None));

        assert!(!endpoints("", "").is_replica(6379, Some("replica.test")));
    }
}
