//! Issues and lists the client certificates of a service's users.
//!
//! The console stores each CA under its organization, and a service has those that are in its
//! setting `tls-client-ca`. A fork or a standby region can thus revoke what it has inherited.
//!
//! Invariants:
//! - A certificate is recorded before its key is returned, so every usable one can be revoked.
//! - A CA issues no further certificates once an independent service may have inherited it.
//! - The other CAs and revocation lists in the settings stay as they are.

use std::collections::BTreeSet;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::Service;
use pontoon_control::shards::service_of;
use pontoon_login::console_cas::{self, AUTH_CLIENTS, AUTH_CLIENTS_USER, CLIENT_CA, CLIENT_CRL};
use pontoon_login::pem_blocks;

use super::authority::{self, Authority, DAY_MS, Issued};
use super::{Changes, Current, Logins};
use crate::settings::Set;

/// How long a certificate is valid, unless the request says otherwise.
pub const DEFAULT_DAYS: u64 = 90;
/// The longest lifetime of a certificate.
const DAYS_MAX: u64 = 825;
/// Maximum number of unexpired certificates per service, including the revoked ones, which have
/// entries in the revocation lists. Issuing another is refused.
const CERTIFICATES_MAX: usize = 1000;

/// The prefix of the console's settings that store CAs, each as `ORGANIZATION/NAME`.
pub(super) const AUTHORITIES: &str = "client-ca";

/// A client certificate that the console has issued.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Certificate {
    /// The serial number in hexadecimal.
    pub serial: String,
    /// The ACL user as which the certificate signs in.
    pub user: String,
    /// The member or API token that requested it.
    pub issued_by: String,
    /// When it was issued, in Unix milliseconds.
    pub issued_ms: i64,
    /// When it expires, in Unix milliseconds.
    pub expires_ms: i64,
    /// When it was revoked, in Unix milliseconds; null if it has not been.
    pub revoked_ms: Option<i64>,
}

impl Certificate {
    fn of(issued: &Issued, revoked_ms: Option<i64>) -> Certificate {
        Certificate {
            serial: issued.serial.clone(),
            user: issued.user.clone(),
            issued_by: issued.by.clone(),
            issued_ms: issued.issued_ms,
            expires_ms: issued.expires_ms,
            revoked_ms,
        }
    }
}

/// A new client certificate with its private key, which is returned only once.
#[derive(Serialize, ToSchema)]
pub struct NewCertificate {
    #[serde(flatten)]
    pub details: Certificate,
    /// The certificate as PEM text.
    pub certificate: String,
    /// The private key as PEM text (PKCS #8).
    pub key: String,
    /// The settings that were changed so that the certificate signs in, as `NAME=VALUE`.
    pub changed_settings: Vec<String>,
}

/// The prefix of the console's settings that store the CAs of the service's organization.
fn prefix(service: &Service) -> String {
    format!("{AUTHORITIES}/{}", service.org)
}

fn setting_of(service: &Service, authority: &Authority) -> String {
    format!("{}/{}", prefix(service), authority.name)
}

/// The changes without which the service would ignore a certificate of `user`.
fn policy_changes(current: &Current, user: &str) -> Result<Changes, Error> {
    let mut changes = Changes::new();
    match current.value(AUTH_CLIENTS) {
        "" => {
            let text =
                "the service's release does not accept client certificates; upgrade it first";
            return Err(Error::Invalid(text.into()));
        }
        "no" => changes.push((AUTH_CLIENTS.into(), "optional".into())),
        _ => {}
    }

    let field = current.value(AUTH_CLIENTS_USER);
    if field == "off" {
        changes.push((AUTH_CLIENTS_USER.into(), "CN".into()));
    } else if field.eq_ignore_ascii_case("URI") && !is_uri(user) {
        return Err(Error::Conflict(format!(
            "{AUTH_CLIENTS_USER} is URI, and the user name {user:?} is not a URI; set it to CN, \
             or create a user such as spiffe://example.com/app with ACL SETUSER in `pontoon admin \
             command`"
        )));
    }
    Ok(changes)
}

fn is_uri(user: &str) -> bool {
    user.is_ascii() && user.contains("://")
}

impl Logins {
    /// The CAs of the service's organization: those that the service trusts, and the others.
    pub(super) fn authorities(
        &self,
        service: &Service,
        current: &Current,
    ) -> anyhow::Result<(Vec<Authority>, Vec<Authority>)> {
        let blocks = pem_blocks::blocks(current.value(CLIENT_CA)).into_iter();
        let trusted: BTreeSet<Vec<u8>> = blocks.map(|block| block.der).collect();
        let is_trusted = |authority: &Authority| {
            let own = pem_blocks::blocks(&authority.certificate);
            own.iter().any(|block| trusted.contains(&block.der))
        };

        let stored = self.services.store.settings(&prefix(service))?;
        let parsed = stored.iter().map(|(_, json)| serde_json::from_str(json));
        let all: Vec<Authority> = parsed.collect::<Result<_, _>>()?;
        Ok(all.into_iter().partition(is_trusted))
    }

    /// The unexpired certificates from the CAs that the service trusts, oldest first.
    pub(super) fn certificates(
        &self,
        service: &Service,
        current: &Current,
    ) -> anyhow::Result<Vec<Certificate>> {
        let revocations = authority::revocations_in(current.value(CLIENT_CRL));
        let now_ms = now_ms();

        let mut certificates = Vec::new();
        for authority in self.authorities(service, current)?.0 {
            let revoked = revocations.get(&authority.name);
            for issued in authority.issued.iter().filter(|c| c.expires_ms > now_ms) {
                let revoked_ms = revoked.and_then(|list| list.get(&issued.serial));
                certificates.push(Certificate::of(issued, revoked_ms.copied()));
            }
        }
        certificates.sort_by_key(|certificate| certificate.issued_ms);
        Ok(certificates)
    }

