//! Both sides of Redis's FAILOVER, with which a master and its replica swap roles.
//!
//! Invariant: the master accepts no write from the moment at which it compares the offsets, so the
//! swap loses nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use pontoon_engine::command::CommandError;
use pontoon_psync::open_source;

use super::follower::connection_to;
use super::guard::{POLL_INTERVAL, to_anyhow};
use crate::dispatch::Exec;
use crate::dropin::Failover;
use crate::{Server, dropin};

/// How often the replica's offset is compared while clients are paused.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Handles PSYNC FAILOVER, with which the source makes this server its master.
pub(crate) fn take_over(exec: &mut Exec<'_>, replication_id: &[u8]) -> Result<(), CommandError> {
    if !exec.core.settings.follows {
        return Err(CommandError::new(
            "ERR PSYNC FAILOVER can't be sent to a master.",
        ));
    }

    // A managed service is cut over by its owner. After the error, the source stays the master.
    let link = exec.server.follow.link();
    let is_source = link.offset.is_some() && link.replication_id.as_bytes() == replication_id;
    if !is_source || dropin::process_of(exec.server).is_none() || super::is_partial_copy(exec.core)
    {
        return Err(CommandError::new(
            "ERR PSYNC FAILOVER replid must match my replid.",
        ));
    }
    if super::Unapplied::read(exec.core).count > 0 {
        return Err(CommandError::new(
            "ERR this replica lacks some of its source's data; see source_last_unapplied in INFO",
        ));
    }

    super::turn_off(exec.core)?;
    tracing::warn!("the source has run FAILOVER, so it is now a replica of this server");
    Ok(())
}

/// Promotes a Redis replica whose host and port satisfy `is_target`, and becomes its replica. Blocks.
///
/// # Errors
/// Fails if there is no such replica, or it has not caught up in time. This server then
/// remains the master.
pub fn hand_over(
    server: &Server,
    is_target: impl Fn(&str, u16) -> bool,
    failover: &Failover,
) -> anyhow::Result<()> {
    let mut replicas = server.replicas.list();
    ensure!(
        !replicas.is_empty() || server.view.borrow().members.len() > 1,
        "FAILOVER requires connected replicas."
    );
    replicas.retain(|(host, port, _)| is_target(host, *port));
    let (host, port, _) = replicas
        .pop()
        .context("FAILOVER target HOST and PORT is not a replica.")?;

    let (uri, tls) = connection_to(server, &server.engine.lock(), host.clone(), port);
    let conn = open_source(&uri, &tls, POLL_INTERVAL, Arc::default());
    let mut conn = conn.context("cannot log in to the replica; check masterauth")?;

    let engine = &server.engine;
    let core = engine.lock();
    ensure!(
        !core.settings.follows,
        "FAILOVER is not valid when server is a replica."
    );
    ensure!(engine.pause.begin(), "FAILOVER already in progress.");
    drop(core);

    let mut swap = || {
        let deadline = Instant::now() + failover.timeout;
        while !server
            .replicas
            .has_all_writes(server, &mut engine.lock(), &(host.clone(), port))
        {
            ensure!(
                Instant::now() < deadline,
                "the replica has not caught up in time"
            );
            std::thread::sleep(ACK_POLL_INTERVAL);
        }

        let reply = conn.ask(&[b"REPLICAOF", b"NO", b"ONE"]);
        reply.context("cannot promote the replica")?;
        let mut core = engine.lock();
        ensure!(core.is_serving(), "this member is no longer the primary");
        let source = format!("{host} {port}");
        core.tick();
        core.ctx(0)
            .mutate(super::source_setting(&source))
            .map_err(to_anyhow)?;
        super::start_following(&mut core, &source);
        Ok(())
    };
    let swapped = swap();
    if swapped.is_ok() {
        // As under Sentinel. Some drivers look for the new master only when they reconnect.
        dropin::disconnect_clients(server, Some(failover.client_id));
    }
    engine.pause.end();
    swapped
}
