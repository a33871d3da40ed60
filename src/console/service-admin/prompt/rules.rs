//! The commands that do not fit the prompt, which sends one request and reads one reply.
//!
//! Invariant: a refusal names only a command from the table in this file, never the user's input.

use pontoon_console_provisioning::Error;

/// The refused commands, grouped by the reason that users are given.
const UNSUPPORTED: &[(&str, &[&str])] = &[
    (
        "it blocks; use a non-blocking command such as LPOP, or a Redis client",
        &[
            "BLMOVE",
            "BLMPOP",
            "BLPOP",
            "BRPOP",
            "BRPOPLPUSH",
            "BZMPOP",
            "BZPOPMAX",
            "BZPOPMIN",
        ],
    ),
    (
        "it blocks for earlier writes of the same connection; use a Redis client",
        &["WAIT", "WAITAOF"],
    ),
    (
        "the prompt cannot subscribe to messages; use a Redis client",
        &[
            "MONITOR",
            "PSUBSCRIBE",
            "PUNSUBSCRIBE",
            "SSUBSCRIBE",
            "SUBSCRIBE",
            "SUNSUBSCRIBE",
            "UNSUBSCRIBE",
        ],
    ),
    (
        "it controls replication; use the console's import, export or switchover",
        &[
            "FAILOVER",
            "PSYNC",
            "REPLCONF",
            "REPLICAOF",
            "SLAVEOF",
            "SYNC",
        ],
    ),
    (
        "each command has its own connection; set the database number instead",
        &["SELECT"],
    ),
    (
        "each command has its own connection; use EVAL or a Redis client for a transaction",
        &["DISCARD", "EXEC", "MULTI", "UNWATCH", "WATCH"],
    ),
    (
        "it only changes the connection, which closes after each command; use a Redis client",
        &[
            "ASKING",
            "AUTH",
            "CLIENT CACHING",
            "CLIENT CAPA",
            "CLIENT DURABILITY",
            "CLIENT NO-EVICT",
            "CLIENT NO-TOUCH",
            "CLIENT REPLY",
            "CLIENT SETINFO",
            "CLIENT SETNAME",
            "CLIENT TRACKING",
            "HELLO",
            "QUIT",
            "READONLY",
            "READWRITE",
            "RESET",
            "SCRIPT DEBUG",
        ],
    ),
    // The node hides this subcommand from clients even if DEBUG is allowed.
    ("clients of the service cannot run it", &["DEBUG RULES"]),
];

/// Fails if the prompt cannot run the command, whatever the service allows.
pub(super) fn check_supported(words: &[Vec<u8>]) -> Result<(), Error> {
    for (reason, names) in UNSUPPORTED {
        if let Some(name) = names.iter().find(|name| starts_with(words, name)) {
            return Err(Error::Invalid(format!(
                "the command {name} is not available here: {reason}"
            )));
        }
    }

    let reads_streams = starts_with(words, "XREAD") || starts_with(words, "XREADGROUP");
    if reads_streams && has_block_option(&words[1..]) {
        return Err(Error::Invalid(
            "the command blocks; remove its BLOCK option, or use a Redis client".into(),
        ));
    }
    Ok(())
}

/// Whether a command can reach keys or commands that its arguments do not name.
pub(super) fn has_indirect_access(name: &str) -> bool {
    ["EVAL", "FCALL", "SORT", "FT."]
        .iter()
        .any(|family| name.starts_with(family))
}

/// Whether `words` starts with the words of `name`, in any letter case.
fn starts_with(words: &[Vec<u8>], name: &str) -> bool {
    name.split(' ').enumerate().all(|(i, part)| {
        words
            .get(i)
            .is_some_and(|word| word.eq_ignore_ascii_case(part.as_bytes()))
    })
}

/// Searches the options of XREAD or XREADGROUP. A group, consumer or key may be named `block` too.
fn has_block_option(mut options: &[Vec<u8>]) -> bool {
    while !options.is_empty() && !starts_with(options, "STREAMS") {
        if starts_with(options, "BLOCK") {
            return true;
        }
        let len = if starts_with(options, "GROUP") { 3 } else { 1 };
        options = options.get(len..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_supported(line: &str) -> bool {
        check_supported(&pontoon_resp::words(line.as_bytes()).unwrap()).is_ok()
    }

    #[test]
    fn subcommands_are_told_apart() {
        assert!(!is_supported("client Reply off"));
        assert!(is_supported("client list"));
        assert!(is_supported("client"));
        assert!(is_supported("get subscribe"));
    }

    #[test]
    fn stream_reads_are_refused_only_with_the_block_option() {
        assert!(!is_supported("xread count 1 block 0 streams s $"));
        assert!(!is_supported(
            "xreadgroup group streams c block 0 streams s >"
        ));
        assert!(is_supported("xreadgroup group block block streams block >"));
        assert!(is_supported("xreadgroup group"));
    }
}
