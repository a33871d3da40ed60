//! Reads certificates, revocation lists and private keys in every form that is unambiguous.
//!
//! Those are PEM text, even without its line breaks; DER; either of them in Base64; PKCS #7; and
//! OpenSSL's TRUSTED CERTIFICATE. `text` finds the sections of a text, and `binary` recognizes DER.
//!
//! Invariant: an error never quotes the input, which may contain a private key.

mod binary;
pub mod der;
mod text;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use pontoon_common::input;
use pontoon_settings::{Format, Kind};

/// The largest file that is read, in bytes.
const FILE_LEN_MAX: u64 = 16 << 20;

/// Why an input is refused. A number is the position of a section, starting at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("expected PEM text with -----BEGIN {0}-----; give the file's content, not its name")]
    Missing(&'static str),
    #[error("the text contains a private key; remove it")]
    PrivateKey,
    #[error("PEM section {0} is incomplete or corrupt; copy it again")]
    Corrupt(usize),
    #[error("the DER data is incomplete or corrupt; copy the file again, in binary mode")]
    CorruptDer,
    #[error("PEM section {0} is commented out; remove it, or remove the #")]
    Commented(usize),
    #[error("section {0} is {1}, but -----BEGIN {2}----- is expected; remove or replace it")]
    Unexpected(usize, &'static str, &'static str),
    #[error("no {0} found: the content is {1}")]
    NotFound(&'static str, &'static str),
    #[error("the private key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
    #[error(
        "the content is a PKCS #12 archive; convert it with `openssl pkcs12 -in FILE -nodes -out \
         NEW_FILE`, and add -nokeys if you need only its certificates"
    )]
    Pkcs12,
    #[error(
        "the trust settings of TRUSTED CERTIFICATE {0} exclude this use; remove the certificate, \
         or clear them with `openssl x509 -clrtrust -clrreject`"
    )]
    Distrusted(usize),
}

/// What a setting or a file is meant to hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// The CAs that verify clients.
    ClientAuthorities,
    /// The CAs that verify servers.
    ServerAuthorities,
    RevocationLists,
}

impl Content {
    /// Returns `None` for a kind of setting that is not PEM text.
    pub fn of(kind: Kind) -> Option<Content> {
        match kind {
            Kind::Document(Format::Certificates) => Some(Content::ClientAuthorities),
            Kind::Document(Format::RevocationLists) => Some(Content::RevocationLists),
            _ => None,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Content::ClientAuthorities | Content::ServerAuthorities => "CERTIFICATE",
            Content::RevocationLists => "X509 CRL",
        }
    }

    /// Encodes one certificate or list as PEM text.
    pub fn encode(self, der: &[u8]) -> String {
        encode(self.label(), der)
    }
}

fn encode(label: &str, der: &[u8]) -> String {
    let body = STANDARD.encode(der);
    let lines = body.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let body = lines.collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

/// What a section claims to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Label {
    Certificate,
    /// A certificate, followed by the uses for which OpenSSL trusts it.
    TrustedCertificate,
    RevocationList,
    Pkcs7,
    Pkcs12,
    PrivateKey,
    EncryptedKey,
    /// Something that is never used, with its description.
    Other(&'static str),
}

impl Label {
    fn description(self) -> &'static str {
        match self {
            Label::Certificate | Label::TrustedCertificate => "a certificate",
            Label::RevocationList => "a revocation list",
            Label::Pkcs7 => "a PKCS #7 bundle of something else",
            Label::Pkcs12 => "a PKCS #12 archive",
            Label::PrivateKey | Label::EncryptedKey => "a private key",
            Label::Other(description) => description,
        }
    }
}

/// A PEM section, or one object of a binary file.
struct Section {
    label: Label,
    /// `None` if the section is incomplete or corrupt.
    der: Option<Vec<u8>>,
    is_commented: bool,
}

