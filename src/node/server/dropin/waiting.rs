//! A member that has started without a majority lets its operator inspect, save and stop it.
//!
//! The stored users apply. The group may have newer ones, and no primary has considered the
//! members' files yet, so the member serves no data.
//!
//! Invariant: a connection from that time is never forwarded, and is closed when the member opens.

use std::sync::atomic::Ordering::SeqCst;

use pontoon_engine::command::Args;
use pontoon_engine::command::table::{Properties, Spec};

use super::{commands, process_of};
use crate::clients::Client;
use crate::{Server, Session};

/// Restricts the member's clients. Call it before the first one connects.
pub fn start_waiting(server: &Server) {
    if let Some(process) = process_of(server) {
        process.is_waiting.store(true, SeqCst);
    }
}

/// Closes the connections that were restricted, and serves new ones in full.
pub fn stop_waiting(server: &Server) {
    let Some(process) = process_of(server).filter(|_| is_waiting(server)) else {
        return;
    };
    for client in server.clients.select(is_direct) {
        // A request that is already on its way to the engine must stay restricted.
        client.was_restricted.store(true, SeqCst);
        client.kill();
    }
    process.is_waiting.store(false, SeqCst);
}

#[inline]
pub(crate) fn is_waiting(server: &Server) -> bool {
    process_of(server).is_some_and(|process| process.is_waiting.load(SeqCst))
}

fn is_direct(client: &Client) -> bool {
    !client.operator && client.lease.node.get().is_none()
}

/// Whether the session may run only the commands that [`allows`] names.
#[inline]
pub(crate) fn restricts(server: &Server, session: &Session) -> bool {
    let client = &session.client;
    is_waiting(server) && is_direct(client) || client.was_restricted.load(SeqCst)
}

/// Whether a command only sets up a connection, or concerns the member itself.
pub(crate) fn allows(server: &Server, spec: &Spec, args: Args<'_>) -> bool {
    commands::is_local_command(server, spec, args)
        || commands::only_reports(spec)
        || commands::sets_up_connection(spec)
        || spec.has_property(Properties::HANDSHAKE)
}
