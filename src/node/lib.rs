//! Assembles and runs one node. Startup opens the log and the store, loads the data, starts Raft
//! and then serves peers and clients. The code follows that order.

mod checkpoints;
mod clock_anchor;
pub mod corruption;
mod disk_limits;
pub mod env;
pub mod limits;
pub mod preflight;
pub mod process;
pub mod restore;
pub mod stopped;
pub mod verify;

use std::collections::BTreeSet;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use openraft::rt::WatchReceiver as _;
use tokio::sync::{mpsc, oneshot, watch};

use pontoon_common::background;
use pontoon_common::clock::Clock;
use pontoon_common::data_dir;
use pontoon_config as config;
use pontoon_engine::Engine;
use pontoon_engine::command::Settings;
use pontoon_engine::durability::{self, Durability};
use pontoon_keyspace::types::Seed;
use pontoon_keyspace::{Keyspace, evict};
use pontoon_net::tls::proxy::Key;
use pontoon_net::transport::Stream;
use pontoon_raft::access_hints::HintService;
use pontoon_raft::admin;
use pontoon_raft::force_recover::rules;
use pontoon_raft::group::{Group, Options};
use pontoon_raft::peers::Peers;
use pontoon_raft::state_machine::StateMachine;
use pontoon_raft::types::Member;
use pontoon_raft::{listener, log_storage, peer_service};
use pontoon_server::forward::{self, Dial};
use pontoon_server::listener::{Job, Pool};
use pontoon_server::{
    self as server, Clients, ClusterView, Peer, RaftStats, Server, replicas, staleness,
};
use pontoon_store::Store;
use pontoon_wal as wal;

use self::env::{Env, SystemEnv};

/// How long handing over leadership may hold up a stop.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);

/// Checks what a configuration cannot know by itself: that the commands which it restricts exist. A misspelt one would stay open.
///
/// # Errors
/// The first that does not.
pub fn check(config: &config::Node) -> anyhow::Result<()> {
    match preflight::unknown_commands(config).next() {
        Some(problem) => anyhow::bail!("{problem}"),
        None => Ok(()),
    }
}

/// Runs the node that `config` describes on this machine until `shutdown` is ready, then stops it in order.
///
/// # Errors
/// What kept it from starting, or what stopped it.
pub async fn run(config: config::Node, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
    run_on(&SystemEnv::default(), config, shutdown).await
}

/// The same on any ground.
///
/// # Errors
/// The same.
pub async fn run_on(
    ground: &impl Env,
    config: config::Node,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    run_with_extras(ground, config, config::Extras::default(), shutdown).await
}

/// Like [`run_on`], with the whole of a configuration.
///
/// # Errors
/// The same.
pub async fn run_with_extras(
    env: &impl Env,
    config: config::Node,
    extras: config::Extras,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let data_dir = config.data_dir.clone();
    data_dir::make_folder(&data_dir)
        .with_context(|| format!("cannot create the data directory {}", data_dir.display()))?;
    corruption::refuse(&data_dir)?;
    let ended = serve_on(env, config, extras, shutdown).await;
    if let Err(error) = &ended {
        corruption::note(&data_dir, error);
    }
    ended
}

