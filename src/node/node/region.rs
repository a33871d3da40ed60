//! Connects a data node to the other region of its pair, if it has one or gets one later.

use std::sync::Arc;

use pontoon_config as config;
use pontoon_net::region_link::FILE_NAME;
use pontoon_raft::group::Group;
use pontoon_region::Region;
use pontoon_region::connector::{Connector, LinkFile};
use pontoon_server::Server;

use crate::env::Env;

/// The link file, which is beside the peer CA.
pub(crate) fn link_file(config: &config::Node) -> LinkFile {
    LinkFile(config.peer_ca.with_file_name(FILE_NAME))
}

/// Returns how the node reaches the other region, or `None` on a witness.
pub(crate) fn connector(env: &dyn Env, config: &config::Node) -> Option<Arc<dyn Connector>> {
    (config.role != config::Role::Witness).then(|| env.region_connector(config))
}

pub(crate) fn start(
    env: &dyn Env,
    config: &config::Node,
    connector: Arc<dyn Connector>,
    group: &Arc<Group>,
    server: &Server,
) -> Arc<Region> {
    let region = Region::start(group.clone(), connector);
    let receiver = link_file(config).receiver(Arc::downgrade(&region));
    pontoon_server::region::set_receiver(server, receiver);
    env.region_started(&region);
    region
}
