//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Services per console. Creating another is refused.
pub const SERVICES_MAX: usize = 500;
/// Events kept per organization. The oldest are deleted.
pub const EVENTS_MAX: i64 = 20_000;
/// Sign-in events kept per organization, within [`EVENTS_MAX`]. The oldest are deleted.
pub const SIGN_INS_NOTED_MAX: i64 = 5_000;
/// Bytes of an event's text. Longer texts are truncated.
pub const EVENT_LEN_MAX: usize = 16 * 1024;
/// Browsers that receive live updates at once. Further pages do not update themselves.
pub const FOLLOWERS_MAX: usize = 200;
/// Bytes of a request body. A longer one is answered with 413.
pub const CONSOLE_BODY_LEN: usize = 64 * 1024;
/// Open connections, including those still in the handshake. Further ones are closed at once.
pub const CONSOLE_CONNECTIONS_MAX: usize = 512;
/// Open connections from one address or IPv6 network. Further ones are closed at once.
pub const CONSOLE_CONNECTIONS_OF_ONE_MAX: usize = 128;
/// Organizations per console. Creating another is refused.
pub const ORGANIZATIONS_MAX: u32 = 100;
/// Members per organization. Adding another is refused.
pub const CONSOLE_MEMBERS_MAX: u32 = 200;
/// API tokens per organization. Creating another is refused.
pub const TOKENS_MAX: u32 = 200;
/// Browser sessions per member. The oldest is signed out.
pub const SESSIONS_MAX: u32 = 20;
/// Sign-ins waiting for their password check. Further ones are answered with 429.
pub const SIGN_INS_WAITING_MAX: usize = 16;
/// Addresses whose failed sign-ins are counted. A new address is answered with 429 until an entry
/// expires.
pub const SIGN_IN_ADDRESSES_MAX: usize = 4096;
/// Names whose failed sign-ins are counted. Until an entry expires, a member who has never signed
/// in from the current address is answered with 429.
pub const SIGN_IN_NAMES_MAX: usize = 4096;
/// Sign-in addresses remembered per member. The oldest is forgotten.
pub const MEMBER_ADDRESSES_MAX: u32 = 32;
/// Bytes shown from the end of a node's log.
pub const LOG_SHOWN_LEN: u64 = 64 * 1024;
/// Keys, or elements of one key, that the data browser shows at once.
pub const BROWSED_MAX: usize = 200;
/// Bytes of a name or value in a listing of the data browser. Longer ones are truncated.
pub const BROWSED_LEN: usize = 4096;
/// Users that the console creates per service, besides the default one. Another is refused.
pub const SERVICE_USERS_MAX: usize = 100;
/// Metric samples kept per service: 30 minutes at one every five seconds. The oldest are dropped.
pub const SAMPLES_MAX: usize = 360;
/// Archives whose manifests are cached, at up to a few MiB each. An evicted one is read again.
pub const ARCHIVES_KNOWN_MAX: usize = 64;
/// Services whose log is archived at once. Others wait.
pub const LOGS_ARCHIVED_MAX: usize = 4;
/// Full backups in progress at once. Others wait, while their log is still archived.
pub const BASES_TAKEN_MAX: usize = 2;
/// Forks being created at once. Others wait.
pub const FORKS_MADE_MAX: usize = 4;
/// Queries of services by console users at once, each of which can hold a reply of
/// `OPERATOR_REPLY_LEN_MAX`. Others wait.
pub const LOOKS_MAX: usize = 8;
/// Imports running at once, each a separate process. Another is refused.
pub const IMPORTS_MAX: usize = 8;
/// Bytes of one progress line of an import. A longer line is read in pieces.
pub const IMPORT_LINE_LEN_MAX: u64 = 4 * 1024;
/// Bytes of an import's report, which contains key names. A longer one is not parsed, and the event
/// says only whether the import was complete.
pub const IMPORT_REPORT_LEN_MAX: u64 = 16 * 1024 * 1024;
/// Events waiting for delivery to one webhook. The oldest are dropped.
pub const HOOKS_QUEUED_MAX: usize = 4096;
/// Caches of one Kubernetes region whose state and events are mirrored. Further ones are polled,
/// and are not adopted.
pub const CACHES_MIRRORED_MAX: usize = 4 * SERVICES_MAX;
/// Kubernetes events mirrored per cache. The oldest are dropped.
pub const CACHE_EVENTS_MAX: usize = 256;
/// Connections forwarded to one pod at once. Further ones are closed at once.
pub const TUNNEL_CONNECTIONS_MAX: usize = 64;
/// Lines read from the end of a pod's log. Earlier ones are not shown.
pub const POD_LOG_LINES_MAX: usize = 500;
/// Bytes read from a pod's log. The rest is not shown.
pub const POD_LOG_LEN_MAX: usize = 1024 * 1024;
/// Days of backup history that a plan can keep. A catalog with more is refused.
pub const HISTORY_DAYS_MAX: u32 = 3650;
/// Verification outcomes kept per service. The oldest are dropped.
pub const VERIFICATIONS_MAX: usize = 128;
/// Deleted services listed per organization. Older ones can still be restored by their IDs.
pub const DELETED_LISTED_MAX: usize = 500;
