//! The released form of a node's environment.

use std::sync::{Arc, LazyLock};

use pontoon_common::background::SimulatedLatency;
use pontoon_common::clock::Clock;
use pontoon_config as config;
use pontoon_net::transport::{BoxFuture, Dial, Listen};
use pontoon_raft::compat::group::{self, Group};
use pontoon_server::Server;
use pontoon_server::listener::Pool;
use pontoon_store::Rocks;
use pontoon_store::compat::backend::{self, Backend};
use pontoon_wal::disk::Disk;

use crate::env::{self as current, SystemEnv};

/// Stands for [`current::SYSTEM_BACKEND`], which the node recognizes by its address.
static SYSTEM_BACKEND: LazyLock<Arc<dyn Backend>> = LazyLock::new(|| Arc::new(Rocks));

/// See [`current::Env`].
pub trait Env: Send + Sync {
    fn clock(&self) -> Clock;
    fn boot(&self) -> Option<String> {
        None
    }
    fn disk(&self) -> Arc<dyn Disk>;
    fn base(&self) -> Arc<dyn Backend>;
    fn pace(&self) -> Option<SimulatedLatency>;
    fn dial(&self, config: &config::Node) -> anyhow::Result<Arc<dyn Dial>>;
    fn listen<'a>(
        &'a self,
        config: &'a config::Node,
    ) -> BoxFuture<'a, anyhow::Result<Box<dyn Listen>>>;
    fn clients<'a>(
        &'a self,
        config: &'a config::Node,
        server: &'a Arc<Server>,
    ) -> BoxFuture<'a, anyhow::Result<Pool>>;
    fn serving(&self, _group: &Arc<Group>, _server: &Arc<Server>) {}
}

/// Like [`crate::run_with_extras`], with the default [`config::Extras`].
pub async fn run_on(
    env: &impl Env,
    config: config::Node,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    crate::run_with_extras(&Adapter(env), config, config::Extras::default(), shutdown).await
}

impl Env for SystemEnv {
    fn clock(&self) -> Clock {
        current::Env::clock(self)
    }
    fn boot(&self) -> Option<String> {
        current::Env::boot(self)
    }
    fn disk(&self) -> Arc<dyn Disk> {
        current::Env::disk(self)
    }
    fn pace(&self) -> Option<SimulatedLatency> {
        current::Env::simulated_latency(self)
    }
    fn dial(&self, config: &config::Node) -> anyhow::Result<Arc<dyn Dial>> {
        current::Env::dial(self, config)
    }
    fn listen<'a>(
        &'a self,
        config: &'a config::Node,
    ) -> BoxFuture<'a, anyhow::Result<Box<dyn Listen>>> {
        current::Env::listen(self, config)
    }
    fn clients<'a>(
        &'a self,
        config: &'a config::Node,
        server: &'a Arc<Server>,
    ) -> BoxFuture<'a, anyhow::Result<Pool>> {
        current::Env::clients(self, config, server)
    }
    fn base(&self) -> Arc<dyn Backend> {
        SYSTEM_BACKEND.clone()
    }
}

struct Adapter<'e>(&'e dyn Env);

impl current::Env for Adapter<'_> {
    fn clock(&self) -> Clock {
        self.0.clock()
    }
    fn boot(&self) -> Option<String> {
        self.0.boot()
    }
    fn disk(&self) -> Arc<dyn Disk> {
        self.0.disk()
    }
    fn simulated_latency(&self) -> Option<SimulatedLatency> {
        self.0.pace()
    }
    fn dial(&self, config: &config::Node) -> anyhow::Result<Arc<dyn Dial>> {
        self.0.dial(config)
    }
    fn listen<'a>(
        &'a self,
        config: &'a config::Node,
    ) -> BoxFuture<'a, anyhow::Result<Box<dyn Listen>>> {
        self.0.listen(config)
    }
    fn clients<'a>(
        &'a self,
        config: &'a config::Node,
        server: &'a Arc<Server>,
    ) -> BoxFuture<'a, anyhow::Result<Pool>> {
        self.0.clients(config, server)
    }
    fn backend(&self) -> Arc<dyn pontoon_store::Backend> {
        let released = self.0.base();
        if Arc::ptr_eq(&released, &SYSTEM_BACKEND) {
            return current::SYSTEM_BACKEND.clone();
        }
        backend::to_current(released)
    }
    fn serving(&self, group: &Arc<pontoon_raft::group::Group>, server: &Arc<Server>) {
        self.0.serving(&group::to_released(group.clone()), server);
    }
}
