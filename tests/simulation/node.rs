//! Runs the production node in a simulated environment. Each node has its own tokio runtime. The
//! simulation pauses a node by not polling that runtime, and kills it by dropping the runtime.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use pontoon_common::background::SimulatedLatency;
use pontoon_common::clock::{Clock, Source};
use pontoon_config as config;
use pontoon_engine::tiering::{self, Forced};
use pontoon_net::transport::{BoxFuture, Dial, Listen, Stream};
use pontoon_node::env::Env;
use pontoon_raft::group::Group;
use pontoon_region::Region;
use pontoon_region::connector::{Connector, Peer};
use pontoon_server::Server;
use pontoon_server::listener::Pool;
use pontoon_store::Backend;
use pontoon_wal::disk::Disk;

use crate::disk::SimDisk;
use crate::net::{Net, addr};
use crate::regions::Site;
use crate::rows::FileBackend;
use crate::shards::Membership;

/// The size of a log segment, in bytes.
pub(crate) const SEGMENT_BYTES: u64 = 64 * 1024;
/// The most bytes of mutations in a log entry of a paired service, so that even modest transactions
/// take several entries.
const PAIRED_PIECE_LEN: usize = 8 * 1024;
/// Number of times that a host yields to tokio's scheduler in one turn of the simulation. The
/// scheduler polls up to 61 tasks each time.
const YIELDS_PER_TURN: usize = 12;

/// The parts of a running node that faults and invariants access.
#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub group: Arc<Group>,
    pub server: Arc<Server>,
}

/// The largest drift of a boot clock. Quartz oscillators stay within half of it.
const BOOT_DRIFT_MAX_PPM: u64 = 200;

/// A machine's clocks: a boot clock that drifts slightly, and a wall clock that can be skewed.
pub(crate) struct Clocks {
    boot_drift_ppm: i64,
    /// Increases at each loss of power. The boot clock of one boot says nothing about the next.
    boots: AtomicU64,
    skew: Mutex<Skew>,
}

/// The error of a wall clock: `step_us` at the simulated time `since`, growing by `drift_ppm`.
#[derive(Default)]
struct Skew {
    step_us: i64,
    drift_ppm: i64,
    since: Duration,
}

fn drift_us(elapsed: Duration, ppm: i64) -> i64 {
    elapsed.as_micros() as i64 * ppm / 1_000_000
}

impl Clocks {
    fn new(seed: u64) -> Clocks {
        Clocks {
            boot_drift_ppm: (seed % (2 * BOOT_DRIFT_MAX_PPM)) as i64 - BOOT_DRIFT_MAX_PPM as i64,
            boots: AtomicU64::new(0),
            skew: Mutex::default(),
        }
    }

    /// Sets the wall clock to the true time plus `step_us`, from where it drifts by `drift_ppm`.
    pub(crate) fn set_skew(&self, step_us: i64, drift_ppm: i64) {
        *self.skew.lock() = Skew {
            step_us,
            drift_ppm,
            since: uptime(),
        };
    }
}

impl Source for Clocks {
    fn boottime_us(&self) -> u64 {
        let uptime = uptime();
        (uptime.as_micros() as u64).saturating_add_signed(drift_us(uptime, self.boot_drift_ppm))
    }

    fn wall_us(&self) -> u64 {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        let skew = self.skew.lock();
        let skew_us = skew.step_us + drift_us(uptime() - skew.since, skew.drift_ppm);
        (now.as_micros() as u64).saturating_add_signed(skew_us)
    }
}

/// The simulated time since boot, which starts at 1,000 seconds.
fn uptime() -> Duration {
    static STARTED: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    STARTED.get_or_init(Instant::now).elapsed() + Duration::from_secs(1000)
}

/// When a node is configured as tiered. The service becomes tiered once such a node is its primary.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Tiered {
    Never,
    Always,
    AfterRestart,
}

impl Tiered {
    pub(crate) fn of_seed(seed: u64) -> Tiered {
        match seed % 4 {
            1 => Tiered::Always,
            3 => Tiered::AfterRestart,
            _ => Tiered::Never,
        }
    }
}