async fn serve_on(
    ground: &impl Env,
    config: config::Node,
    extras: config::Extras,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    data_dir::claim(&config.data_dir, &config.cluster_id)?;
    let is_new = data_dir::take_new(&config.data_dir);
    tokio::pin!(shutdown);
    let (fatal, mut stopped) = mpsc::channel::<anyhow::Error>(4);

    let engine = Engine::with_clock(
        Keyspace::new(config.databases as u32, Seed::default()),
        settings(&config),
        ground.clock(),
    );
    apply_extras(&engine, &extras);
    // The simulation has no plan, and must have no thread that depends on real time.
    if pontoon_common::memory::is_planned() {
        pontoon_engine::defrag::spawn(Arc::downgrade(&engine))?;
    }
    if let Some(boot) = ground.boot()
        && config.role != config::Role::Witness
    {
        let dir = config.data_dir.clone();
        if let Some(kept) = clock_anchor::read(&dir, &boot) {
            *engine.course.lock() = kept;
        }
        tokio::spawn(clock_anchor::keep(Arc::downgrade(&engine), dir, boot));
    }
    let (view_out, view) = watch::channel(ClusterView {
        node_id: config.node_id,
        cluster_id: config.cluster_id.clone(),
        ..ClusterView::default()
    });
    let group_slot: Arc<OnceLock<Arc<Group>>> = Arc::default();
    let proxy_key = config
        .proxy_key_file
        .as_deref()
        .map(Key::read)
        .transpose()?;
    let server = Arc::new(Server {
        freshness: Arc::new(staleness::Freshness::by(ground.clock())),
        ..server_of(&config, &engine, view, &group_slot, proxy_key)
    });
    server.listen_to_engine();
    if !config.metrics_addr.is_empty() {
        let addr = config.metrics_addr.parse()?;
        let listening = server::metrics::listen(addr, server.clone()).await;
        listening.with_context(|| format!("metrics_addr: cannot listen on {addr}"))?;
    }
    let witness = config.role == config::Role::Witness;

    // The log, the store, and the data that they hold; the log is read while the data is loaded.
    let (log_options, estimate) = disk_limits::log_options(&config, ground);
    let backend = disk_limits::store_backend(&config, ground, &log_options, estimate.clone());
    let log = {
        let fatal = fatal.clone();
        let on_fatal: wal::Fatal =
            Box::new(move |e| drop(fatal.try_send(anyhow::anyhow!("the log stopped: {e}"))));
        let options = wal::Options {
            space: server.disk.clone(),
            on_fatal: Some(on_fatal),
            ..log_options
        };
        let dir = config.data_dir.join("log");
        async {
            let open = move || wal::open_with_estimate(dir, options, estimate);
            Ok::<_, anyhow::Error>(background::blocking(open).await??)
        }
    };
    let data = async {
        let options = pontoon_store::Options {
            window_bytes: window_of(&config),
            backlog_bytes: config.store_backlog_bytes as usize,
            flush_interval: Duration::from_millis(config.store_flush_interval_ms),
            base: backend,
            pace: ground.pace(),
            disk_room: {
                let disk = server.disk.clone();
                Arc::new(move || disk.room())
            },
            ..pontoon_store::Options::new(config.data_dir.join("store"))
        };
        // The error itself: damage is to be noted.
        let stopped = move |e: &pontoon_store::Error| {
            let why = anyhow::Error::new(e.clone()).context("the store stopped");
            drop(fatal.try_send(why));
        };
        let opening = background::blocking(move || Store::open(options, Box::new(stopped)));
        let (store, position) = opening.await??;
        let engine = engine.clone();
        let store = Arc::new(store);
        // The port for clients opens once the stored rules are known, and before the data loads:
        // clients then get LOADING instead of silence. A witness has no such port.
        let pool = if witness {
            None
        } else {
            let stored = store.clone();
            let rules = background::blocking(move || rules::in_store(&stored)).await??;
            server.enforce_while_loading(&rules)?;
            // The simulation has neither threads nor RocksDB.
            if ground.pace().is_none() {
                let source = Box::new(checkpoints::OfStore(Arc::downgrade(&store)));
                let server = server.clone();
                let dir = config.data_dir.join("full-syncs");
                background::blocking(move || replicas::Replicas::serve_from(&server, source, dir))
                    .await?;
            }
            Some(ground.clients(&config, &server).await?)
        };
        let for_sm = store.clone();
        let snapshots = config.data_dir.join("snapshots");
        let databases = config.databases as u32;
        let threads = config.threads();
        let started = Instant::now();
        let sm = background::blocking(move || {
            StateMachine::open(
                engine, for_sm, position, &snapshots, databases, threads, witness,
            )
        })
        .await??;
        tracing::info!(
            keys = server.engine.lock().ks.len(),
            ms = started.elapsed().as_millis() as u64,
            "data loaded"
        );
        Ok::<_, anyhow::Error>((store, sm, pool))
    };
    let (log, (store, sm, pool)) = tokio::try_join!(log, data)?;

    if let Some(applied) = sm.applied()
        && log_storage::supersede(&log, &applied)?
    {
        tracing::warn!(
            index = applied.index,
            "truncated a log tail that conflicts with committed entries"
        );
    }
    // A node that was killed while it loaded another's snapshot has its own from before, and a log that begins after it.
    let (purged, last) = log.bounds();
    let last = last.map_or(0, |id| id.index);
    let ahead = sm.applied().map(|id| id.index).filter(|at| *at > last);
    sm.drop_snapshots_before(ahead.unwrap_or(purged.map_or(0, |id| id.index)))?;
    // Raft, and the port where peers and operators meet this node.
    let peers = Peers::new(ground.dial(&config)?)?;
    let incoming = config.data_dir.join("incoming");
    let group = Group::start(
        group_options(&config, ground.clock()),
        log,
        sm,
        engine.clone(),
        store,
        peers,
        incoming.clone(),
    )
    .await?;
    let _ = group_slot.set(group.clone());
    if let Some(pool) = &pool {
        tokio::spawn(propose(group.clone(), pool.clone()));
    }
    let door = ground.listen(&config).await?;
    let service = peer_service::Service::new(
        group.raft.clone(),
        group.lease.clone(),
        group.gate.clone(),
        incoming,
    )?
    .refusing_entries_on_a_full(server.disk.clone())
    .watched_by(group.watchdog.clone())
    .keeping_for(group.archive.clone())
    .checking_with((!witness).then(|| group.store.base()))
    .telling({
        let group = group.clone();
        move |caller, asked| {
            if asked.admits {
                group.admitted.notify_one();
            }
            group.extent(caller)
        }
    });
    let (relays, mut relayed) =
        mpsc::channel::<pontoon_net::transport::Relayed>(crate::limits::RELAYS_QUEUED_MAX);
    let (stop, stopping) = watch::channel(false);
    let serving = tokio::spawn(listener::serve_with_hints(
        door,
        pontoon_raft::follower_delay::attach(service, &group),
        admin::Service(group.clone()),
        Some(HintService(engine.clone())),
        relays,
        stopping,
    ));
    tokio::spawn(async move {
        while let Some(r) = relayed.recv().await {
            let Some(pool) = &pool else {
                continue;
            };
            pool.hand(Job::Relayed(Box::new(r)));
        }
    });
    tokio::spawn(follow(group.clone(), view_out));
    tokio::spawn(acknowledge(group.clone(), server.clone()));
    tokio::spawn(forward::wake_on_change(Arc::downgrade(&server)));
    tokio::spawn(server::client_eviction::watch(Arc::downgrade(&server)));
    tokio::spawn(server::durability::close_unused_window(Arc::downgrade(
        &server,
    )));
    tokio::spawn(replicas::ping(Arc::downgrade(&server)));
    tokio::spawn(server::replicaof::run(
        Arc::downgrade(&server),
        config.data_dir.clone(),
    ));
    tokio::spawn(staleness::renew(Arc::downgrade(&server)));
    let members = admin::members(config.members.iter().map(member_of));
    let refused = async {
        match group.enter(members, config.bootstrap, is_new).await {
            Ok(()) => std::future::pending().await,
            Err(why) => why,
        }
    };
    ground.serving(&group, &server);
    tracing::info!(
        id = config.node_id,
        clients = %config.client_addr,
        peers = %config.peer_addr,
        "node ready"
    );

    let scrub = async {
        match config.scrub_interval_s {
            0 => std::future::pending().await,
            every => {
                let every = Duration::from_secs(every);
                corruption::scrub(
                    group.log.clone(),
                    group.store.clone(),
                    config.data_dir.clone(),
                    every,
                )
                .await
            }
        }
    };
    let ended = tokio::select! {
        why = scrub => Err(why),
        why = refused => Err(why),
        () = &mut shutdown => {
            group.step_down(HAND_OVER_MAX).await;
            Ok(())
        }
        why = stopped.recv() => {
            Err(why.unwrap_or_else(|| anyhow::anyhow!("the log and the store are closed")))
        }
        why = group.ended() => Err(anyhow::anyhow!("Raft stopped: {why}")),
    };
    let _ = stop.send(true);
    group.stop().await;
    server.replicas.stop().await;
    serving.abort();
    ended
}

