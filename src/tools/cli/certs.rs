//! `pontoon certs`: creates or renews the CA, certificates and password of a cluster.

use std::path::PathBuf;

use anyhow::ensure;
use serde_json::json;

use pontoon_common::input;
use pontoon_config::parse_cluster_id;
use pontoon_net::tls::ca::CA_CERT;
use pontoon_net::tls::{Identity, files};
use pontoon_supervisor::certs::{Renew, complete, known_nodes};
use pontoon_supervisor::parse_host;
use pontoon_term::{ExitStatus, Output, print};

/// Create a CA, certificates and a password for a cluster
///
/// The directory receives ca.pem and ca.key, server.pem/.key (presented to clients),
/// node-ID.pem/.key, admin.pem/.key, gateway.pem/.key and password. Existing files are kept, so you
/// can run the command again to add a node or a name.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon certs --dir ./certs --cluster-id c-1 --node 1 --node 2 --node 3 \\
      --name cache.example.com
  pontoon certs --dir ./certs --cluster-id c-1 --node 4        add a node, same CA
  pontoon certs --dir ./certs --cluster-id c-1 --renew         renew all certificates, same CA")]
pub(super) struct Args {
    /// Directory for the files
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Cluster id
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: String,
    /// Id of a node that needs a certificate (repeatable)
    #[arg(long = "node", value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    nodes: Vec<u64>,
    /// Host name or IP address that clients use, besides localhost, 127.0.0.1 and ::1 (repeatable)
    #[arg(long = "name", value_name = "NAME", value_parser = parse_name)]
    names: Vec<String>,
    /// Renew all certificates, including those of existing nodes. Nodes, gateways and supervisors
    /// reload them within seconds, without dropping connections
    #[arg(long)]
    renew: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Validates a name for a certificate: a host name, a wildcard (`*.`) or an IP address.
pub(super) fn parse_name(text: &str) -> Result<String, String> {
    let text = input::trim(text);
    parse_host(text.strip_prefix("*.").unwrap_or(text))?;
    Ok(text.replace(['[', ']'], ""))
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    // Issuing certificates for another cluster id would lock out all nodes and admin clients.
    let admin_name = Identity::Admin.dns_name(&args.cluster_id);
    if let Ok(names) = files::names(&args.dir.join("admin.pem")) {
        ensure!(
            names.contains(&admin_name),
            "the certificates in {} belong to another cluster ({}); pass its --cluster-id, or \
             delete admin.pem and node-*.pem first if the cluster's id has changed",
            args.dir.display(),
            names.join(", ")
        );
    }

    let mut nodes = args.nodes.clone();
    let mut renew = Renew::Ending;
    if args.renew {
        ensure!(
            args.dir.join(CA_CERT).exists(),
            "cannot renew certificates: {} contains no CA",
            args.dir.display()
        );
        renew = Renew::All;
        nodes.extend(known_nodes(&args.dir)?);
        nodes.sort_unstable();
        nodes.dedup();
    }

    let created = complete(&args.dir, &args.cluster_id, &nodes, &args.names, renew)?;
    print(
        args.output,
        || {
            if created.is_empty() {
                "all files are up to date".to_string()
            } else {
                format!("created {}", created.join(", "))
            }
        },
        || json!({ "dir": args.dir, "made": created }),
    );
    Ok(ExitStatus::Yes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ids_and_names_are_rejected() {
        assert_eq!(parse_cluster_id("c-1").unwrap(), "c-1");
        let error = parse_cluster_id("Not One").unwrap_err();
        assert!(error.contains("use 1 to 40 lower-case letters"), "{error}");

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
}
