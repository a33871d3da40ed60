//! A service's users, passwords and settings (including the allow-list), which this module calls
//! its *rules*.
//!
//! Rules are stored in the data set, so a backup or a lagging node's disk holds outdated rules.
//! This module replaces them with the current ones after a restore or a recovery.
//!
//! Invariant: the stored values of users and settings never appear in a message, because they
//! include secrets.

use std::collections::BTreeMap;

use pontoon_common::ids::LogId;

use crate::indexing;
use crate::mutation::Mutation;
use crate::system::{ASYNC_MARKER, Table};
use crate::{Effects, Keyspace};

const ALLOW_LIST: &[u8] = b"allow-list";
const DATABASES: &[u8] = b"databases";
/// The setting that names the Redis server that the service replicates from.
const REPLICAOF: &[u8] = b"replicaof";
/// The entry of `Table::Source` that marks the data as an unfinished full sync from a Redis server.
const COPYING: &[u8] = b"copying";
/// A placeholder in a user's stored ACL rules that stands for the password in the node's
/// configuration.
const CONFIGURED_PASSWORD: &[u8] = b"operator-password";

/// The entries of one system table (users or settings), as a map from name to value.
pub type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

/// A copy of a service's users and settings, in the encoding of the system tables.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Rules {
    pub users: Entries,
    pub settings: Entries,
    /// Whether `settings` is incomplete. That happens if they were read from a node of an earlier
    /// release, which cannot list all its settings.
    pub partial: bool,
}

/// The users and settings that a restored or recovered node must start with, in place of those
/// stored with its data.
#[derive(Clone, Default)]
pub struct Replacement {
    /// The service's current users and settings. If `None`, those stored with the data are kept.
    pub current: Option<Rules>,
    /// The log position at which `current` was read, if it is in the same log as the restored data.
    /// If the data extends past this position, its users and settings are newer, and `current` is
    /// ignored.
    pub read_at: Option<LogId>,
    /// Whether to reset the `default` user, so that it accepts only the password in the new node's
    /// configuration.
    pub new_password: bool,
}

/// The result of [`Replacement::install`]: the users and settings that are now in effect.
#[derive(Clone, Default)]
pub struct Installed {
    pub rules: Rules,
    /// Whether these are the service's current users and settings. If false, they came with the
    /// restored data.
    pub is_current: bool,
    /// Messages for the administrator that describe any adjustments to the settings or the data.
    pub notes: Vec<String>,
}

impl Rules {
    fn in_keyspace(keyspace: &Keyspace) -> Rules {
        let table = |table| {
            let entries = keyspace.system.table(table).iter();
            entries.map(|(k, v)| (k.to_vec(), v.to_vec())).collect()
        };
        Rules {
            users: table(Table::Users),
            settings: table(Table::Settings),
            partial: false,
        }
    }

    /// The allow-list; empty if every address may connect.
    pub fn allow_list(&self) -> String {
        let list = self.settings.get(ALLOW_LIST);
        list.map_or_else(String::new, |list| String::from_utf8_lossy(list).into())
    }

    /// Replaces the users and settings in `keyspace` with these.
    pub fn write(&self, keyspace: &mut Keyspace, effects: &mut Effects) -> anyhow::Result<()> {
        write_table(keyspace, effects, Table::Users, &self.users)?;
        write_table(keyspace, effects, Table::Settings, &self.settings)
    }

    fn reset_default_password(&mut self) {
        let Some(row) = self.users.get_mut(&b"default"[..]) else {
            return;
        };
        let is_password = |rule: &[u8]| {
            rule.starts_with(b"#") || rule == b"nopass" || rule == CONFIGURED_PASSWORD
        };
        let mut rules = vec![CONFIGURED_PASSWORD];
        rules.extend(row.split(|&b| b == b' ').filter(|rule| !is_password(rule)));
        *row = rules.join(&b' ');
    }
}

/// Applies a mutation to `rules`, if it concerns users or settings.
pub fn follow(rules: &mut Rules, mutation: &Mutation<'_>) {
    let (table, name, value) = match *mutation {
        Mutation::SystemPut { table, name, value } => (table, name, Some(value)),
        Mutation::SystemDel { table, name } => (table, name, None),
        _ => return,
    };
    let entries = match table {
        _ if table == Table::Users as u8 => &mut rules.users,
        _ if table == Table::Settings as u8 => &mut rules.settings,
        _ => return,
    };

    match value {
        Some(value) => entries.insert(name.to_vec(), value.to_vec()),
        None => entries.remove(name),
    };
}

