//! The DNS names of services, and the interface to the DNS server in `pontoon-console-dns`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;

use pontoon_console_service_state::status_cache::StatusCache;

use crate::acme::Challenges;

/// The DNS label, within the zone, of the host on which the gateways run.
pub const GATEWAY: &str = "gateway";
/// The TTL of all records, in seconds.
pub const TTL: u32 = 2;

/// The configuration of the DNS server.
#[derive(Debug, Clone)]
pub struct Options {
    /// The listen address for UDP and TCP.
    pub listen: SocketAddr,
    /// The DNS zone, such as `cache.example.com`, without a trailing dot.
    pub zone: String,
    /// The public address of the gateways, if known.
    pub gateway: Option<IpAddr>,
}

/// Returns the DNS name of the service `id` in `zone`.
pub(crate) fn name_of(id: &str, zone: &str) -> String {
    format!("{id}.{zone}")
}

/// The entry points of the DNS integration.
#[derive(Clone, Copy)]
pub struct DnsIntegration {
    /// Validates a zone name, and converts it to lower case without a trailing dot.
    pub parse_zone: fn(&str) -> anyhow::Result<String>,
    /// Starts a server that answers from the status cache and the pending ACME challenges.
    pub start: fn(Options, Arc<StatusCache>, Arc<Challenges>) -> StartingServer,
}

/// Completes when the DNS server listens.
pub type StartingServer = BoxFuture<'static, anyhow::Result<Box<dyn DnsServer>>>;

/// A running DNS server, which stops when dropped.
pub trait DnsServer: Send + Sync {
    /// Stops the server after it has answered the queries in progress.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()>;
}
