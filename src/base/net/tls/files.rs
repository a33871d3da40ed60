//! Reads certificate and key files, and detects changes to them.
//!
//! A change is detected by the file's ctime (which cannot be set back), length and inode. This
//! covers a rewrite in place, a rename, and a copy that preserves the modification time (tar,
//! rsync, `cp -p`).
//!
//! Invariant: a certificate is loaded only together with its matching key. A mismatch, as when only
//! one of the two has been replaced yet, is an error, and the next poll tries again.

use super::{Error, Roots};
use anyhow::Context;
use pontoon_pem::Content;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use x509_parser::extensions::GeneralName;

/// How often the files are checked for changes.
pub const POLL_EVERY: Duration = Duration::from_secs(2);
/// A certificate with more than this many seconds left is never overdue for renewal.
const OVERDUE_MAX_S: i64 = 14 * 24 * 3600;

/// A certificate chain (leaf first) and its private key, in any form that `pontoon_pem` reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The chain's file.
    pub cert: PathBuf,
    /// The key's file.
    pub key: PathBuf,
}

impl Pair {
    /// Reads both files and checks that the key matches the certificate.
    pub fn load(&self) -> Result<CertifiedKey, Error> {
        let chain = certificates(&self.cert)?;
        let key = private_key(&self.key)?;
        CertifiedKey::from_der(chain, key, &super::provider()).map_err(|source| Error::Unusable {
            path: self.cert.clone(),
            source,
        })
    }
}

/// Like [`Pair::load`], for a client's certificate, which only its server judges. It may be X.509
/// version 1, or have a critical extension that webpki does not know.
pub fn client_identity(pair: &Pair) -> anyhow::Result<CertifiedKey> {
    let mut chain = certificates(&pair.cert)?;
    let key = super::provider()
        .key_provider
        .load_private_key(private_key(&pair.key)?);
    let key = key.with_context(|| {
        let path = pair.key.display();
        format!("cannot use the key {path}; use RSA of 2,048 bits or more, P-256, P-384 or Ed25519")
    })?;

    let public_key = key.public_key();
    let has_key = |der: &CertificateDer<'_>| {
        let parsed = x509_parser::parse_x509_certificate(der);
        parsed.is_ok_and(|(_, parsed)| Some(parsed.public_key().raw) == public_key.as_deref())
    };
    let leaf = chain
        .iter()
        .position(has_key)
        .with_context(|| mismatch(pair))?;
    chain[..=leaf].rotate_right(1);
    Ok(CertifiedKey::new(chain, key))
}

/// The error for a key that belongs to another certificate.
pub(super) fn mismatch(pair: &Pair) -> String {
    format!(
        "{} is not the private key of the certificate {}; use the key that was issued with it",
        pair.key.display(),
        pair.cert.display()
    )
}

/// Reads a file and decodes it with `decode`.
fn read<T>(
    path: &Path,
    wanted: &'static str,
    decode: fn(&[u8]) -> Result<T, pontoon_pem::Error>,
) -> Result<T, Error> {
    let bytes = pontoon_pem::read(path).map_err(|cause| Error::Io {
        path: path.to_owned(),
        cause,
    })?;
    decode(&bytes).map_err(|error| Error::Pem {
        path: path.to_owned(),
        reason: error.to_string(),
        wanted,
    })
}

pub(super) fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    read(path, "an unencrypted private key", pontoon_pem::private_key)
}

/// Reads all certificates of a file. Fails if there are none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    read(path, "certificates", pontoon_pem::certificates)
}

/// Reads the certificates of a file that may verify servers. Fails if there are none.
pub fn authorities(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    read(path, "CA certificates", pontoon_pem::server_authorities)
}

/// The files in which OpenSSL looks for CAs in a directory: those that `openssl rehash` has named,
/// such as `5ed36f99.0`. Like OpenSSL, it ignores a missing directory and broken links.
pub fn hashed(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let is_hashed = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.split_once('.').is_some_and(|(hash, number)| {
            let is_hash = hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
            is_hash && number.parse::<u32>().is_ok()
        })
    };
    let list = || -> std::io::Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(dir)?;
        entries.map(|entry| Ok(entry?.path())).collect()
    };

    let mut paths = match list() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|cause| Error::Io {
            path: dir.to_owned(),
            cause,
        })?,
    };
    paths.retain(|path| is_hashed(path) && path.is_file());
    paths.sort();
    Ok(paths)
}

/// Reads the [`authorities`] of a file as PEM text that can be given to any client.
pub fn authorities_text(path: &Path) -> Result<String, Error> {
    Ok(authorities(path)?.iter().map(pem).collect())
}

/// Reads the [`authorities`] of a file as trusted roots.
pub fn roots(path: &Path) -> Result<Roots, Error> {
    let mut roots = Roots::default();
    for root in authorities(path)? {
        roots.add(root)?;
    }
    Ok(roots)
}

/// Reads the CAs that issue the certificates of a cluster's members. Fails if there are none.
pub(super) fn cluster_roots(path: &Path) -> Result<RootCertStore, Error> {
    let authorities = roots(path)?.into_authorities();
    if authorities.is_empty() {
        return Err(Error::Roots(format!(
            "{} contains no CA; use a certificate with CA:TRUE and the key usage keyCertSign",
            path.display()
        )));
    }
    Ok(authorities)
}

/// The earliest expiry among a PEM file's certificates, in Unix seconds. `None` if the file cannot
/// be read.
pub fn earliest_expiry(path: &Path) -> Option<i64> {
    let chain = certificates(path).ok()?;
    chain.iter().filter_map(validity).map(|(_, end)| end).min()
}

