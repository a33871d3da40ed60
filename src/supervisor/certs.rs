//! `pontoon certs`, and the files that it and `pontoon dev` make: a CA, certificates, a password.
//!
//! What exists is kept: a folder can be completed, for example for one more node. A certificate is issued anew, by the same CA,
//! where it ends soon, lacks a name, or where that is asked for; who uses it reads it again. The CA and the password are never overwritten.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_common::secret;
use pontoon_config as config;
use pontoon_net::tls::ca::{Authority, CA_CERT, Issued, LEAF_VALID};
use pontoon_net::tls::{Identity, files};
use pontoon_term::{ExitStatus, Output, print};

/// Which certificates that there are are issued anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renew {
    /// Those of whose time a third is left.
    Ending,
    /// All of them.
    All,
}

/// A certificate is renewed when a third of its time is left: somebody has months to mend what keeps it from being renewed.
pub const RENEW_BEFORE: Duration = Duration::from_secs(LEAF_VALID.as_secs() / 3);

/// Makes what a cluster's nodes, operators and clients need to trust each other, in one folder:
/// ca.pem and ca.key, server.pem/.key (shown to clients), node-<id>.pem/.key, admin.pem/.key, gateway.pem/.key, password.
///
/// What the folder already has is kept, so that it can be completed later.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon certs --dir ./certs --cluster-id c-1 --node 1 --node 2 --node 3 \\
      --name cache.example.com
  pontoon certs --dir ./certs --cluster-id c-1 --node 4        one more node, same CA
  pontoon certs --dir ./certs --cluster-id c-1 --renew         new certificates for all, same CA")]
pub struct Args {
    /// The folder
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The cluster's id
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: String,
    /// The id of a node that needs a certificate
    #[arg(long = "node", value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    nodes: Vec<u64>,
    /// A host name or IP address that clients use, besides localhost, 127.0.0.1 and ::1
    #[arg(long = "name", value_name = "NAME", value_parser = parse_name)]
    names: Vec<String>,
    /// Issues all certificates anew, those of nodes that have one included. Nodes, gateways and supervisors take them within
    /// seconds and disconnect nobody
    #[arg(long)]
    renew: bool,
    /// How to print what was made
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// An id that nodes take: before a CA is made for another one.
fn parse_cluster_id(text: &str) -> Result<String, String> {
    let right = "give lower-case letters, digits and hyphens, 1 to 40 of them";
    config::check_cluster_id(text).map_err(|wrong| format!("{wrong}; {right}"))?;
    Ok(text.to_string())
}

/// What a certificate can be for: a host, all hosts of a domain (`*.`), an address.
pub fn parse_name(text: &str) -> Result<String, String> {
    crate::parse_host(text.strip_prefix("*.").unwrap_or(text))?;
    Ok(text.replace(['[', ']'], ""))
}

/// Carries it out.
pub fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    // With certificates of another cluster no node would start again, and no operator be let in.
    let whose = Identity::Admin.dns_name(&args.cluster_id);
    if let Ok(names) = files::names(&args.dir.join("admin.pem")) {
        ensure!(
            names.contains(&whose),
            "the certificates in {} are of another cluster ({}): give its id, or, if it has got another one, remove admin.pem and node-*.pem first",
            args.dir.display(),
            names.join(", ")
        );
    }
    let mut nodes = args.nodes.clone();
    let mut renew = Renew::Ending;
    if args.renew {
        ensure!(
            args.dir.join(CA_CERT).exists(),
            "{} has no CA: there is nothing to renew",
            args.dir.display()
        );
        renew = Renew::All;
        nodes.extend(known_nodes(&args.dir)?);
        nodes.sort_unstable();
        nodes.dedup();
    }
    let made = complete(&args.dir, &args.cluster_id, &nodes, &args.names, renew)?;
    print(
        args.output,
        || {
            if made.is_empty() {
                "nothing was missing".to_string()
            } else {
                format!("made {}", made.join(", "))
            }
        },
        || json!({ "dir": args.dir, "made": made }),
    );
    Ok(ExitStatus::Yes)
}

/// The nodes that have a certificate in `dir`.
fn known_nodes(dir: &Path) -> anyhow::Result<Vec<u64>> {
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

/// Makes what is missing in `dir` for `nodes` of `cluster`, and what is to be renewed; answers the names of what was made.
///
/// # Errors
/// When a file cannot be written or the CA cannot be used.
pub fn complete(
    dir: &Path,
    cluster: &str,
    nodes: &[u64],
    names: &[String],
    renew: Renew,
) -> anyhow::Result<Vec<String>> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let mut made = Vec::new();
    let authority = if dir.join(CA_CERT).exists() {
        Authority::open(dir)?
    } else {
        made.push("ca".to_string());
        Authority::create(dir, &format!("Pontoon {cluster}"))?
    };
    let had = files::names(&dir.join("server.pem")).unwrap_or_default();
    // Of an engine that came later, say.
    let is_short = names.iter().any(|n| !had.contains(n));
    // A gateway's: an earlier release, which knows of none, gave the cluster another name and left it as it was.
    let gateway = files::names(&dir.join("gateway.pem")).unwrap_or_default();
    let is_foreign = !gateway.contains(&Identity::Gateway.dns_name(cluster));
    let mut issue = |name: String,
                     issued: &dyn Fn() -> Result<Issued, pontoon_net::tls::Error>|
     -> anyhow::Result<()> {
        let file = dir.join(format!("{name}.pem"));
        let is_short = (is_short && name == "server") || (is_foreign && name == "gateway");
        if !file.exists() || is_short || renew == Renew::All || ends_within(&file, RENEW_BEFORE) {
            issued()?.write(dir, &name)?;
            made.push(name);
        }
        Ok(())
    };
    // Names that clients use already stay.
    let mut names = names.to_vec();
    names.extend(had);
    issue("server".into(), &|| authority.issue_server(&names))?;
    issue("admin".into(), &|| authority.issue_admin(cluster))?;
    issue("gateway".into(), &|| authority.issue_gateway(cluster))?;
    for id in nodes {
        issue(format!("node-{id}"), &|| authority.issue_node(cluster, *id))?;
    }
    if !dir.join(PASSWORD).exists() {
        let path = dir.join(PASSWORD);
        secret::write(&path, &secret::make()).with_context(|| path.display().to_string())?;
        made.push(PASSWORD.to_string());
    }
    Ok(made)
}

