//! Issues, lists and revokes the client certificates of a service's users.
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

use super::authority::{self, Authority, DAY_MS, Issued};
use super::{Changes, Current, Logins, pem};

/// How long a certificate is valid, unless the request says otherwise.
pub const DEFAULT_DAYS: u64 = 90;
/// The longest lifetime of a certificate.
const DAYS_MAX: u64 = 825;
/// Maximum number of unexpired certificates per service, including the revoked ones, which have
/// entries in the revocation lists. Issuing another is refused.
const CERTIFICATES_MAX: usize = 1000;

const CLIENT_CA: &str = "tls-client-ca";
const CLIENT_CRL: &str = "tls-client-crl";
const AUTH_CLIENTS: &str = "tls-auth-clients";
const AUTH_CLIENTS_USER: &str = "tls-auth-clients-user";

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
    format!("client-ca/{}", service.org)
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
    fn authorities(
        &self,
        service: &Service,
        current: &Current,
    ) -> anyhow::Result<(Vec<Authority>, Vec<Authority>)> {
        let blocks = pem::blocks(current.value(CLIENT_CA)).into_iter();
        let trusted: BTreeSet<Vec<u8>> = blocks.map(|block| block.der).collect();
        let is_trusted = |authority: &Authority| {
            let own = pem::blocks(&authority.certificate);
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
        let reused = self.take_issuer(service, &mut trusted, issued.expires_ms)?;
        let is_spent = |ca: &Authority| ca.issued.iter().all(|c| c.is_long_expired(now_ms));
        trusted.retain(is_spent);

        // Drop the CAs that have no valid certificates, so that the settings do not grow forever.
        let is_dropped =
            |name: Option<String>| trusted.iter().any(|ca| Some(&ca.name) == name.as_ref());
        let mut cas = pem::without(current.value(CLIENT_CA), |der| {
            is_dropped(authority::subject_of(der))
        });
        let lists = pem::without(current.value(CLIENT_CRL), |der| {
            is_dropped(authority::issuer_of(der))
        });
        let mut issuer = match reused {
            Some(issuer) => issuer,
            None => {
                let new = Authority::create(&service.id, self.peer(service)?, now_ms)?;
                cas = pem::with(&cas, &new.certificate);
                new
            }
        };
        for (name, value) in [(CLIENT_CA, cas), (CLIENT_CRL, lists)] {
            if value != current.value(name) {
                changes.push((name.into(), value));
            }
        }

        let (certificate, key) = issuer.sign(&issued, is_uri(user))?;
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

    /// Takes the CA out of `trusted` that can issue a certificate for this service alone. Any
    /// service that is newer than a CA may be a fork, and a former standby is independent too.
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
                && services.iter().all(|s| s.created_ms < authority.created_ms)
        });
        Ok(position.map(|position| trusted.swap_remove(position)))
    }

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

        let changes = self.revocation(service, &current, |issued| issued.serial == serial)?;
        self.settings.set(&service.id, &changes).await?;
        Ok(found)
    }

    /// The changes that revoke the matching certificates. There are none if those are revoked.
    pub(super) fn revocation(
        &self,
        service: &Service,
        current: &Current,
        matches: impl Fn(&Issued) -> bool,
    ) -> anyhow::Result<Changes> {
        let mut lists = current.value(CLIENT_CRL).to_string();
        let mut revocations = authority::revocations_in(&lists);
        let now_ms = now_ms();

        for authority in self.authorities(service, current)?.0 {
            let old = revocations.remove(&authority.name).unwrap_or_default();
            let valid = authority.issued.iter();
            let valid = valid.filter(|issued| !issued.is_long_expired(now_ms));
            let entries = valid.filter_map(|issued| {
                let at_ms = old.get(&issued.serial).copied();
                let at_ms = at_ms.or(matches(issued).then_some(now_ms))?;
                Some((issued.serial.clone(), at_ms))
            });
            let new: authority::Revocations = entries.collect();

            if new.keys().any(|serial| !old.contains_key(serial)) {
                let is_own =
                    |der: &[u8]| authority::issuer_of(der).as_ref() == Some(&authority.name);
                let list = authority.revocation_list(&new, now_ms)?;
                lists = pem::with(&pem::without(&lists, is_own), &list);
            }
        }

        let is_changed = lists != current.value(CLIENT_CRL);
        Ok(Vec::from_iter(
            is_changed.then(|| (CLIENT_CRL.into(), lists)),
        ))
    }
}
