//! Reads certificate and key files, and detects changes to them.
//!
//! A change is detected by the file's ctime (which cannot be set back), length and inode. This
//! covers a rewrite in place, a rename, and a copy that preserves the modification time (tar,
//! rsync, `cp -p`).
//!
//! Invariant: a certificate is loaded only together with its matching key. A mismatch, as when only
//! one of the two has been replaced yet, is an error, and the next poll tries again.

use super::Error;
use base64::Engine;
use pontoon_common::input;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use x509_parser::extensions::GeneralName;

/// How often the files are looked at.
pub const POLL_EVERY: Duration = Duration::from_secs(2);
/// A certificate that ends sooner should have been renewed, however long it was valid, s.
const OVERDUE_MAX_S: i64 = 14 * 24 * 3600;

/// A certificate chain (leaf first) and its private key, both PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The chain's file.
    pub cert: PathBuf,
    /// The key's file.
    pub key: PathBuf,
}

impl Pair {
    /// Reads both and checks that they belong together.
    pub fn load(&self) -> Result<CertifiedKey, Error> {
        let chain = certificates(&self.cert)?;
        let key =
            PrivateKeyDer::from_pem_slice(read(&self.key)?.as_bytes()).map_err(|e| Error::Pem {
                path: self.key.clone(),
                reason: e.to_string(),
                wanted: "an unencrypted private key",
            })?;
        CertifiedKey::from_der(chain, key, &super::provider()).map_err(|source| Error::Unusable {
            path: self.cert.clone(),
            source,
        })
    }
}

/// All certificates of a PEM file; at least one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = read(path)?;
    let wrong = |reason: String| Error::Pem {
        path: path.to_owned(),
        reason,
        wanted: "certificates",
    };
    let found: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|e| wrong(e.to_string()))?;
    if found.is_empty() {
        return Err(wrong("no certificate found".into()));
    }
    Ok(found)
}

/// The certificates of a PEM file as those that are trusted to sign others.
pub fn roots(path: &Path) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for root in certificates(path)? {
        roots.add(root)?;
    }
    Ok(roots)
}

/// When the first certificate of a PEM file ends, Unix seconds; `None` where it cannot be read.
pub fn ends(path: &Path) -> Option<i64> {
    let all = certificates(path).ok()?;
    all.iter().filter_map(validity).map(|(_, end)| end).min()
}

/// When the first certificate of a PEM file ends that should have been renewed by `now_s`, Unix seconds; `None` where there is none.
pub fn overdue(path: &Path, now_s: i64) -> Option<i64> {
    let all = certificates(path).ok()?;
    let valid = all.iter().filter_map(validity);
    let overdue = valid.filter(|&valid| is_overdue(valid, now_s));
    overdue.map(|(_, end)| end).min()
}

/// That is done when a third of its time is left: where half of that is over nobody did. Of those that are valid for long two weeks
/// are enough to do it.
fn is_overdue((begin, end): (i64, i64), now: i64) -> bool {
    end - now < ((end - begin) / 6).min(OVERDUE_MAX_S)
}

/// When a third of the time is left that the first certificate of a PEM file is valid for, Unix seconds; `None` where it cannot be read.
pub fn renewal(path: &Path) -> Option<i64> {
    let all = certificates(path).ok()?;
    let (begin, end) = validity(all.first()?)?;
    Some(end - (end - begin) / 3)
}

/// From when until when a certificate is valid, Unix seconds; `None` where it cannot be read.
pub(super) fn validity(der: &CertificateDer<'_>) -> Option<(i64, i64)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let valid = certificate.validity();
    Some((valid.not_before.timestamp(), valid.not_after.timestamp()))
}

/// A certificate as PEM.
pub fn pem(der: &CertificateDer<'_>) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let lines: Vec<_> = lines.collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}

/// Those of `roots` that a chain of certificates ends at: whose name its last one was issued by.
pub fn roots_of<'a>(
    chain: &[CertificateDer<'_>],
    roots: &'a [CertificateDer<'_>],
) -> Vec<&'a CertificateDer<'a>> {
    let last = chain
        .last()
        .and_then(|c| x509_parser::parse_x509_certificate(c).ok());
    let Some((_, last)) = last else {
        return Vec::new();
    };
    let is_issuer = |root: &&CertificateDer<'_>| {
        let root = x509_parser::parse_x509_certificate(root);
        root.is_ok_and(|(_, root)| root.subject().as_raw() == last.issuer().as_raw())
    };
    roots.iter().filter(is_issuer).collect()
}