/// Whether the first certificate in a file ends within that time.
pub fn ends_within(file: &Path, time: Duration) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let then = now.unwrap_or_default() + time;
    files::ends(file).is_some_and(|end| end < then.as_secs() as i64)
}

/// The file of the password.
pub const PASSWORD: &str = "password";

/// Reads the password that `complete` made.
///
/// # Errors
/// When it cannot be read or is empty.
pub fn password(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(PASSWORD);
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let password = text.lines().next().unwrap_or("").to_string();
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
    fn nothing_is_certified_that_nobody_can_use() {
        assert_eq!(parse_cluster_id("c-1").unwrap(), "c-1");
        let error = parse_cluster_id("Not One").unwrap_err();
        assert!(error.contains("give lower-case letters"), "{error}");
        for (given, name) in [
            ("cache.example.com", "cache.example.com"),
            ("*.example.com", "*.example.com"),
            ("[2001:db8::7]", "2001:db8::7"),
        ] {
            assert_eq!(parse_name(given).unwrap(), name);
        }
        for wrong in ["", "a b", "cache:6379", "rediss://cache"] {
            assert!(parse_name(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn what_exists_is_kept_and_what_is_missing_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let first = complete(dir.path(), "c-1", &[1], &[], Renew::Ending).unwrap();
        assert_eq!(
            first,
            ["ca", "server", "admin", "gateway", "node-1", "password"]
        );
        let (ca, pass) = (
            std::fs::read(dir.path().join(CA_CERT)).unwrap(),
            password(dir.path()).unwrap(),
        );
        assert_eq!(pass.len(), 32);
        assert_eq!(
            complete(dir.path(), "c-1", &[1, 2], &[], Renew::Ending).unwrap(),
            ["node-2"]
        );
        assert_eq!(std::fs::read(dir.path().join(CA_CERT)).unwrap(), ca);
        assert_eq!(password(dir.path()).unwrap(), pass);
        let names = ["192.0.2.7".to_string()];
        for made in [vec!["server"], vec![]] {
            let again = complete(dir.path(), "c-1", &[], &names, Renew::Ending).unwrap();
            assert_eq!(again, made);
        }
    }

    #[test]
    fn a_folder_of_an_earlier_release_gets_a_gateways_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let complete = || complete(dir.path(), "c-1", &[1], &[], Renew::Ending).unwrap();
        complete();
        std::fs::remove_file(dir.path().join("gateway.pem")).unwrap();
        assert_eq!(complete(), ["gateway"]);
        // It gave the cluster another name, and knew of no such file.
        let authority = Authority::open(dir.path()).unwrap();
        let before = authority.issue_gateway("c-0").unwrap();
        before.write(dir.path(), "gateway").unwrap();
        assert_eq!(complete(), ["gateway"]);
        assert!(complete().is_empty());
    }

    #[test]
    fn another_clusters_certificates_are_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        complete(dir.path(), "c-1", &[1], &[], Renew::Ending).unwrap();
        let args = |id: &str| Args {
            dir: dir.path().into(),
            cluster_id: id.into(),
            nodes: Vec::new(),
            names: Vec::new(),
            renew: true,
            output: Output::Text,
        };
        let before = std::fs::read(dir.path().join("node-1.pem")).unwrap();
        let error = run(&args("c-2")).unwrap_err().to_string();
        assert!(error.contains("admin.c-1.pontoon"), "{error}");
        let after = std::fs::read(dir.path().join("node-1.pem")).unwrap();
        assert_eq!(before, after);
        run(&args("c-1")).unwrap();
    }

    #[test]
    fn what_is_renewed_keeps_its_names_and_its_ca() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["cache.example.com".to_string(), "192.0.2.7".to_string()];
        complete(dir.path(), "c-1", &[1], &names, Renew::Ending).unwrap();
        let file = |name: &str| dir.path().join(name);
        let before =
            ["ca.pem", "server.pem", "node-1.pem"].map(|f| std::fs::read(file(f)).unwrap());
        let made = complete(
            dir.path(),
            "c-1",
            &known_nodes(dir.path()).unwrap(),
            &[],
            Renew::All,
        );
        assert_eq!(made.unwrap(), ["server", "admin", "gateway", "node-1"]);
        let after = ["ca.pem", "server.pem", "node-1.pem"].map(|f| std::fs::read(file(f)).unwrap());
        assert_eq!(before[0], after[0]);
        assert!(before[1] != after[1] && before[2] != after[2]);
        let kept = files::names(&file("server.pem")).unwrap();
        assert!(names.iter().all(|n| kept.contains(n)), "{kept:?}");
        // A new one has all of its time to go.
        assert!(!ends_within(&file("server.pem"), RENEW_BEFORE));
        assert!(!ends_within(
            &file("server.pem"),
            LEAF_VALID - Duration::from_secs(60)
        ));
        assert!(ends_within(
            &file("server.pem"),
            LEAF_VALID + Duration::from_secs(60)
        ));
    }
}
