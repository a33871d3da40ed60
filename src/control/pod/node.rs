//! `pontoon pod node`: starts the probes, prepares the volume, runs the node and stops it.
//!
//! Invariant: the probes and the Kubernetes client have a thread of their own, so a busy node does
//! not delay them, and they do not delay Raft.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, oneshot};
use tokio::time::{sleep, timeout};

use pontoon_common::background::SimulatedLatency;
use pontoon_common::clock::Clock;
use pontoon_config as config;
use pontoon_kube::launch::Origin;
use pontoon_kube::names::{GUEST_PORT, PROBE_PORT};
use pontoon_net::transport::{BoxFuture, Dial, Listen};
use pontoon_node::env::{Env, SystemEnv};
use pontoon_raft::group::Group;
use pontoon_server::Server;
use pontoon_server::listener::Pool;
use pontoon_server::shards::guests;

use crate::addresses::{AddressBook, WithBook};
use crate::pod::Pod;
use crate::probes::{self, Health};
use crate::slices::Slices;
use crate::termination::Failure;
use crate::volume::{self, Preparation};
use crate::{Shared, drain, monitor, restore};

const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long the node may take to close its log and store. Exceeding this loses no data.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the node that the environment describes until the pod is terminated.
pub fn run() -> anyhow::Result<()> {
    let pod = Arc::new(Pod::from_env()?);
    let origin = &pod.launch.origin;
    if pod.launch.witness && matches!(origin, Origin::Restore(_) | Origin::Recover { .. }) {
        let reason = format!(
            "node {} is a witness and holds no data, so it cannot continue the cluster; recover \
             from a data node or restore a backup",
            pod.launch.id
        );
        return Err(Failure::RestoreFailed(reason).into());
    }

    let config = pod.config(*origin == Origin::Bootstrap && !volume::has_run(&pod))?;
    let shared = Shared {
        health: Arc::new(Health::new(&pod)),
        slices: Slices::default(),
        addresses: AddressBook::new(pod.ip),
        guest_server: Arc::default(),
        pod,
    };

    let control = pontoon_term::runtime(1)?;
    control.block_on(async {
        let addr = shared.pod.listen_addr(PROBE_PORT);
        let listener = TcpListener::bind(addr).await;
        let listener = listener.with_context(|| format!("cannot listen for probes on {addr}"))?;
        tokio::spawn(probes::serve(listener, shared.health.clone()));
        if !shared.pod.launch.witness {
            shared.slices.start(&shared.pod)?;
        }
        anyhow::Ok(())
    })?;

    let runtime = pontoon_term::runtime(config.raft_threads())?;
    let result = runtime.block_on(supervise(&shared, config));
    // Do not wait for the runtimes' threads: a restore or a DNS lookup may still be blocking one.
    runtime.shutdown_background();
    control.shutdown_background();
    result
}

async fn supervise(shared: &Shared, config: config::Node) -> anyhow::Result<()> {
    let signal = pontoon_term::shutdown_signal();
    let pod = &shared.pod;
    let env = PodEnv {
        guest_addr: pod.launch.is_shard.then(|| pod.listen_addr(GUEST_PORT)),
        guest_server: shared.guest_server.clone(),
        system: SystemEnv::default(),
        addresses: shared.addresses.clone(),
        group: Arc::default(),
    };
    tokio::spawn(check_liveness(shared.health.clone(), env.group.clone()));

    let (stop, stopped) = oneshot::channel();
    let mut node = pin!(prepare_and_serve(shared, &env, config, stopped));
    let reason_to_stop = async {
        let lost = async {
            env.group.wait().await;
            volume::wait_for_loss(&shared.pod).await
        };
        let reason = tokio::select! {
            signal = signal => signal.context("cannot install signal handlers"),
            failure = lost => Err(failure.into()),
        };
        shared.health.note_terminating();
        if let (Ok(()), Some(group)) = (&reason, env.group.get()) {
            drain::drain(shared, group).await;
        }
        reason
    };

    let reason = tokio::select! {
        result = &mut node => return result,
        reason = reason_to_stop => reason,
    };

    // Only a serving node needs an orderly stop. A restore or load is safe to interrupt anywhere.
    if env.group.initialized() {
        let _ = stop.send(());
        let timed_out = |_| anyhow!("the node did not stop within {} s", STOP_TIMEOUT.as_secs());
        let stopped = timeout(STOP_TIMEOUT, node)
            .await
            .map_err(timed_out)
            .flatten();
        return reason.and(stopped);
    }
    reason
}