impl Replacement {
    /// Returns the users and settings to install. Returns `None` if none were given, or if they
    /// were read before `last`, the final log entry of the restored data.
    pub fn applicable(&self, last: LogId) -> Option<&Rules> {
        let is_outdated = |at: LogId| (at.term, at.index) < (last.term, last.index);
        let current = self.current.as_ref();
        current.filter(|_| !self.read_at.is_some_and(is_outdated))
    }

    /// Replaces the users and settings in `keyspace`. `last` is the final log entry that was
    /// applied to the keyspace.
    pub fn install(
        &self,
        keyspace: &mut Keyspace,
        effects: &mut Effects,
        last: LogId,
    ) -> anyhow::Result<Installed> {
        let old = Rules::in_keyspace(keyspace);
        let is_current = self.applicable(last).is_some() || self.current.as_ref() == Some(&old);
        let mut rules = self.applicable(last).unwrap_or(&old).clone();
        let mut notes = Vec::new();

        if std::mem::take(&mut rules.partial) {
            let listed = std::mem::replace(&mut rules.settings, old.settings.clone());
            rules.settings.extend(listed);
            let is_unset = |name: &[u8], value: &[u8]| name == REPLICAOF && value.is_empty();
            rules.settings.retain(|name, value| !is_unset(name, value));
            notes.push(
                "settings that the console does not offer came with the data, because the \
                 service's release cannot list them"
                    .to_string(),
            );
        }

        if self.new_password {
            rules.reset_default_password();
        }
        if rules.settings.get(REPLICAOF) != old.settings.get(REPLICAOF) {
            notes.extend(forget_source(keyspace, effects)?);
        }

        // Remove the marker of asynchronous writes. The restored service's first primary would
        // otherwise report that its predecessor had crashed.
        keyspace.update_system_entry(Table::Source as u8, ASYNC_MARKER, None, effects);
        rules.write(keyspace, effects)?;

        // Raise the `databases` setting if necessary, so that clients can reach every key.
        let last_used = (0..keyspace.databases()).rfind(|db| indexing::is_in_use(keyspace, *db));
        if let Some(db) = last_used.filter(|db| *db >= keyspace.selectable()) {
            let count = (db + 1).to_string();
            notes.push(format!(
                "the setting databases was raised to {count}, because database {db} has keys"
            ));
            rules.settings.insert(DATABASES.into(), count.into());
            rules.write(keyspace, effects)?;
        }

        Ok(Installed {
            rules,
            is_current,
            notes,
        })
    }
}

/// Clears the state of replication from a Redis server, as `REPLICAOF NO ONE` does. If a full sync
/// was unfinished, also deletes its keys and function libraries, and returns a message that says
/// so.
fn forget_source(keyspace: &mut Keyspace, effects: &mut Effects) -> anyhow::Result<Option<String>> {
    let was_copying = keyspace.system.table(Table::Source).get(COPYING).is_some();
    write_table(keyspace, effects, Table::Source, &Entries::new())?;
    if !was_copying {
        return Ok(None);
    }

    for db in 0..keyspace.databases() {
        if keyspace.db_size(db).keys > 0 {
            keyspace.mutate(&Mutation::FlushDb { db }, effects)?;
        }
    }
    for name in indexing::entry_names(keyspace, None) {
        keyspace.update_system_entry(Table::Indexes as u8, &name, None, effects);
    }
    write_table(keyspace, effects, Table::Libraries, &Entries::new())?;
    let note = "the data is empty, because it was an unfinished copy of a Redis server";
    Ok(Some(note.into()))
}

fn write_table(
    keyspace: &mut Keyspace,
    effects: &mut Effects,
    table: Table,
    entries: &Entries,
) -> anyhow::Result<()> {
    let names = keyspace
        .system
        .table(table)
        .iter()
        .map(|(name, _)| name.to_vec());
    let removed: Vec<_> = names.filter(|name| !entries.contains_key(name)).collect();
    let table = table as u8;
    for name in &removed {
        keyspace.mutate(&Mutation::SystemDel { table, name }, effects)?;
    }
    for (name, value) in entries {
        keyspace.mutate(&Mutation::SystemPut { table, name, value }, effects)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
