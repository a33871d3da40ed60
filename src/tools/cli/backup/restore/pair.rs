//! Finds out whether a restore replaces a service that is paired with another region. Its data must
//! then not accept writes while that region may be the source.

use std::path::Path;

use pontoon_config as config;
use pontoon_net::region_link::FILE_NAME;
use pontoon_node::restore::Rejoin;
use pontoon_region::connector::LinkFile;
use pontoon_region::restored::prepare;
use pontoon_supervisor::region::{self, last_role};

/// For a restore in place of the service in `root`, or only of one of its shards other than 0.
pub(super) async fn of_service(
    root: &Path,
    keeps_first_shard: bool,
) -> anyhow::Result<Option<Rejoin>> {
    let link = LinkFile(region::link_path(root));
    let Some(last) = last_role::read(root) else {
        return prepare(&link, "", None).await;
    };
    if last.is_link_unused() {
        // A standby may have come while the supervisor was down, which the data then shows.
        let pair = prepare(&link, "", None).await?;
        return Ok(pair.map(|pair| Rejoin {
            is_link_unused: true,
            ..pair
        }));
    }

    let mut pair = prepare(&link, &last.peer, Some(last.peer_generation())).await?;
    // Shard 0 still knows its role, and stops the others if it is outranked.
    if let Some(pair) = pair.as_mut().filter(|_| keeps_first_shard) {
        pair.standby_generation = Some(last.generation);
    }
    Ok(pair)
}

/// For a node that is started by hand, whose link file is beside its peer CA.
pub(super) async fn of_node(config: &config::Node) -> anyhow::Result<Option<Rejoin>> {
    let link = LinkFile(config.peer_ca.with_file_name(FILE_NAME));
    prepare(&link, "", None).await
}
