//! Handles a standby that needs entries which the source's primary does not have.
//!
//! All nodes keep their logs for the standby. But a node's log restarts when it receives a snapshot,
//! or when a power failure leaves its store ahead of its log. If such a node becomes the primary, a
//! switchover to a node with the entries costs far less than a new copy.
//!
//! Invariant: a standby that is simply too far behind causes no switchover.

use std::time::Duration;

use pontoon_raft::region_source::{self, Holder};

use crate::Region;
use crate::decision::RESYNC;
use crate::primary::Primary;
use crate::wire::{Connection, Error};

/// How long another node must go on holding the entries. If they exceed the log's limit, every node
/// purges them within this time.
const CONFIRM_DELAY: Duration = Duration::from_secs(5);
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The refusal for a standby whose entries are gone for good.
pub(crate) fn purged() -> Error {
    Error::refused(format!(
        "the source no longer has the log that the standby lacks; {RESYNC}"
    ))
}

/// Answers a standby that asks for the entries after `index`, and has another node serve them.
pub(crate) async fn handle(
    region: &Region,
    primary: Primary<'_>,
    mut connection: Connection,
    index: u64,
) -> Result<(), Error> {
    let holder = region_source::find_holder(primary.group, index).await;
    let error = match holder {
        Holder::Node(id) => Error::interrupted(format!(
            "the source's primary lacks the log that the standby needs; node {id} has it, and is \
             about to take over"
        )),
        Holder::Unknown => Error::interrupted(
            "the source's primary lacks the log that the standby needs; a node that is unreachable \
             may have it",
        ),
        Holder::Nobody => purged(),
    };
    connection.writer.report(&error).await;
    drop(connection);

    if matches!(holder, Holder::Node(_)) {
        switch_over(region, primary, index).await?;
    }
    Err(error)
}

async fn switch_over(region: &Region, primary: Primary<'_>, index: u64) -> Result<(), Error> {
    // The standby calls again and again meanwhile.
    let Ok(_switching) = region.switching.try_lock() else {
        return Ok(());
    };
    tokio::time::sleep(CONFIRM_DELAY).await;

    let Holder::Node(id) = region_source::find_holder(primary.group, index).await else {
        return Ok(());
    };
    let is_followed = primary.with(|_| region.follower.receiver_count() > 0);
    if is_followed.await? {
        return Ok(());
    }

    tracing::warn!(
        node = id,
        "switching over to a node that has the log which the standby region lacks"
    );
    let transfer = region.group.transfer_leadership(id, SWITCHOVER_TIMEOUT);
    transfer.await.map(drop).map_err(Error::interrupted)
}
