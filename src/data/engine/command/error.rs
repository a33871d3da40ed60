//! The error replies of commands, in one file: clients match on these texts, so they are API.

use std::borrow::Cow;

use pontoon_resp::ReplyBuffer;

/// A command's error reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandError(pub Cow<'static, str>);

/// The prefix of the error message for a command that some node of the cluster is too old to
/// support.
const NEEDS_NEWER_VERSION: &str = "ERR this command needs a newer cluster version";

/// The error for a reply longer than `REPLY_LEN_MAX`.
pub(crate) const REPLY_TOO_LONG: &str =
    "ERR the reply exceeds the size limit; nothing was changed: request less data at a time";

/// Formats an argument for an error message. It ends at the first NUL, because Redis prints it as a
/// C string.
pub fn quoted(arg: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(arg.split(|&byte| byte == 0).next().unwrap_or_default())
}

impl CommandError {
    pub const TOO_MUCH: CommandError = CommandError::new(
        "ERR the command's changes exceed the batch size limit; nothing was changed: split it",
    );
    pub(crate) const WRONG_TYPE: CommandError =
        CommandError::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub const SYNTAX: CommandError = CommandError::new("ERR syntax error");
    pub(crate) const NOT_INTEGER: CommandError =
        CommandError::new("ERR value is not an integer or out of range");
    pub(crate) const NOT_FLOAT: CommandError = CommandError::new("ERR value is not a valid float");
    pub const NO_KEY: CommandError = CommandError::new("ERR no such key");
    pub(crate) const INDEX: CommandError = CommandError::new("ERR index out of range");
    pub(crate) const OVERFLOW: CommandError =
        CommandError::new("ERR increment or decrement would overflow");
    pub(crate) const NAN_OR_INF: CommandError =
        CommandError::new("ERR increment would produce NaN or Infinity");
    pub const STRING_TOO_LONG: CommandError =
        CommandError::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
    pub(crate) const OFFSET_OUT_OF_RANGE: CommandError =
        CommandError::new("ERR offset is out of range");
    pub(crate) const DECREMENT_OVERFLOW: CommandError =
        CommandError::new("ERR decrement would overflow");
    pub(crate) const LCS_NOT_STRINGS: CommandError =
        CommandError::new("ERR The specified keys must contain string values");
    pub(crate) const LCS_LEN_AND_IDX: CommandError =
        CommandError::new("ERR If you want both the length and indexes, please just use IDX.");
    pub(crate) const LCS_TOO_LONG: CommandError = CommandError::new("ERR String too long for LCS");
    pub(crate) const LCS_TABLE_TOO_LARGE: CommandError = CommandError::new(
        "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len",
    );
    pub(crate) const LCS_NO_MEMORY: CommandError =
        CommandError::new("ERR Insufficient memory, failed allocating transient memory for LCS");
    pub(crate) const BIT_OFFSET: CommandError =
        CommandError::new("ERR bit offset is not an integer or out of range");
    pub(crate) const BIT_VALUE: CommandError =
        CommandError::new("ERR bit is not an integer or out of range");
    pub(crate) const BIT_ARGUMENT: CommandError =
        CommandError::new("ERR The bit argument must be 1 or 0.");
    pub(crate) const BITOP_NOT_ONE_KEY: CommandError =
        CommandError::new("ERR BITOP NOT must be called with a single source key.");
    pub(crate) const BITFIELD_TYPE: CommandError = CommandError::new(
        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
    );
    pub(crate) const BITFIELD_OVERFLOW_TYPE: CommandError =
        CommandError::new("ERR Invalid OVERFLOW type specified");
    pub(crate) const BITFIELD_READ_ONLY: CommandError =
        CommandError::new("ERR BITFIELD_RO only supports the GET subcommand");
    pub(crate) const HLL_WRONG_TYPE: CommandError =
        CommandError::new("WRONGTYPE Key is not a valid HyperLogLog string value.");
    pub(crate) const HLL_CORRUPT: CommandError =
        CommandError::new("INVALIDOBJ Corrupted HLL object detected");
    pub(crate) const HLL_NO_KEY: CommandError =
        CommandError::new("ERR The specified key does not exist");
    pub(crate) const HLL_NOT_SPARSE: CommandError =
        CommandError::new("ERR HLL encoding is not sparse");
    pub const OUT_OF_RANGE_POSITIVE: CommandError =
        CommandError::new("ERR value is out of range, must be positive");
    pub const OUT_OF_RANGE: CommandError = CommandError::new("ERR value is out of range");
    pub const DB_INDEX: CommandError = CommandError::new("ERR DB index is out of range");
    pub(crate) const SAME_OBJECT: CommandError =
        CommandError::new("ERR source and destination objects are the same");
    pub const OOM: CommandError =
        CommandError::new("OOM command not allowed when used memory > 'maxmemory'.");
    /// A request or its changes do not fit in the node's memory budget.
    pub const NO_MEMORY: CommandError = CommandError::new(
        "OOM not enough free memory for a request this large; nothing was changed: split it, try again, or use a larger plan",
    );
    /// A reply does not fit in the node's memory budget.
    pub const NO_MEMORY_FOR_REPLY: CommandError = CommandError::new(
        "OOM the reply exceeds the size limit that free memory allows; nothing was changed: request less data at a time, or try again",
    );
    pub const LOADING: CommandError =
        CommandError::new("LOADING Redis is loading the dataset in memory");
    pub const READONLY: CommandError =
        CommandError::new("READONLY You can't write against a read only replica.");
    pub(crate) const INVALID_CURSOR: CommandError = CommandError::new("ERR invalid cursor");
    pub(crate) const MIN_MAX_FLOAT: CommandError =
        CommandError::new("ERR min or max is not a float");
    pub(crate) const MIN_MAX_LEX: CommandError =
        CommandError::new("ERR min or max not valid string range item");
    pub(crate) const SCORE_NAN: CommandError =
        CommandError::new("ERR resulting score is not a number (NaN)");
    /// A blocked command was not served when its node ceased to be the primary.
    pub const UNBLOCKED: CommandError = CommandError::new(
        "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
    );
    /// The node stopped being the primary before the write committed, so the write may or may not
    /// take effect. No client library automatically retries an error with this prefix.
    pub const UNKNOWN_OUTCOME: CommandError = CommandError::new(
        "UNKNOWNOUTCOME the primary changed while this command was in flight; it may or may not have taken effect",
    );

