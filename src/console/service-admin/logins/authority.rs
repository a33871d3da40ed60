//! A certificate authority (CA) that the console has created for the clients of a service. It is
//! unrelated to the cluster's CA, which never signs a client in.
//!
//! Invariants:
//! - A client's private key is never stored, and the CA's is stored only encrypted.
//! - Only issuing needs the CA's key. After a rotation of the master key, the CA's certificates
//!   stay valid and can be revoked, and a new CA issues the next ones.
//! - Each CA has a name of its own, because a revocation list is matched to its CA by name.

use std::collections::BTreeMap;

use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType, SerialNumber,
};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use x509_parser::parse_x509_crl;
use x509_parser::x509::X509Name;

use pontoon_backup::key::DatabaseKey;
use pontoon_login::console_cas::NAME_PREFIX;
use pontoon_login::pem_blocks;

pub(super) const DAY_MS: i64 = 86_400_000;
const CA_LIFETIME_MS: i64 = 3650 * DAY_MS;
/// How far a node's clock may be behind the console's.
const CLOCK_SKEW_MS: i64 = DAY_MS;
/// The start of an encrypted key, which continues in hexadecimal. It names the format's version.
const ENCRYPTED: &str = "encrypted-1:";

/// A CA, with the certificates that it has issued.
#[derive(Serialize, Deserialize)]
pub(super) struct Authority {
    /// Its common name.
    pub name: String,
    /// The ID of the service for which it issues certificates.
    pub service: String,
    /// The other region of that service when the CA was created.
    pub peer: Option<String>,
    pub created_ms: i64,
    pub certificate: String,
    /// The private key, encrypted. Release 0.5.0 has stored it as PEM text.
    key: String,
    pub issued: Vec<Issued>,
}

/// The record of an issued certificate.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Issued {
    /// The serial number in hexadecimal.
    pub serial: String,
    pub user: String,
    pub by: String,
    pub issued_ms: i64,
    pub expires_ms: i64,
}

impl Issued {
    /// Whether every node regards the certificate as expired.
    pub(super) fn is_long_expired(&self, now_ms: i64) -> bool {
        self.expires_ms + CLOCK_SKEW_MS < now_ms
    }
}

/// The times of revocation in Unix milliseconds, by serial number.
pub(super) type Revocations = BTreeMap<String, i64>;

/// Returns a random serial number that needs no padding in DER, so it has only one spelling.
pub(super) fn new_serial() -> String {
    let mut bytes: [u8; 16] = rand::random();
    bytes[0] = bytes[0] & 0x3f | 0x40;
    hex::encode(bytes)
}

impl Authority {
    pub(super) fn create(
        database_key: &DatabaseKey,
        service: &str,
        peer: Option<String>,
        now_ms: i64,
    ) -> anyhow::Result<Authority> {
        let name = format!("{NAME_PREFIX}{}", new_serial());
        let mut params = params(&name, now_ms, now_ms + CA_LIFETIME_MS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = KeyPair::generate()?;
        let mut authority = Authority {
            name,
            service: service.into(),
            peer,
            created_ms: now_ms,
            certificate: params.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
            issued: Vec::new(),
        };
        authority.encrypt_key(database_key)?;
        Ok(authority)
    }

    /// Encrypts the CA's key. Returns false if it was encrypted already.
    pub(super) fn encrypt_key(&mut self, database_key: &DatabaseKey) -> anyhow::Result<bool> {
        if !self.key.starts_with("-----BEGIN") {
            return Ok(false);
        }

        let encrypted = database_key.encrypt(self.key.as_bytes(), &self.name);
        let encrypted = encrypted.context("cannot encrypt the key of a client CA")?;
        self.key = format!("{ENCRYPTED}{}", hex::encode(encrypted));
        Ok(true)
    }

    /// Returns `None` if the key was encrypted under another master key.
    fn key(&self, database_key: &DatabaseKey) -> Option<KeyPair> {
        let encrypted = hex::decode(self.key.strip_prefix(ENCRYPTED)?).ok()?;
        let pem = database_key.decrypt(&encrypted, &self.name)?;
        KeyPair::from_pem(std::str::from_utf8(&pem).ok()?).ok()
    }

    pub(super) fn can_sign(&self, database_key: &DatabaseKey) -> bool {
        self.key(database_key).is_some()
    }

    pub(super) fn expires_ms(&self) -> i64 {
        self.created_ms + CA_LIFETIME_MS
    }

    fn issuer(&self, key: KeyPair) -> anyhow::Result<Issuer<'static, KeyPair>> {
        Ok(Issuer::from_ca_cert_pem(&self.certificate, key)?)
    }

