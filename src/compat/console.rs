//! The released names under `pontoon::console`.

pub use pontoon_console::{CATALOG, Console, Error, ProviderConfig as Ground, ProviderConfig};
pub mod acme {
    pub use pontoon_console::acme::{Challenges, Challenges as Proofs, Options, keep};
}
pub mod alerts {
    pub use pontoon_console::alerts::{
        Kind, LAG_MAX, Record, SERVICE, archive, hosts, silent, standby, troubles,
    };
}
pub mod auth {
    pub use pontoon_console::auth::{
        LoginThrottle as Guard, LoginThrottle, MAIN, OPERATOR, PASSWORD, PASSWORD_MIN, Refused,
        TOKEN, begin, check, fits, hash, hashed, network, new_token_id, prepare,
    };
}
pub mod backups {
    pub use pontoon_console::backups::{
        Archives, Backup, Base, ForkRequest, ForkRequest as Wish, Forked, FullBackup, GRACE_DAYS,
        GRACE_MS, MASTER_KEY, PointInTime as Moment, PointInTime, Read, RecoveryWindow,
        RestoreTarget as Aim, RestoreTarget, Turns, Verification, adopt, keep, schedule,
    };
}
pub mod catalog {
    pub use pontoon_console::catalog::{
        Catalog, Cloud, OWN, Plan, Region, Release, Runtime, mib_text,
    };
}
pub mod db {
    pub use pontoon_console::db::{ARCHIVED, Denied, NewEvent, SIGN_IN, Store};
}
pub mod deleted {
    pub use pontoon_console::deleted::{DeletedService, Undelete};
}
pub mod desk {
    pub use pontoon_console::operations::{Operations as Desk, Operations, PlanChange};
}
pub mod diagnosis {
    pub use pontoon_console::alerts::{
        Kind, LAG_MAX, Record, SERVICE, archive, hosts, silent, standby, troubles,
    };
}
pub mod dns {
    pub use pontoon_console::dns::{Dns, GATEWAY, Options, TTL, name_of, zone};
}
pub mod forks {
    pub use pontoon_console::forks::Forks;
}
pub mod hooks {
    pub use pontoon_console::webhooks::{Format, Hooks, KINDS, Options, TestResult, Webhook};
}
pub mod imports {
    pub use pontoon_console::imports::{Import, Imports};
}
pub mod inside {
    pub use pontoon_console::service_admin::{
        Key, Keys, Preset, SETTINGS, Set, Setting, Slow, User,
    };
}
pub mod limits {
    pub use pontoon_console::limits::{
        ARCHIVES_KNOWN_MAX, BASES_TAKEN_MAX, BROWSED_LEN, BROWSED_MAX, CACHE_EVENTS_MAX,
        CACHES_MIRRORED_MAX, CONSOLE_BODY_LEN, CONSOLE_CONNECTIONS_MAX,
        CONSOLE_CONNECTIONS_OF_ONE_MAX, CONSOLE_MEMBERS_MAX, DELETED_LISTED_MAX, EVENT_LEN_MAX,
        EVENTS_MAX, FOLLOWERS_MAX, FORKS_MADE_MAX, HISTORY_DAYS_MAX, HOOKS_QUEUED_MAX,
        IMPORT_LINE_LEN_MAX, IMPORT_REPORT_LEN_MAX, IMPORTS_MAX, LOG_SHOWN_LEN, LOGS_ARCHIVED_MAX,
        LOOKS_MAX, MEMBER_ADDRESSES_MAX, ORGANIZATIONS_MAX, POD_LOG_LEN_MAX, POD_LOG_LINES_MAX,
        SAMPLES_MAX, SERVICE_USERS_MAX, SERVICES_MAX, SESSIONS_MAX, SIGN_IN_ADDRESSES_MAX,
        SIGN_IN_NAMES_MAX, SIGN_INS_NOTED_MAX, SIGN_INS_WAITING_MAX, TOKENS_MAX,
        TUNNEL_CONNECTIONS_MAX, VERIFICATIONS_MAX,
    };
}
pub mod metrics_history {
    pub use pontoon_console::compat::{Metric, Metrics, Series};
    pub use pontoon_console::metrics_history::{Marker, Range, Sample, Sampler, Unit};
}
pub mod model {
    pub use pontoon_control::model::{
        Change, Connection, Create, Day, DesiredState, DesiredState as Wanted, Event, Health,
        Member, Node, Organization, Overview, PendingFork as Making, PendingFork, Power, Principal,
        Principal as Who, RecoveryOption as Left, RecoveryOption, Role, Service, Token, Upgrade,
        Window,
    };
}
pub mod operations {
    pub use pontoon_console::operations::{Operations, PlanChange};
}
pub mod planner {
    pub use pontoon_control::planner::{
        Action, NodeStatus, NodeStatus as Seen, ServiceSpec, ServiceSpec as Wish,
        ServiceStatus as Observed, ServiceStatus, doing, next, shape_of,
    };
}
pub mod provider {
    pub use pontoon_console::provider::{
        DeployedNode, DeployedNode as Placed, Deployment, Deployment as Place, DiscoveredService,
        DiscoveredService as Found, ForkOptions, Local, NodeTemplate as Birth, NodeTemplate,
        Provider, RestorePoint as Fork, RestorePoint, RestoreRequest, RestoreTo, local,
    };
}
pub mod samples {
    pub use pontoon_console::compat::{Metric, Metrics, Series};
    pub use pontoon_console::metrics_history::{Marker, Range, Sample, Sampler, Unit};
}
pub mod store {
    pub use pontoon_console::db::{ARCHIVED, Denied, NewEvent, NewEvent as Note, SIGN_IN, Store};
}
pub mod web {
    pub use pontoon_console::web::{openapi, serve};
}
pub mod webhooks {
    pub use pontoon_console::webhooks::{Format, Hooks, KINDS, Options, TestResult, Webhook};
}
