//! Starts the import of a running server: its options, and the choice of a method.
//!
//! `topology` finds the servers behind an address. `replicate` imports them with PSYNC. `scanner`
//! imports them with SCAN, reading keys through `fetch` and `plain` and following `notifications`.
//! Both methods run one thread per shard in a `session`, and end in the same cut-over.
//!
//! **Invariant**: no data in the service changes until every shard has been reached and inspected.

pub mod fetch;
mod notifications;
pub mod plain;
mod replicate;
mod scanner;
pub mod session;
pub mod slots;
pub mod topology;

use std::io;
use std::sync::Arc;

use anyhow::{Context, ensure};

use pontoon_keyspace::IMPORT;
use pontoon_keyspace::rdb::Item;
use pontoon_psync::ImportCheckpoint;

use super::report::Report;
use super::signals::Asked;
use super::{Args, make_room};
use crate::cli::redis::{Conn, Uri};
use session::COPYING;
use topology::{AddressMapping, Topology};

/// How a running server is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Method {
    /// PSYNC, or SCAN if the source refuses PSYNC
    #[default]
    Auto,
    /// Replication only
    Psync,
    /// SCAN and keyspace notifications
    Scan,
}

// A doc comment here would replace the command's description in --help.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// How to read a running server
    #[arg(long, value_enum, default_value_t)]
    method: Method,
    /// Confirm that no client writes during the final pass, if a scanned source cannot show it
    #[arg(long)]
    writers_stopped: bool,
    /// Connect to TO where a cluster or Sentinel announces FROM (both host:port); repeatable
    #[arg(long, value_name = "FROM=TO", value_parser = AddressMapping::parse)]
    source_address_map: Vec<AddressMapping>,
    /// The primary to import, if the source is a Sentinel that monitors several
    #[arg(long, value_name = "NAME")]
    sentinel_primary: Option<String>,
    /// The Sentinel's own user name; the URI's is for the primary
    #[arg(long, value_name = "NAME", requires = "sentinel_password")]
    sentinel_user: Option<String>,
    /// The Sentinel's own password; the URI's is for the primary
    #[arg(long, value_name = "PASSWORD")]
    #[arg(env = "PONTOON_IMPORT_SENTINEL_PASSWORD", hide_env_values = true)]
    sentinel_password: Option<String>,
}

/// Imports a running server, all shards of its cluster, or the primary that a Sentinel names.
pub fn run(args: &Args, uri: &Uri, mut service: Conn) -> anyhow::Result<Report> {
    if args.attached {
        std::thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            // An import can be killed at any point: the lease and the pause run out by themselves.
            std::process::exit(1);
        });
    }
    let asked = Asked::listen(args.follow)?;
    let topology = Topology::discover(args, uri, asked.stop.clone())?;
    let mut report = Report::new(uri.shown());
    if topology.is_cluster() {
        report.shards = topology.nodes.iter().map(|n| n.uri.shown()).collect();
    }
    report.notes.extend(topology.description());
    report.method = Some("psync");
    if let Some(checkpoint) = checkpoint(args, &mut service)? {
        ensure!(
            args.live.method != Method::Scan,
            "the service holds an interrupted import that used PSYNC; resume it without --method \
             scan, or start over with --flush"
        );
        return replicate::resume(&topology, &asked, checkpoint, report);
    }
    if !args.flush {
        make_room(args, &mut service)?;
    }
    // --flush deletes data only after the whole source has been read once.
    let read_first = args.flush && !service.databases()?.is_empty();
    drop(service);
    match replicate::request(&topology)? {
        Ok(sources) => replicate::copy(&topology, &asked, sources, read_first, report),
        Err(why) => {
            let note = scanner::announcement(&why);
            eprintln!("{note}");
            report.method = Some("scan");
            report.note(note);
            scanner::run(&topology, &asked, read_first, report)
        }
    }
}

/// Reads everything that an import would copy, and returns notes on how the import would go.
pub fn survey(
    args: &Args,
    uri: &Uri,
    visit: &mut dyn FnMut(Item) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<String>> {
    let topology = Topology::discover(args, uri, Arc::default())?;
    let mut notes: Vec<String> = topology.description().into_iter().collect();
    for (index, node) in topology.nodes.iter().enumerate() {
        // Every shard has its own copy of the function libraries.
        let mut visit = |item: Item| match item {
            Item::Function(_) if index > 0 => Ok(()),
            item => visit(item),
        };
        let found = match replicate::request_one(&topology, node)? {
            Ok(source) => replicate::survey(source, &mut visit),
            Err(why) => scanner::survey(&topology, node, &why, &mut visit),
        };
        for note in found.map_err(|error| topology.locate(node, error))? {
            if !notes.contains(&note) {
                notes.push(note);
            }
        }
    }
    Ok(notes)
}

/// The checkpoint that an interrupted import left in the service, unless --flush discards it.
fn checkpoint(args: &Args, service: &mut Conn) -> anyhow::Result<Option<ImportCheckpoint>> {
    if args.flush {
        return Ok(None);
    }
    let occupied = "the service's key pontoon:import is not an import's checkpoint; rename it";
    service.ask(&[b"SELECT", b"0"])?;
    match service
        .ask(&[b"GET", IMPORT])
        .context("GET pontoon:import")?
        .as_bytes()
    {
        None => Ok(None),
        Some(COPYING) => service.ask(&[b"DEL", IMPORT]).map(|_| None),
        Some(text) => ImportCheckpoint::parse(text).context(occupied).map(Some),
    }
}