/// How this member of the group is run.
fn group_options(config: &config::Node, clock: Clock) -> Options {
    Options {
        id: config.node_id,
        cluster_id: config.cluster_id.clone(),
        heartbeat: Duration::from_millis(config.heartbeat_ms),
        election_timeout_min: Duration::from_millis(config.election_timeout_min_ms),
        election_timeout_max: Duration::from_millis(config.election_timeout_max_ms),
        log_keep_bytes: (config.log_segment_bytes * 4).min(config.log_disk_cap_bytes / 2),
        log_cap_bytes: disk_limits::log_cap(config),
        witness: config.role == config::Role::Witness,
        certificates: certificates(config).into_iter().map(|c| c.1).collect(),
        clock,
    }
}

/// A member that the cluster begins with, as Raft knows it.
/// A configured member as Raft lists it, with its id.
pub fn member_of(m: &config::Member) -> (u64, Member) {
    let member = Member {
        peer_addr: m.peer_addr.clone(),
        client_addr: m.client_addr.clone(),
        announced: m.announced().to_string(),
        data: m.data,
    };
    (m.id, member)
}

/// The rows that a run of this node's store is written from, bytes. All nodes of a service have the same rows to write: where some share disk and
/// cores, each writes and merges at a moment of its own.
fn window_of(config: &config::Node) -> usize {
    let eighths = 8 - config.node_id % 3;
    (config.store_window_bytes * eighths / 8) as usize
}

