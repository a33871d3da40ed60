//! Creates a node's client-facing server from its configuration, and starts its background tasks.
//!
//! The server exists before the Raft group does, so that it can reply `LOADING` during startup.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::Context as _;
use tokio::sync::watch;

use pontoon_config as config;
use pontoon_engine::Engine;
use pontoon_net::allowlist::Allow;
use pontoon_net::shard_directory::FILE_NAME;
use pontoon_net::tls::proxy::Key;
use pontoon_server::endpoints::{self, Endpoints};
use pontoon_server::{
    Clients, ClusterView, Options, RaftStats, Server, client_eviction, durability, forward,
    metrics, replicaof, replicas, runtime_config, shards, staleness, wait,
};

use crate::bridge::{self, GroupDialer, GroupSlot};
use crate::env::{Env, peer_files};

/// Returns the server, and the channel that updates its view of the cluster. Opens no port.
pub(crate) fn create(
    env: &dyn Env,
    config: &config::Node,
    engine: &Arc<Engine>,
    group: &GroupSlot,
) -> anyhow::Result<(Arc<Server>, watch::Sender<ClusterView>)> {
    let (view_sender, view) = watch::channel(ClusterView {
        node_id: config.node_id,
        cluster_id: config.cluster_id.clone(),
        ..ClusterView::default()
    });
    let options = options(config)?;
    let clients = Clients::new(config.node_id);
    let direct = Arc::new(GroupDialer(group.clone()));
    let dialer = Arc::new(forward::Links::new(direct));

    let mut server = Server::new(engine.clone(), options, clients, view, dialer);
    server.freshness = Arc::new(staleness::Freshness::from(env.clock()));
    server.facts = {
        let group = group.clone();
        Arc::new(move || match group.get() {
            Some(group) => bridge::raft_stats(group),
            None => RaftStats::default(),
        })
    };
    server.acks = {
        let group = group.clone();
        wait::with_progress(move || match group.get() {
            Some(group) => bridge::progress_of_standbys(group),
            None => Vec::new(),
        })
    };
    server.reload = {
        let group = group.clone();
        Arc::new(move || {
            let group = group
                .get()
                .ok_or("the node has no store, or has not started yet")?;
            group.start_reload();
            Ok(())
        })
    };
    let server = Arc::new(server);

    server.live.timeout_s.store(config.idle_timeout_s, Relaxed);
    runtime_config::set_protocols(&server.live, config.http, config.sentinel);
    let allow = config.allow_list.parse::<Allow>();
    let allow = allow.map_err(|error| anyhow::anyhow!("allow_list: {error}"))?;
    server.live.allow.store(Arc::new(allow));
    let addresses = Endpoints {
        service: config.service_endpoint.clone(),
        replica: config.replica_endpoint.clone(),
    };
    endpoints::set(&server, addresses);

    let connector = Arc::new(shards::TlsConnector {
        cluster_id: config.cluster_id.clone(),
        files: peer_files(config),
    });
    if !config.shard_directory.as_os_str().is_empty() {
        let file = shards::File::Required(config.shard_directory.clone());
        shards::join(&server, file, connector).context("shard_directory")?;
    } else if !config.peer_ca.as_os_str().is_empty() {
        // A running service can get shards without a restart of its nodes.
        let file = shards::File::Optional(config.peer_ca.with_file_name(FILE_NAME));
        shards::join(&server, file, connector)?;
    }
    server.listen_to_engine();
    Ok((server, view_sender))
}

/// Opens the metrics port, if one is configured.
pub(crate) async fn open_metrics_port(
    config: &config::Node,
    server: &Arc<Server>,
) -> anyhow::Result<()> {
    if !config.metrics_addr.is_empty() {
        let addr = config.metrics_addr.parse()?;
        let listening = metrics::listen(addr, server.clone()).await;
        listening.with_context(|| format!("metrics_addr: cannot listen on {addr}"))?;
    }
    Ok(())
}

pub(crate) fn spawn_tasks(config: &config::Node, server: &Arc<Server>) {
    let weak = || Arc::downgrade(server);
    tokio::spawn(forward::wake_on_change(weak()));
    tokio::spawn(client_eviction::watch(weak()));
    tokio::spawn(durability::close_unused_window(weak()));
    tokio::spawn(replicas::ping(weak()));
    tokio::spawn(replicas::serve_wait_commands(weak()));
    tokio::spawn(replicaof::run(weak(), config.data_dir.clone()));
    tokio::spawn(staleness::renew(weak()));
    shards::spawn_tasks(server);
}

fn options(config: &config::Node) -> anyhow::Result<Options> {
    let proxy_key_file = config.proxy_key_file.as_deref();
    let proxy_key = proxy_key_file.map(Key::read).transpose()?;
    let restricted = if config.unrestricted {
        BTreeSet::new()
    } else {
        config.restricted_commands.iter().cloned().collect()
    };

    Ok(Options {
        password: config.password.expose().as_bytes().to_vec(),
        restricted,
        maxclients: config::open_files::clients(config.memory_mib) as usize,
        redirect: config.redirect,
        staleness_ms: config.standby_staleness_ms,
        linearizable: config.standby_reads == config::StandbyReads::Linearizable,
        port: config.client_addr.port(),
        scripting: config.lua_scripting || config.unrestricted,
        functions: config.functions || config.unrestricted,
        proxy_key,
        certificates: certificates(config),
    })
}

/// The purpose and path of each of a node's certificates.
pub(crate) fn certificates(config: &config::Node) -> Vec<(&'static str, PathBuf)> {
    [
        ("clients", &config.tls_cert),
        ("peers", &config.peer_cert),
        ("ca", &config.peer_ca),
    ]
    .into_iter()
    .filter(|(_, path)| !path.as_os_str().is_empty())
    .map(|(purpose, path)| (purpose, path.clone()))
    .collect()
}
