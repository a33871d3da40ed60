//! The console's data model: services, nodes, events and accounts.
//!
//! These types define the JSON of the REST API, and their doc comments become its descriptions in
//! the OpenAPI document.

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr};
use utoipa::ToSchema;

use pontoon_common::time::stamp;

/// The desired state of a service.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, EnumString, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[schema(as = Wanted)]
pub enum DesiredState {
    /// Running.
    On,
    /// Powered off; the data is kept.
    Off,
    /// Deleted, together with the data.
    Gone,
}

impl DesiredState {
    /// The name used in the API and the database.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The reverse of [`DesiredState::name`].
    pub fn of(name: &str) -> Option<DesiredState> {
        name.parse().ok()
    }
}

/// A request to create a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Create {
    /// Display name, 1 to 60 characters.
    pub name: String,
    /// ID of a cloud in the catalog. Defaults to the first cloud that has the region.
    #[serde(default)]
    pub cloud: String,
    /// ID of a region in the catalog. Defaults to the cloud's first region.
    #[serde(default)]
    pub region: String,
    /// ID of a plan in the catalog, such as `startup` or `premium-16`.
    pub plan: String,
}

/// Changes to a service. Omitted fields keep their values.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// New display name.
    pub name: Option<String>,
    /// Powers the service on or off.
    pub power: Option<Power>,
    /// ID of the new plan. Nodes change one at a time, and the service stays available.
    pub plan: Option<String>,
    /// New release. Nodes change one at a time, and the service stays available.
    pub upgrade: Option<Upgrade>,
    /// New maintenance window.
    pub window: Option<Window>,
    /// Hour of the day (UTC) for the daily full backup.
    #[schema(minimum = 0, maximum = 23)]
    pub backup_hour: Option<u8>,
}

/// A request to move a service to another release.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Upgrade {
    /// ID of a release in the catalog.
    pub release: String,
    /// Upgrade immediately instead of in the next maintenance window.
    #[serde(default)]
    pub now: bool,
}

/// The power state of a service.
#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Power {
    /// Running.
    On,
    /// Stopped; the data is kept.
    Off,
}

/// The configuration and desired state of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Service {
    /// Service ID. It never changes.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Cloud ID.
    pub cloud: String,
    /// Region ID.
    pub region: String,
    /// Plan ID.
    pub plan: String,
    /// Port of the service endpoint. It never changes.
    pub port: u16,
    /// Desired state.
    pub wanted: DesiredState,
    /// Creation time, in Unix milliseconds.
    pub created_ms: i64,
    /// ID of the organization that owns the service.
    pub org: String,
    /// Memory of each data node, in MiB.
    pub memory_mib: u32,
    /// Target of the restore in progress; empty if there is none.
    pub restore: String,
    /// ID of the release that the nodes run or are being upgraded to.
    pub release: String,
    /// ID of the release scheduled for the next maintenance window; empty if there is none.
    pub next_release: String,
    /// The maintenance window in which a scheduled upgrade starts.
    pub window: Window,
    /// Hour of the day (UTC) for the daily full backup. If null, a full backup is taken 24 hours
    /// after the previous one.
    pub backup_hour: Option<u8>,
}

/// A weekly maintenance window of one hour, in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Day on which the window starts.
    pub day: Day,
    /// Hour at which the window starts, 0 to 23.
    #[schema(minimum = 0, maximum = 23)]
    pub hour: u8,
}

/// A day of the week.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, EnumString, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Day {
    Monday,
    Tuesday,
    Wednesday,
    Thursday,
    Friday,
    Saturday,
    Sunday,
}

impl Day {
    /// All days, Monday first.
    pub const ALL: [Day; 7] = [
        Day::Monday,
        Day::Tuesday,
        Day::Wednesday,
        Day::Thursday,
        Day::Friday,
        Day::Saturday,
        Day::Sunday,
    ];

    /// The name used in the API and the database.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The reverse of [`Day::name`].
    pub fn of(name: &str) -> Option<Day> {
        name.parse().ok()
    }
}

impl Window {
    /// Whether the window is open at `at_ms`, in Unix milliseconds.
    pub fn is_open(self, at_ms: i64) -> bool {
        let hours = at_ms.div_euclid(3_600_000);
        // The first day of 1970 was a Thursday.
        let day = (hours.div_euclid(24) + 3).rem_euclid(7);
        Day::ALL.get(usize::try_from(day).unwrap_or(0)) == Some(&self.day)
            && hours.rem_euclid(24) == i64::from(self.hour)
    }

