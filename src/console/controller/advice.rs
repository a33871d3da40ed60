//! How a user of the console follows the advice in a message.

use pontoon_reconciler::Wording;

/// The pages and the API use the messages' own words for most remedies.
pub(crate) const WORDING: Wording = Wording {
    evict: "allow the eviction of keys",
    force_conversion: "force the conversion",
    create_standby: "create a service with standby_of or standby_invitation",
    force_promotion: "",
    resync: "",
    detach: "",
    wait_longer: "repeat the request",
    add_memory: "change the standby's plan",
    free_disk_space: "",
    change_peer: "",
};
