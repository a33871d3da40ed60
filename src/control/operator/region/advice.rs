//! Rewords the nodes' messages about a pair, which recommend `pontoon dev` commands, for a user of
//! Kubernetes. No I/O.

/// The nodes' phrases and their replacements. A phrase comes before those that it contains.
const PHRASES: [(&str, &str); 14] = [
    (
        "create one with `pontoon dev --standby-of DIR`",
        "create one with spec.region.invitationSecret",
    ),
    ("`pontoon dev status`", "status.region"),
    ("run `pontoon dev", "set the annotation `pontoon dev"),
    ("run this on", "request this on"),
    ("`pontoon dev promote --force`", "pontoon.dev/force-promote"),
    ("`pontoon dev promote`", "pontoon.dev/promote"),
    ("`pontoon dev resync`", "pontoon.dev/resync"),
    ("`pontoon dev detach`", "pontoon.dev/detach"),
    (
        "add --force",
        "set the annotation pontoon.dev/force-promote",
    ),
    ("or raise --timeout", "and repeat the request"),
    ("this command", "the request"),
    (
        "restart it with at least the source's --memory",
        "give it at least the source's spec.memory",
    ),
    ("free some space", "raise its spec.disk"),
    (
        "the link file is missing; put it back, or make",
        "the link is missing, as in a copy of a cache; make",
    ),
];

pub(super) fn reword(message: &str) -> String {
    let replace = |text: String, (from, to): &(&str, &str)| text.replace(from, to);
    let text = PHRASES.iter().fold(message.into(), replace);
    text.replace("`peer`", "spec.region.peerEndpoint")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_becomes_an_annotation() {
        let message = "run `pontoon dev promote --force` there, and `pontoon dev resync` here";
        let expected =
            "set the annotation pontoon.dev/force-promote there, and pontoon.dev/resync here";
        assert_eq!(reword(message), expected);
    }

    #[test]
    fn no_message_of_the_nodes_keeps_a_command_or_a_flag() {
        let sources = [
            include_str!("../../../node/region/admin.rs"),
            include_str!("../../../node/region/decision.rs"),
            include_str!("../../../node/region/driver.rs"),
            include_str!("../../../node/region/gap.rs"),
            include_str!("../../../node/region/restored.rs"),
            include_str!("../../../node/region/source.rs"),
            include_str!("../../../node/region/standby.rs"),
        ];
        for source in sources {
            // Join the lines of each string, as the compiler does.
            let joined: String = source.split("\\\n").map(str::trim_start).collect();
            let code = joined.lines().filter(|line| !line.trim().starts_with("//"));
            for line in code.map(reword) {
                assert!(
                    !line.contains("pontoon dev") && !line.contains(" --"),
                    "{line}"
                );
            }
        }
    }
}
