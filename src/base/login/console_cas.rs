//! Keeps the console's certificates working when Terraform, a `Cache` or a file sets the settings
//! for certificates. None of those knows what the console has added.
//!
//! A CA of the console is recognized by its name, so the rules hold for every console's CAs.

use x509_parser::parse_x509_certificate;

use crate::pem_blocks::{self, Block};
use crate::revocation_lists::{self, InvalidChange};

pub const CLIENT_CA: &str = "tls-client-ca";
pub const CLIENT_CRL: &str = "tls-client-crl";
pub const AUTH_CLIENTS: &str = "tls-auth-clients";
pub const AUTH_CLIENTS_USER: &str = "tls-auth-clients-user";

/// The start of the common name of every CA that a console creates.
pub const NAME_PREFIX: &str = "Pontoon client CA ";

/// The settings whose default ignores certificates, with that default and what the console sets.
const SWITCHES: [(&str, &str, &str); 2] = [
    (AUTH_CLIENTS, "no", "optional"),
    (AUTH_CLIENTS_USER, "off", "CN"),
];

/// The common name of a certificate's subject.
pub fn subject_of(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    Some(name.as_str().ok()?.into())
}

/// The console's CAs that are in `current` but not in `given`.
pub fn missing_from<'a>(current: &'a str, given: &str) -> Vec<Block<'a>> {
    let given = pem_blocks::blocks(given);
    let mut missing = pem_blocks::blocks(current);
    missing.retain(|block| {
        subject_of(&block.der).is_some_and(|name| name.starts_with(NAME_PREFIX))
            && given.iter().all(|own| own.der != block.der)
    });
    missing
}

/// Returns the CAs in `given`, followed by the console's CAs in `current`.
pub fn added_to(current: &str, given: &str) -> String {
    let missing = missing_from(current, given).into_iter();
    missing.fold(given.into(), |text, block| {
        pem_blocks::with(&text, block.text)
    })
}

/// Returns `current` without the CAs that [`added_to`] would add to `given`.
pub fn without_added(current: &str, given: &str) -> String {
    let added = missing_from(current, given);
    pem_blocks::without(current, |der| added.iter().any(|block| block.der == der))
}

/// Whether the setting `name` has a default under which no certificate signs in.
pub fn is_switch(name: &str) -> bool {
    SWITCHES.iter().any(|(own, ..)| *own == name)
}

/// Whether [`Current::value_to_set`] can change a value of the setting `name`.
pub fn concerns(name: &str) -> bool {
    is_switch(name) || name == CLIENT_CA || name == CLIENT_CRL
}

/// A service's current values of `tls-client-ca` and `tls-client-crl`.
#[derive(Clone, Copy)]
pub struct Current<'a> {
    pub authorities: &'a str,
    pub revocations: &'a str,
}

impl Current<'_> {
    /// The value that the console's certificates need in place of `value`, if `name` is a setting
    /// that the configuration omits.
    pub fn instead_of(self, name: &str, value: &str) -> Option<&'static str> {
        let mut switches = SWITCHES.into_iter();
        let (.., needed) = switches.find(|(own, off, _)| *own == name && *off == value)?;
        (!missing_from(self.authorities, "").is_empty()).then_some(needed)
    }

    /// The value to send for the setting `name`. `value` is in the configuration, or with
    /// `is_omitted` it is the value to which the setting returns.
    ///
    /// # Errors
    /// Fails if the revocations in `value` cannot be added.
    pub fn value_to_set(
        self,
        name: &str,
        value: &str,
        is_omitted: bool,
    ) -> Result<String, InvalidChange> {
        Ok(match name {
            CLIENT_CA => added_to(self.authorities, value),
            // A node of release 0.5.0 would replace the lists.
            CLIENT_CRL => revocation_lists::add(self.revocations, value)?,
            _ if is_omitted => self.instead_of(name, value).unwrap_or(value).into(),
            _ => value.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn certificate(name: &str) -> String {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        let certificate = params.self_signed(&KeyPair::generate().unwrap());
        certificate.unwrap().pem().trim().into()
    }

    #[test]
    fn a_configuration_replaces_every_ca_but_the_consoles() {
        let console = certificate(&format!("{NAME_PREFIX}4f"));
        let own = certificate("Ours");
        let current = Current {
            authorities: &format!("{}\n{console}", certificate("Earlier")),
            revocations: "",
        };
        let set = |value: &str| current.value_to_set(CLIENT_CA, value, false).unwrap();

        assert_eq!(set(""), console);
        assert_eq!(set(&own), format!("{own}\n{console}"));
        assert_eq!(set(&set(&own)), set(&own));
        assert_eq!(without_added(&set(&own), &own).trim(), own);
        assert_eq!(without_added(&console, &console), console);
    }

    #[test]
    fn an_omitted_setting_keeps_the_consoles_certificates_working() {
        let console = certificate(&format!("{NAME_PREFIX}4f"));
        let own = certificate("Ours");
        for (authorities, name, value, is_omitted, expected) in [
            (&console, AUTH_CLIENTS, "no", true, "optional"),
            (&console, AUTH_CLIENTS_USER, "off", true, "CN"),
            (&console, AUTH_CLIENTS, "no", false, "no"),
            (&console, AUTH_CLIENTS, "yes", true, "yes"),
            (&console, "http", "no", true, "no"),
            (&own, AUTH_CLIENTS, "no", true, "no"),
        ] {
            let current = Current {
                authorities,
                revocations: "",
            };
            let sent = current.value_to_set(name, value, is_omitted).unwrap();
            assert_eq!(sent, expected, "{name}");
        }
    }
}
