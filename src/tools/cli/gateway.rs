//! `pontoon gateway`: runs a cluster's service endpoint.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};

use pontoon_admin_client::{Address, Watcher};
use pontoon_common::{input, preflight, telemetry};
use pontoon_config as config;
use pontoon_gateway::listen::join_shards;
use pontoon_gateway::{Gateway, Options};
use pontoon_net::shard_directory;
use pontoon_net::tls::check;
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
pub(super) struct Args {
    /// Address on which to listen for clients
    #[arg(long, value_name = "ADDR:PORT", env = "PONTOON_GATEWAY_LISTEN")]
    listen: SocketAddr,
    /// Second address, whose clients are routed to a standby that is caught up, or to the primary
    /// if there is none [default: no second address]
    #[arg(long, value_name = "ADDR:PORT", env = "PONTOON_GATEWAY_REPLICA_LISTEN")]
    replica_listen: Option<SocketAddr>,
    /// A node's id, client address and peer address; repeat for each node
    #[arg(long = "node", value_name = "ID=CLIENT,PEER", required = true, value_parser = parse_nodes,
          env = "PONTOON_GATEWAY_NODES")]
    nodes: Vec<Nodes>,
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
    /// Ignored; a supervisor of release 0.6.0 passes it
    #[arg(long = "operator-cert", value_name = "FILE")]
    _operator_cert: Option<PathBuf>,
    /// Ignored; a supervisor of release 0.6.0 passes it
    #[arg(long = "operator-key", value_name = "FILE")]
    _operator_key: Option<PathBuf>,
    /// How long a new connection waits for a primary, in milliseconds
    #[arg(long, value_name = "MS", value_parser = input::milliseconds, default_value_t = 5000)]
    wait_ms: u64,
    /// Number of forwarding threads; 0 = one per CPU core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Let several gateway processes listen on the same address
    #[arg(long)]
    shared: bool,
    /// Validate the flags, and the files and addresses that they name, then exit
    #[arg(long)]
    check: bool,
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

/// The nodes listed in one `--node` flag, or in PONTOON_GATEWAY_NODES.
#[derive(Debug, Clone)]
struct Nodes(Vec<(u64, Address)>);

fn parse_nodes(text: &str) -> Result<Nodes, String> {
    let wrong =
        || format!("expected ID=CLIENT,PEER, such as 1=db1:6379,db1:7379, but got {text:?}");
    let node = |words: &[&str]| {
        let [id, "=", client, peer] = *words else {
            return None;
        };
        let id = id.parse::<u64>().ok().filter(|id| *id > 0)?;
        let is_valid = config::is_host_port(client) && config::is_host_port(peer);
        let client = client.to_string();
        let peer = peer.to_string();
        is_valid.then_some((id, Address { client, peer }))
    };

    let spaced = text.replace('=', " = ");
    let nodes: Option<Vec<_>> = input::list(&spaced).chunks(4).map(node).collect();
    nodes
        .filter(|all| !all.is_empty())
        .map(Nodes)
        .ok_or_else(wrong)
}

impl Args {
    fn nodes(&self) -> anyhow::Result<BTreeMap<u64, Address>> {
        let mut all = BTreeMap::new();
        for (id, address) in self.nodes.iter().flat_map(|nodes| &nodes.0) {
            let earlier = all.insert(*id, address.clone());
            ensure!(
                earlier.is_none_or(|earlier| earlier == *address),
                "--node: node {id} is listed with different addresses; give each node its own id"
            );
        }
        Ok(all)
    }

    /// Checks the addresses and files without listening or connecting, and returns warnings.
    fn preflight(&self) -> anyhow::Result<Vec<String>> {
        // With --shared, both listeners could bind the same port, and the kernel would split the
        // clients between them.
        ensure!(
            self.replica_listen
                .is_none_or(|replica| !preflight::overlap(self.listen, replica)),
            "--listen and --replica-listen both use port {}; give each its own port",
            self.listen.port()
        );
        preflight::listen_address(self.listen).map_err(|e| anyhow!("--listen: {e}"))?;
        if let Some(addr) = self.replica_listen {
            preflight::listen_address(addr).map_err(|e| anyhow!("--replica-listen: {e}"))?;
        }
        if let Some(file) = &self.log_file {
            preflight::log_file(file).map_err(|e| anyhow!("--log-file: {e}"))?;
        }

        check::certificate(&self.ca).context("--ca")?;
        check::certificate(&self.cert).context("--cert")?;
        let pair = Pair {
            cert: self.cert.clone(),
            key: self.key.clone(),
        };
        check::pair(&pair).context("--key")?;
        check::peer_issuer(&pair.cert, &self.ca).context("--cert")?;

        // An expired certificate fails --check, but is only a warning at startup, because the
        // gateway reloads the certificate once it is renewed.
        let mut warnings = Vec::new();
        match check::validity(&pair.cert).context("--cert") {
            Err(error) if !self.check => warnings.push(format!("{error:#}")),
            checked => checked?,
        }
        Ok(warnings)
    }
}

pub(super) fn run(args: Args) -> anyhow::Result<ExitStatus> {
    let nodes = args.nodes()?;
    let warnings = args.preflight()?;
    let cluster_id = input::trim(&args.cluster_id).to_ascii_lowercase();
    let proxy_key = args.proxy_key.as_deref().map(Key::read);
    let proxy_key = proxy_key.transpose().context("--proxy-key")?;
    let files = Files {
        ca: args.ca.clone(),
        pair: Pair {
            cert: args.cert,
            key: args.key,
        },
    };
    let credentials = Credentials::open(&cluster_id, files).context("--cert and --cluster-id")?;

    if args.check {
        // This validates PONTOON_LOG.
        telemetry::start(args.log_format.into(), "off", None).map_err(|e| anyhow!(e))?;
        eprintln!("the configuration of the gateway is valid");
        return Ok(ExitStatus::Yes);
    }

    telemetry::start(args.log_format.into(), "info", args.log_file.as_deref())
        .map_err(|e| anyhow!(e))?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }

    let options = Options {
        listen: args.listen,
        wait: Duration::from_millis(args.wait_ms),
        connections_max: pontoon_common::rlimit::gateway_capacity(),
        threads: args.threads,
        shared: args.shared,
        proxy_key,
        cluster: Some(cluster_id),
    };
    let connections_max = options.connections_max;

    // The gateway forwards data on its own threads. This runtime only accepts connections and
    // watches the nodes' status.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let watch = Watcher::start(credentials, nodes, false);
        let mut gateway = Gateway::start(options, args.replica_listen, watch.view())
            .context("cannot start the gateway")?;
        join_shards(
            &mut gateway,
            args.ca.with_file_name(shard_directory::FILE_NAME),
        );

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
    fn a_node_is_an_id_and_two_addresses() {
        let text = "1 = db1:6379, db1:7379 # east\r\n3=db3:6379,[::1]:7379 ";
        let [(1, _), (id, ref address)] = parse_nodes(text).unwrap().0[..] else {
            panic!("expected nodes 1 and 3");
        };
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
            assert!(parse_nodes(wrong).is_err(), "{wrong:?}");
        }
    }
}
