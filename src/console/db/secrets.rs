//! Encrypts the secrets that the console must read again, and so cannot store as hashes.
//!
//! Invariant: a secret that no known key decrypts is never changed, so a start with the wrong
//! master key destroys nothing.

use anyhow::Context;
use rusqlite::params;

use pontoon_backup::key::DatabaseKey;

use crate::erasure::ERASED;
use crate::store::{Store, select};

/// The per-service setting that holds the source URI of the running import.
pub const IMPORT_SOURCE: &str = "import";
/// The per-service setting that holds the invitation which a new standby has yet to accept.
pub const STANDBY_INVITATION: &str = "standby-invitation";
/// The prefixes of the settings that [`Store::set`] encrypts.
const SECRET_SETTINGS: [&str; 2] = [IMPORT_SOURCE, STANDBY_INVITATION];
/// The tables and columns in which every value is a secret.
const SECRET_COLUMNS: [(&str, &str); 3] = [
    ("destinations", "url"),
    ("destinations", "secret"),
    ("accounts", "refresh_token"),
];

/// The start of an encrypted value, which continues in hexadecimal. It names the format's version.
const ENCRYPTED: &str = "encrypted-1:";
/// Distinguishes these secrets from others that have the same key.
const PURPOSE: &str = "stored secret";

pub(crate) fn is_secret_setting(name: &str) -> bool {
    name.split_once('/')
        .is_some_and(|(prefix, _)| SECRET_SETTINGS.contains(&prefix))
}

fn decrypt_with(key: &DatabaseKey, stored: &str) -> Option<String> {
    let encrypted = hex::decode(stored.strip_prefix(ENCRYPTED)?).ok()?;
    String::from_utf8(key.decrypt(&encrypted, PURPOSE)?).ok()
}

impl Store {
    /// Sets the key of the secrets. Only the first call has an effect.
    pub fn set_key(&self, key: DatabaseKey) {
        let _ = self.key.set(key);
    }

    fn key(&self) -> anyhow::Result<&DatabaseKey> {
        self.key.get().context("the database has no key")
    }

    pub(crate) fn encrypt(&self, secret: &str) -> anyhow::Result<String> {
        let encrypted = self.key()?.encrypt(secret.as_bytes(), PURPOSE);
        let encrypted = encrypted.context("cannot encrypt a secret")?;
        Ok(format!("{ENCRYPTED}{}", hex::encode(encrypted)))
    }

    /// Returns `None` if the value was encrypted under another master key.
    pub(crate) fn decrypt(&self, stored: &str) -> anyhow::Result<Option<String>> {
        Ok(decrypt_with(self.key()?, stored))
    }

    /// Encrypts the secrets that an earlier release has stored in the clear, and those that one of
    /// the `previous` keys has encrypted. Returns the number of secrets that remain unreadable.
    /// [`Store::erase_remains`] then removes the earlier values from the files.
    pub fn encrypt_secrets(&self, previous: &[DatabaseKey]) -> anyhow::Result<usize> {
        let columns =
            SECRET_COLUMNS.map(|(table, column)| (table, column, format!("{column} > ''")));
        let settings =
            SECRET_SETTINGS.map(|name| ("settings", "value", format!("name GLOB '{name}/*'")));

        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let mut unreadable = 0;
        for (table, column, filter) in columns.into_iter().chain(settings) {
            let sql = format!("SELECT rowid, {column} FROM {table} WHERE {filter}");
            let rows: Vec<(i64, String)> = select(&tx, &sql, [], |row| row.try_into())?;

            for (row_id, stored) in rows {
                if self.decrypt(&stored)?.is_some() {
                    continue;
                }
                let secret = if stored.starts_with(ENCRYPTED) {
                    previous.iter().find_map(|key| decrypt_with(key, &stored))
                } else {
                    Some(stored)
                };
                let Some(secret) = secret else {
                    unreadable += 1;
                    continue;
                };

                let sql = format!("UPDATE {table} SET {column} = ? WHERE rowid = ?");
                tx.execute(&sql, params![self.encrypt(&secret)?, row_id])?;
                tx.execute("DELETE FROM settings WHERE name = ?", [ERASED])?;
            }
        }
        tx.commit()?;
        Ok(unreadable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_survives_a_wrong_key_and_follows_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let key = |digits: &str| DatabaseKey::parse(&digits.repeat(32)).unwrap();
        let open = |digits: &str| {
            let store = Store::open(&dir.path().join("console.db")).unwrap();
            store.set_key(key(digits));
            store
        };
        let read = |store: &Store| store.setting("import/s-1").unwrap();
        open("aa").set("import/s-1", "hunter2").unwrap();

        let rotated = open("bb");
        assert_eq!(rotated.encrypt_secrets(&[key("cc")]).unwrap(), 1);
        assert_eq!(read(&rotated), None);
        assert_eq!(rotated.encrypt_secrets(&[key("aa")]).unwrap(), 0);
        assert_eq!(read(&rotated).as_deref(), Some("hunter2"));
        assert_eq!(read(&open("aa")), None);
    }
}