    /// The window for display, such as `wednesday 14:00 UTC`.
    pub fn text(self) -> String {
        format!("{} {:02}:00 UTC", self.day.name(), self.hour)
    }
}

/// The last observed status of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct Node {
    /// Node ID.
    pub id: u64,
    /// One of `primary`, `standby`, `learner`, `witness` and `unknown`.
    pub role: String,
    /// Whether the node's process is running.
    pub running: bool,
    /// Whether the node responds to the console.
    pub answers: bool,
    /// Whether the node is a voting member.
    pub voter: bool,
    /// Whether the node's disk is lost or corrupt. Its replacement gets a new node ID.
    pub lost: bool,
    /// Number of log entries that the primary has committed and this node has not applied.
    pub lag: u64,
    /// Number of keys.
    pub keys: u64,
    /// Memory used by the data, in bytes. A tiered node reports its used capacity instead, scaled
    /// to `maxmemory`; `tiering` has its sizes.
    pub used_memory: u64,
    /// Plan memory that the node was started with, in MiB.
    pub memory_mib: u64,
    /// Pontoon version that the node runs.
    pub version: String,
    /// Address at which clients reach the node.
    pub client_addr: String,
    /// Docker host and zone of the node's container; empty if the node is a process on the
    /// console's machine.
    pub host: String,
    /// Current problems of the node, such as disk space, slow syncs, clock skew or lag.
    pub troubles: Vec<String>,
}

/// The health of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Health {
    /// Starting; not available yet.
    Starting,
    /// Available, with all nodes healthy.
    Running,
    /// Available, while the nodes are being changed to match the plan or release.
    Changing,
    /// Available, but a node is missing or lagging.
    Degraded,
    /// Unavailable: there is no primary.
    Down,
    /// Powered off.
    Off,
    /// Being deleted.
    Deleting,
}

impl Health {
    /// All health states.
    pub const ALL: [Health; 7] = [
        Health::Starting,
        Health::Running,
        Health::Changing,
        Health::Degraded,
        Health::Down,
        Health::Off,
        Health::Deleting,
    ];

    /// The name used in the API.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The details that a client needs to connect to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Connection {
    /// Connection URI, including user name and password.
    pub uri: String,
    /// Host of the service endpoint.
    pub host: String,
    /// Port of the service endpoint.
    pub port: u16,
    /// User name.
    pub user: String,
    /// Password.
    pub password: String,
    /// CA certificate that verifies the service, in PEM format.
    pub ca: String,
    /// URI that leads to a standby that is caught up, or to the primary if there is none. After
    /// `READONLY` a standby answers reads itself; it forwards all other commands to the primary.
    pub replica_uri: Option<String>,
    /// Like `uri`, with a DNS name that resolves to the primary. Requires the console's DNS server.
    pub name_uri: Option<String>,
    /// Like `name_uri`, with a DNS name that resolves to the standbys.
    pub replica_name_uri: Option<String>,
}

/// A source from which a service can be recovered after it lost a majority of its disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Left)]
pub struct RecoveryOption {
    /// The value that selects this source in a recovery request, such as `node-3@1234` or
    /// `archive@1200`.
    pub confirm: String,
    /// ID of the node with the surviving disk; null for the archive.
    pub node: Option<u64>,
    /// Last log index in this source.
    pub last: u64,
    /// Time of that log entry in Unix milliseconds, if known.
    pub time_ms: Option<u64>,
}

impl RecoveryOption {
    /// Creates the option to recover from the disk of `node`, whose log ends at index `last`.
    pub fn disk(node: u64, last: u64) -> RecoveryOption {
        RecoveryOption {
            confirm: format!("node-{node}@{last}"),
            node: Some(node),
            last,
            time_ms: None,
        }
    }

    /// Creates the option to recover from the archive, whose log ends at index `last`.
    pub fn archive(last: u64, time_ms: u64) -> RecoveryOption {
        RecoveryOption {
            confirm: format!("archive@{last}"),
            node: None,
            last,
            time_ms: Some(time_ms),
        }
    }

    /// Parses a [`RecoveryOption::confirm`] value that names a disk into the node ID and last log
    /// index.
    pub fn disk_of(confirm: &str) -> Option<(u64, u64)> {
        let (node, last) = confirm.strip_prefix("node-")?.split_once('@')?;
        Some((node.parse().ok()?, last.parse().ok()?))
    }