fn settings(config: &config::Node) -> Settings {
    let policy = evict::Policy::parse(config.maxmemory_policy.name()).unwrap_or_default();
    Settings {
        maxmemory: config.maxmemory(),
        eviction: evict::Settings {
            policy,
            ..Default::default()
        },
        ..Settings::default()
    }
}

/// Sets the initial values, which the service's replicated settings override.
fn apply_extras(engine: &Engine, extras: &config::Extras) {
    let core = &mut *engine.lock();
    let mode = match extras.durability {
        config::Durability::Sync => Durability::Sync,
        config::Durability::Async => Durability::Async,
    };
    durability::set_mode(core, mode);
    durability::set_lag_limit_ms(core, extras.async_lag_ms);

    if let Some(name) = extras.s3fifo_policy {
        evict::select(&mut core.ks, &mut core.settings.eviction, name);
    }
}

/// The files of a node's certificates, with what each is for.
fn certificates(config: &config::Node) -> Vec<(&'static str, PathBuf)> {
    [
        ("clients", &config.tls_cert),
        ("peers", &config.peer_cert),
        ("ca", &config.peer_ca),
    ]
    .into_iter()
    .filter(|(_, path)| !path.as_os_str().is_empty())
    .map(|(what, path)| (what, path.clone()))
    .collect()
}

fn server_of(
    config: &config::Node,
    engine: &Arc<Engine>,
    view: watch::Receiver<ClusterView>,
    group: &Arc<OnceLock<Arc<Group>>>,
    proxy_key: Option<Key>,
) -> Server {
    let restricted: BTreeSet<String> = if config.unrestricted {
        BTreeSet::new()
    } else {
        config.restricted_commands.iter().cloned().collect()
    };
    let facts = {
        let group = group.clone();
        Arc::new(move || group.get().map_or_else(RaftStats::default, |g| facts(g)))
    };
    let options = server::Options {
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
    };
    let clients = Clients::new(config.node_id);
    let relay = Arc::new(Relay(group.clone()));
    let server = Server {
        facts,
        reload: {
            let group = group.clone();
            Arc::new(move || match group.get() {
                Some(group) => group.reload(),
                None => Err("the node has not started yet".into()),
            })
        },
        ..Server::new(engine.clone(), options, clients, view, relay)
    };
    let live = &server.live;
    live.timeout_s.store(config.idle_timeout_s, Relaxed);
    server
}

/// Has batches leave from the clients' threads while this node is alone, and from here while it has others.
async fn propose(group: Arc<Group>, pool: Pool) {
    loop {
        let (tell, ended) = oneshot::channel();
        let alone = group.clone().propose(true);
        pool.run(async move {
            alone.await;
            let _ = tell.send(());
        });
        if ended.await.is_err() {
            // The threads have ended, and with them this node.
            return;
        }
        group.clone().propose(false).await;
    }
}