/// The earliest expiry, in Unix seconds, among a PEM file's certificates that should have been
/// renewed by `now_s`. `None` if none is overdue.
pub fn overdue(path: &Path, now_s: i64) -> Option<i64> {
    let chain = certificates(path).ok()?;
    let valid = chain.iter().filter_map(validity);
    let overdue = valid.filter(|&valid| is_overdue(valid, now_s));
    overdue.map(|(_, end)| end).min()
}

/// Whether a certificate has missed its renewal. Renewal is due with a third of the lifetime left,
/// and is overdue with less than a sixth or two weeks left, whichever is shorter.
fn is_overdue((start, end): (i64, i64), now: i64) -> bool {
    end - now < ((end - start) / 6).min(OVERDUE_MAX_S)
}

/// When a PEM file's first certificate is due for renewal, in Unix seconds: with a third of its
/// lifetime left. `None` if the file cannot be read.
pub fn renewal(path: &Path) -> Option<i64> {
    let chain = certificates(path).ok()?;
    let (start, end) = validity(chain.first()?)?;
    Some(end - (end - start) / 3)
}

/// The start and end of a certificate's validity, in Unix seconds. `None` if it cannot be parsed.
pub(super) fn validity(der: &CertificateDer<'_>) -> Option<(i64, i64)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let valid = certificate.validity();
    Some((valid.not_before.timestamp(), valid.not_after.timestamp()))
}

/// Encodes a certificate as PEM.
pub fn pem(der: &CertificateDer<'_>) -> String {
    Content::ServerAuthorities.encode(der)
}

/// The roots whose subject is the issuer of the chain's last certificate.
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

/// The host names and IP addresses in a PEM file's first certificate.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn names(path: &Path) -> Result<Vec<String>, Error> {
    let pem_error = |reason: String| Error::Pem {
        path: path.to_owned(),
        reason,
        wanted: "a certificate with names",
    };

    let chain = certificates(path)?;
    let (_, leaf) =
        x509_parser::parse_x509_certificate(&chain[0]).map_err(|e| pem_error(e.to_string()))?;
    let found = leaf
        .subject_alternative_name()
        .map_err(|e| pem_error(e.to_string()))?;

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

/// A file's ctime in nanoseconds, length and inode. `None` if the file is missing.
type Stamp = Option<(i128, u64, u64)>;

/// A snapshot of some files' metadata, for detecting changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stamps(Vec<Stamp>);

impl Stamps {
    /// Takes the snapshot. Call this *before* reading the files, so that a change during the read
    /// is detected later.
    pub(crate) fn of(paths: &[&Path]) -> Self {
        Self(
            paths
                .iter()
                .map(|path| {
                    let metadata = std::fs::metadata(path).ok()?;
                    let ctime = i128::from(metadata.ctime()) * 1_000_000_000
                        + i128::from(metadata.ctime_nsec());
                    Some((ctime, metadata.len(), metadata.ino()))
                })
                .collect(),
        )
    }
}

/// A value that is loaded from files and can be reloaded when they change.
pub trait Reload: Send + Sync + 'static {
    /// Reloads if a file has changed since the last successful load, and returns whether it did.
    /// After an error the previous value stays in use.
    fn reload(&self) -> Result<bool, Error>;
    /// Returns a description of this value for log messages.
    fn what(&self) -> String;
}

/// Polls the files at `interval` until the value is dropped. A repeated error is logged only once.
/// Must be called within a Tokio runtime.
pub fn watch<R: Reload>(value: &Arc<R>, interval: Duration) -> tokio::task::JoinHandle<()> {
    let weak: Weak<R> = Arc::downgrade(value);
    tokio::spawn(async move {
        let mut tick = tokio::time::interval(interval);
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
    fn an_overdue_renewal_is_detected_for_any_lifetime() {
        const DAY: i64 = 24 * 3600;
        // A six-day certificate is renewed with two days left.
        for (valid, in_time, late) in [(6, 2, 0), (90, 15, 13), (820, 15, 13)] {
            let overdue = |left: i64| is_overdue((0, valid * DAY), (valid - left) * DAY);
            assert!(!overdue(in_time) && overdue(late), "{valid} days");
        }

        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "one").unwrap();
        let end = earliest_expiry(&authority.cert_path()).unwrap();
        let found = [15, 13].map(|left| overdue(&authority.cert_path(), end - left * DAY));
        assert_eq!(found, [None, Some(end)]);
    }

    #[test]
    fn a_chain_ends_at_the_root_that_issued_it() {
        let dir = tempfile::tempdir().unwrap();
        let issued = ["one", "other"].map(|name| {
            let ca_dir = dir.path().join(name);
            let authority = Authority::create(&ca_dir, name).unwrap();
            let (leaf, _) = authority
                .issue_server(&[])
                .unwrap()
                .write(&ca_dir, "s")
                .unwrap();
            let root = certificates(&authority.cert_path()).unwrap().remove(0);
            (
                certificates(&leaf).unwrap(),
                root,
                authority.cert_pem().to_string(),
            )
        });

        let roots = issued.clone().map(|(_, root, _)| root);
        for (chain, root, text) in &issued {
            let found = roots_of(chain, &roots);
            assert_eq!(found, [root]);
            let plain = |t: &str| t.split_whitespace().collect::<String>();
            assert_eq!(plain(&pem(found[0])), plain(text));
        }
    }
}
