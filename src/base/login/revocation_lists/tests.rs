//! Tests of adding and removing revocations, judged by the verification of certificates.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevocationReason, RevokedCertParams, date_time_ymd,
};

use super::*;
use crate::certificates::{Authorities, Refusal, Trust};

/// The serial numbers that are tried. The last needs a leading zero in DER.
const SERIALS: [u64; 4] = [2, 3, 4, 200];

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new(name: &str) -> Ca {
        Ca::with_name(&[(DnType::CommonName, name)])
    }

    fn with_name(attributes: &[(DnType, &str)]) -> Ca {
        let mut params = CertificateParams::default();
        params.distinguished_name.remove(DnType::CommonName);
        for (kind, value) in attributes {
            params.distinguished_name.push(kind.clone(), *value);
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ca(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn list(&self, serials: impl IntoIterator<Item = u64>) -> String {
        self.list_with_reason(serials, None)
    }

    fn list_with_reason(
        &self,
        serials: impl IntoIterator<Item = u64>,
        reason_code: Option<RevocationReason>,
    ) -> String {
        let entry = |serial: u64| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 2, 3),
            reason_code,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.into_iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let pem = params.signed_by(&self.0).unwrap().pem().unwrap();
        pem.trim().into()
    }

    /// Those of [`SERIALS`] whose certificates a node refuses under `lists`.
    fn revoked(&self, lists: &str) -> Vec<u64> {
        let authorities = Authorities::parse(&self.0.pem()).unwrap();
        let revocations = Revocations::parse(lists).unwrap();
        let trust = Trust::new(authorities, revocations, &Authorities::default());

        let is_revoked = |serial: &u64| {
            let mut params = CertificateParams::default();
            params.serial_number = Some((*serial).into());
            let leaf = params.signed_by(&KeyPair::generate().unwrap(), &self.0);
            let verified = trust.verify(&[leaf.unwrap().der().clone()], 1_900_000_000);
            assert!(matches!(verified, Ok(_) | Err(Refusal::Revoked)));
            verified.is_err()
        };
        SERIALS.into_iter().filter(is_revoked).collect()
    }
}

#[test]
fn an_empty_foreign_or_older_list_undoes_no_revocation() {
    let ca = Ca::new("Ours");
    let other = Ca::new("Theirs");
    let current = ca.list([2, 200]);

    for given in [String::new(), ca.list([]), ca.list([2]), other.list([])] {
        assert!(covers(&current, &given));
        assert_eq!(add(&current, &given).unwrap(), current);
    }

    let foreign = other.list([3]);
    assert!(!covers(&current, &foreign));
    let both = add(&current, &foreign).unwrap();
    assert_eq!(both, format!("{foreign}\n{current}"));

    let all = add(&both, &ca.list([4])).unwrap();
    assert_eq!(ca.revoked(&all), [2, 4, 200]);
    assert_eq!(other.revoked(&all), [3]);
    assert_eq!(add(&all, &all).unwrap(), all);
}

#[test]
fn a_complete_list_replaces_the_earlier_ones_of_its_ca() {
    let ca = Ca::new("Ours");
    let saved = format!("\u{feff}{}", ca.list([2]).replace('\n', "\r\n  "));
    let current = add(&saved, &ca.list([3])).unwrap();
    assert_eq!(ca.revoked(&current), [2, 3]);

    let complete = format!("# Today\n{}", ca.list([2, 3, 4]));
    assert_eq!(add(&current, &complete).unwrap(), complete);
}

#[test]
fn lists_that_drop_expired_entries_leave_only_those_entries_behind() {
    let ca = Ca::new("Ours");
    let mut current = String::new();
    for day in 2..32 {
        current = add(&current, &ca.list(day..day + 50)).unwrap();
    }

    let lists = decode(&current).unwrap();
    assert_eq!(lists.len(), 2);
    assert!(covers(&current, &ca.list(2..81)));

    let (_, rest) = x509_parser::parse_x509_crl(&lists[1]).unwrap();
    let entries = rest.iter_revoked_certificates();
    let times = Vec::from_iter(entries.map(|entry| entry.revocation_date.timestamp()));
    assert_eq!(times, [date_time_ymd(2020, 2, 3).unix_timestamp(); 29]);
}

#[test]
fn an_invalid_or_too_large_addition_is_refused() {
    let ca = Ca::new("Ours");
    let current = ca.list([2]);
    for invalid in ["clients.crl", &ca.0.pem()] {
        assert!(!covers(&current, invalid));
        assert!(matches!(add(&current, invalid), Err(InvalidChange::Pem(_))));
    }

    let full = ca.list(1000..9000);
    assert!(full.len() < DOCUMENT_LEN_MAX);
    let error = add(&full, &ca.list(9000..11_000)).unwrap_err();
    assert!(error.to_string().contains(REMOVE), "{error}");
}

#[test]
fn a_removal_takes_only_what_it_names() {
    let ca = Ca::new("Our CA");
    let other = Ca::new("Theirs");
    let current = add(&ca.list([2, 3, 200]), &other.list([2, 4])).unwrap();

    for (request, ours, theirs) in [
        ("", &[2, 3, 200][..], &[2, 4][..]),
        ("\u{feff}00:C8\r\n\r\nserial=04\r\n", &[2, 3], &[2]),
        ("0x2  our ca", &[3, 200], &[2, 4]),
        ("* Theirs", &[2, 3, 200], &[]),
    ] {
        let rest = remove_before_adding(&current, request, None).unwrap();
        assert_eq!(ca.revoked(&rest), ours, "{request}");
        assert_eq!(other.revoked(&rest), theirs, "{request}");
    }

    for (request, expected) in [
        ("2", "several CAs"),
        ("3\n5", "no revocation matches \"5\""),
        ("3 Theirs", "no revocation matches"),
        ("*", "line 1 is invalid"),
        ("3\nall", "line 2 is invalid"),
    ] {
        let error = remove_before_adding(&current, request, None)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn issuing_ca(organization: &str) -> Ca {
    Ca::with_name(&[
        (DnType::OrganizationName, organization),
        (DnType::CommonName, "Issuing CA"),
    ])
}

#[test]
fn a_name_of_several_cas_is_refused_and_a_whole_name_selects_one() {
    let one = issuing_ca("One");
    let two = issuing_ca("Two");
    let current = add(&one.list([2, 3]), &two.list([2, 4])).unwrap();

    for request in ["* Issuing CA", "2 Issuing CA"] {
        let error = remove_before_adding(&current, request, None)
            .unwrap_err()
            .to_string();
        assert!(error.contains("O=One, CN=Issuing CA"), "{error}");
        assert!(error.contains("O=Two, CN=Issuing CA"), "{error}");
    }
    assert!(matches!(
        remove_before_adding(&current, "2", None),
        Err(InvalidChange::Ambiguous(_))
    ));

    let rest = remove_before_adding(&current, "* O=Two, CN=Issuing CA", None).unwrap();
    assert_eq!(one.revoked(&rest), [2, 3]);
    assert!(two.revoked(&rest).is_empty());

    let rest = remove_before_adding(&current, "2 O=One, CN=Issuing CA", None).unwrap();
    assert_eq!(one.revoked(&rest), [3]);
    assert_eq!(two.revoked(&rest), [2, 4]);
}

#[test]
fn a_replacement_needs_a_list_of_the_same_ca() {
    let one = issuing_ca("One");
    let current = one.list([2, 3]);
    let replace = |given: &str| remove_before_adding(&current, "* Issuing CA", Some(given));

    for given in [String::new(), issuing_ca("Two").list([2])] {
        let error = replace(&given).unwrap_err().to_string();
        assert!(error.contains("on its own"), "{error}");
    }
    for given in [one.list([]), one.list([3]), issuing_ca("ONE").list([3])] {
        assert_eq!(replace(&given).unwrap(), "");
    }

    let rest = remove_before_adding(&current, "2 Issuing CA", Some("")).unwrap();
    assert_eq!(one.revoked(&rest), [3]);
}

#[test]
fn a_removal_ignores_letter_case_and_repeated_spaces() {
    let ca = Ca::new("Acme  CA");
    let current = add(&ca.list([2, 3]), &Ca::new("ACME CA").list([2, 4])).unwrap();

    for request in ["2", "2 acme ca", "2 cn=Acme   CA"] {
        let rest = remove_before_adding(&current, request, None).unwrap();
        assert_eq!(ca.revoked(&rest), [3, 4], "{request}");
    }
}

#[test]
fn an_entry_with_the_reason_remove_from_crl_neither_revokes_nor_removes() {
    let ca = Ca::new("Ours");
    let released = ca.list_with_reason([2, 3], Some(RevocationReason::RemoveFromCrl));
    assert!(ca.revoked(&released).is_empty());

    let held = ca.list_with_reason([2], Some(RevocationReason::CertificateHold));
    for given in [format!("{released}\n{}", ca.list([])), released] {
        assert_eq!(ca.revoked(&add(&held, &given).unwrap()), [2]);
    }
}
