//! Answers DNS queries.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{
    Header, HeaderCounts, MessageType, Metadata, OpCode, ResponseCode,
};
use hickory_server::proto::rr::rdata::{A, AAAA, NS, SOA, TXT};
use hickory_server::proto::rr::{LowerName, Name, RData, Record, RecordType};
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;

use pontoon_console_controller::acme::Challenges;
use pontoon_console_controller::dns::{GATEWAY, TTL};
use pontoon_console_service_state::status_cache::StatusCache;
use pontoon_control::model::Overview;
use pontoon_control::shards;

/// The DNS label, within the zone, of this DNS server. It resolves to the same address as
/// [`GATEWAY`].
const SERVER: &str = "ns";

/// The nodes that a queried name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Primary,
    Standbys,
    /// The primaries of a service with shards.
    AllShards,
}

#[derive(Clone)]
pub(crate) struct Resolver {
    pub zone: LowerName,
    pub gateway: Option<IpAddr>,
    pub status_cache: Arc<StatusCache>,
    pub challenges: Arc<Challenges>,
}

/// The result of one query.
struct Answer {
    code: ResponseCode,
    records: Vec<Record>,
}

impl Resolver {
    fn answer(&self, name: &LowerName, kind: RecordType) -> Answer {
        let respond = |code, records| Answer { code, records };
        if !self.zone.zone_of(name) {
            return respond(ResponseCode::Refused, Vec::new());
        }

        let full = Name::from(name.clone());
        let record = |data| Record::from_rdata(full.clone(), TTL, data);
        if *name == self.zone {
            let records = match kind {
                RecordType::SOA => vec![self.soa()],
                RecordType::NS => vec![record(RData::NS(NS(self.server())))],
                _ => Vec::new(),
            };
            return respond(ResponseCode::NoError, records);
        }

        let labels = full.num_labels() - Name::from(self.zone.clone()).num_labels();
        let label = |at: usize| {
            full.iter()
                .nth(at)
                .map(|l| String::from_utf8_lossy(l).into_owned())
        };
        match (labels, label(0).as_deref(), kind) {
            // The DNS-01 challenge for the wildcard certificate.
            (1, Some("_acme-challenge"), _) => {
                let texts = self.challenges.texts().into_iter();
                let texts = texts.filter(|_| matches!(kind, RecordType::TXT | RecordType::ANY));
                // A challenge is a digest of 43 characters, which always fits into a record.
                let texts = texts.flat_map(|text| TXT::try_new([text.into_bytes()].into_iter()));
                let records = texts.map(|text| record(RData::TXT(text)));
                return respond(ResponseCode::NoError, records.collect());
            }
            (1, Some(GATEWAY | SERVER), _) => {
                let data = self.gateway.and_then(|ip| address_record(ip, kind));
                return respond(
                    ResponseCode::NoError,
                    data.map(record).into_iter().collect(),
                );
            }
            _ => {}
        }

        let (target, id) = match (labels, label(0), label(1)) {
            (1, Some(id), _) => (Target::Primary, id),
            (2, Some(first), Some(id)) if first == "replica" => (Target::Standbys, id),
            _ => return respond(ResponseCode::NXDomain, Vec::new()),
        };
        let Some(overview) = self.status_cache.overview(&id) else {
            return respond(ResponseCode::NXDomain, Vec::new());
        };

        let has_shards = self.status_cache.overview(&shards::id_of(&id, 1)).is_some();
        let target = match target {
            Target::Primary if has_shards => Target::AllShards,
            other => other,
        };
        let data = addresses(&overview, target, self.gateway)
            .into_iter()
            .filter_map(|ip| address_record(ip, kind));
        respond(ResponseCode::NoError, data.map(record).collect())
    }

    fn server(&self) -> Name {
        let zone = Name::from(self.zone.clone());
        Name::from_ascii(SERVER)
            .and_then(|ns| ns.append_domain(&zone))
            .unwrap_or(zone)
    }

    fn soa(&self) -> Record {
        let zone = Name::from(self.zone.clone());
        let soa = SOA::new(self.server(), zone.clone(), 1, 3600, 600, 86_400, TTL);
        Record::from_rdata(zone, TTL, RData::SOA(soa))
    }
}

/// The record data for `ip`, if its address family matches the query type.
fn address_record(ip: IpAddr, kind: RecordType) -> Option<RData> {
    match (ip, kind) {
        (IpAddr::V4(ip), RecordType::A | RecordType::ANY) => Some(RData::A(A(ip))),
        (IpAddr::V6(ip), RecordType::AAAA | RecordType::ANY) => Some(RData::AAAA(AAAA(ip))),
        _ => None,
    }
}

/// The addresses at which clients reach `target` on the service's port. Falls back to nodes of the
/// other role and then to the gateway. Empty if there is no primary or the service's certificate
/// has no DNS name.
fn addresses(overview: &Overview, target: Target, gateway: Option<IpAddr>) -> Vec<IpAddr> {
    let has_name = overview
        .connection
        .as_ref()
        .is_some_and(|c| c.name_uri.is_some());

    // The other shards have ports of their own, so only the gateway can reach them. If the nodes
    // run on Docker hosts, their clients may be unable to reach a gateway on a loopback address.
    let is_local = overview.nodes.iter().all(|n| n.host.is_empty());
    let reachable = gateway.filter(|ip| is_local || !ip.is_loopback());
    if let Some(ip) = reachable.filter(|_| has_name && target == Target::AllShards) {
        return vec![ip];
    }

    let has_primary = overview
        .nodes
        .iter()
        .any(|n| n.role == "primary" && n.answers);
    if !has_name || !has_primary {
        return Vec::new();
    }

    let addresses_of = |role: &str| -> Vec<IpAddr> {
        let nodes = overview
            .nodes
            .iter()
            .filter(|n| n.role == role && n.answers);
        let addrs = nodes.filter_map(|n| n.client_addr.parse::<SocketAddr>().ok());
        let same = addrs.filter(|a| a.port() == overview.service.port);
        same.map(|a| a.ip()).collect()
    };
    let roles = match target {
        Target::Primary | Target::AllShards => ["primary", "standby"],
        Target::Standbys => ["standby", "primary"],
    };
    let found = roles
        .into_iter()
        .map(addresses_of)
        .find(|all| !all.is_empty());
    found.unwrap_or_else(|| gateway.into_iter().collect())
}

