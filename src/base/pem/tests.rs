//! Tests every form of a certificate, a list and a key, and the errors for other content.

use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair};

use super::*;

const CA: Content = Content::ClientAuthorities;

/// Returns a leaf, its CA, and the leaf's key.
fn chain() -> (Vec<u8>, Vec<u8>, KeyPair) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::default().signed_by(&key, &ca).unwrap();
    (leaf.der().to_vec(), ca.der().to_vec(), key)
}

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let len = u16::try_from(content.len()).unwrap().to_be_bytes();
    [&[tag, 0x82], &len[..], &content].concat()
}

/// The forms in which PEM text arrives after it was saved, pasted or passed in a variable.
fn forms(pem: &str) -> Vec<Vec<u8>> {
    let mut texts = Vec::new();
    for line_break in ["\n", "\r\n", "\r", "\n    ", " ", "", "\\n", "\\r\\n"] {
        texts.push(pem.replace('\n', line_break));
    }
    texts.push(format!("\u{feff}\"{}\"", pem.replace('\n', "\\n")));
    texts.push(pem.replace(' ', "\n"));
    texts.push(STANDARD.encode(pem));

    let mut forms: Vec<Vec<u8>> = texts.into_iter().map(String::into_bytes).collect();
    forms.push(pem.encode_utf16().flat_map(u16::to_le_bytes).collect());
    forms.push([b"0 Soci\xe9t\xe9\n", pem.as_bytes()].concat());
    forms
}

#[test]
fn every_form_gives_the_same_certificates() {
    let (leaf, ca, _) = chain();
    let id = element(der::OID, &[&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, 2]]);
    let signed = element(der::SEQUENCE, &[&element(der::FIELD_0, &[&ca, &leaf])]);
    let bundle = element(der::SEQUENCE, &[&id, &element(der::FIELD_0, &[&signed])]);

    let mut inputs = forms(&(CA.encode(&leaf) + &CA.encode(&ca)));
    inputs.extend(forms(&encode("PKCS7", &bundle)));
    inputs.push(CA.encode(&bundle).into());
    inputs.push([&leaf[..], &ca, b"\n"].concat());
    inputs.push(STANDARD.encode(&bundle).into());
    inputs.push(bundle);

    let expected = [leaf, ca];
    for (number, input) in inputs.iter().enumerate() {
        assert_eq!(only(input, CA).unwrap(), expected, "form {number}");
        assert_eq!(certificates(input).unwrap().len(), 2);

        let text = normalize(input, CA).unwrap();
        let markers = text.lines().map(input::trim);
        let markers = markers.filter(|line| *line == "-----BEGIN CERTIFICATE-----");
        assert_eq!(markers.count(), 2, "form {number}");
        assert_eq!(normalize(text.as_bytes(), CA).unwrap(), text);
    }
}

#[test]
fn plain_text_is_stored_as_it_is() {
    let text = format!("# Ours\n{}", CA.encode(&chain().1)).replace('\n', "\r\n  ");
    assert_eq!(normalize(text.as_bytes(), CA).unwrap(), text.trim());
    assert_eq!(normalize(b" \r\n", CA).unwrap(), "");
}

#[test]
fn every_form_gives_the_same_key() {
    let (leaf, _, key) = chain();
    let mut inputs = forms(&(CA.encode(&leaf) + &key.serialize_pem()));
    inputs.push(key.serialize_der());
    for input in inputs {
        let found = private_key(&input).unwrap();
        assert_eq!(found.secret_der(), key.serialize_der());
        assert_eq!(private_key_text(&input).unwrap(), key.serialize_pem());
        assert_eq!(only(&input, CA), Err(Error::PrivateKey));
    }
    assert_eq!(from_der(&key.serialize_der()), Some(key.serialize_pem()));
}

#[test]
fn trust_settings_are_obeyed() {
    let (_, ca, _) = chain();
    let clients = element(der::OID, &[&[0x2b, 6, 1, 5, 5, 7, 3, 2]]);
    for (list, for_clients) in [(der::SEQUENCE, true), (der::FIELD_0, false)] {
        let settings = element(der::SEQUENCE, &[&element(list, &[&clients])]);
        let der = [&ca[..], &settings].concat();
        for input in [encode("TRUSTED CERTIFICATE", &der).into_bytes(), der] {
            let expected = for_clients.then(|| vec![ca.clone()]);
            assert_eq!(only(&input, CA), expected.ok_or(Error::Distrusted(1)));
            assert_eq!(server_authorities(&input).is_ok(), !for_clients);
        }
    }
}

#[test]
fn other_content_is_refused_with_the_cause() {
    let (leaf, _, key) = chain();
    let pem = CA.encode(&leaf);
    let list = encode("X509 CRL", &leaf);
    for (input, expected) in [
        ("/etc/ca.pem".into(), Error::Missing("CERTIFICATE")),
        (format!("{pem}{}", &pem[..200]), Error::Corrupt(2)),
        (format!("{pem}{}", &pem[200..]), Error::Corrupt(2)),
        (format!("{pem}# {pem}"), Error::Commented(2)),
        (
            list,
            Error::Unexpected(1, "a revocation list", "CERTIFICATE"),
        ),
    ] {
        assert_eq!(normalize(input.as_bytes(), CA), Err(expected));
    }
    assert_eq!(
        certificates(format!("{pem}# {pem}").as_bytes())
            .unwrap()
            .len(),
        1
    );

    let archive = element(der::SEQUENCE, &[&[2, 1, 3], &element(der::SEQUENCE, &[])]);
    let encrypted = encode("ENCRYPTED PRIVATE KEY", &leaf);
    let cut_key = key.serialize_pem().replace('\n', "")[..120].to_string();
    for (input, expected) in [
        (&leaf[..], Error::NotFound("private key", "a certificate")),
        (&leaf[..100], Error::CorruptDer),
        (b"\n", Error::NotFound("private key", "empty")),
        (&archive, Error::Pkcs12),
        (encrypted.as_bytes(), Error::EncryptedKey),
        (cut_key.as_bytes(), Error::Corrupt(1)),
    ] {
        assert_eq!(private_key(input).err(), Some(expected));
    }
}
