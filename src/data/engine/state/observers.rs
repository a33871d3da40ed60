//! Reports changes of the replicated users and settings, and slow cycles, to the server.
//!
//! Invariant: a change is reported before the engine's lock is released.

use pontoon_common::memory;
use pontoon_keyspace::system::Table;

use super::{EngineState, Role};
use crate::command::acl::{Operator, Users};
use crate::{LatencySink, SettingsSink, UsersSink};

#[derive(Default)]
pub(crate) struct Observers {
    on_users: Option<UsersSink>,
    /// The users as last reported to `on_users`.
    reported_users: Users,
    on_settings: Option<SettingsSink>,
    /// The version of the settings table that was last reported to `on_settings`.
    reported_settings_version: u64,
    pub on_latency: Option<LatencySink>,
    /// Whether the state is a [`super::placeholder`], whose keyspace has no users or settings.
    pub(super) is_placeholder: bool,
}

impl EngineState {
    /// Sets the callback for changes to ACL users. It runs on primaries and standbys alike, before
    /// the engine lock is released.
    pub fn set_users_sink(&mut self, sink: UsersSink) {
        self.observers.on_users = Some(sink);
    }

    /// Sets the callback for changes to the replicated settings.
    pub fn set_settings_sink(&mut self, sink: SettingsSink) {
        self.observers.on_settings = Some(sink);
    }

    /// Sets the callback for slow eviction and expiry cycles.
    pub fn set_latency_sink(&mut self, sink: LatencySink) {
        self.observers.on_latency = Some(sink);
    }

    /// Sets the password of the `default` user from this node's configuration.
    pub fn set_default_password(&mut self, password: &[u8]) {
        self.users = Users::new(Operator::new(password));
        self.observers.reported_users = self.users.clone();
    }

    /// Reloads the users if their table has changed. The old users remain while data is loading.
    #[inline]
    pub fn refresh_users(&mut self) {
        if self.ks.system.table(Table::Users).version() != self.users.version()
            && self.role != Role::Loading
            && !self.observers.is_placeholder
        {
            self.users.read(&self.ks.system);
        }
    }

    /// Calls the `on_users` callback if the ACL users have changed.
    #[inline]
    pub(crate) fn report_user_changes(&mut self) {
        self.refresh_users();
        if self.users.version() != self.observers.reported_users.version() {
            let before = std::mem::replace(&mut self.observers.reported_users, self.users.clone());
            if let Some(sink) = &self.observers.on_users {
                sink(&before, &self.users);
            }
        }
    }

    /// Calls the `on_settings` callback if the replicated settings have changed. The old settings
    /// remain in effect while data is loading.
    #[inline]
    pub fn refresh_settings(&mut self) {
        let version = self.ks.system.table(Table::Settings).version();
        if version == self.observers.reported_settings_version
            || self.role == Role::Loading
            || self.observers.is_placeholder
        {
            return;
        }

        self.observers.reported_settings_version = version;
        if let Some(mut sink) = self.observers.on_settings.take() {
            sink(self);
            self.observers.on_settings = Some(sink);
        }
        memory::follow_maxmemory(self.settings.maxmemory);
    }
}
