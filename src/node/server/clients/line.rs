//! A client's line in CLIENT LIST, CLIENT INFO and ACL LOG.

use std::sync::atomic::Ordering::Relaxed;

use super::{Client, ClientInfo};
use crate::durability::Choice;

/// Formats a client's line of CLIENT LIST.
pub(crate) fn line(client: &Client) -> String {
    let mut about = client.about.lock().clone();
    about.blocked |= client.is_blocked_elsewhere.load(Relaxed);
    let flags = flags(client, &about);

    // `capa` is a Valkey field. It is shown only if set, so that the lines of other clients keep
    // Redis 7.2's format.
    let capa = if client.capa_redirect.load(Relaxed) {
        " capa=r"
    } else {
        ""
    };
    let durability = match client.durability.choice() {
        Choice::Default => "",
        Choice::Sync => " durability=sync",
        Choice::Async => " durability=async",
    };

    let age_ms = client.since.elapsed().as_millis() as u64;
    let (unread, unread_bytes) = client.unread();
    let total = client.memory();
    format!(
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={flags} db={} sub={} psub={} ssub={} \
         multi={} qbuf={} qbuf-free={} argv-mem={} multi-mem={} rbs={} rbp={} obl={} oll={unread} omem={unread_bytes} tot-mem={total} \
         events=r cmd={} user={} redir={} resp={} lib-name={} lib-ver={}{capa}{durability}\n",
        client.id,
        client.addr,
        client.laddr,
        client.fd,
        about.name,
        age_ms / 1000,
        age_ms.saturating_sub(about.last_ms) / 1000,
        about.db,
        about.subscriptions,
        about.patterns,
        about.shard_subscriptions,
        about.multi,
        about.input,
        about.input_free,
        about.args_bytes,
        about.multi_bytes,
        about.room,
        about.output,
        about.output,
        about.last_command,
        String::from_utf8_lossy(&about.user),
        about.redirect,
        client.proto.load(Relaxed),
        about.lib_name,
        about.lib_ver,
    )
}

/// Formats the `flags` field of a client's line in CLIENT LIST.
pub(crate) fn flags(client: &Client, about: &ClientInfo) -> String {
    let mut flags = String::new();
    for (is_set, flag) in [
        (about.monitor, 'O'),
        (about.replica, 'S'),
        (about.source, 'M'),
        (about.all_subscriptions() > 0, 'P'),
        (about.multi >= 0, 'x'),
        (about.blocked, 'b'),
        (about.tracking, 't'),
        (about.redirect_broken, 'R'),
        (about.broadcast, 'B'),
        (about.dirty, 'd'),
        (about.closing, 'c'),
        (client.killed(), 'A'),
        (about.readonly, 'r'),
        (about.no_evict, 'e'),
        (about.no_touch, 'T'),
    ] {
        if is_set {
            flags.push(flag);
        }
    }

    if flags.is_empty() {
        flags.push('N');
    }
    flags
}
