//! Revokes the console's certificates, and does so again where a service has lost a revocation.
//!
//! A service keeps its revocations through every change of settings. It can lose the latest ones
//! together with other writes: in a forced promotion, or in a restore that has only the backup's
//! settings. The console therefore records them, and compares the two after either event.
//!
//! Invariant: the console removes a revocation only if it knows that the certificate has expired.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::Service;
use pontoon_login::console_cas::CLIENT_CRL;
use pontoon_login::pem_blocks;
use pontoon_login::revocation_lists::REMOVE;

use super::authority::{self, Authority, Issued};
use super::certificates::Certificate;
use super::{Changes, Current, Logins};
use crate::session::execute;

/// The prefix of the per-service setting that stores a [`Record`].
const RECORD: &str = "client-revocations";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The console's unexpired certificates that a service has revoked.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// The service's [`History`] when it was last seen to have these revocations.
    history: Option<History>,
    serials: BTreeSet<String>,
}

/// A service's cluster ID, which a restore changes, and its pair's generation, which a promotion
/// changes.
type History = (String, Option<u64>);

fn record_name(id: &str) -> String {
    format!("{RECORD}/{id}")
}

impl Logins {
    /// Revokes a certificate, which closes its connections. Returns the certificate as it was.
    pub async fn revoke(&self, service: &Service, serial: &str) -> Result<Certificate, Error> {
        // OpenSSL prints serial numbers in upper case, and sometimes with colons.
        let serial = serial.trim().replace(':', "").to_ascii_lowercase();
        let current = self.current(service).await?;
        let mut certificates = self.certificates(service, &current)?.into_iter();
        let found = certificates.find(|certificate| certificate.serial == serial);
        let found = found.ok_or_else(|| {
            Error::Missing(format!(
                "the service has no unexpired certificate with the serial number {serial:?}"
            ))
        })?;

        let is_named = |issued: &Issued| issued.serial == serial;
        self.revoke_matching(service, &current, is_named, Changes::new())
            .await?;
        Ok(found)
    }

    /// Revokes the matching certificates, and any whose revocation the service has lost, in one
    /// change with `changes`. Returns how many certificates were valid until now.
    pub(super) async fn revoke_matching(
        &self,
        service: &Service,
        current: &Current,
        matches: impl Fn(&Issued) -> bool,
        mut changes: Changes,
    ) -> Result<usize, Error> {
        let store = &self.services.store;
        let history = self.history(&service.id)?;
        let stored: Option<Record> = store.json(&record_name(&service.id))?;
        // The record applies only after a restore or a promotion. Otherwise, a revocation is
        // missing because an administrator has removed it.
        let outdated = stored.as_ref().filter(|record| record.history != history);
        let was_revoked = |issued: &Issued| {
            outdated.is_some_and(|record| record.serials.contains(&issued.serial))
        };

        let mut lists = current.value(CLIENT_CRL).to_string();
        let mut revocations = authority::revocations_in(&lists);
        let mut serials = BTreeSet::new();
        let mut count = 0;
        let now_ms = now_ms();
        for authority in self.authorities(service, current)?.0 {
            let mut entries = revocations.remove(&authority.name).unwrap_or_default();
            let len_before = entries.len();
            for issued in &authority.issued {
                if issued.is_long_expired(now_ms) {
                    continue;
                }
                if matches(issued) || was_revoked(issued) {
                    entries.entry(issued.serial.clone()).or_insert(now_ms);
                }
                if entries.contains_key(&issued.serial) {
                    serials.insert(issued.serial.clone());
                }
            }

            if entries.len() > len_before {
                count += entries.len() - len_before;
                let name = Some(&authority.name);
                let is_own = |der: &[u8]| authority::issuer_of(der).as_ref() == name;
                let list = authority.revocation_list(&self.key, &entries, now_ms)?;
                lists = pem_blocks::with(&pem_blocks::without(&lists, is_own), &list);
            }
        }

        changes.extend((count > 0).then(|| (CLIENT_CRL.into(), lists)));
        self.settings.set(&service.id, &changes).await?;
        if stored.is_some() || !serials.is_empty() {
            self.record(service, Record { history, serials })?;
        }
        Ok(count)
    }