/// A simulated machine and its node, across restarts.
pub(crate) struct Node {
    pub id: u64,
    pub dir: PathBuf,
    pub disk: SimDisk,
    pub clocks: Arc<Clocks>,
    net: Net,
    members: Vec<config::Member>,
    bootstrap: bool,
    process: Option<Process>,
    pub witness: bool,
    /// The node's place in a service with shards.
    pub shard: Option<Membership>,
    /// The node's place in a pair of regions.
    pub site: Option<Site>,
    tiered: Tiered,
    /// The number of times that the node has been started.
    pub starts: u64,
    /// If set, the node is paused: its tasks are not polled before this time.
    pub paused_until: Option<Instant>,
    /// The time at which the node is restarted.
    pub restart_at: Option<Instant>,
    /// Whether the node's disk was lost or corrupted, so that it must be replaced.
    pub is_lost: bool,
    /// The time at which the node was started on a corrupt disk. It is cleared when the node
    /// detects the corruption.
    pub corrupt_since: Option<Instant>,
}

/// The state that is lost when a node crashes.
struct Process {
    runtime: Runtime,
    local: LocalSet,
    exit_reason: Arc<Mutex<Option<String>>>,
    handles: Arc<Mutex<Option<NodeHandles>>>,
}

struct SimEnv {
    id: u64,
    disk: SimDisk,
    clocks: Arc<Clocks>,
    net: Net,
    shard: Option<Membership>,
    site: Option<Site>,
    handles: Arc<Mutex<Option<NodeHandles>>>,
}

/// The connector of a service that has no other region.
struct Unpaired;

impl Connector for Unpaired {
    fn peer(&self) -> BoxFuture<'_, anyhow::Result<Option<Peer>>> {
        Box::pin(async { Ok(None) })
    }

    fn connect(&self, _: &str) -> BoxFuture<'_, anyhow::Result<Stream>> {
        Box::pin(async { anyhow::bail!("there is no other region") })
    }
}

impl Env for SimEnv {
    fn clock(&self) -> Clock {
        Clock::new(self.clocks.clone())
    }

    fn boot(&self) -> Option<String> {
        Some(self.clocks.boots.load(Ordering::Relaxed).to_string())
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    fn backend(&self) -> Arc<dyn Backend> {
        Arc::new(FileBackend)
    }

    fn simulated_latency(&self) -> Option<SimulatedLatency> {
        Some(self.disk.latency())
    }

    fn dial(&self, _: &config::Node) -> anyhow::Result<Arc<dyn Dial>> {
        Ok(Arc::new(self.net.dialer(self.id)))
    }

    fn listen<'a>(&'a self, _: &'a config::Node) -> BoxFuture<'a, anyhow::Result<Box<dyn Listen>>> {
        let listener = self.net.listen(self.id);
        Box::pin(async { Ok(Box::new(listener) as Box<dyn Listen>) })
    }

    fn clients<'a>(
        &'a self,
        _: &'a config::Node,
        server: &'a Arc<Server>,
    ) -> BoxFuture<'a, anyhow::Result<Pool>> {
        let pool = Pool::local(server.clone());
        let joined = self
            .shard
            .as_ref()
            .map(|shard| shard.join(server, &self.net, self.id));
        self.net.open_pool(self.id, server, pool.clone());
        Box::pin(async { joined.transpose().map(|_| pool) })
    }

    fn region_connector(&self, _: &config::Node) -> Arc<dyn Connector> {
        match &self.site {
            Some(site) => Arc::new(site.clone()),
            None => Arc::new(Unpaired),
        }
    }

    fn region_started(&self, region: &Arc<Region>) {
        if let Some(site) = &self.site {
            site.listen(region);
        }
    }

    fn serving(&self, group: &Arc<Group>, server: &Arc<Server>) {
        // The simulated data is tiny, so nothing would leave memory by itself.
        tiering::options_mut(&mut server.engine.lock()).forced = Forced::Idle;
        if let Some(shard) = &self.shard {
            shard.allow_moves(group, server);
        }
        if self.site.is_some() {
            server.engine.lock().set_piece_len(PAIRED_PIECE_LEN);
        }
        *self.handles.lock() = Some(NodeHandles {
            group: group.clone(),
            server: server.clone(),
        });
    }
}

/// The configuration entry for the member with this ID.
pub(crate) fn member_of(id: u64, witness: bool) -> config::Member {
    config::Member {
        id,
        peer_addr: addr(id).to_string(),
        client_addr: addr(id).to_string(),
        announced: String::new(),
        data: !witness,
    }
}

