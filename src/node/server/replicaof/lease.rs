//! The lease that `pontoon import` holds while it follows a live source: `REPLCONF IMPORT`.
//!
//! The lease prevents a second import from starting. It can also suspend key expiry, because the
//! source may have extended a key's TTL with a command that has not arrived yet. The lease is
//! replicated, so it survives a switchover.
//!
//! **Invariants.** The lease ends when its holder releases it, disconnects, or does not renew it
//! within [`LEASE_TTL`]. A lease that has ended cannot be renewed: a successful renewal proves that
//! expiry has been suspended without a gap.

use std::sync::Weak;
use std::time::Duration;

use pontoon_engine::EngineState;
use pontoon_engine::command::args::is;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::IMPORT_LEASE;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_psync::import_lease::{BUSY, LEASE_TTL};
use pontoon_resp::number::parse_u64;

use crate::Server;
use crate::dispatch::Exec;

/// How often the primary checks that the importer that holds the lease is still connected.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The lease of the current or the most recent import.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lease {
    /// The lease's id, which the importer chooses.
    id: u64,
    /// When the lease expires, in cluster time.
    until_ms: u64,
    suspends_expiry: bool,
    /// The number of keys and changes that the importer could not apply.
    pub unapplied: u64,
}

impl Lease {
    pub(crate) fn read(core: &EngineState) -> Lease {
        let row = core.ks.system.table(Table::Source).get(IMPORT_LEASE);
        let words = row.into_iter().flat_map(|row| row.split(|b| *b == b' '));
        match words.filter_map(parse_u64).collect::<Vec<_>>()[..] {
            [suspended_until, until_ms, id, unapplied] => Lease {
                id,
                until_ms,
                suspends_expiry: suspended_until != 0,
                unapplied,
            },
            _ => Lease::default(),
        }
    }

    pub(crate) fn is_active(&self, core: &EngineState) -> bool {
        self.until_ms > core.now_ms()
    }

    /// Encodes the lease for the system table. The first number is the time until which expiry is
    /// suspended, which [`pontoon_keyspace::Keyspace::imports`] reads.
    fn encode(&self) -> String {
        let suspended_until = self.until_ms * u64::from(self.suspends_expiry);
        let until = self.until_ms;
        let id = self.id;
        let unapplied = self.unapplied;
        format!("{suspended_until} {until} {id} {unapplied}")
    }
}

fn put(row: &str) -> Mutation<'_> {
    Mutation::SystemPut {
        table: Table::Source as u8,
        name: IMPORT_LEASE,
        value: row.as_bytes(),
    }
}

/// Handles REPLCONF IMPORT. `args` is `BEGIN id suspend-expiry(0|1)`, `RENEW id unapplied` or `END
/// id unapplied`.
pub(crate) fn command(exec: &mut Exec<'_>, args: Args<'_>) -> Result<(), CommandError> {
    let &[verb, id, value] = args else {
        return Err(CommandError::SYNTAX);
    };
    let (id, value) = parse_u64(id)
        .zip(parse_u64(value))
        .ok_or(CommandError::SYNTAX)?;
    if !exec.leading() {
        return Err(CommandError::LOADING);
    }

    let mut lease = Lease::read(exec.core);
    let is_active = lease.is_active(exec.core);
    let until_ms = exec.core.now_ms() + LEASE_TTL.as_millis() as u64;
    if is(verb, "begin") {
        if is_active {
            return Err(CommandError::text(format!(
                "{BUSY} another import is running"
            )));
        }
        lease = Lease {
            id,
            until_ms,
            suspends_expiry: value != 0,
            unapplied: 0,
        };
    } else if is(verb, "renew") || is(verb, "end") {
        if !is_active || lease.id != id {
            return Err(CommandError::new("ERR the import's lease has expired"));
        }
        lease.until_ms = if is(verb, "end") { 0 } else { until_ms };
        lease.unapplied = lease.unapplied.max(value);
    } else {
        return Err(CommandError::SYNTAX);
    }

    exec.mutate_system(put(&lease.encode()))?;
    let holder = (lease.until_ms != 0).then_some(exec.session.client.id);
    exec.server.follow.importer.send_replace(holder);
    Ok(())
}

/// Ends the lease as soon as the client that last renewed it at this node has disconnected.
pub(super) async fn release_on_disconnect(server: Weak<Server>) {
    let Some(mut importer) = server.upgrade().map(|s| s.follow.importer.subscribe()) else {
        return;
    };
    while importer.wait_for(Option::is_some).await.is_ok() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(server) = server.upgrade() else {
            return;
        };

        let mut core = server.engine.locked().await;
        let holder = *importer.borrow();
        let is_connected = holder.is_some_and(|id| server.clients.get(id).is_some());
        // Keep the lease while its holder is connected. Keep it during a switchover too, when
        // nothing may be written and the holder moves to the next primary.
        if core.is_primary() && (is_connected || server.engine.pause.active()) {
            continue;
        }

        server.follow.importer.send_replace(None);
        let mut lease = Lease::read(&core);
        if core.is_primary() && lease.is_active(&core) {
            lease.until_ms = 0;
            // If this fails, the lease runs out by itself.
            let _ = core.ctx(0).mutate(put(&lease.encode()));
            tracing::warn!("the importer disconnected; its lease is released");
        }
    }
}
