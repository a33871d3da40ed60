//! Connects a data node to the other region of its pair, if it has one or gets one later.

use std::sync::{Arc, Weak};

use anyhow::Context;

use pontoon_config as config;
use pontoon_engine::EngineState;
use pontoon_net::region_link::FILE_NAME;
use pontoon_net::transport::{BoxFuture, Stream};
use pontoon_raft::group::Group;
use pontoon_region::connector::{Connector, LinkFile};
use pontoon_region::{Region, Service};
use pontoon_server::Server;
use pontoon_server::region as server_region;

use crate::env::Env;

/// The link file, which is beside the peer CA.
pub(crate) fn link_file(config: &config::Node) -> LinkFile {
    LinkFile(config.peer_ca.with_file_name(FILE_NAME))
}

/// Returns how the node reaches the other region, or `None` on a witness.
pub(crate) fn connector(env: &dyn Env, config: &config::Node) -> Option<Arc<dyn Connector>> {
    (config.role != config::Role::Witness).then(|| env.region_connector(config))
}

/// Awaits `loading`, and asks the other region whether it has been promoted meanwhile.
pub(crate) async fn load_and_check<T>(
    connector: Option<&dyn Connector>,
    server: &Server,
    loading: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let shard = server_region::shard_number(server);
    let check = async || match connector {
        Some(connector) => pontoon_region::check_generation(&server.engine, connector, shard).await,
        None => true,
    };

    let (loaded, has_asked) = tokio::try_join!(loading, async { Ok(check().await) })?;
    // The address that the standby has announced is part of the data.
    if !has_asked {
        check().await;
    }
    Ok(loaded)
}

pub(crate) fn start(
    env: &dyn Env,
    config: &config::Node,
    connector: Arc<dyn Connector>,
    group: &Arc<Group>,
    server: &Arc<Server>,
) -> Arc<Region> {
    let service = Box::new(ServerShards(Arc::downgrade(server)));
    let region = Region::start(group.clone(), connector, service);

    let of_region = link_file(config).receiver(Arc::downgrade(&region));
    let weak = Arc::downgrade(&region);
    let of_shards = Arc::new(move |stream| -> BoxFuture<'static, ()> {
        let region = weak.upgrade();
        Box::pin(async move {
            if let Some(region) = region {
                region.serve_shard(stream).await;
            }
        })
    });
    server_region::set_receivers(server, of_region, of_shards);

    env.region_started(&region);
    region
}

/// The shards of the service, as this node's server knows them.
struct ServerShards(Weak<Server>);

impl Service for ServerShards {
    fn own_shard(&self) -> u16 {
        let server = self.0.upgrade();
        server.map_or(0, |server| server_region::shard_number(&server))
    }

    fn listed_shards(&self) -> u16 {
        let server = self.0.upgrade();
        server.map_or(1, |server| server_region::listed_shards(&server))
    }

    fn connect(&self, shard: u16) -> BoxFuture<'_, anyhow::Result<Stream>> {
        Box::pin(async move {
            let server = self.0.upgrade().context("the node is stopping")?;
            server_region::connect_to_shard(&server, shard).await
        })
    }

    fn notify(&self) {
        if let Some(server) = self.0.upgrade() {
            server_region::notify_shard(&server);
        }
    }

    fn store_setting(&self, core: &mut EngineState, name: &str, value: &str) {
        pontoon_server::runtime_config::store_entry(core, name, value);
    }
}
