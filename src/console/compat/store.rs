//! The released form of `Store`.

use std::path::Path;

use pontoon_common::forward;
use pontoon_console_db::{self as db, Denied, NewEvent};
use pontoon_console_provisioning::provider::DiscoveredService;
use pontoon_control::model::{
    Create, DesiredState, Event, Member, Organization, Principal, Role, Service, Token, Window,
};

/// The console's database.
pub struct Store(db::Store);

impl Store {
    /// Opens the database at `path`, and creates or migrates it if necessary.
    pub fn open(path: &Path) -> anyhow::Result<Store> {
        db::Store::open(path).map(Store)
    }

    /// Checks that the database at `path`, if there is one, can be used.
    pub fn check(path: &Path) -> anyhow::Result<()> {
        db::Store::check(path)
    }

    pub(crate) fn current(&self) -> &db::Store {
        &self.0
    }

    forward! {
        fn add_member(
            &self,
            org: &str,
            member: &Member,
            password: &str,
            now_ms: i64,
        ) -> anyhow::Result<Result<(), Denied>>;
        fn add_old_password(&self, id: &str, hash: &str, until_ms: i64) -> anyhow::Result<()>;
        fn add_organization(
            &self,
            org: &Organization,
            admin: &str,
            password: &str,
            now_ms: i64,
        ) -> anyhow::Result<Result<(), Denied>>;
        fn add_session(
            &self,
            hash: &str,
            csrf: &str,
            member: &str,
            now_ms: i64,
            until_ms: i64,
        ) -> anyhow::Result<()>;
        fn add_token(
            &self,
            org: &str,
            token: &Token,
            hash: &str,
            now_ms: i64,
        ) -> anyhow::Result<Result<(), Denied>>;
        fn adopt(
            &self,
            discovered: &DiscoveredService,
            org: &str,
            now_ms: i64,
        ) -> anyhow::Result<()>;
        fn archived(&self, id: &str, cluster: &str, manifest: u64) -> anyhow::Result<()>;
        fn bury_timeline(&self, id: &str, cluster: &str, until_ms: i64) -> anyhow::Result<()>;
        fn copy(&self, to: &Path) -> anyhow::Result<()>;
        fn create(
            &self,
            id: &str,
            org: &str,
            details: (&Create, u32, &str),
            now_ms: i64,
            port: impl FnOnce(&[u16],
        ) -> anyhow::Result<u16>,
    ) -> anyhow::Result<Service>;
        fn end_restore(&self, id: &str, to: &str) -> anyhow::Result<()>;
        fn end_session(&self, hash: &str) -> anyhow::Result<()>;
        fn ended_passwords(&self, now_ms: i64) -> anyhow::Result<Vec<(String, String)>>;
        fn events(
            &self,
            org: &str,
            service: Option<&str>,
            count: usize,
        ) -> anyhow::Result<Vec<Event>>;
        fn events_before(
            &self,
            org: &str,
            service: Option<&str>,
            before: Option<i64>,
            count: usize,
        ) -> anyhow::Result<Vec<Event>>;
        fn forget(&self, id: &str, until_ms: i64) -> anyhow::Result<()>;
        fn forget_grave(&self, id: &str) -> anyhow::Result<()>;
        fn forget_password(&self, id: &str, hash: &str) -> anyhow::Result<()>;
        fn forget_timeline(&self, id: &str, cluster: &str) -> anyhow::Result<()>;
        fn graves(&self, now_ms: i64) -> anyhow::Result<Vec<String>>;
        fn knows(&self, name: &str, from: &str) -> anyhow::Result<bool>;
        fn member(&self, name: &str) -> anyhow::Result<Option<(Principal, String)>>;
        fn members(&self, org: &str) -> anyhow::Result<Vec<Member>>;
        fn note(&self, at_ms: i64, event: NewEvent<'_>) -> anyhow::Result<()>;
        fn old_passwords(&self, id: &str) -> anyhow::Result<Vec<String>>;
        fn organizations(&self) -> anyhow::Result<Vec<Organization>>;
        fn remove_member(&self, org: &str, name: &str) -> anyhow::Result<Result<(), Denied>>;
        fn remove_token(&self, org: &str, id: &str) -> anyhow::Result<bool>;
        fn rename(&self, id: &str, name: &str) -> anyhow::Result<()>;
        fn service(&self, id: &str) -> anyhow::Result<Option<Service>>;
        fn services(&self) -> anyhow::Result<Vec<Service>>;
        fn session(&self, hash: &str, now_ms: i64) -> anyhow::Result<Option<(Principal, String)>>;
        fn set(&self, name: &str, value: &str) -> anyhow::Result<()>;
        fn set_backup_hour(&self, id: &str, hour: u8) -> anyhow::Result<()>;
        fn set_password(
            &self,
            org: &str,
            name: &str,
            hash: &str,
            keep: &str,
        ) -> anyhow::Result<Result<(), Denied>>;
        fn set_plan(&self, id: &str, plan: &str, memory_mib: u32) -> anyhow::Result<()>;
        fn set_region(&self, id: &str, cloud: &str, region: &str) -> anyhow::Result<()>;
        fn set_release(&self, id: &str, release: &str, now: bool) -> anyhow::Result<()>;
        fn set_restore(&self, id: &str, to: &str) -> anyhow::Result<()>;
        fn set_role(&self, org: &str, name: &str, role: Role) -> anyhow::Result<Result<(), Denied>>;
        fn set_window(&self, id: &str, window: Window) -> anyhow::Result<()>;
        fn setting(&self, name: &str) -> anyhow::Result<Option<String>>;
        fn settings(&self, prefix: &str) -> anyhow::Result<Vec<(String, String)>>;
        fn signed_in(&self, name: &str, from: &str, now_ms: i64) -> anyhow::Result<()>;
        fn timelines(&self, id: &str) -> anyhow::Result<Vec<(String, u64)>>;
        fn token(&self, hash: &str, now_ms: i64) -> anyhow::Result<Option<Principal>>;
        fn tokens(&self, org: &str) -> anyhow::Result<Vec<Token>>;
        fn unset(&self, name: &str) -> anyhow::Result<()>;
        fn want(&self, id: &str, wanted: DesiredState) -> anyhow::Result<bool>;
    }
}
