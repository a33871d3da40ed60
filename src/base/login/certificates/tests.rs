//! Tests the decisions on certificates. The comparison with OpenSSL is an end-to-end test.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;

type Ca = CertifiedIssuer<'static, KeyPair>;

fn year(year: i32) -> u64 {
    date_time_ymd(year, 1, 1).unix_timestamp() as u64
}

fn params(name: &str, serial: u64, expires: i32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial.into());
    params.not_after = date_time_ymd(expires, 1, 1);
    params
}

fn authority(name: &str, expires: i32, parent: Option<&Ca>) -> Ca {
    let mut params = params(name, 1, expires);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    match parent {
        Some(parent) => Ca::signed_by(params, key, parent).unwrap(),
        None => Ca::self_signed(params, key).unwrap(),
    }
}

/// Returns a chain with the serial number 200, which expires in 2040.
fn issue(ca: &Ca, name: &str) -> [CertificateDer<'static>; 2] {
    let leaf = params(name, 200, 2040).signed_by(&KeyPair::generate().unwrap(), ca);
    [leaf.unwrap().der().clone(), ca.der().clone()]
}

fn revocation_list(ca: &Ca, serial: u64) -> String {
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(ca).unwrap().pem().unwrap()
}

fn trust(authorities: &str, lists: &str, cluster: &str) -> Trust {
    let authorities = Authorities::parse(authorities).unwrap();
    let cluster = Authorities::parse(cluster).unwrap();
    Trust::new(authorities, Revocations::parse(lists).unwrap(), &cluster)
}

#[test]
fn a_chain_expires_with_its_first_certificate() {
    for (root, middle, first) in [(2050, 2050, 2040), (2050, 2035, 2035), (2032, 2035, 2032)] {
        let root = authority("root", root, None);
        let chain = issue(&authority("middle", middle, Some(&root)), "app");
        let trust = trust(&root.pem(), "", "");

        assert_eq!(trust.verify(&chain, year(2030)), Ok(year(first)));
        assert!(trust.verify(&chain, year(first) + 1).is_err());
    }
}

#[test]
fn any_list_revokes_a_certificate_or_its_issuer() {
    let root = authority("root", 2050, None);
    let middle = authority("middle", 2050, Some(&root));
    let chain = issue(&middle, "app");
    let verify = |lists: &str| trust(&root.pem(), lists, "").verify(&chain, year(2030));

    let others = revocation_list(&middle, 7) + &revocation_list(&root, 200);
    assert!(verify(&others).is_ok());
    for list in [revocation_list(&middle, 200), revocation_list(&root, 1)] {
        assert_eq!(verify(&format!("{others}{list}")), Err(Refusal::Revoked));
    }

    let listed = trust(
        &(root.pem() + &middle.pem()),
        &revocation_list(&root, 1),
        "",
    );
    assert_eq!(
        listed.verify(&chain[..1], year(2030)),
        Err(Refusal::Revoked)
    );
}

#[test]
fn a_revoked_or_expired_ca_takes_the_configured_ones_below_it_along() {
    let root = authority("root", 2035, None);
    let middle = authority("middle", 2050, Some(&root));
    let issuing = authority("issuing", 2050, Some(&middle));
    let [leaf, _] = issue(&issuing, "app");
    let chain = [leaf];

    let all = issuing.pem() + &root.pem() + &middle.pem();
    assert_eq!(
        trust(&all, "", "").verify(&chain, year(2030)),
        Ok(year(2035))
    );
    assert_eq!(
        trust(&all, "", "").verify(&chain, year(2036)),
        Err(Refusal::Expired)
    );

    let without_root = issuing.pem() + &middle.pem();
    assert_eq!(
        trust(&without_root, "", "").verify(&chain, year(2036)),
        Ok(year(2040))
    );
    let revoked = trust(&without_root, &revocation_list(&root, 1), "");
    assert_eq!(revoked.verify(&chain, year(2030)), Err(Refusal::Revoked));
}

#[test]
fn a_pinned_certificate_signs_in_but_issues_nothing() {
    for is_ca in [IsCa::ExplicitNoCa, IsCa::NoCa] {
        let mut params = params("app", 1, 2040);
        params.is_ca = is_ca;
        let pinned = Ca::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let trust = trust(&pinned.pem(), "", "");

        let chain = issue(&pinned, "default");
        assert_eq!(trust.verify(&chain[1..], year(2030)), Ok(year(2040)));
        assert_eq!(trust.verify(&chain, year(2030)), Err(Refusal::NotAuthority));
    }
}

#[test]
fn the_work_for_a_chain_with_countless_paths_is_limited() {
    let stranger = authority("stranger", 2050, None);
    let mut chain = issue(&stranger, "app").to_vec();
    chain.extend(vec![stranger.der().clone(); 30]);

    let trust = trust(&authority("root", 2050, None).pem(), "", "");
    assert_eq!(trust.verify(&chain, year(2030)), Err(Refusal::TooComplex));
}

#[test]
fn the_clusters_authority_is_not_trusted_below_another_one() {
    let root = authority("root", 2050, None);
    let cluster = authority("cluster", 2050, Some(&root));
    let trust = trust(&root.pem(), "", &cluster.pem());

    let refusal = trust.verify(&issue(&cluster, "app"), year(2030));
    assert_eq!(refusal, Err(Refusal::ClusterAuthority));
    assert!(trust.verify(&issue(&root, "app"), year(2030)).is_ok());
}

#[test]
fn a_name_with_a_nul_is_ambiguous() {
    let ca = authority("root", 2050, None);
    for (name, expected) in [("admin", false), ("admin\0.example.com", true)] {
        let names = UserField::CommonName.names(&issue(&ca, name)[0]);
        assert_eq!(names.is_ambiguous, expected);
    }
}

#[test]
fn pem_text_is_read_as_people_save_it_or_refused_with_the_cause() {
    let ca = authority("root", 2050, None);
    let pem = ca.pem();
    let saved = format!("\u{feff}{pem}# second\n\u{feff}{pem}").replace('\n', "\r\n  ");
    assert_eq!(Authorities::parse(&saved).unwrap().anchors.len(), 2);

    for (text, expected) in [
        ("/etc/ca.pem".into(), InvalidPem::Missing("CERTIFICATE")),
        (
            format!("{pem}{}", ca.key().serialize_pem()),
            InvalidPem::PrivateKey,
        ),
        (format!("{pem}{}", &pem[..200]), InvalidPem::Corrupt(2)),
        (
            revocation_list(&ca, 1),
            InvalidPem::Unexpected(1, "a revocation list", "CERTIFICATE"),
        ),
    ] {
        assert_eq!(Authorities::parse(&text).err(), Some(expected));
    }
}
