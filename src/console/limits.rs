//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Services of one console. Beyond: creating one is refused with how many there are.
pub const SERVICES_MAX: usize = 500;
/// Events that the console keeps of each organization. Beyond: its oldest go.
pub const EVENTS_MAX: i64 = 20_000;
/// Those of them that are sign-ins. Beyond: the oldest of these go.
pub const SIGN_INS_NOTED_MAX: i64 = 5_000;
/// Bytes of an event's text. Beyond: the rest is left out.
pub const EVENT_LEN_MAX: usize = 16 * 1024;
/// Browsers that follow a page at once. Beyond: the page does not update itself.
pub const FOLLOWERS_MAX: usize = 200;
/// A request's body to the console, bytes. Beyond: 413.
pub const CONSOLE_BODY_LEN: usize = 64 * 1024;
/// Connections that the console has open, those included that have not made their handshake. Beyond: closed at once.
pub const CONSOLE_CONNECTIONS_MAX: usize = 512;
/// Those that come from one address, or from one network of IPv6. Beyond: closed at once.
pub const CONSOLE_CONNECTIONS_OF_ONE_MAX: usize = 128;
/// Organizations of one console. Beyond: one more is refused.
pub const ORGANIZATIONS_MAX: u32 = 100;
/// Members of an organization. Beyond: one more is refused.
pub const CONSOLE_MEMBERS_MAX: u32 = 200;
/// API tokens of an organization. Beyond: one more is refused.
pub const TOKENS_MAX: u32 = 200;
/// Browsers that a member is signed in with at once. Beyond: the oldest session ends.
pub const SESSIONS_MAX: u32 = 20;
/// Passwords that wait to be checked at the console. Beyond: 429.
pub const SIGN_INS_WAITING_MAX: usize = 16;
/// Addresses whose wrong passwords the console counts. Beyond: a new address is answered 429 until one of them is forgotten.
pub const SIGN_IN_ADDRESSES_MAX: usize = 4096;
/// Names whose wrong passwords the console counts together. Beyond: who never signed in from where they are is answered 429 until one
/// of them is forgotten.
pub const SIGN_IN_NAMES_MAX: usize = 4096;
/// Addresses that a member signed in from and that are remembered. Beyond: the oldest is forgotten.
pub const MEMBER_ADDRESSES_MAX: u32 = 32;
/// The end of a node's log that the console shows, bytes.
pub const LOG_SHOWN_LEN: u64 = 64 * 1024;
/// Keys that the data browser shows at once, and elements of a key.
pub const BROWSED_MAX: usize = 200;
/// Bytes of a value that the data browser shows. Beyond: only how long it is.
pub const BROWSED_LEN: usize = 4096;
/// Users of a service besides its own that the console makes. Beyond: one more is refused.
pub const SERVICE_USERS_MAX: usize = 100;
/// Samples of a service's figures that the console keeps: half an hour of one each five seconds. Beyond: the oldest go.
pub const SAMPLES_MAX: usize = 360;
/// Archives whose manifests the console keeps in memory, of each up to a few MiB. Beyond: one of them is read whole again.
pub const ARCHIVES_KNOWN_MAX: usize = 64;
/// Services of one console whose log is archived at once. Beyond: they wait.
pub const LOGS_ARCHIVED_MAX: usize = 4;
/// Services of one console of which a base is taken at once, beside those. Beyond: their log goes on being archived, and the base waits.
pub const BASES_TAKEN_MAX: usize = 2;
/// Services of one console that are made of backups at once. Beyond: they wait.
pub const FORKS_MADE_MAX: usize = 4;
/// Looks of the console's users into services at once, each of which can hold a reply of `OPERATOR_REPLY_LEN_MAX`. Beyond: they wait.
pub const LOOKS_MAX: usize = 8;
/// Imports of a running Redis at one console, each a process of its own. Beyond: one more is refused.
pub const IMPORTS_MAX: usize = 8;
/// Bytes that the console takes at once of what an import says of itself. Beyond: a line is told in parts.
pub const IMPORT_LINE_LEN_MAX: u64 = 4 * 1024;
/// Bytes of an import's report, which has names of keys. Beyond: it is not understood, and only whether all went well is told.
pub const IMPORT_REPORT_LEN_MAX: u64 = 16 * 1024 * 1024;
/// Events that wait to be told to webhooks. Beyond: the newest is dropped there.
pub const HOOKS_QUEUED_MAX: usize = 256;
