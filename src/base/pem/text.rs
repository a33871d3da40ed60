//! Finds the sections of PEM text (RFC 7468).
//!
//! A section is found by its markers and not by its lines, because variables, forms and templates
//! turn line breaks into spaces, into `\n`, or into nothing. The parsers of rustls and x509-parser
//! need the lines, and the errors of rustls quote them.

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

use pontoon_common::input;

use crate::{Error, Input, Label, Section, binary};

const BEGIN: &str = "-----BEGIN";
const END: &str = "-----END";
const DASHES: &str = "-----";

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

pub(crate) fn split(text: &str) -> Result<Input, Error> {
    // A Kubernetes Secret shows a whole file in Base64, and a JSON Web Key shows DER that way.
    if !text.contains(DASHES)
        && let Some(bytes) = decode_base64(text)
    {
        let mut found = Input::default();
        match binary::sections(&bytes)? {
            Some(sections) => found.sections = sections,
            None => found = find_sections(&String::from_utf8_lossy(&bytes)),
        }
        found.plain = None;
        found.is_blank = bytes.is_empty();
        return Ok(found);
    }
    Ok(find_sections(text))
}

fn find_sections(text: &str) -> Input {
    let mut found = Input::default();
    let mut is_plain = true;

    let mut parts = text.split(BEGIN);
    // The text between the previous section and the next.
    let mut gap = parts.next().unwrap_or_default();
    let mut is_commented = false;
    loop {
        if gap.contains(END) {
            found.headless.get_or_insert(found.sections.len() + 1);
        }
        if gap.contains("PRIVATE KEY-----") {
            found.sections.push(Section {
                label: Label::PrivateKey,
                der: None,
                is_commented: false,
            });
        }
        let Some(part) = parts.next() else { break };

        let line_start = gap.rsplit(['\n', '\r']).next().unwrap_or_default();
        let is_new_line = found.sections.is_empty() || line_start.len() < gap.len();
        if is_new_line {
            is_commented = input::trim(line_start).starts_with('#');
        }

        let armor = Armor::parse(part);
        let der = armor.body.and_then(decode_base64);
        let mut label = armor.label();
        // The CA of Windows gives a bundle the markers of a certificate.
        if label == Label::Certificate && der.as_deref().is_some_and(binary::is_bundle) {
            label = Label::Pkcs7;
        }

        let starts_line = is_new_line && input::trim(line_start).is_empty();
        is_plain &= starts_line && armor.is_plain() && label != Label::Pkcs7;
        found.sections.push(Section {
            label,
            der,
            is_commented,
        });
        gap = armor.rest;
    }

    found.plain = is_plain.then(|| text.to_string());
    found
}

/// The parts of a section, as they follow [`BEGIN`].
struct Armor<'a> {
    name: &'a str,
    /// `None` if the last marker is missing, or has another name.
    body: Option<&'a str>,
    rest: &'a str,
}

impl<'a> Armor<'a> {
    fn parse(text: &'a str) -> Armor<'a> {
        let (name, after) = text.split_once(DASHES).unwrap_or((text, ""));
        let closed = after.split_once(END).and_then(|(body, after)| {
            let (last_name, rest) = after.split_once(DASHES)?;
            let is_same = last_name.split_whitespace().eq(name.split_whitespace());
            is_same.then_some((body, rest))
        });
        Armor {
            name,
            body: closed.map(|(body, _)| body),
            rest: closed.map_or(after, |(_, rest)| rest),
        }
    }

    fn label(&self) -> Label {
        // A program that folds long lines also breaks them at the spaces in a marker.
        let words: Vec<&str> = self.name.split_whitespace().collect();
        let is_encrypted = self.body.is_some_and(|body| body.contains("Proc-Type:"));
        match words.join(" ").as_str() {
            "CERTIFICATE" | "X509 CERTIFICATE" | "X.509 CERTIFICATE" => Label::Certificate,
            "TRUSTED CERTIFICATE" => Label::TrustedCertificate,
            "X509 CRL" | "CRL" => Label::RevocationList,
            "PKCS7" | "CMS" | "PKCS #7 SIGNED DATA" => Label::Pkcs7,
            "PKCS12" => Label::Pkcs12,
            "ENCRYPTED PRIVATE KEY" => Label::EncryptedKey,
            "OPENSSH PRIVATE KEY" => Label::Other("an SSH key"),
            name if name.ends_with("PRIVATE KEY") && is_encrypted => Label::EncryptedKey,
            name if name.ends_with("PRIVATE KEY") => Label::PrivateKey,
            name if name.ends_with("PUBLIC KEY") => Label::Other("a public key"),
            name if name.ends_with("REQUEST") => Label::Other("a certificate signing request"),
            _ => Label::Other("a PEM section of an unknown type"),
        }
    }

    /// Whether the section has a standard name, and each marker has a line to itself.
    fn is_plain(&self) -> bool {
        let is_line_empty = |line: Option<&str>| input::trim(line.unwrap_or_default()).is_empty();
        let has_lines = |body: &str| {
            let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/= \t\r".contains(c);
            is_line_empty(body.split('\n').next())
                && is_line_empty(body.rsplit('\n').next())
                && body
                    .lines()
                    .all(|line| input::trim(line).chars().all(is_base64))
        };
        matches!(self.name, " CERTIFICATE" | " X509 CRL")
            && self.body.is_some_and(has_lines)
            && is_line_empty(self.rest.split('\n').next())
    }
}

/// Decodes Base64, without white space and without line breaks that are written as `\n`.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let text = text.replace("\\r", " ").replace("\\n", " ");
    let digits: String = text.split_whitespace().map(input::trim).collect();
    BASE64.decode(digits).ok()
}