/// Tells the front end who leads and who is there.
async fn follow(group: Arc<Group>, out: watch::Sender<ClusterView>) {
    let mut metrics = group.raft.server_metrics();
    loop {
        let view = {
            let m = metrics.borrow_watched();
            let membership = m.membership_config.membership();
            // A witness is no node that a client could be sent to, also while it leads.
            let peer = |id: u64| {
                membership
                    .get_node(&id)
                    .filter(|n| n.data)
                    .map(|node| Peer {
                        id,
                        announced: node.announced.clone(),
                        voter: membership.voter_ids().any(|v| v == id),
                    })
            };
            ClusterView {
                node_id: group.id,
                cluster_id: group.cluster_id.clone(),
                leader: m.current_leader.and_then(peer),
                members: membership.nodes().filter_map(|(id, _)| peer(*id)).collect(),
                term: m.vote.leader_id.term,
            }
        };
        out.send_replace(view);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Answers those who wait for standbys, whenever one of them has more of the log.
async fn acknowledge(group: Arc<Group>, server: Arc<Server>) {
    let mut metrics = group.raft.metrics();
    loop {
        server.acks.somebody().await;
        pontoon_raft::follower_delay::suspend(&group);
        server.serve_acks(&mut *server.engine.locked().await);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

fn facts(group: &Group) -> RaftStats {
    let stats = group.log.stats();
    // A copy: with the watch held, a second look at it waits behind a waiting writer, for ever.
    let metrics = group.raft.metrics();
    let m = metrics.borrow_watched().clone();
    let followers = m.replication.as_ref().map_or_else(Vec::new, |replication| {
        let membership = m.membership_config.membership();
        replication
            .iter()
            .filter(|(id, _)| **id != group.id)
            .filter_map(|(id, matched)| {
                // A witness is no replica: it has nothing to read.
                let node = membership.get_node(id).filter(|n| n.data)?;
                Some((
                    node.announced.clone(),
                    matched.as_ref().map_or(0, |l| l.index),
                    group.reachable(*id),
                ))
            })
            .collect()
    });
    // A majority of each set of voters has what is committed: this node, witnesses perhaps, and so many standbys at least.
    let membership = m.membership_config.membership();
    let majorities = membership.get_joint_config().iter().map(|voters| {
        let witnesses = voters
            .iter()
            .filter(|id| membership.get_node(id).is_some_and(|n| !n.data));
        (voters.len() / 2).saturating_sub(witnesses.count())
    });
    RaftStats {
        sure: majorities.max().unwrap_or(0),
        last_log: m.last_log_index.unwrap_or(0),
        applied: m.last_applied.as_ref().map_or(0, |l| l.index),
        committed: m.cluster_committed.as_ref().map_or(0, |l| l.index),
        durable: group.store.durable().map_or(0, |p| p.index),
        log_bytes: stats.bytes,
        log_syncs: stats.syncs,
        sync_p50_us: stats.sync_us.value_at_quantile(0.5),
        sync_p99_us: stats.sync_us.value_at_quantile(0.99),
        store_backlog_bytes: group.store.backlog() as u64,
        store_disk_bytes: group.store.disk_bytes(),
        term: m.current_term,
        disk_free: stats.free,
        sync_us: Some(stats.sync_us),
        followers,
    }
}

/// Reaches other nodes through the group.
struct Relay(Arc<OnceLock<Arc<Group>>>);

impl Dial for Relay {
    fn dial(
        &self,
        node: u64,
    ) -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>> {
        Box::pin(async move {
            let group = self
                .0
                .get()
                .ok_or_else(|| std::io::Error::other("the node has not started yet"))?;
            let addr = {
                let metrics = group.raft.server_metrics();
                let m = metrics.borrow_watched();
                m.membership_config
                    .membership()
                    .get_node(&node)
                    .map(|n| n.peer_addr.clone())
            };
            let addr =
                addr.ok_or_else(|| std::io::Error::other(format!("node {node} is not a member")))?;
            group.peers.open_relay(node, &addr).await
        })
    }

    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>> {
        Box::pin(async move {
            let group = self.0.get().ok_or("the node has not started yet")?;
            group.read_index().await
        })
    }
}
