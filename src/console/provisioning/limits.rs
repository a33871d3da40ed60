//! The limits of the console, each with what happens when it is reached.

pub use pontoon_common::limits::*;

/// Maximum number of services per console. Creating another is refused.
pub const SERVICES_MAX: usize = 500;
/// Maximum number of events kept per organization, apart from uses of the command prompt. The
/// oldest are deleted.
pub const EVENTS_MAX: i64 = 20_000;
/// Maximum number of sign-in events, and of reads of a password, kept per organization. They also
/// count toward [`EVENTS_MAX`]. The oldest are deleted.
pub const SIGN_INS_NOTED_MAX: i64 = 5_000;
/// Maximum length of an event's text, in bytes. Longer texts are truncated.
pub const EVENT_LEN_MAX: usize = 16 * 1024;
/// Maximum number of open browser pages that receive live updates. Further pages do not update
/// themselves.
pub const FOLLOWERS_MAX: usize = 200;
/// Maximum size of a request body, in bytes. A larger request gets HTTP status 413.
pub const CONSOLE_BODY_LEN: usize = 64 * 1024;
/// Maximum number of open connections to the console, including those still in the handshake.
/// Further connections are closed immediately.
pub const CONSOLE_CONNECTIONS_MAX: usize = 512;
/// Maximum number of open connections from one IPv4 address or IPv6 network. Further connections
/// are closed immediately.
pub const CONSOLE_CONNECTIONS_OF_ONE_MAX: usize = 128;
/// Maximum number of organizations per console. Creating another is refused.
pub const ORGANIZATIONS_MAX: u32 = 100;
/// Maximum number of members per organization. Adding another is refused.
pub const CONSOLE_MEMBERS_MAX: u32 = 200;
/// Maximum number of API tokens per organization. Creating another is refused.
pub const TOKENS_MAX: u32 = 200;
/// Maximum number of browser sessions per member. The oldest is signed out.
pub const SESSIONS_MAX: u32 = 20;
/// Maximum number of sign-ins waiting for their password check. Further ones get HTTP status 429.
pub const SIGN_INS_WAITING_MAX: usize = 16;
/// Maximum number of IP addresses for which failed sign-ins are tracked. At the limit, a sign-in
/// from any other address gets HTTP status 429 until an entry expires.
pub const SIGN_IN_ADDRESSES_MAX: usize = 4096;
/// Maximum number of member names for which failed sign-ins are tracked. At the limit, a sign-in
/// under any other name gets HTTP status 429 until an entry expires, unless it comes from loopback
/// or an address that the member has used before.
pub const SIGN_IN_NAMES_MAX: usize = 4096;
/// Maximum number of sign-in addresses remembered per member. The oldest is forgotten.
pub const MEMBER_ADDRESSES_MAX: u32 = 32;
/// Maximum number of bytes shown from the end of a node's log.
pub const LOG_SHOWN_LEN: u64 = 64 * 1024;
/// Maximum number of keys, or elements of one key, that the data browser shows at once.
pub const BROWSED_MAX: usize = 200;
/// Maximum length in bytes of a name or value in a listing of the data browser. Longer ones are
/// truncated.
pub const BROWSED_LEN: usize = 4096;
/// Maximum number of members of a JSON object that the data browser lists, because their names can
/// only be read all at once. The members of a larger object are opened by their paths.
pub const JSON_MEMBERS_LISTED_MAX: u64 = 100_000;
/// Maximum number of ACL users per service, including the default user. The console refuses to
/// create another.
pub const SERVICE_USERS_MAX: usize = 100;
/// Maximum number of recent metric samples kept per service: 30 minutes at one every five seconds.
/// The oldest are dropped.
pub const SAMPLES_MAX: usize = 360;
/// Maximum number of archives whose manifests are cached, at up to a few MiB each. An evicted
/// archive's manifests are read again when needed.
pub const ARCHIVES_KNOWN_MAX: usize = 64;
/// Maximum number of forks being created at the same time. Others wait.
pub const FORKS_MADE_MAX: usize = 4;
/// Maximum number of concurrent queries that console users send to services. Each can hold a reply
/// of `OPERATOR_REPLY_LEN_MAX` bytes in memory. Further queries wait.
pub const LOOKS_MAX: usize = 8;
/// Maximum number of concurrent samples of hot keys.
pub const HOT_KEY_SAMPLES_MAX: usize = 4;
/// Maximum number of running imports, each a separate process. Starting another is refused.
pub const IMPORTS_MAX: usize = 8;
/// Maximum length in bytes of an import's progress line. A longer line is read in pieces.
pub const IMPORT_LINE_LEN_MAX: u64 = 4 * 1024;
/// Maximum size in bytes of an import's report, which contains key names. A longer report is not
/// parsed, and the event says only whether the import was complete.
pub const IMPORT_REPORT_LEN_MAX: u64 = 16 * 1024 * 1024;
/// Maximum number of events waiting for delivery to one webhook. The oldest are dropped.
pub const HOOKS_QUEUED_MAX: usize = 4096;
/// Maximum number of `Cache` resources per Kubernetes region whose state and events are kept in
/// memory. Further ones are polled from the API server, and are not added to the database if they
/// are missing from it.
pub const CACHES_MIRRORED_MAX: usize = 4 * SERVICES_MAX;
/// Maximum number of Kubernetes events kept in memory per cache. The oldest are dropped.
pub const CACHE_EVENTS_MAX: usize = 256;
/// Maximum number of connections in one tunnel to a pod. Further ones are closed immediately.
pub const TUNNEL_CONNECTIONS_MAX: usize = 64;
/// Maximum number of lines read from the end of a pod's log. Earlier lines are not shown.
pub const POD_LOG_LINES_MAX: usize = 500;
/// Maximum number of bytes read from a pod's log. The rest is not shown.
pub const POD_LOG_LEN_MAX: usize = 1024 * 1024;
/// Maximum backup retention of a plan, in days. A catalog with a longer one is refused.
pub const HISTORY_DAYS_MAX: u32 = 3650;
/// Maximum number of backup verification results kept per service. The oldest are dropped.
pub const VERIFICATIONS_MAX: usize = 128;
/// Maximum number of deleted services listed per organization. Older ones can still be restored by
/// their IDs.
pub const DELETED_LISTED_MAX: usize = 500;
