//! Creates and renews a cluster's CA, certificates and password, for `pontoon certs` and the
//! supervisor.
//!
//! Existing files are kept, so a directory can be extended, for example with another node. A
//! certificate is reissued by the same CA if it expires soon, if it lacks a required host name, or
//! on request. Running processes reload the new file. The CA and the password are never
//! overwritten.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};

use pontoon_common::{fs, input, secret};
use pontoon_net::tls::ca::{Authority, CA_CERT, Issued, LEAF_VALID};
use pontoon_net::tls::{Identity, files};

/// Which existing certificates are renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renew {
    /// Those that expire within [`RENEW_BEFORE`].
    Ending,
    /// All of them.
    All,
}

/// A certificate is renewed with a third of its lifetime left, which leaves months to fix a
/// failure.
pub const RENEW_BEFORE: Duration = Duration::from_secs(LEAF_VALID.as_secs() / 3);

/// The nodes that have a certificate in `dir`.
pub fn known_nodes(dir: &Path) -> anyhow::Result<Vec<u64>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let name = entry?.file_name();
        let id: Option<u64> = name
            .to_str()
            .and_then(|n| n.strip_prefix("node-")?.strip_suffix(".pem")?.parse().ok());
        found.extend(id);
    }
    Ok(found)
}

/// Creates the missing certificates and password in `dir`, and renews those that `renew` selects.
/// Returns the names of those that were written.
///
/// # Errors
/// Fails if a file cannot be written or the CA cannot be used.
pub fn complete(
    dir: &Path,
    cluster: &str,
    nodes: &[u64],
    names: &[String],
    renew: Renew,
) -> anyhow::Result<Vec<String>> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let mut written = Vec::new();
    let authority = if fs::exists(&dir.join(CA_CERT))? {
        Authority::open(dir)?
    } else {
        written.push("ca".to_string());
        Authority::create(dir, &format!("Pontoon {cluster}"))?
    };

    let old_names = files::names(&dir.join("server.pem")).unwrap_or_default();
    // The server certificate is reissued if it lacks a name, such as that of a new Docker host.
    let lacks_name = names.iter().any(|n| !old_names.contains(n));
    // The gateway certificate is reissued if it names another cluster. An older release, which does
    // not know this certificate, may have changed the cluster ID without updating it.
    let gateway = files::names(&dir.join("gateway.pem")).unwrap_or_default();
    let is_foreign = !gateway.contains(&Identity::Gateway.dns_name(cluster));

    let mut issue = |name: String,
                     issued: &dyn Fn() -> Result<Issued, pontoon_net::tls::Error>|
     -> anyhow::Result<()> {
        let file = dir.join(format!("{name}.pem"));
        let lacks_name = (lacks_name && name == "server") || (is_foreign && name == "gateway");
        if !file.exists()
            || lacks_name
            || renew == Renew::All
            || expires_within(&file, RENEW_BEFORE)
        {
            issued()?.write(dir, &name)?;
            written.push(name);
        }
        Ok(())
    };

    // Keep the existing names, which clients may be using.
    let mut names = names.to_vec();
    names.extend(old_names);
    issue("server".into(), &|| authority.issue_server(&names))?;
    issue("admin".into(), &|| authority.issue_admin(cluster))?;
    issue("gateway".into(), &|| authority.issue_gateway(cluster))?;
    for id in nodes {
        issue(format!("node-{id}"), &|| authority.issue_node(cluster, *id))?;
    }

    if !fs::exists(&dir.join(PASSWORD))? {
        let path = dir.join(PASSWORD);
        secret::write(&path, &secret::make()).with_context(|| path.display().to_string())?;
        written.push(PASSWORD.to_string());
    }
    Ok(written)
}

/// Whether the first certificate in `file` expires within `time`.
pub fn expires_within(file: &Path, time: Duration) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let then = now.unwrap_or_default() + time;
    files::earliest_expiry(file).is_some_and(|end| end < then.as_secs() as i64)
}

/// The name of the password file.
pub const PASSWORD: &str = "password";

/// Reads the password that [`complete`] generated.
///
/// # Errors
/// Fails if the password file cannot be read or is empty.
pub fn password(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(PASSWORD);
    let password = input::read_password(&path).with_context(|| path.display().to_string())?;
    ensure!(
        !password.is_empty(),
        "{} is empty; write the password on its first line",
        path.display()
    );
    Ok(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_files_are_created() {
        let dir = tempfile::tempdir().unwrap();
        let first = complete(dir.path(), "c-1", &[1], &[], Renew::Ending).unwrap();
        assert_eq!(
            first,
            ["ca", "server", "admin", "gateway", "node-1", "password"]
        );
        let ca = std::fs::read(dir.path().join(CA_CERT)).unwrap();
        let pass = password(dir.path()).unwrap();
        assert_eq!(pass.len(), 32);

        assert_eq!(
            complete(dir.path(), "c-1", &[1, 2], &[], Renew::Ending).unwrap(),
            ["node-2"]
        );
        assert_eq!(std::fs::read(dir.path().join(CA_CERT)).unwrap(), ca);
        assert_eq!(password(dir.path()).unwrap(), pass);

        let names = ["192.0.2.7".to_string()];
        for written in [vec!["server"], vec![]] {
            let again = complete(dir.path(), "c-1", &[], &names, Renew::Ending).unwrap();
            assert_eq!(again, written);
        }
    }

    #[test]
    fn a_directory_of_an_earlier_release_gets_a_gateway_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let complete = || complete(dir.path(), "c-1", &[1], &[], Renew::Ending).unwrap();
        complete();
        std::fs::remove_file(dir.path().join("gateway.pem")).unwrap();
        assert_eq!(complete(), ["gateway"]);

        // Simulate an earlier release that changed the cluster ID and left this certificate as it
        // was.
        let authority = Authority::open(dir.path()).unwrap();
        let before = authority.issue_gateway("c-0").unwrap();
        before.write(dir.path(), "gateway").unwrap();
        assert_eq!(complete(), ["gateway"]);
        assert!(complete().is_empty());
    }

    #[test]
    fn a_renewed_certificate_keeps_its_names_and_its_ca() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["cache.example.com".to_string(), "192.0.2.7".to_string()];
        complete(dir.path(), "c-1", &[1], &names, Renew::Ending).unwrap();
        let file = |name: &str| dir.path().join(name);
        let before =
            ["ca.pem", "server.pem", "node-1.pem"].map(|f| std::fs::read(file(f)).unwrap());

        let written = complete(
            dir.path(),
            "c-1",
            &known_nodes(dir.path()).unwrap(),
            &[],
            Renew::All,
        );
        assert_eq!(written.unwrap(), ["server", "admin", "gateway", "node-1"]);

        let after = ["ca.pem", "server.pem", "node-1.pem"].map(|f| std::fs::read(file(f)).unwrap());
        assert_eq!(before[0], after[0]);
        assert!(before[1] != after[1] && before[2] != after[2]);
        let kept = files::names(&file("server.pem")).unwrap();
        assert!(names.iter().all(|n| kept.contains(n)), "{kept:?}");

        // A renewed certificate has its full lifetime.
        assert!(!expires_within(&file("server.pem"), RENEW_BEFORE));
        assert!(!expires_within(
            &file("server.pem"),
            LEAF_VALID - Duration::from_secs(60)
        ));
        assert!(expires_within(
            &file("server.pem"),
            LEAF_VALID + Duration::from_secs(60)
        ));
    }
}
