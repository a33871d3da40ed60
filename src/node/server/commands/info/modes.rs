//! The fields of `INFO pontoon` that list active modes, such as an import or CLIENT PAUSE, and that
//! count the changes which an import or REPLICAOF could not apply. Those of a standby region follow.
//!
//! **Invariant**: the field `modes` lists every active mode that suspends key expiry or blocks
//! writes.

use crate::dispatch::Exec;
use crate::replicaof::{Unapplied, lease::Lease};

use super::field;

pub(super) fn fields(exec: &Exec<'_>, text: &mut String) {
    let core = &*exec.core;
    let settings = &exec.core.settings;
    let lease = Lease::read(core);
    let pause_ms = settings.paused_until.saturating_sub(core.now_ms());
    let is_restoring = crate::replicaof::restore::order(core).is_some();
    let modes = [
        ("import", lease.is_active(core)),
        (
            "expiry-suspended",
            core.ks.is_expiry_suspended(core.now_ms()),
        ),
        ("replicaof", settings.follows && !is_restoring),
        ("restore", is_restoring),
        ("standby-region", pontoon_engine::region::is_standby(core)),
        ("client-pause", pause_ms > 0),
        ("active-expire-off", !settings.active_expire),
    ];

    let on: Vec<&str> = modes.iter().filter(|m| m.1).map(|m| m.0).collect();
    field(text, "modes", on.join(","));
    field(text, "client_pause_remaining_ms", pause_ms);
    field(text, "import_unapplied_changes", lease.unapplied);

    let unapplied = Unapplied::read(core);
    field(text, "source_unapplied_changes", unapplied.count);
    field(text, "source_last_unapplied", &unapplied.last);
    let mut error = exec.server.follow.link().error;
    if error.is_empty() && settings.follows && unapplied.count > 0 {
        error = format!("a change was not applied: {}", unapplied.last);
    }
    field(text, "source_error", error);

    for (name, value) in crate::region::info_fields(core) {
        field(text, name, value);
    }
    for (name, value) in crate::dropin::info_fields(exec.server) {
        field(text, name, value);
    }
}
