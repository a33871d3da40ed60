//! The released form of `Operations`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use utoipa::ToSchema;

use pontoon_common::forward;
use pontoon_console_backups::RecoveryWindow;
use pontoon_console_controller::deleted::DeletedService;
use pontoon_console_controller::forks::Undelete;
use pontoon_console_controller::operations::{self, FORK_TIMEOUT, PlanChange};
use pontoon_console_monitoring::metrics_history::{Range, Sample};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::{Backup, Forked};
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreTarget};
use pontoon_console_service_admin::browser::{Keys, Slow};
use pontoon_console_service_admin::imports::Import;
use pontoon_console_service_admin::settings::Set;
use pontoon_console_service_admin::users::access::Access;
use pontoon_console_service_admin::users::{Preset, User, UserDurability};
use pontoon_console_service_state::webhooks::{TestResult, Webhook};
use pontoon_control::model::{
    Change, Connection, Create, DesiredState, Event, Member, Organization, Overview, Principal,
    Role, Service, Token, Window,
};

use crate::console::Console;
use crate::metrics::Metrics;

/// A request to create a new service from the backups of another.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Wish)]
pub struct ForkRequest {
    /// Display name of the new service.
    pub name: String,
    /// Plan ID of the new service.
    pub plan: String,
    /// Restore up to this log index. Without `index` and `time`, the latest state is restored.
    pub index: Option<u64>,
    /// Restore up to this time, such as `2026-11-25T14:03:07Z`, `2026-11-25 14:03` (UTC) or
    /// `10m ago`.
    pub time: Option<String>,
    /// Give each key the time to live that it had at the restore point. By default, keys keep their
    /// original expiry times.
    #[serde(default)]
    pub shift_expiry: bool,
}

/// Console operations, authorized for one caller.
pub struct Operations {
    console: Arc<Console>,
    /// The caller.
    pub who: Principal,
}

impl Operations {
    pub fn new(console: Arc<Console>, who: Principal) -> Operations {
        Operations { console, who }
    }

    /// Built for each call, because the owner may change `who` in between.
    fn current(&self) -> operations::Operations {
        operations::Operations::new(self.console.current().clone(), self.who.clone())
    }

    forward! {
        fn add_member(&self, name: &str, role: Role) -> Result<String, Error>;
        fn add_organization(
            &self,
            name: &str,
            admin: &str,
        ) -> Result<(Organization, String), Error>;
        fn add_token(
            &self,
            name: &str,
            role: Role,
            days: Option<u32>,
        ) -> Result<(Token, String), Error>;
        fn can_undelete(&self, id: &str) -> Result<bool, Error>;
        fn choose_password(&self, password: &str, session: &str) -> Result<(), Error>;
        fn connection(&self, id: &str) -> Result<Option<Connection>, Error>;
        fn create(&self, request: &Create) -> Result<Service, Error>;
        fn cut_over(&self, id: &str) -> Result<(), Error>;
        fn deleted_service(&self, id: &str) -> Result<DeletedService, Error>;
        fn deleted_services(&self) -> Result<Vec<DeletedService>, Error>;
        fn import(&self, id: &str, source: &str, replace: bool) -> Result<Import, Error>;
        fn importing(&self, id: &str) -> Result<Import, Error>;
        fn log(&self, id: &str, node: u64) -> Result<String, Error>;
        fn may(&self, role: Role) -> Result<(), Error>;
        fn members(&self) -> Result<Vec<Member>, Error>;
        fn organizations(&self) -> Result<Vec<Organization>, Error>;
        fn overview(&self, id: &str) -> Result<Overview, Error>;
        fn overviews(&self) -> Result<Vec<Overview>, Error>;
        fn plan_change(&self, id: &str, plan: &str) -> Result<PlanChange, Error>;
        fn recover(&self, id: &str, confirm: &str) -> Result<(), Error>;
        fn remove_member(&self, name: &str) -> Result<(), Error>;
        fn remove_token(&self, id: &str) -> Result<(), Error>;
        fn rename(&self, id: &str, name: &str) -> Result<(), Error>;
        fn reset_password(&self, name: &str) -> Result<String, Error>;
        fn samples(&self, id: &str) -> Result<Vec<Sample>, Error>;
        fn set_backup_hour(&self, id: &str, hour: u8) -> Result<(), Error>;
        fn set_role(&self, name: &str, role: Role) -> Result<(), Error>;
        fn set_window(&self, id: &str, window: Window) -> Result<(), Error>;
        fn stop_import(&self, id: &str) -> Result<(), Error>;
        fn tokens(&self) -> Result<Vec<Token>, Error>;
        fn upgrade(&self, id: &str, release: &str, now: bool) -> Result<(), Error>;
        fn want(&self, id: &str, wanted: DesiredState) -> Result<(), Error>;
        fn webhooks(&self) -> Result<Vec<Webhook>, Error>;
    }