/// An input that has been split into its sections.
#[derive(Default)]
struct Input {
    sections: Vec<Section>,
    /// The text, if every program that reads PEM understands all of its sections.
    plain: Option<String>,
    is_blank: bool,
    /// The position of a section that has only its last line.
    headless: Option<usize>,
}

impl Input {
    fn split(bytes: &[u8]) -> Result<Input, Error> {
        if let Some(sections) = binary::sections(bytes)? {
            return Ok(Input {
                sections,
                ..Input::default()
            });
        }

        // Comments between the sections may be in any encoding.
        let text = String::from_utf8(bytes.to_vec()).ok();
        let text = text.filter(|text| !text.contains('\0') && text.contains('\n'));
        let text = text.or_else(|| input::decode(bytes).ok());
        let text = text.unwrap_or_else(|| String::from_utf8_lossy(bytes).into());
        text::split(&text)
    }

    /// The sections that are not commented out, each with its position.
    fn active(&self) -> impl Iterator<Item = (&Section, usize)> {
        let numbered = self.sections.iter().zip(1..);
        numbered.filter(|(section, _)| !section.is_commented)
    }

    /// Explains why the input has no `wanted`.
    fn lacks(&self, wanted: &'static str) -> Error {
        match self.active().next().map(|(section, _)| section.label) {
            Some(Label::Pkcs12) => Error::Pkcs12,
            Some(label) => Error::NotFound(wanted, label.description()),
            None if self.is_blank => Error::NotFound(wanted, "empty"),
            None if !self.sections.is_empty() => Error::Commented(1),
            None if self.headless.is_some() => Error::Corrupt(1),
            None => Error::NotFound(wanted, "neither PEM nor DER"),
        }
    }

    fn certificates(&self, usage: Option<Content>) -> Result<Vec<CertificateDer<'static>>, Error> {
        let mut found = Vec::new();
        let mut distrusted = None;
        for (section, number) in self.active() {
            match section.certificates(number, usage) {
                Ok(certificates) => found.extend(certificates),
                // A system's bundle also lists the CAs that it distrusts.
                Err(error @ Error::Distrusted(_)) => distrusted = Some(error),
                Err(error) => return Err(error),
            }
        }

        if found.is_empty() {
            return Err(distrusted.unwrap_or_else(|| self.lacks("certificate")));
        }
        Ok(found.into_iter().map(CertificateDer::from).collect())
    }

    fn only(&self, content: Content) -> Result<Vec<Vec<u8>>, Error> {
        for section in &self.sections {
            match section.label {
                Label::PrivateKey | Label::EncryptedKey => return Err(Error::PrivateKey),
                Label::Pkcs12 => return Err(Error::Pkcs12),
                _ => {}
            }
        }
        if self.sections.is_empty() && !self.is_blank {
            let corrupt = self.headless.map(Error::Corrupt);
            return Err(corrupt.unwrap_or(Error::Missing(content.label())));
        }

        let mut found = Vec::new();
        for (section, number) in self.sections.iter().zip(1..) {
            if section.is_commented {
                return Err(Error::Commented(number));
            }
            let objects = match content {
                Content::RevocationLists => section.revocation_lists(number)?,
                _ => section.certificates(number, Some(content))?,
            };
            if objects.is_empty() {
                let description = section.label.description();
                return Err(Error::Unexpected(number, description, content.label()));
            }
            found.extend(objects);
        }
        Ok(found)
    }
}

impl Section {
    fn der(&self, number: usize) -> Result<&[u8], Error> {
        self.der.as_deref().ok_or(Error::Corrupt(number))
    }

    fn certificates(&self, number: usize, usage: Option<Content>) -> Result<Vec<Vec<u8>>, Error> {
        match self.label {
            Label::Certificate => Ok(vec![self.der(number)?.to_vec()]),
            Label::TrustedCertificate => {
                let trusted = binary::Trusted::parse(self.der(number)?);
                let trusted = trusted.ok_or(Error::Corrupt(number))?;
                if usage.is_some_and(|usage| !trusted.allows(usage)) {
                    return Err(Error::Distrusted(number));
                }
                Ok(vec![trusted.certificate.to_vec()])
            }
            Label::Pkcs7 => Ok(self.bundle(number)?.certificates),
            _ => Ok(Vec::new()),
        }
    }