    /// Returns the error to send instead of the reply in `out`, if that reply was truncated because
    /// it exceeded the size limit or the free memory.
    pub fn of_overflow(out: &mut ReplyBuffer) -> Option<CommandError> {
        match (out.take_overflown(), out.take_out_of_memory()) {
            (false, _) => None,
            (true, false) => Some(CommandError::new(REPLY_TOO_LONG)),
            (true, true) => Some(CommandError::NO_MEMORY_FOR_REPLY),
        }
    }

    /// Creates an error from a static message.
    pub const fn new(text: &'static str) -> CommandError {
        CommandError(Cow::Borrowed(text))
    }

    /// Creates an error from a message built at run time.
    pub fn text(text: impl Into<String>) -> CommandError {
        CommandError(Cow::Owned(text.into()))
    }

    /// Builds the error `ERR wrong number of arguments for 'name' command`.
    pub fn arity(name: &str) -> CommandError {
        CommandError::text(format!(
            "ERR wrong number of arguments for '{}' command",
            name.to_ascii_lowercase()
        ))
    }

    /// The error for an unknown subcommand or invalid arguments to one. As in Redis, the quoted
    /// name ends at a NUL or after 128 bytes.
    pub fn subcommand(args: &[&[u8]]) -> CommandError {
        CommandError::text(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try {} HELP.",
            quoted(&args[1][..args[1].len().min(128)]),
            String::from_utf8_lossy(args[0]).to_uppercase()
        ))
    }

    /// Builds the error `ERR invalid expire time in 'name' command`.
    pub(crate) fn expire_time(name: &str) -> CommandError {
        CommandError::text(format!(
            "ERR invalid expire time in '{}' command",
            name.to_ascii_lowercase()
        ))
    }

    /// The error for a mutation that needs cluster version `since`. `known` lists the newest
    /// version that each member supports.
    pub(crate) fn vocabulary(since: u32, known: &[(u64, u32)]) -> CommandError {
        let outdated = known.iter().filter(|(_, version)| *version < since);
        let outdated: Vec<_> = outdated.map(|(id, _)| format!("node {id}")).collect();
        CommandError::text(if outdated.is_empty() {
            format!(
                "{NEEDS_NEWER_VERSION}; if all nodes were just upgraded, try again in a few seconds"
            )
        } else {
            format!(
                "{NEEDS_NEWER_VERSION}: upgrade {}, and start any node that is down",
                outdated.join(", ")
            )
        })
    }

    /// Whether this is the "needs a newer cluster version" error, judging by its text. Where
    /// possible, use `transactions::run_command`, which does not depend on the text.
    #[doc(hidden)]
    pub fn is_vocabulary(&self) -> bool {
        self.0.starts_with(NEEDS_NEWER_VERSION)
    }

    /// The reply's text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