/// The host names and addresses that the first certificate of a PEM file is for.
///
/// # Errors
/// When it cannot be read.
pub fn names(path: &Path) -> Result<Vec<String>, Error> {
    let wrong = |reason: String| Error::Pem {
        path: path.to_owned(),
        reason,
        wanted: "a certificate with names",
    };
    let all = certificates(path)?;
    let (_, leaf) =
        x509_parser::parse_x509_certificate(&all[0]).map_err(|e| wrong(e.to_string()))?;
    let found = leaf
        .subject_alternative_name()
        .map_err(|e| wrong(e.to_string()))?;
    let name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_string()),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(*bytes) {
            Ok(v4) => Some(IpAddr::from(v4).to_string()),
            Err(_) => Some(IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?).to_string()),
        },
        _ => None,
    };
    Ok(found.map_or_else(Vec::new, |f| {
        f.value.general_names.iter().filter_map(name).collect()
    }))
}

/// Reads a PEM file. Each line is trimmed, because the parser would skip a certificate that is
/// indented, or that follows a byte order mark in a concatenation of files.
pub(super) fn read(path: &Path) -> Result<String, Error> {
    let bytes = std::fs::read(path).map_err(|source| Error::Io {
        path: path.to_owned(),
        source,
    })?;
    // Comments between the certificates may be in any encoding.
    let text = input::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    Ok(text
        .lines()
        .flat_map(|line| [input::trim(line), "\n"])
        .collect())
}

/// What a file looked like: time of the inode's change in ns (ctime), length, inode. `None`: it was not there.
type Stamp = Option<(i128, u64, u64)>;

/// The looks of some files, to be compared later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stamps(Vec<Stamp>);

impl Stamps {
    /// Takes them now. Take them *before* reading, so that a change during the reading is seen later.
    pub fn of(paths: &[&Path]) -> Self {
        Self(
            paths
                .iter()
                .map(|p| {
                    let m = std::fs::metadata(p).ok()?;
                    let ctime = i128::from(m.ctime()) * 1_000_000_000 + i128::from(m.ctime_nsec());
                    Some((ctime, m.len(), m.ino()))
                })
                .collect(),
        )
    }
}

/// Something made from files that can be made anew.
pub trait Reload: Send + Sync + 'static {
    /// Reads again if a file changed since the last success. True: something new is in use.
    /// An error leaves what was in use.
    fn reload(&self) -> Result<bool, Error>;
    /// The name for log lines.
    fn what(&self) -> String;
}

/// Looks at the files every `every` until the value is dropped. Must be called within a Tokio runtime.
/// One log line per new error, not one per look.
pub fn watch<R: Reload>(value: &Arc<R>, every: Duration) -> tokio::task::JoinHandle<()> {
    let weak: Weak<R> = Arc::downgrade(value);
    tokio::spawn(async move {
        let mut tick = tokio::time::interval(every);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last_error = String::new();
        loop {
            tick.tick().await;
            let Some(value) = weak.upgrade() else { return };
            let what = value.what();
            match tokio::task::spawn_blocking(move || value.reload()).await {
                Ok(Ok(true)) => {
                    tracing::info!(what, "certificate reloaded");
                    last_error.clear();
                }
                Ok(Ok(false)) => last_error.clear(),
                Ok(Err(e)) => {
                    let text = e.to_string();
                    if text != last_error {
                        tracing::error!(
                            what,
                            error = text,
                            "cannot load the new certificate; keeping the previous one"
                        );
                        last_error = text;
                    }
                }
                Err(_) => return,
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::ca::Authority;

    #[test]
    fn a_certificate_that_was_not_renewed_is_found_however_long_it_is_valid() {
        const DAY: i64 = 24 * 3600;
        // One of six days has two left when it is renewed.
        for (valid, in_time, late) in [(6, 2, 0), (90, 15, 13), (820, 15, 13)] {
            let overdue = |left: i64| is_overdue((0, valid * DAY), (valid - left) * DAY);
            assert!(!overdue(in_time) && overdue(late), "{valid} days");
        }
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "one").unwrap();
        let end = ends(&authority.cert_path()).unwrap();
        let found = [15, 13].map(|left| overdue(&authority.cert_path(), end - left * DAY));
        assert_eq!(found, [None, Some(end)]);
    }

    #[test]
    fn a_chain_ends_at_the_root_that_issued_it() {
        let dir = tempfile::tempdir().unwrap();
        let made = ["one", "other"].map(|name| {
            let own = dir.path().join(name);
            let authority = Authority::create(&own, name).unwrap();
            let (leaf, _) = authority
                .issue_server(&[])
                .unwrap()
                .write(&own, "s")
                .unwrap();
            let root = certificates(&authority.cert_path()).unwrap().remove(0);
            (
                certificates(&leaf).unwrap(),
                root,
                authority.cert_pem().to_string(),
            )
        });
        let roots = made.clone().map(|(_, root, _)| root);
        for (chain, root, text) in &made {
            let found = roots_of(chain, &roots);
            assert_eq!(found, [root]);
            let plain = |t: &str| t.split_whitespace().collect::<String>();
            assert_eq!(plain(&pem(found[0])), plain(text));
        }
    }
}
