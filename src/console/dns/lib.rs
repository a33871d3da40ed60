//! The DNS server. `ID.ZONE` resolves to a service's primary, and `replica.ID.ZONE` to its
//! standbys. DNS answers carry no port, so if those nodes do not listen on the service's port, the
//! name resolves to another data node that does, or else to the gateway. With shards, `ID.ZONE`
//! resolves to the gateway, which spreads the clients over them.
//!
//! Answers come from the current status cache and have a TTL of seconds, so a driver that resolves
//! the name again finds the current primary. Names outside the zone are refused, and no query is
//! forwarded to another server.

mod resolver;
mod tcp;

use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use futures_util::future::BoxFuture;
use hickory_server::proto::rr::{LowerName, Name};
use hickory_server::server::Server;
use tokio::task::JoinSet;

use pontoon_console_controller::acme::Challenges;
use pontoon_console_controller::dns::{DnsIntegration, DnsServer, Options, StartingServer};
use pontoon_console_service_state::status_cache::StatusCache;

use resolver::Resolver;

/// Plugs the DNS server into the console.
pub const INTEGRATION: DnsIntegration = DnsIntegration { parse_zone, start };

/// A running DNS server.
struct Dns {
    udp: Server<Resolver>,
    /// Dropping it closes the TCP listener and its connections.
    _tcp: JoinSet<()>,
}

impl DnsServer for Dns {
    fn stop(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _ = self.udp.shutdown_gracefully().await;
        })
    }
}

fn parse_zone(text: &str) -> anyhow::Result<String> {
    let zone = text.trim_end_matches('.').to_ascii_lowercase();
    let name = Name::from_ascii(&zone).map_err(|e| anyhow!("invalid domain name {text:?}: {e}"))?;
    ensure!(
        name.num_labels() > 0,
        "the zone needs at least one label, as in cache.example.com"
    );
    Ok(zone)
}

fn start(
    options: Options,
    status_cache: Arc<StatusCache>,
    challenges: Arc<Challenges>,
) -> StartingServer {
    Box::pin(listen(options, status_cache, challenges))
}

async fn listen(
    options: Options,
    status_cache: Arc<StatusCache>,
    challenges: Arc<Challenges>,
) -> anyhow::Result<Box<dyn DnsServer>> {
    let addr = options.listen;
    let bind_error = || format!("cannot listen on {addr} for DNS");
    let udp = tokio::net::UdpSocket::bind(addr)
        .await
        .with_context(bind_error)?;
    let tcp = tokio::net::TcpListener::bind(addr)
        .await
        .with_context(bind_error)?;

    let zone = Name::from_ascii(format!("{}.", options.zone))?;
    ensure!(zone.num_labels() > 0, "the zone is empty");
    let resolver = Resolver {
        zone: LowerName::from(&zone),
        gateway: options.gateway,
        status_cache,
        challenges,
    };

    let mut server = Server::new(resolver.clone());
    server.register_socket(udp);
    let mut tasks = JoinSet::new();
    tasks.spawn(tcp::serve(tcp, resolver));
    tracing::info!(%addr, zone = options.zone, "DNS server listening");
    Ok(Box::new(Dns {
        udp: server,
        _tcp: tasks,
    }))
}