    forward! {
        async
        fn back_up(&self, id: &str, full: bool) -> Result<Vec<Backup>, Error>;
        fn backups(&self, id: &str) -> Result<Vec<Backup>, Error>;
        fn begin_undelete(&self, id: &str, request: &Undelete) -> Result<Option<Forked>, Error>;
        fn change(&self, id: &str, change: &Change) -> Result<(), Error>;
        fn change_plan(&self, id: &str, plan: &str) -> Result<(), Error>;
        fn clients(&self, id: &str) -> Result<Vec<String>, Error>;
        fn hand_over(&self, id: &str, to: Option<u64>) -> Result<u64, Error>;
        fn keys(&self, id: &str, db: u32, pattern: &str, cursor: &str) -> Result<Keys, Error>;
        fn known_backups(&self, id: &str) -> Result<Vec<Backup>, Error>;
        fn node_log(&self, id: &str, node: u64) -> Result<String, Error>;
        fn recovery_window(&self, id: &str) -> Result<RecoveryWindow, Error>;
        fn remove_user(&self, id: &str, name: &str) -> Result<(), Error>;
        fn restart_node(&self, id: &str, node: u64) -> Result<(), Error>;
        fn rotate(&self, id: &str, overlap: Duration) -> Result<(), Error>;
        fn set(
            &self,
            id: &str,
            settings: &[(String, String)],
            caller_ip: IpAddr,
            confirmed: bool,
        ) -> Result<(), Error>;
        fn settings(&self, id: &str) -> Result<Vec<Set>, Error>;
        fn slow(&self, id: &str) -> Result<Vec<Slow>, Error>;
        fn test_webhooks(&self) -> Result<Vec<TestResult>, Error>;
        fn undelete(&self, id: &str, request: &Undelete) -> Result<Forked, Error>;
        fn users(&self, id: &str) -> Result<Vec<User>, Error>;
        fn value(&self, id: &str, db: u32, key: &str) -> Result<Vec<(String, String)>, Error>;
    }

    /// Returns the newest `count` events of one service or of the whole organization, newest first.
    ///
    /// # Errors
    /// Fails on a database error, or if the service never existed.
    pub fn events(&self, service: Option<&str>, count: usize) -> Result<Vec<Event>, Error> {
        self.events_before(service, None, count)
    }

    /// Like [`Operations::events`], limited to IDs below `before`.
    ///
    /// # Errors
    /// As for [`Operations::events`].
    pub fn events_before(
        &self,
        service: Option<&str>,
        before: Option<i64>,
        count: usize,
    ) -> Result<Vec<Event>, Error> {
        let events = self.current().detailed_events(service, before, count)?;
        Ok(events.into_iter().map(|event| event.entry).collect())
    }

    /// Requests a restore in place, during which the service is offline.
    ///
    /// # Errors
    /// Fails if no backup covers the target, or the service's plan does not allow restoring to it.
    pub async fn restore(&self, id: &str, target: &RestoreTarget) -> Result<(), Error> {
        self.current()
            .restore_to(id, &target.clone().into())
            .await
            .map(drop)
    }

    /// Creates a service from another's state at a log index or time. The fork continues if the
    /// caller stops waiting.
    ///
    /// # Errors
    /// Fails if the request is invalid, or the archive is corrupt or does not cover the target.
    pub async fn fork(&self, id: &str, request: ForkRequest) -> Result<Forked, Error> {
        let target = RestoreTarget {
            moment: PointInTime::of(request.index, request.time.as_deref())?,
            shift_expiry: request.shift_expiry,
        };
        let state = self.current().resolve(id, &target.into()).await?;
        self.current()
            .fork_at(id, &request.name, &request.plan, &state)
            .await
    }

    /// Creates an ACL user and returns its password, which cannot be retrieved later.
    ///
    /// # Errors
    /// Fails if the user name is invalid or already taken.
    pub async fn add_user(&self, id: &str, name: &str, preset: Preset) -> Result<String, Error> {
        self.current()
            .add_user_with(id, name, &Access::Preset(preset), UserDurability::Default)
            .await
    }

    /// Like [`Operations::fork`], but returns `None` if the fork has not finished within
    /// `FORK_TIMEOUT`. The source service's overview then shows its progress.
    ///
    /// # Errors
    /// As for [`Operations::fork`]. Errors after the timeout are recorded as events.
    pub async fn begin_fork(
        &self,
        id: &str,
        request: ForkRequest,
    ) -> Result<Option<Forked>, Error> {
        let forked = tokio::time::timeout(FORK_TIMEOUT, self.fork(id, request)).await;
        forked.ok().transpose()
    }

    /// A service's metrics over `range`, limited to the series of [`Metric`].
    ///
    /// # Errors
    /// Fails if there is no such service, or its history cannot be read.
    pub fn metrics(&self, id: &str, range: Range) -> Result<Metrics, Error> {
        self.current().all_metrics(id, range).map(Metrics::of)
    }
}