async fn prepare_and_serve(
    shared: &Shared,
    env: &PodEnv,
    config: config::Node,
    stopped: oneshot::Receiver<()>,
) -> anyhow::Result<()> {
    let pod = &*shared.pod;
    let slices = &shared.slices;
    let preparation = volume::inspect(pod, slices.published_term()).await?;
    if preparation == Preparation::Nothing {
        slices.claim_own_address();
    } else {
        let _unlocked = volume::unlock(pod)?;
        restore::prepare(pod, &config, slices, preparation).await?;
        slices.claim_for_restore("loading the data".into());
    }

    let restored = volume::restored(pod)?;
    let has_run = volume::has_run(pod);
    if pod.launch.is_held && !has_run {
        restore::hold(pod, &config, slices, restored.clone()).await?;
    }

    // A node with an empty log normally detects data loss by asking the other members whether they
    // know it. A cluster's only member has nobody to ask, so check for an empty log here.
    let is_alone = pod.launch.members.iter().all(|m| m.id == pod.launch.id);
    let expects_log = has_run || (pod.launch.origin == Origin::Existing && is_alone);

    pontoon_node::process::prepare(&config)?;
    let monitor = async {
        let group = env.group.wait().await;
        if expects_log && group.awaits_admission() {
            let reason = "the log is empty, but this node has run before";
            return Err(Failure::VolumeEmpty(reason.into()).into());
        }
        monitor::run(shared, group, restored).await;
        Ok(())
    };

    let shutdown = async { drop(stopped.await) };
    let node = pontoon_node::run(env, config, shutdown);
    tokio::select! {
        result = node => result.map_err(|error| volume::explain(pod, error)),
        result = monitor => result,
    }
}

/// Periodically records that the node is alive, which means that its runtime runs tasks and the
/// engine's lock can be taken. The lock is not tested during a long script or a load, which may
/// hold it indefinitely.
async fn check_liveness(health: Arc<Health>, group: Arc<SetOnce<Arc<Group>>>) {
    loop {
        let is_alive = match group.get().map(|group| &group.engine) {
            Some(engine) if !engine.long.active() && !engine.loading() => {
                engine.lock_with_timeout().await.is_some()
            }
            _ => true,
        };
        if is_alive {
            health.note_alive();
        }
        sleep(LIVENESS_INTERVAL).await;
    }
}

/// The node's environment in a pod: like [`SystemEnv`], but it finds peers in the address book.
struct PodEnv {
    system: SystemEnv,
    addresses: AddressBook,
    /// Where a shard listens for clients of the service URI.
    guest_addr: Option<SocketAddr>,
    guest_server: Arc<OnceLock<Weak<Server>>>,
    /// Set when the node starts to serve.
    group: Arc<SetOnce<Arc<Group>>>,
}

impl Env for PodEnv {
    fn clock(&self) -> Clock {
        self.system.clock()
    }

    fn boot(&self) -> Option<String> {
        self.system.boot()
    }

    fn disk(&self) -> Arc<dyn pontoon_wal::disk::Disk> {
        self.system.disk()
    }

    fn backend(&self) -> Arc<dyn pontoon_store::Backend> {
        self.system.backend()
    }

    fn simulated_latency(&self) -> Option<SimulatedLatency> {
        self.system.simulated_latency()
    }

    fn dial(&self, config: &config::Node) -> anyhow::Result<Arc<dyn Dial>> {
        let dial = self.system.dial(config)?;
        Ok(Arc::new(WithBook(dial, self.addresses.clone())))
    }

    fn listen<'a>(
        &'a self,
        config: &'a config::Node,
    ) -> BoxFuture<'a, anyhow::Result<Box<dyn Listen>>> {
        Box::pin(async move {
            let listener = self.system.listen(config).await?;
            Ok(Box::new(WithBook(listener, self.addresses.clone())) as Box<dyn Listen>)
        })
    }

    fn clients<'a>(
        &'a self,
        config: &'a config::Node,
        server: &'a Arc<Server>,
    ) -> BoxFuture<'a, anyhow::Result<Pool>> {
        Box::pin(async move {
            let pool = self.system.clients(config, server).await?;
            let Some(addr) = self.guest_addr else {
                return Ok(pool);
            };

            // A sidecar that uses the port must not keep the shard from serving its own clients.
            guests::set_port(server, addr.port());
            match TcpListener::bind(addr).await {
                Ok(listener) => {
                    tokio::spawn(pool.clone().accept(listener, false));
                    let _ = self.guest_server.set(Arc::downgrade(server));
                }
                Err(error) => tracing::warn!(%addr, %error, "cannot listen for the service URI"),
            }
            Ok(pool)
        })
    }

    fn serving(&self, group: &Arc<Group>, _: &Arc<Server>) {
        let _ = self.group.set(group.clone());
    }
}
