//! Rewrites the messages of nodes and supervisors about a pair of regions for the console's users.
//!
//! Invariant: the result names no `pontoon dev` command, because those need the service's directory.

/// Phrases and their replacements. A phrase comes before any shorter one that it contains.
const REPLACEMENTS: [(&str, &str); 22] = [
    (
        "run `pontoon dev promote --force` there, and `pontoon dev resync` on the old source",
        "promote the standby by force, and resync the old source",
    ),
    (
        "run `pontoon dev detach` on its source, and `pontoon dev promote --force` here",
        "detach its source, then promote this service by force, and detach it too",
    ),
    (
        "run `pontoon dev promote --force` on",
        "force the promotion of",
    ),
    ("run `pontoon dev resync` on", "resync"),
    ("run `pontoon dev resync` there", "resync it"),
    ("run `pontoon dev detach` first", "detach it first"),
    ("`pontoon dev detach` here", "detach this service"),
    ("with `pontoon dev detach`", "by detaching it"),
    (
        "with `pontoon dev --standby-of DIR`",
        "with standby_of or standby_invitation",
    ),
    ("with `pontoon dev promote`", "first"),
    ("`pontoon dev promote --force`", "a forced promotion"),
    ("`pontoon dev status` on both", "both services"),
    ("`pontoon dev status`", "the service's status"),
    ("`pontoon dev ", "`"),
    ("add --force", "force the promotion"),
    ("or raise --timeout", "and try again"),
    ("run this on its standby", "resync its standby"),
    (
        "restart it with at least the source's --memory",
        "change its plan to one with at least the source's memory",
    ),
    ("fit in --memory", "fit in the standby's"),
    (
        "; start the standby with --memory",
        " MiB; it needs a plan with the source's memory in MiB, which is",
    ),
    ("; repeat this command to try again", ""),
    ("repeat this command", "repeat the request"),
];

/// Returns `message` with advice that applies to the web console and the API.
pub fn for_console(message: &str) -> String {
    let replace = |text: String, (phrase, new): &(&str, &str)| text.replace(phrase, new);
    REPLACEMENTS.iter().fold(message.into(), replace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_become_actions() {
        for (message, expected) in [
            (
                "the log is gone; run `pontoon dev resync` on the standby to take a new copy",
                "the log is gone; resync the standby to take a new copy",
            ),
            (
                "run `pontoon dev promote --force` there, and `pontoon dev resync` on the old source",
                "promote the standby by force, and resync the old source",
            ),
            (
                "Check `pontoon dev status` on both, or repeat this command",
                "Check both services, or repeat the request",
            ),
            ("try `pontoon dev other`", "try `other`"),
        ] {
            assert_eq!(for_console(message), expected);
        }
    }

    #[test]
    fn no_phrase_is_hidden_by_an_earlier_one() {
        for (phrase, replacement) in REPLACEMENTS {
            assert_eq!(for_console(phrase), replacement);
        }
    }
}
