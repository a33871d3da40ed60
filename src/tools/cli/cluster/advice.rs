//! How a user of `pontoon dev` and `pontoon cluster` follows the advice in a message.

use anyhow::anyhow;

use pontoon_reconciler::Wording;

pub(super) const WORDING: Wording = Wording {
    evict: "pass --evict",
    force_conversion: "pass --force to convert the service anyway",
    create_standby: "run `pontoon dev --standby-of DIR`",
    force_promotion: "run `pontoon dev promote --force`",
    resync: "run `pontoon dev resync`",
    detach: "run `pontoon dev detach`",
    wait_longer: "raise --timeout",
    add_memory: "start the standby with a larger --memory",
    free_disk_space: "",
    change_peer: "edit `peer` in the link file of that service's directory",
};

/// Adds the commands for the remedies that `error` names.
pub(super) fn explain(error: anyhow::Error) -> anyhow::Error {
    let message = format!("{error:#}");
    let explained = WORDING.explain(&message);
    if explained == message {
        error
    } else {
        anyhow!(explained)
    }
}