impl Node {
    /// Creates a node without starting it. The first of `members` bootstraps the cluster.
    pub(crate) fn new(
        id: u64,
        dir: PathBuf,
        seed: u64,
        net: Net,
        members: Vec<config::Member>,
        tiered: Tiered,
    ) -> Node {
        Node {
            id,
            dir,
            disk: SimDisk::new(seed),
            clocks: Arc::new(Clocks::new(seed)),
            net,
            bootstrap: members.first().is_some_and(|m| m.id == id),
            witness: members.iter().any(|m| m.id == id && !m.data),
            members,
            shard: None,
            site: None,
            tiered,
            process: None,
            starts: 0,
            paused_until: None,
            restart_at: None,
            is_lost: false,
            corrupt_since: None,
        }
    }

    fn config(&self) -> config::Node {
        config::Node {
            node_id: self.id,
            cluster_id: match (&self.shard, &self.site) {
                (Some(shard), _) => shard.cluster_id(),
                (_, Some(site)) => site.cluster_id.clone(),
                _ => "sim".into(),
            },
            data_dir: self.dir.clone(),
            client_addr: addr(self.id),
            peer_addr: addr(self.id),
            members: self.members.clone(),
            bootstrap: self.bootstrap,
            password: config::Secret::new("secret"),
            role: if self.witness {
                config::Role::Witness
            } else {
                config::Role::Data
            },
            unrestricted: true,
            io_threads: 1,
            databases: 2,
            log_segment_bytes: SEGMENT_BYTES,
            log_disk_cap_bytes: 64 * SEGMENT_BYTES,
            store_window_bytes: 64 * 1024,
            store_flush_interval_ms: 1500,
            tiered: match self.tiered {
                Tiered::Never => false,
                Tiered::Always => true,
                Tiered::AfterRestart => self.starts > 1,
            },
            ..config::Node::default()
        }
    }

    pub(crate) fn start(&mut self) {
        self.restart_at = None;
        self.paused_until = None;
        self.starts += 1;
        self.disk.start();
        self.net.host_up(self.id);
        // Remove the log's lock file, because objects that leaked in the node's previous simulated
        // crash may still hold the lock.
        let _ = std::fs::remove_file(self.dir.join("log/lock"));

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("a runtime");
        let local = LocalSet::new();
        let exit_reason = Arc::new(Mutex::new(None));
        let handles = Arc::new(Mutex::new(None));
        let env = SimEnv {
            id: self.id,
            disk: self.disk.clone(),
            clocks: self.clocks.clone(),
            net: self.net.clone(),
            shard: self.shard.clone(),
            site: self.site.clone(),
            handles: handles.clone(),
        };

        let config = self.config();
        let exit_slot = exit_reason.clone();
        local.spawn_local(async move {
            let result = pontoon_node::run(&env, config, std::future::pending()).await;
            *exit_slot.lock() = Some(result.err().map_or("it ended".into(), |e| format!("{e:#}")));
        });

        self.process = Some(Process {
            runtime,
            local,
            exit_reason,
            handles,
        });
    }

    /// Polls the node's tasks a limited number of times, without advancing simulated time. Returns
    /// the exit reason if the node exited.
    pub(crate) fn run_turn(&mut self) -> Option<String> {
        let process = self.process.as_ref()?;
        run_turn(&process.runtime, &process.local);
        process.exit_reason.lock().take()
    }

    /// Kills the node. If `power_lost`, its disk also loses unsynced data.
    pub(crate) fn crash(&mut self, power_lost: bool) {
        let Some(process) = self.process.take() else {
            return;
        };

        let boots = &self.clocks.boots;
        boots.fetch_add(u64::from(power_lost), Ordering::Relaxed);
        self.net.host_down(self.id, power_lost);
        // Stop the disk first, so that destructors cannot write to it.
        self.disk.stop(power_lost);

        *process.handles.lock() = None;
        let guard = process.runtime.enter();
        drop(process.local);
        drop(guard);
        drop(process.runtime);
    }

    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// The node's handles, if it is running and has finished starting.
    pub(crate) fn handles(&self) -> Option<NodeHandles> {
        self.process.as_ref()?.handles.lock().clone()
    }

    /// Spawns a future on the node's runtime, so that it pauses and dies with the node.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        if let Some(process) = &self.process {
            drop(process.runtime.spawn(future));
        }
    }
}

/// Gives a simulated host one turn: polls its tasks a limited number of times, without advancing
/// simulated time.
pub(crate) fn run_turn(runtime: &Runtime, local: &LocalSet) {
    runtime.block_on(local.run_until(async {
        for _ in 0..YIELDS_PER_TURN {
            tokio::task::yield_now().await;
        }
    }));
}
