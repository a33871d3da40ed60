//! How a user of Kubernetes follows the advice in a message.

use pontoon_reconciler::Wording;

pub(crate) const WORDING: Wording = Wording {
    evict: "set spec.resharding.evict",
    force_conversion: "set spec.resharding.force",
    create_standby: "create a Cache with spec.region.invitationSecret",
    force_promotion: "set the annotation pontoon.dev/force-promote",
    resync: "set the annotation pontoon.dev/resync",
    detach: "set the annotation pontoon.dev/detach",
    wait_longer: "repeat the request",
    add_memory: "raise the standby's spec.memory",
    free_disk_space: "raise the standby's spec.disk",
    change_peer: "set spec.region.peerEndpoint",
};
