//! The parts of a service's status that depend on where it runs: connection details, and the plan
//! limits that are not enforced there.

use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_console_service_state::Services;
use pontoon_control::colocation::sharing;
use pontoon_control::model::{Connection, Node};
use pontoon_control::planner::ServiceStatus;
use pontoon_net::uri::service_uri;

/// Adds the replica and DNS URIs to the `published` connection details. `name` is the domain name
/// in the service's certificates.
pub(crate) fn connection_of(published: Connection, nodes: &[Node], name: &str) -> Connection {
    let uri =
        |host: &str, port: &str| service_uri(&published.user, &published.password, host, port);
    let standby = nodes.iter().find(|n| n.role == "standby" && n.answers);
    let by_name =
        |host: String| (!name.is_empty()).then(|| uri(&host, &published.port.to_string()));

    // Fall back to one standby's own address as the replica URI, as earlier releases did. A
    // supervisor of such a release has no replica endpoint until the service is powered off and on.
    let standby_uri = standby.and_then(|n| {
        let (host, port) = n.client_addr.rsplit_once(':')?;
        // Certificates cover the addresses of Docker hosts. They do not cover a local node's own
        // loopback address, which must therefore be reached by its DNS name.
        match (n.host.is_empty(), port == published.port.to_string()) {
            (false, _) => Some(uri(host, port)),
            (true, true) => by_name(format!("replica.{name}")),
            (true, false) => Some(uri(&published.host, port)),
        }
    });

    Connection {
        replica_uri: published.replica_uri.clone().or(standby_uri),
        name_uri: by_name(name.to_string()),
        replica_name_uri: by_name(format!("replica.{name}")),
        ..published
    }
}

/// Notes for users on the limits and guarantees that do not apply to this deployment.
pub(crate) fn limits_of(
    services: &Services,
    deployment: Option<&Deployment>,
    status: &ServiceStatus,
) -> Vec<String> {
    let mut limits = services.limits(deployment.is_some_and(Deployment::is_of_containers));
    let shared = deployment.map_or(Vec::new(), |p| colocation_warnings(&p.nodes, status));
    limits.extend(shared.iter().map(|text| format!("Warning: {text}.")));
    limits
}

/// Returns warnings about voters that share a host. A replacement node is ignored until it has been
/// promoted to a voter.
pub fn colocation_warnings(nodes: &[DeployedNode], status: &ServiceStatus) -> Vec<String> {
    let votes = |id: u64| status.nodes.iter().any(|n| n.id == id && n.voter);
    let voters = nodes.iter().filter(|n| !n.host.is_empty() && votes(n.id));
    sharing(voters.map(|n| (n.id, n.host.as_str())))
}

#[cfg(test)]
mod tests {
    use pontoon_admin_client::Address;
    use pontoon_control::planner::NodeStatus;

    use super::*;

    #[test]
    fn replicas_have_a_uri_that_their_certificates_are_for() {
        let published = Connection {
            uri: "rediss://default:pw@cache.test:7100".into(),
            host: "cache.test".into(),
            port: 7100,
            user: "default".into(),
            password: "pw".into(),
            ca: String::new(),
            replica_uri: None,
            name_uri: None,
            replica_name_uri: None,
        };
        let node = |role: &str, client_addr: &str, host: &str| Node {
            role: role.into(),
            answers: true,
            client_addr: client_addr.into(),
            host: host.into(),
            ..Node::default()
        };
        let primary = node("primary", "127.0.0.1:31000", "");
        let connection_with = |standby: Node, name: &str| {
            let nodes = [primary.clone(), standby];
            connection_of(published.clone(), &nodes, name)
        };
        let replica = |standby: Node, name: &str| connection_with(standby, name).replica_uri;
        let here = || node("standby", "127.0.0.1:31001", "");
        let uri = |at: &str| Some(format!("rediss://default:pw@{at}"));

        assert_eq!(replica(here(), ""), uri("cache.test:31001"));
        let elsewhere = node("standby", "10.0.0.7:31002", "rack-1");
        assert_eq!(replica(elsewhere, ""), uri("10.0.0.7:31002"));

        let named = connection_with(node("standby", "127.27.188.3:7100", ""), "s-1.test");
        assert_eq!(named.replica_uri, uri("replica.s-1.test:7100"));
        assert_eq!(named.name_uri, uri("s-1.test:7100"));
        assert_eq!(named.replica_name_uri, named.replica_uri);

        let silent = Node {
            answers: false,
            ..here()
        };
        assert_eq!(replica(silent, ""), None);

        let stable = Connection {
            replica_uri: uri("cache.test:17100"),
            ..published.clone()
        };
        for nodes in [vec![], vec![primary.clone(), here()]] {
            let shown = connection_of(stable.clone(), &nodes, "s-1.test");
            assert_eq!(shown.replica_uri, stable.replica_uri);
        }
    }

    #[test]
    fn a_replacement_counts_as_colocated_only_once_it_votes() {
        let nodes = [1, 4].map(|id| DeployedNode {
            id,
            address: Address {
                client: String::new(),
                peer: String::new(),
            },
            announced: String::new(),
            running: true,
            lost: id == 1,
            damaged: false,
            witness: false,
            memory_mib: 64,
            program: String::new(),
            host: "rack-1".into(),
            away_since_ms: None,
        });
        let mut status = ServiceStatus {
            nodes: [1, 4]
                .map(|id| NodeStatus {
                    id,
                    voter: id == 1,
                    ..NodeStatus::default()
                })
                .into(),
            ..ServiceStatus::default()
        };

        assert!(colocation_warnings(&nodes, &status).is_empty());
        status.nodes[1].voter = true;
        assert_eq!(colocation_warnings(&nodes, &status).len(), 1);
    }
}