    /// Describes the source for display.
    pub fn text(&self) -> String {
        match self.node {
            Some(node) => format!(
                "the disk of node {node}, whose log ends at index {}",
                self.last
            ),
            None => format!(
                "the archive, which ends at index {} ({})",
                self.last,
                stamp(self.time_ms.unwrap_or(0))
            ),
        }
    }
}

/// A fork that is being created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Making)]
pub struct PendingFork {
    /// ID of the new service.
    pub id: String,
    /// Display name of the new service.
    pub name: String,
    /// Progress message.
    pub said: String,
}

/// A service with its current status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Overview {
    /// Configuration and desired state.
    pub service: Service,
    /// Current health.
    pub health: Health,
    /// Description of the operation in progress, or of the problem that blocks it; empty if there
    /// is none.
    pub doing: String,
    /// Connection details, once they are known.
    pub connection: Option<Connection>,
    /// Status of each node.
    pub nodes: Vec<Node>,
    /// Notes on plan limits and guarantees that do not apply where the service runs.
    pub limits: Vec<String>,
    /// The sources to recover from, if a majority of the disks is lost or unreachable and an
    /// operator has to choose one.
    pub left: Vec<RecoveryOption>,
    /// Forks of this service that are being created.
    pub forks: Vec<PendingFork>,
    /// A node needs its log archived now, ahead of the schedule.
    #[serde(skip)]
    pub archive_due: bool,
    /// A node has a complete log segment that is not archived yet.
    #[serde(skip)]
    pub segment_due: bool,
}

/// An entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Event {
    /// Event ID. Later events have higher IDs.
    pub id: i64,
    /// Time of the event, in Unix milliseconds.
    pub at_ms: i64,
    /// ID of the service that the event concerns, if any.
    pub service: Option<String>,
    /// Event type, such as `failover` or `replacement`.
    pub kind: String,
    /// Description of the event and its cause.
    pub text: String,
    /// Name of the member or API token that requested the action; empty if the console acted
    /// automatically.
    pub by: String,
}

/// An access role. Each role includes the permissions of the roles before it.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    ToSchema,
    EnumString,
    IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// Can view services.
    Viewer,
    /// Can also create, change and delete services.
    Operator,
    /// Can also manage members and API tokens.
    Admin,
}

impl Role {
    /// All roles, least privileged first.
    pub const ALL: [Role; 3] = [Role::Viewer, Role::Operator, Role::Admin];

    /// The name used in the API and the database.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The reverse of [`Role::name`].
    pub fn of(name: &str) -> Option<Role> {
        name.parse().ok()
    }
}

/// The authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Who)]
pub struct Principal {
    /// Name of the member or API token.
    pub name: String,
    /// ID of the caller's organization.
    pub org: String,
    /// The caller's role.
    pub role: Role,
}

/// An organization, which owns services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Organization {
    /// Organization ID. It never changes.
    pub id: String,
    /// Display name.
    pub name: String,
}

/// A member of an organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Member {
    /// Sign-in name.
    pub name: String,
    /// The member's role.
    pub role: Role,
}

/// An API token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Token {
    /// Token ID.
    pub id: String,
    /// Name that describes the token's purpose.
    pub name: String,
    /// Role that the token grants.
    pub role: Role,
    /// Name of the token's creator.
    pub by: String,
    /// Expiry time, in Unix milliseconds; null if the token never expires.
    pub expires_ms: Option<i64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_are_lowercase_and_parse_back() {
        let states = [DesiredState::On, DesiredState::Off, DesiredState::Gone];
        assert_eq!(states.map(DesiredState::name), ["on", "off", "gone"]);
        assert_eq!(Role::ALL.map(Role::name), ["viewer", "operator", "admin"]);
        assert_eq!(Health::Degraded.name(), "degraded");
        assert_eq!(DesiredState::of("gone"), Some(DesiredState::Gone));
        assert_eq!(Day::of("sunday"), Some(Day::Sunday));
        assert_eq!(Role::of("Admin"), None);
    }

    #[test]
    fn a_window_is_an_hour_of_the_week() {
        let window = Window {
            day: Day::Wednesday,
            hour: 14,
        };
        // 2026-11-25 14:00 UTC, a Wednesday.
        let start = 1_795_615_200_000;
        assert!(window.is_open(start) && window.is_open(start + 3_599_999));
        assert!(!window.is_open(start - 1) && !window.is_open(start + 3_600_000));
        assert!(!window.is_open(start + 86_400_000));
        assert!(window.is_open(start + 7 * 86_400_000));
        assert_eq!(window.text(), "wednesday 14:00 UTC");
    }
}
