//! Encrypts the keys of client CAs that release 0.5.0 has stored in the clear.
//!
//! Invariant: this runs at every start, so it also covers a database that was restored from an
//! earlier backup, and completes a run that was interrupted.

use anyhow::Context;

use super::Logins;
use super::authority::Authority;
use super::certificates::AUTHORITIES;

impl Logins {
    /// Encrypts the CAs' keys in the database, and erases their remains from its files.
    ///
    /// # Errors
    /// Fails if the database cannot be read or changed.
    pub fn encrypt_stored_keys(&self) -> anyhow::Result<()> {
        let store = &self.services.store;
        for (name, json) in store.settings(AUTHORITIES)? {
            let name = format!("{AUTHORITIES}/{name}");
            let invalid = || format!("invalid setting {name} in the database");
            let mut authority: Authority = serde_json::from_str(&json).with_context(invalid)?;

            if authority.encrypt_key(&self.key)? {
                self.start_record(&authority.service)?;
                store.replace_secret(&name, &serde_json::to_string(&authority)?)?;
            }
        }

        // This needs room for a copy of the database, and the console works without it.
        if let Err(error) = store.erase_remains() {
            tracing::warn!(
                "cannot erase deleted secrets from the database; the next start tries again: \
                 {error:#}"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rcgen::{CertificateParams, KeyPair};
    use serde_json::json;

    use pontoon_backup::key::{DatabaseKey, MasterKey};
    use pontoon_console_service_state::testing;

    use super::*;
    use crate::ServiceAdmin;

    fn files_contain(dir: &Path, text: &str) -> bool {
        let files = ["console.db", "console.db-wal"].into_iter();
        let mut contents = files.map(|name| std::fs::read(dir.join(name)).unwrap_or_default());
        contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
    }

    #[tokio::test]
    async fn a_key_from_release_0_5_0_still_signs_and_leaves_no_remains() {
        let dir = tempfile::tempdir().unwrap();
        let (services, events) = testing::open(dir.path());
        let master = MasterKey::parse(&MasterKey::generate()).unwrap();
        let logins = ServiceAdmin::new(&services, &events, DatabaseKey::of(&master)).logins;
        logins.encrypt_stored_keys().unwrap();

        let key = KeyPair::generate().unwrap();
        let pem = key.serialize_pem();
        let stored = json!({
            "name": "Pontoon client CA 4f",
            "service": "s-1",
            "peer": null,
            "created_ms": 1,
            "certificate": CertificateParams::default().self_signed(&key).unwrap().pem(),
            "key": pem,
            "issued": [
                { "serial": "40", "user": "app", "by": "me", "issued_ms": 1, "expires_ms": 2000 },
            ],
        });
        let name = "client-ca/main/Pontoon client CA 4f";
        services.store.set_json(name, &stored).unwrap();
        let line = pem.lines().nth(1).unwrap();
        assert!(files_contain(dir.path(), line));

        // The second run finds nothing to do.
        for _ in 0..2 {
            logins.encrypt_stored_keys().unwrap();
            assert!(!files_contain(dir.path(), line));

            let authority: Authority = services.store.json(name).unwrap().unwrap();
            let signed = authority.sign(&logins.key, &authority.issued[0], false);
            assert!(signed.unwrap().0.contains("BEGIN CERTIFICATE"));
        }
    }
}
