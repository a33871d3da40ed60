//! The released names under `pontoon::console`.

pub use pontoon_console_compat::console::Console;
pub use pontoon_console_provisioning::Error;
pub use pontoon_console_provisioning::catalog::CATALOG;
pub use pontoon_console_provisioning::provider::{ProviderConfig as Ground, ProviderConfig};
pub mod acme {
    pub use pontoon_console_compat::console::{
        Challenges, Challenges as Proofs, keep_certificate as keep,
    };
    pub use pontoon_console_controller::acme::Options;
}
pub mod alerts {
    pub use pontoon_console_monitoring::alerts::{
        Kind, LAG_MAX, Record, SERVICE, archive, hosts, silent, standby, troubles,
    };
}
pub mod auth {
    pub use pontoon_console_compat::console::{
        begin_session as begin, check_sign_in as check, prepare_accounts as prepare,
    };
    pub use pontoon_console_controller::auth::{
        LoginThrottle as Guard, LoginThrottle, OPERATOR, PASSWORD, PASSWORD_MIN, Refused, TOKEN,
        fits, hash, network, new_token_id,
    };
    pub use pontoon_console_provisioning::names::{MAIN, hashed};
}
pub mod backups {
    pub use pontoon_backup::schedule::Base;
    pub use pontoon_console_backups::turns::Turns;
    pub use pontoon_console_backups::{
        Archives, FullBackup, GRACE_DAYS, GRACE_MS, MASTER_KEY, Read, RecoveryWindow, Verification,
    };
    pub use pontoon_console_compat::console::{
        adopt_backups as adopt, keep_backups as keep, schedule_backups as schedule,
    };
    pub use pontoon_console_compat::operations::{ForkRequest, ForkRequest as Wish};
    pub use pontoon_console_provisioning::backup::{Backup, Forked};
    pub use pontoon_console_provisioning::restore_target::{
        PointInTime as Moment, PointInTime, RestoreTarget as Aim, RestoreTarget,
    };
}
pub mod catalog {
    pub use pontoon_console_provisioning::catalog::{
        Catalog, Cloud, OWN, Plan, Region, Release, Runtime, mib_text,
    };
}
pub mod db {
    pub use pontoon_console_compat::store::Store;
    pub use pontoon_console_db::{ARCHIVED, Denied, NewEvent, SIGN_IN};
}
pub mod deleted {
    pub use pontoon_console_controller::deleted::DeletedService;
    pub use pontoon_console_controller::forks::Undelete;
}
pub mod desk {
    pub use pontoon_console_compat::operations::{Operations as Desk, Operations};
    pub use pontoon_console_controller::operations::PlanChange;
}
pub mod diagnosis {
    pub use pontoon_console_monitoring::alerts::{
        Kind, LAG_MAX, Record, SERVICE, archive, hosts, silent, standby, troubles,
    };
}
pub mod dns {
    pub use pontoon_console_compat::console::{Dns, zone};
    pub use pontoon_console_controller::dns::{GATEWAY, Options, TTL, name_of};
}
pub mod forks {
    pub use pontoon_console_compat::console::Forks;
}
pub mod hooks {
    pub use pontoon_console_service_state::webhooks::{
        Format, Hooks, KINDS, Options, TestResult, Webhook,
    };
}
pub mod imports {
    pub use pontoon_console_service_admin::imports::{Import, Imports};
}
pub mod inside {
    pub use pontoon_console_compat::settings::{SETTINGS, Setting};
    pub use pontoon_console_service_admin::browser::{Key, Keys, Slow};
    pub use pontoon_console_service_admin::settings::Set;
    pub use pontoon_console_service_admin::users::{Preset, User};
}
pub mod limits {
    pub use pontoon_console_provisioning::limits::{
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
    pub use pontoon_console_compat::metrics::{Metric, Metrics, Series};
    pub use pontoon_console_db::Marker;
    pub use pontoon_console_monitoring::metrics_history::{Range, Sample, Sampler, Unit};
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
    pub use pontoon_console_compat::operations::Operations;
    pub use pontoon_console_controller::operations::PlanChange;
}
pub mod planner {
    pub use pontoon_control::planner::{
        Action, NodeStatus, NodeStatus as Seen, ServiceSpec, ServiceSpec as Wish,
        ServiceStatus as Observed, ServiceStatus, doing, next, shape_of,
    };
}
pub mod provider {
    pub use pontoon_console_provisioning::provider::{
        DeployedNode, DeployedNode as Placed, Deployment, Deployment as Place, DiscoveredService,
        DiscoveredService as Found, ForkOptions, Local, NodeTemplate as Birth, NodeTemplate,
        Provider, RestorePoint as Fork, RestorePoint, RestoreRequest, RestoreTo, local,
    };
}
pub mod samples {
    pub use pontoon_console_compat::metrics::{Metric, Metrics, Series};
    pub use pontoon_console_db::Marker;
    pub use pontoon_console_monitoring::metrics_history::{Range, Sample, Sampler, Unit};
}
pub mod store {
    pub use pontoon_console_compat::store::Store;
    pub use pontoon_console_db::{ARCHIVED, Denied, NewEvent, NewEvent as Note, SIGN_IN};
}
pub mod web {
    pub use pontoon_console_compat::console::serve;
    pub use pontoon_console_web::openapi;
}
pub mod webhooks {
    pub use pontoon_console_service_state::webhooks::{
        Format, Hooks, KINDS, Options, TestResult, Webhook,
    };
}