    /// Issues a certificate that signs in as `user` for `days`. `by` names the requester.
    pub async fn issue(
        &self,
        service: &Service,
        user: &str,
        days: u64,
        by: &str,
    ) -> Result<NewCertificate, Error> {
        if !(1..=DAYS_MAX).contains(&days) {
            return Err(Error::Invalid(format!(
                "a certificate cannot be valid for {days} days; choose 1 to {DAYS_MAX}"
            )));
        }
        let current = self.current(service).await?;
        let mut changes = policy_changes(&current, user)?;
        let changed_settings = changes
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let changed_settings = changed_settings.collect();
        if self.certificates(service, &current)?.len() >= CERTIFICATES_MAX {
            return Err(Error::Conflict(format!(
                "the service has {CERTIFICATES_MAX} unexpired certificates; wait until some \
                 expire, or add a CA of your own to {CLIENT_CA}"
            )));
        }

        let now_ms = now_ms();
        let issued = Issued {
            serial: authority::new_serial(),
            user: user.into(),
            by: by.into(),
            issued_ms: now_ms,
            expires_ms: now_ms + days.cast_signed() * DAY_MS,
        };
        let (mut trusted, others) = self.authorities(service, &current)?;
        self.prune_revocations(service, &current, &trusted).await;
        let reused = self.take_issuer(service, &mut trusted, issued.expires_ms)?;
        let is_spent = |ca: &Authority| ca.issued.iter().all(|c| c.is_long_expired(now_ms));
        trusted.retain(is_spent);

        // Drop the CAs that have no valid certificates, so that the settings do not grow forever.
        let is_dropped =
            |name: Option<String>| trusted.iter().any(|ca| Some(&ca.name) == name.as_ref());
        let mut cas = pem_blocks::without(current.value(CLIENT_CA), |der| {
            is_dropped(console_cas::subject_of(der))
        });
        let mut issuer = match reused {
            Some(issuer) => issuer,
            None => {
                let new = Authority::create(&self.key, &service.id, self.peer(service)?, now_ms)?;
                cas = pem_blocks::with(&cas, &new.certificate);
                new
            }
        };
        if cas != current.value(CLIENT_CA) {
            changes.push((CLIENT_CA.into(), cas));
        }

        let (certificate, key) = issuer.sign(&self.key, &issued, is_uri(user))?;
        self.settings.set(&service.id, &changes).await?;
        issuer.issued.retain(|old| !old.is_long_expired(now_ms));
        issuer.issued.push(issued.clone());
        let store = &self.services.store;
        store.set_json(&setting_of(service, &issuer), &issuer)?;

        // Only a CA's own service may delete it, because that service may be issuing with it.
        for spent in trusted
            .iter()
            .chain(others.iter().filter(|ca| is_spent(ca)))
        {
            if spent.service == service.id || store.service(&spent.service)?.is_none() {
                store.unset(&setting_of(service, spent))?;
            }
        }
        Ok(NewCertificate {
            details: Certificate::of(&issued, None),
            certificate,
            key,
            changed_settings,
        })
    }

    /// Identifies the service's other region, if it has one.
    fn peer(&self, service: &Service) -> anyhow::Result<Option<String>> {
        let pair = self.services.pairs.get(&service.id)?;
        Ok(pair.and_then(|pair| pair.peer_service.or(pair.peer)))
    }

    /// Removes from `trusted`, and returns, a CA that only this service trusts and that can issue
    /// the certificate. A CA is not reused if a newer service exists, which may be a fork that has
    /// inherited it, or if the service's other region has changed.
    fn take_issuer(
        &self,
        service: &Service,
        trusted: &mut Vec<Authority>,
        expires_ms: i64,
    ) -> anyhow::Result<Option<Authority>> {
        let peer = self.peer(service)?;
        let mut services = self.services.store.services()?;
        services.retain(|other| other.org == service.org && service_of(&other.id) != service.id);

        let position = trusted.iter().position(|authority| {
            authority.service == service.id
                && authority.peer == peer
                && authority.expires_ms() > expires_ms
                && authority.can_sign(&self.key)
                && services.iter().all(|s| s.created_ms < authority.created_ms)
        });
        Ok(position.map(|position| trusted.swap_remove(position)))
    }

    /// Fails if `value` for `tls-client-ca` lacks a CA of the console that has a valid certificate.
    pub fn check_cas_kept(
        &self,
        service: &Service,
        settings: &[Set],
        value: &str,
    ) -> Result<(), Error> {
        // List the certificates as if the service trusted only the CAs that it would lose.
        let mut dropped = Current(settings.to_vec());
        for set in dropped.0.iter_mut().filter(|set| set.name == CLIENT_CA) {
            let missing = console_cas::missing_from(&set.value, value);
            set.value = missing.iter().map(|block| block.text).collect();
        }

        let certificates = self.certificates(service, &dropped)?;
        let valid = certificates.iter().filter(|c| c.revoked_ms.is_none());
        match valid.count() {
            0 => Ok(()),
            count => Err(Error::Conflict(format!(
                "the new value lacks the console's CA, and would lock out {count} of its \
                 certificates; keep that CA in the value, or upgrade the Terraform provider, which \
                 then keeps it; to remove the CA, also give the current value as the expected one"
            ))),
        }
    }
}