#[async_trait::async_trait]
impl RequestHandler for Resolver {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut handle: R,
    ) -> ResponseInfo {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        let builder = MessageResponseBuilder::from_message_request(request);
        let info = request.request_info();
        let answer = match (&info, request.metadata.op_code) {
            (Ok(info), OpCode::Query) => self.answer(info.query.name(), info.query.query_type()),
            (Ok(_), _) => Answer {
                code: ResponseCode::NotImp,
                records: Vec::new(),
            },
            (Err(_), _) => Answer {
                code: ResponseCode::FormErr,
                records: Vec::new(),
            },
        };

        metadata.authoritative = answer.code != ResponseCode::Refused;
        metadata.response_code = answer.code;
        // The SOA record sets the TTL of a negative answer.
        let is_negative = answer.records.is_empty() && metadata.authoritative;
        let soa: Vec<Record> = is_negative.then(|| self.soa()).into_iter().collect();
        let response = builder.build(metadata, &answer.records, &[], &soa, &[]);

        match handle.send_response(response).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(%error, "a DNS answer could not be sent");
                let metadata =
                    Metadata::new(request.metadata.id, MessageType::Response, OpCode::Query);
                let counts = HeaderCounts::default();
                ResponseInfo::from(Header { metadata, counts })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::model::{Connection, Health, Node, Service, Window};

    use super::*;

    fn node(id: u64, role: &str, client_addr: &str) -> Node {
        Node {
            id,
            role: role.into(),
            running: true,
            answers: true,
            voter: true,
            lost: false,
            lag: 0,
            keys: 0,
            used_memory: 0,
            memory_mib: 0,
            version: String::new(),
            client_addr: client_addr.into(),
            host: String::new(),
            troubles: Vec::new(),
        }
    }

    fn overview(nodes: Vec<Node>) -> Overview {
        let text = String::new;
        Overview {
            service: Service {
                id: text(),
                name: text(),
                cloud: text(),
                region: text(),
                plan: text(),
                port: 7100,
                wanted: pontoon_control::model::DesiredState::On,
                created_ms: 0,
                org: text(),
                memory_mib: 0,
                restore: text(),
                release: text(),
                next_release: text(),
                window: Window {
                    day: pontoon_control::model::Day::Monday,
                    hour: 0,
                },
                backup_hour: None,
            },
            health: Health::Running,
            doing: text(),
            connection: Some(Connection {
                uri: text(),
                host: text(),
                port: 7100,
                user: text(),
                password: text(),
                ca: text(),
                replica_uri: None,
                name_uri: Some(text()),
                replica_name_uri: None,
            }),
            nodes,
            limits: Vec::new(),
            left: Vec::new(),
            forks: Vec::new(),
            archive_due: false,
            segment_due: false,
        }
    }

    #[test]
    fn a_name_resolves_to_a_listener_on_the_services_port() {
        let ip = |n| IpAddr::from([10, 0, 0, n]);
        let at = |overview: &Overview, target| addresses(overview, target, Some(ip(9)));
        let mut spread = overview(vec![
            node(1, "primary", "10.0.0.1:7100"),
            node(2, "standby", "10.0.0.2:7100"),
            node(3, "standby", "10.0.0.2:31000"),
        ]);
        assert_eq!(at(&spread, Target::Primary), [ip(1)]);
        assert_eq!(at(&spread, Target::Standbys), [ip(2)]);

        // The primary is on another port, so the name resolves to a standby that forwards to it.
        spread.nodes[0].client_addr = "10.0.0.1:31000".into();
        assert_eq!(at(&spread, Target::Primary), [ip(2)]);
        spread.nodes[1].answers = false;
        assert_eq!(at(&spread, Target::Primary), [ip(9)]);
        assert_eq!(at(&spread, Target::Standbys), [ip(9)]);
        assert!(addresses(&spread, Target::Primary, None).is_empty());
        spread.nodes[0].role = "unknown".into();
        assert!(at(&spread, Target::Primary).is_empty(), "no primary serves");
    }

    #[test]
    fn the_name_of_shards_resolves_to_the_gateway_if_clients_can_reach_that() {
        let ip = |n| IpAddr::from([10, 0, 0, n]);
        let mut first = overview(vec![node(1, "primary", "10.0.0.1:7100")]);
        first.nodes[0].host = "rack-1".into();
        for gateway in [None, Some(IpAddr::from([127, 0, 0, 1]))] {
            assert_eq!(addresses(&first, Target::AllShards, gateway), [ip(1)]);
        }

        first.nodes[0].answers = false;
        assert_eq!(addresses(&first, Target::AllShards, Some(ip(9))), [ip(9)]);
    }
}
