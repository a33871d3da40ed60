//! Keeps a node from starting beside a running member of a release before 0.6.0.

use futures_util::future::join_all;

use pontoon_common::release::SkippedRelease;

use super::extent::fetch_extent;
use super::peers::Peers;
use super::types::NodeId;

/// The cluster version that release 0.6.0 was the first to support.
const OLDEST_VERSION: u32 = 6;

/// Asks the other `members`, each with its peer address, which version they support.
///
/// # Errors
/// Fails if one is too old. A member that does not reply counts as stopped.
pub async fn refuse(peers: &Peers, members: &[(NodeId, String)]) -> Result<(), SkippedRelease> {
    let requests = members
        .iter()
        .map(|(id, addr)| fetch_extent(peers, *id, addr));
    let replies = join_all(requests).await;

    for ((id, _), reply) in members.iter().zip(replies) {
        if reply.is_some_and(|reply| reply.vocabulary < OLDEST_VERSION) {
            return Err(SkippedRelease(format!("node {id}")));
        }
    }
    Ok(())
}
