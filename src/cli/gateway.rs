//! `pontoon gateway`: runs a cluster's service endpoint.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};

use pontoon_admin_client::{Address, Watcher};
use pontoon_common::telemetry;
use pontoon_config as config;
use pontoon_gateway::{Gateway, Options};
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::{Credentials, Files};
use pontoon_net::tls::proxy::Key;
use pontoon_term::{ExitStatus, LogFormat, shutdown_signal};

/// Run a service endpoint that routes connections to the primary
///
/// The gateway finds the primary by querying the nodes over mutual TLS, with a gateway certificate
/// that permits nothing else. It forwards client traffic without decrypting it. Any number of
/// gateways can serve one cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pontoon gateway --listen 0.0.0.0:6379 --cluster-id c-1 --ca ca.pem \\
      --cert gateway.pem --key gateway.key --node 1=db1:6379,db1:7379 \\
      --node 2=db2:6379,db2:7379 --node 3=db3:6379,db3:7379")]
pub struct Args {
    /// Address on which to listen for clients
    #[arg(long, value_name = "ADDR:PORT", env = "PONTOON_GATEWAY_LISTEN")]
    listen: SocketAddr,
    /// Second address, whose clients are routed to a standby that is caught up, or to the primary
    /// if there is none [default: no second address]
    #[arg(long, value_name = "ADDR:PORT", env = "PONTOON_GATEWAY_REPLICA_LISTEN")]
    replica_listen: Option<SocketAddr>,
    /// A node's id, client address and peer address; repeat for each node
    #[arg(long = "node", value_name = "ID=CLIENT,PEER", required = true, value_parser = parse_node,
          env = "PONTOON_GATEWAY_NODES", value_delimiter = ' ')]
    nodes: Vec<(u64, Address)>,
    /// Cluster id
    #[arg(long, env = "PONTOON_CLUSTER_ID")]
    cluster_id: String,
    /// CA certificate of the cluster (PEM)
    #[arg(long, value_name = "FILE", env = "PONTOON_ADMIN_CA")]
    ca: PathBuf,
    /// Gateway certificate (PEM); an admin certificate also works
    #[arg(long, value_name = "FILE", env = "PONTOON_ADMIN_CERT")]
    cert: PathBuf,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", env = "PONTOON_ADMIN_KEY")]
    key: PathBuf,
    /// Admin certificate (PEM), for nodes of older releases that reject a gateway certificate
    #[arg(long, value_name = "FILE", requires = "operator_key")]
    operator_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "operator_cert")]
    operator_key: Option<PathBuf>,
    /// How long a new connection waits for a primary, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    wait_ms: u64,
    /// Number of forwarding threads; 0 = one per CPU core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Let several gateway processes listen on the same address
    #[arg(long)]
    shared: bool,
    /// Log format
    #[arg(long, value_enum, default_value_t, env = "PONTOON_LOG_FORMAT")]
    log_format: LogFormat,
    /// Key file (64 hexadecimal digits) for passing client addresses to the nodes; it must match
    /// their proxy_key_file
    #[arg(long, value_name = "FILE", env = "PONTOON_GATEWAY_PROXY_KEY")]
    proxy_key: Option<PathBuf>,
    /// Log to this file instead of standard error; the file is rotated by size
    #[arg(long, value_name = "FILE", env = "PONTOON_LOG_FILE")]
    log_file: Option<PathBuf>,
}

fn parse_node(text: &str) -> Result<(u64, Address), String> {
    let wrong =
        || format!("expected ID=CLIENT,PEER, such as 1=db1:6379,db1:7379, but got {text:?}");
    let (id, addresses) = text.split_once('=').ok_or_else(wrong)?;
    let (client, peer) = addresses.split_once(',').ok_or_else(wrong)?;
    let id = id.parse().ok().filter(|id| *id > 0).ok_or_else(wrong)?;
    if !config::is_host_port(client) || !config::is_host_port(peer) {
        return Err(wrong());
    }
    Ok((
        id,
        Address {
            client: client.to_string(),
            peer: peer.to_string(),
        },
    ))
}

/// Whether two listeners would compete for the same clients.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let same_host = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    same_host && a.port() == b.port() && a.port() != 0
}

/// Carries it out.
pub fn run(args: Args) -> anyhow::Result<ExitStatus> {
    // With --shared both would bind, and the kernel would mix their clients.
    ensure!(
        args.replica_listen
            .is_none_or(|replica| !overlap(args.listen, replica)),
        "--listen and --replica-listen both use port {}; give each its own port",
        args.listen.port()
    );
    telemetry::start(args.log_format.into(), "info", args.log_file.as_deref())
        .map_err(|e| anyhow!(e))?;
    let files = |cert, key| Files {
        ca: args.ca.clone(),
        pair: Pair { cert, key },
    };
    let credentials = Credentials::open(&args.cluster_id, files(args.cert, args.key))?;
    let operator = args.operator_cert.zip(args.operator_key);
    let operator = operator.map(|(cert, key)| files(cert, key));
    let nodes: BTreeMap<u64, Address> = args.nodes.into_iter().collect();
    let options = Options {
        listen: args.listen,
        wait: Duration::from_millis(args.wait_ms),
        connections_max: pontoon_common::rlimit::gateway_capacity(),
        threads: args.threads,
        shared: args.shared,
        proxy_key: args.proxy_key.as_deref().map(Key::read).transpose()?,
        cluster: Some(args.cluster_id),
    };
    let connections_max = options.connections_max;
    // The bytes move on the gateway's own threads; this one accepts and watches.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let watch = Watcher::for_gateway(credentials, operator, nodes);
        let gateway = Gateway::start_with_replica(options, args.replica_listen, watch.view())
            .context("cannot start the gateway")?;
        let replica_addr = gateway.replica_addr().map(tracing::field::display);
        tracing::info!(addr = %gateway.addr(), replica_addr, connections_max, "gateway listening");
        shutdown_signal().await
    })?;
    Ok(ExitStatus::Yes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_listeners_may_share_a_port_only_on_different_addresses() {
        let overlaps = |a: &str, b: &str| overlap(a.parse().unwrap(), b.parse().unwrap());
        assert!(overlaps("127.0.0.1:6379", "127.0.0.1:6379"));
        assert!(overlaps("0.0.0.0:6379", "127.0.0.1:6379"));
        assert!(!overlaps("127.0.0.2:6379", "127.0.0.1:6379"));
        assert!(!overlaps("0.0.0.0:6379", "0.0.0.0:16379"));
        assert!(!overlaps("127.0.0.1:0", "127.0.0.1:0"));
    }

    #[test]
    fn a_node_is_an_id_and_two_addresses() {
        let (id, address) = parse_node("3=db3:6379,[::1]:7379").unwrap();
        assert_eq!(
            (id, address.client.as_str(), address.peer.as_str()),
            (3, "db3:6379", "[::1]:7379")
        );
        for wrong in [
            "",
            "1",
            "1=a:1",
            "0=a:1,b:2",
            "x=a:1,b:2",
            "1=a,b:2",
            "1=a:1,b:0",
        ] {
            assert!(parse_node(wrong).is_err(), "{wrong:?}");
        }
    }
}