    fn revocation_lists(&self, number: usize) -> Result<Vec<Vec<u8>>, Error> {
        match self.label {
            Label::RevocationList => Ok(vec![self.der(number)?.to_vec()]),
            Label::Pkcs7 => Ok(self.bundle(number)?.revocation_lists),
            _ => Ok(Vec::new()),
        }
    }

    fn bundle(&self, number: usize) -> Result<binary::Bundle, Error> {
        binary::Bundle::parse(self.der(number)?).ok_or(Error::Corrupt(number))
    }
}

/// Reads a file for the other functions.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_LEN_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > FILE_LEN_MAX {
        let message = format!("the file is larger than {} MiB", FILE_LEN_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(bytes)
}

/// Returns at least one certificate, and ignores everything else, such as a private key.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    Input::split(bytes)?.certificates(None)
}

/// Like [`certificates`], without those whose trust settings exclude the verification of servers.
pub fn server_authorities(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    Input::split(bytes)?.certificates(Some(Content::ServerAuthorities))
}

/// Returns the first private key, and ignores everything else.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    let input = Input::split(bytes)?;
    let with_label = |label| input.active().find(|(section, _)| section.label == label);
    if let Some((section, number)) = with_label(Label::PrivateKey) {
        let der = section.der(number)?.to_vec();
        return PrivateKeyDer::try_from(der).map_err(|_| Error::Corrupt(number));
    }

    match with_label(Label::EncryptedKey) {
        Some(_) => Err(Error::EncryptedKey),
        None => Err(input.lacks("private key")),
    }
}

/// Returns the [`private_key`] as PEM text that any library can read.
pub fn private_key_text(bytes: &[u8]) -> Result<String, Error> {
    let key = private_key(bytes)?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok(encode(label, key.secret_der()))
}

/// Converts DER to PEM, for a caller that handles only text. Returns `None` for any other input.
pub fn from_der(bytes: &[u8]) -> Option<String> {
    let as_text = |section: &Section| {
        let der = section.der.as_deref()?;
        let label = match section.label {
            Label::Certificate => "CERTIFICATE",
            Label::TrustedCertificate => "TRUSTED CERTIFICATE",
            Label::RevocationList => "X509 CRL",
            Label::Pkcs7 => "PKCS7",
            Label::Pkcs12 => "PKCS12",
            Label::EncryptedKey => "ENCRYPTED PRIVATE KEY",
            Label::PrivateKey => return private_key_text(der).ok(),
            Label::Other(_) => return None,
        };
        Some(encode(label, der))
    };
    binary::sections(bytes).ok()??.iter().map(as_text).collect()
}

/// Decodes an input that must have nothing but `content`, as a setting does. A blank input has no
/// objects.
pub fn only(bytes: &[u8], content: Content) -> Result<Vec<Vec<u8>>, Error> {
    Input::split(bytes)?.only(content)
}

/// Converts a new value of a setting to the PEM text that is stored, which the nodes of every
/// release can read. Such text is only trimmed, and so keeps its comments.
pub fn normalize(bytes: &[u8], content: Content) -> Result<String, Error> {
    let input = Input::split(bytes)?;
    let objects = input.only(content)?;
    // Release 0.5.0 has stored such text, so `only` cannot refuse it.
    if let Some(number) = input.headless {
        return Err(Error::Corrupt(number));
    }

    let encoded = || objects.iter().map(|der| content.encode(der)).collect();
    let text: String = input.plain.unwrap_or_else(encoded);
    Ok(input::trim(&text).into())
}

#[cfg(test)]
mod tests;
