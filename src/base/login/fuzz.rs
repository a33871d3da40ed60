//! The fuzz targets for the parsers of this crate; see tests/fuzz/README.md.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use pontoon_pem::Content;

use crate::Rules;
use crate::certificates::{Authorities, Revocations, Trust, UserField};
use crate::token::{self, FetchedKeys, Verifier};

/// Reads four lines: rules with their keys, and a token's header, claims and signature. They are
/// not encoded, so that a mutation reaches the JSON. No signature is valid.
pub fn token(data: &[u8]) {
    let mut lines = data.splitn(4, |byte| *byte == b'\n');
    let text = String::from_utf8_lossy(lines.next().unwrap_or_default());
    let rules = Rules::parse(&text).unwrap_or_default();
    assert!(Rules::parse(&rules.to_text()).is_ok());

    let parts: Vec<String> = lines.map(|line| URL_SAFE_NO_PAD.encode(line)).collect();
    let verifier = Verifier::new(&rules, &FetchedKeys::new());
    for secret in [parts.join(".").as_bytes(), data] {
        token::is_token(secret);
        let refusal = verifier
            .verify(b"app", secret, 1)
            .expect_err("a forged token");
        assert!(!refusal.is_authentic());
    }
}

/// Reads the input as a file in any form, as a certificate, and as a revocation list.
pub fn certificate(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = (Authorities::parse(&text), Revocations::parse(&text));

    let _ = (pontoon_pem::private_key(data), pontoon_pem::from_der(data));
    for content in [Content::ClientAuthorities, Content::RevocationLists] {
        if let Ok(stored) = pontoon_pem::normalize(data, content) {
            let objects = pontoon_pem::only(stored.as_bytes(), content);
            assert_eq!(objects, pontoon_pem::only(data, content));
        }
    }

    let authorities = Authorities::parse(&Content::ClientAuthorities.encode(data));
    let authorities = authorities.unwrap_or_default();
    let revocations = Revocations::parse(&Content::RevocationLists.encode(data));
    let revocations = revocations.unwrap_or_default();

    let trust = Trust::new(authorities, revocations, &Authorities::default());
    let _ = trust.verify(&[data.into(), data.into()], 1_800_000_000);
    for field in [UserField::CommonName, UserField::Uri] {
        let found = field.names(data);
        assert!(found.is_ambiguous || found.names.iter().all(|name| !name.contains(&0)));
    }
}
