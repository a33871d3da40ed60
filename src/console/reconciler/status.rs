//! The parts of a service's status that depend on where it runs: connection details, and the plan
//! limits that are not enforced there.

use pontoon_control::colocation::sharing;
use pontoon_control::model::{Connection, Node};
use pontoon_control::planner::ServiceStatus;

use crate::Console;
use crate::provider::{DeployedNode, Deployment};

/// How clients connect, with what follows from how its nodes are. `name` is the one in its certificates.
pub fn connection_of(told: Connection, nodes: &[Node], name: &str) -> Connection {
    let uri = |host: &str, port: &str| {
        let user = &told.user;
        let password = &told.password;
        format!("rediss://{user}:{password}@{host}:{port}")
    };
    let standby = nodes.iter().find(|n| n.role == "standby" && n.answers);
    let by_name = |host: String| (!name.is_empty()).then(|| uri(&host, &told.port.to_string()));
    // The supervisor of an earlier release has no replica endpoint until the service is powered off
    // and on. Its clients get one standby's own address, as they did from that release.
    let standby_uri = standby.and_then(|n| {
        let (host, port) = n.client_addr.rsplit_once(':')?;
        // A certificate has the addresses of engines; of a node's own on this machine it has none, but the name.
        match (n.host.is_empty(), port == told.port.to_string()) {
            (false, _) => Some(uri(host, port)),
            (true, true) => by_name(format!("replica.{name}")),
            (true, false) => Some(uri(&told.host, port)),
        }
    });
    Connection {
        replica_uri: told.replica_uri.clone().or(standby_uri),
        name_uri: by_name(name.to_string()),
        replica_name_uri: by_name(format!("replica.{name}")),
        ..told
    }
}

/// What of its plan is not held to where it runs, for people.
pub fn limits_of(
    console: &Console,
    place: Option<&Deployment>,
    seen: &ServiceStatus,
) -> Vec<String> {
    let mut limits = console.limits(place.is_some_and(Deployment::is_of_containers));
    let shared = place.map_or(Vec::new(), |p| shared(&p.nodes, seen));
    limits.extend(shared.iter().map(|text| format!("Warning: {text}.")));
    limits
}

/// Which voters share an engine's host, for people. Who is to take the place of one of them does not vote yet.
pub fn shared(nodes: &[DeployedNode], seen: &ServiceStatus) -> Vec<String> {
    let votes = |id: u64| seen.nodes.iter().any(|n| n.id == id && n.voter);
    let contained = nodes.iter().filter(|n| !n.host.is_empty() && votes(n.id));
    sharing(contained.map(|n| (n.id, n.host.as_str())))
}

#[cfg(test)]
mod tests {
    use pontoon_admin_client::Address;
    use pontoon_control::planner::NodeStatus;

    use super::*;

    #[test]
    fn replicas_have_a_uri_that_their_certificates_are_for() {
        let told = Connection {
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
        let of = |standby: Node, name: &str| {
            let nodes = [primary.clone(), standby];
            connection_of(told.clone(), &nodes, name)
        };
        let replica = |standby: Node, name: &str| of(standby, name).replica_uri;
        let here = || node("standby", "127.0.0.1:31001", "");
        let uri = |at: &str| Some(format!("rediss://default:pw@{at}"));
        assert_eq!(replica(here(), ""), uri("cache.test:31001"));
        let elsewhere = node("standby", "10.0.0.7:31002", "rack-1");
        assert_eq!(replica(elsewhere, ""), uri("10.0.0.7:31002"));
        let named = of(node("standby", "127.27.188.3:7100", ""), "s-1.test");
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
            ..told.clone()
        };
        for nodes in [vec![], vec![primary.clone(), here()]] {
            let shown = connection_of(stable.clone(), &nodes, "s-1.test");
            assert_eq!(shown.replica_uri, stable.replica_uri);
        }
    }

    #[test]
    fn who_is_to_take_the_place_of_a_node_shares_no_host_with_it() {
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
        let mut seen = ServiceStatus {
            nodes: [1, 4]
                .map(|id| NodeStatus {
                    id,
                    voter: id == 1,
                    ..NodeStatus::default()
                })
                .into(),
            ..ServiceStatus::default()
        };
        assert!(shared(&nodes, &seen).is_empty());
        seen.nodes[1].voter = true;
        assert_eq!(shared(&nodes, &seen).len(), 1);
    }
}