    /// Stores a service's record. Its standby gets one too, which applies after a promotion.
    fn record(&self, service: &Service, mut record: Record) -> anyhow::Result<()> {
        let store = &self.services.store;
        store.set_json(&record_name(&service.id), &record)?;

        let pair = self.services.pairs.get(&service.id)?;
        if let Some(peer) = pair.and_then(|pair| pair.peer_service)
            && self.services.pairs.is_standby(&peer)?
        {
            record.history = None;
            store.set_json(&record_name(&peer), &record)?;
        }
        Ok(())
    }

    /// Makes the next check record the revocations that a service already has.
    pub(super) fn start_record(&self, id: &str) -> anyhow::Result<()> {
        let store = &self.services.store;
        if store.service(id)?.is_some() && store.setting(&record_name(id))?.is_none() {
            store.set_json(&record_name(id), &Record::default())?;
        }
        Ok(())
    }

    /// Returns `None` if the service has no cluster yet.
    fn history(&self, id: &str) -> Result<Option<History>, Error> {
        let generation = self.services.pairs.get(id)?.map(|pair| pair.generation);
        let deployment = self.services.deployment(id)?;
        Ok(deployment.map(|deployment| (deployment.cluster, generation)))
    }

    /// Compares each service with its record after a restore or a promotion. Never returns.
    pub async fn keep_revoked(&self) {
        loop {
            let records = self.services.store.settings(RECORD).unwrap_or_default();
            let checks = records.iter().map(async |(id, record)| {
                // The usual cause is a service without a primary, which the next check may find.
                if let Err(error) = self.check_record(id, record).await {
                    tracing::debug!(service = id, %error, "cannot check the revocations yet");
                }
            });
            futures_util::future::join_all(checks).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check_record(&self, id: &str, record: &str) -> Result<(), Error> {
        let record: Record = serde_json::from_str(record).map_err(anyhow::Error::from)?;
        if self.services.pairs.is_standby(id)? || record.history == self.history(id)? {
            return Ok(());
        }

        let service = self.services.service(id)?;
        let _guard = self.settings.locks.lock(id).await;
        let current = self.current(&service).await?;
        let revoked = self.revoke_matching(&service, &current, |_| false, Changes::new());
        let count = revoked.await?;
        if count > 0 {
            let text = format!(
                "a restore or a promotion had lost the revocation of {count} of the console's \
                 client certificates; they are revoked again"
            );
            self.events.note(Some(id), "user", &text);
        }
        Ok(())
    }

    /// Removes the revocations of the expired certificates of `authorities`, so that the setting
    /// does not grow forever. A failure only leaves them in place.
    pub(super) async fn prune_revocations(
        &self,
        service: &Service,
        current: &Current,
        authorities: &[Authority],
    ) {
        let revocations = authority::revocations_in(current.value(CLIENT_CRL));
        let now_ms = now_ms();
        let mut lines = Vec::new();
        for authority in authorities {
            let revoked = revocations.get(&authority.name);
            for issued in &authority.issued {
                let is_listed = revoked.is_some_and(|list| list.contains_key(&issued.serial));
                if is_listed && issued.is_long_expired(now_ms) {
                    lines.push(format!("{} {}", issued.serial, authority.name));
                }
            }
        }
        if lines.is_empty() {
            return;
        }

        let removal = async {
            let mut session = self.services.admin_session(&service.id).await?;
            execute(&mut session, &["CONFIG", "SET", REMOVE, &lines.join("\n")]).await?;
            Ok::<_, Error>(())
        };
        if let Err(error) = removal.await {
            tracing::info!(service = service.id, %error, "cannot remove expired revocations");
        }
    }
}
