//! Imports a running server, and chooses the method for reading it.
//!
//! The main modules are:
//!
//! - `topology` finds the servers behind the source's address.
//! - `replicate` imports them with PSYNC. `follower` applies the replication stream, and `resync`
//!   copies keys again after an interruption.
//! - `scanner` imports them with SCAN instead, and learns of changed keys from `notifications`.
//! - `session` runs one thread per shard for either method, and holds the `lease` that keeps other
//!   imports out of the service.
//! - `indexes` recreates the search indexes.
//! - `cutover` ends the import: it pauses the source's writers and compares the data.
//!
//! **Invariant**: no data in the service changes until every shard has been reached and inspected.

mod compare;
mod control;
mod cutover;
mod follower;
mod heartbeat;
mod indexes;
mod lease;
mod notifications;
mod pause;
mod replicate;
mod requests;
mod resync;
mod scanner;
mod session;
mod slots;
mod topology;

use std::sync::Arc;

use anyhow::{Context, ensure};

use pontoon_keyspace::IMPORT;
use pontoon_keyspace::rdb::Item;
use pontoon_psync::{Conn, ImportCheckpoint, Uri};

use self::control::Control;
use self::indexes::Indexes;
use self::session::COPYING;
use self::topology::Topology;
use super::options::{Method, Options, Signals};
use super::report::Report;

/// Imports a running server, all shards of its cluster, or the primary that a Sentinel names.
pub(crate) fn run(
    options: &Options,
    uri: &Uri,
    mut service: Conn,
    signals: &Signals,
) -> anyhow::Result<Report> {
    let topology = Topology::discover(options, uri, signals.stop.clone())?;
    let mut report = Report::new(uri.shown());
    if topology.is_cluster() {
        report.shards = topology.nodes.iter().map(|n| n.uri.shown()).collect();
    }
    report.notes.extend(topology.description());
    report.method = Some("psync");

    crate::clock::check_cluster_time(&mut service)?;
    if let Some(checkpoint) = checkpoint(options, &mut service)? {
        options.leftovers.lock().is_resumable = true;
        ensure!(
            options.live.method != Method::Scan,
            "the service holds an interrupted import that used PSYNC; resume it without --method \
             scan, or start over with --flush"
        );
        return replicate::resume(&topology, signals, checkpoint, report);
    }

    if !options.flushes() {
        options.prepare_service(&mut service)?;
    }
    // --flush deletes data only after the whole source has been read once.
    let read_first = options.flushes() && !service.databases()?.is_empty();
    drop(service);

    match replicate::request(&topology)? {
        Ok(sources) => replicate::copy(&topology, signals, sources, read_first, report),
        Err(reason) => {
            let note = scanner::announcement(&reason);
            eprintln!("{note}");
            report.method = Some("scan");
            report.note(note);
            scanner::run(&topology, signals, read_first, report)
        }
    }
}

/// Reads a running source for a dry run, and passes each item to `visit`. Returns notes for the
/// report, such as whether the import would use PSYNC or SCAN.
pub(crate) fn survey(
    options: &Options,
    uri: &Uri,
    visit: &mut dyn FnMut(Item) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<String>> {
    let topology = Topology::discover(options, uri, Arc::default())?;
    let mut notes: Vec<String> = topology.description().into_iter().collect();

    for (index, node) in topology.nodes.iter().enumerate() {
        // Every shard has its own copy of the function libraries.
        let mut visit = |item: Item| match item {
            Item::Function(_) if index > 0 => Ok(()),
            item => visit(item),
        };

        let found = match replicate::request_one(&topology, node)? {
            Ok(source) => replicate::survey(source, &mut visit),
            Err(reason) => scanner::survey(&topology, node, &reason, &mut visit),
        };
        for note in found.map_err(|error| topology.add_shard_context(node, error))? {
            if !notes.contains(&note) {
                notes.push(note);
            }
        }
    }

    let mut indexes = Indexes::default();
    for node in &topology.nodes {
        indexes.read(&mut Control::new(topology.connect(&node.uri)?)?)?;
    }
    notes.extend(indexes.survey(visit)?);
    Ok(notes)
}

/// Returns the checkpoint that an interrupted import left in the service, or `None` with --flush.
fn checkpoint(options: &Options, service: &mut Conn) -> anyhow::Result<Option<ImportCheckpoint>> {
    if options.flushes() {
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