    /// Returns a new certificate and its private key as PEM text. With `has_uri`, the user's name
    /// is also the certificate's URI name.
    pub(super) fn sign(
        &self,
        database_key: &DatabaseKey,
        issued: &Issued,
        has_uri: bool,
    ) -> anyhow::Result<(String, String)> {
        let mut params = params(&issued.user, issued.issued_ms, issued.expires_ms)?;
        params.serial_number = Some(hex::decode(&issued.serial)?.into());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        if has_uri {
            params.subject_alt_names = vec![SanType::URI(issued.user.as_str().try_into()?)];
        }

        let own_key = self.key(database_key);
        let own_key = own_key.context("the master key does not decrypt the client CA's key")?;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer(own_key)?)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }

    /// Returns a revocation list as PEM text. If the CA's key is lost, another key signs it, because
    /// nodes do not check the signature.
    pub(super) fn revocation_list(
        &self,
        database_key: &DatabaseKey,
        revocations: &Revocations,
        now_ms: i64,
    ) -> anyhow::Result<String> {
        let entry = |(serial, at_ms): (&String, &i64)| {
            anyhow::Ok(RevokedCertParams {
                serial_number: hex::decode(serial)?.into(),
                revocation_time: time_of(*at_ms)?,
                reason_code: None,
                invalidity_date: None,
            })
        };
        let params = CertificateRevocationListParams {
            this_update: time_of(now_ms)?,
            next_update: time_of(now_ms + CA_LIFETIME_MS)?,
            crl_number: SerialNumber::from(now_ms.cast_unsigned()),
            issuing_distribution_point: None,
            revoked_certs: revocations.iter().map(entry).collect::<Result<_, _>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let key = self.key(database_key).map_or_else(KeyPair::generate, Ok)?;
        Ok(params.signed_by(&self.issuer(key)?)?.pem()?)
    }
}

fn params(common_name: &str, now_ms: i64, expires_ms: i64) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.not_before = time_of(now_ms - CLOCK_SKEW_MS)?;
    params.not_after = time_of(expires_ms)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    Ok(params)
}

fn time_of(ms: i64) -> anyhow::Result<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(ms / 1000).context("the time is out of range")
}

fn common_name(name: &X509Name<'_>) -> Option<String> {
    Some(name.iter_common_name().next()?.as_str().ok()?.into())
}

/// The common name of a revocation list's CA.
pub(super) fn issuer_of(list: &[u8]) -> Option<String> {
    common_name(parse_x509_crl(list).ok()?.1.issuer())
}

/// Reads the revocation lists in PEM text, by the common names of their CAs.
pub(super) fn revocations_in(text: &str) -> BTreeMap<String, Revocations> {
    let mut found = BTreeMap::<String, Revocations>::new();
    for block in pem_blocks::blocks(text) {
        if let Ok((_, list)) = parse_x509_crl(&block.der)
            && let Some(name) = common_name(list.issuer())
        {
            let entries = list.iter_revoked_certificates().map(|entry| {
                let at_ms = entry.revocation_date.timestamp() * 1000;
                (hex::encode(entry.raw_serial()), at_ms)
            });
            found.entry(name).or_default().extend(entries);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use pontoon_backup::key::MasterKey;

    use super::*;

    #[test]
    fn each_authority_finds_its_own_revocations_even_without_its_key() {
        let new_key = || DatabaseKey::of(&MasterKey::parse(&MasterKey::generate()).unwrap());
        let key = new_key();
        let now_ms = 1_800_000_000_000;
        let mut text = String::new();
        let mut expected = BTreeMap::new();
        for (later_key, can_sign) in [(&key, true), (&new_key(), false)] {
            let authority = Authority::create(&key, "s-1", None, now_ms).unwrap();
            assert_eq!(authority.can_sign(later_key), can_sign);

            let revocations = (0..50).map(|n| (new_serial(), now_ms - n * 1000)).collect();
            let list = authority.revocation_list(later_key, &revocations, now_ms);
            text = pem_blocks::with(&text, &list.unwrap());
            expected.insert(authority.name, revocations);
        }
        assert_eq!(revocations_in(&text), expected);
    }
}
