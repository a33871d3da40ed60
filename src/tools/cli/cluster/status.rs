//! Prints the state of a cluster, or of all shards of a service.
//!
//! Invariant: the JSON for a service with shards has every field of a single cluster's. These
//! describe shard 0, and `shards` lists all.

use std::path::Path;

use serde_json::{Value, json};

use pontoon_control::colocation::sharing;
use pontoon_resp::slot;
use pontoon_supervisor::{Cluster, Status, StatusFile, shards};
use pontoon_term::{ExitStatus, Output, print};

/// Prints the status. The result is negative if a shard has no primary.
pub(super) async fn print_status(output: Output, dir: &Path) -> anyhow::Result<ExitStatus> {
    super::region::check_has_started(dir)?;
    let Status { supervisor, file } = Cluster::at(dir).status()?;
    let mut files = vec![file];
    for shard in &shards::dirs(dir)?[1..] {
        files.push(Cluster::at(shard).status()?.file);
    }

    let mut lines = vec![match supervisor {
        Some(pid) => format!("running, supervised by process {pid}"),
        None => "not running".to_string(),
    }];
    lines.push(connection_text(&files));
    for (number, file) in (0..).zip(&files) {
        lines.extend((files.len() > 1).then(|| shard_line(number, &files)));
        lines.extend(node_lines(file));
    }

    let goal = shards::resize::goal(dir);
    lines.extend(goal.map(|goal| {
        format!("slots are still being moved, so the shards may have other slots than these; `pontoon dev reshard {goal}` shows the progress")
    }));

    let mut document = document_of(&files);
    if let Some(goal) = goal {
        document["resharding_to"] = json!(goal);
    }
    document["supervisor"] = json!(supervisor);

    if let Some(status) = super::encryption::status(dir)? {
        let text = super::encryption::describe(dir, &status);
        lines.push(format!("  disks       {text}"));
        let warning = pontoon_disk_key::missing_keys_warning(status.missing_key_ids());
        lines.extend(warning.map(|warning| format!("  warning: {warning}")));
        document["encryption"] = json!(status);
    }

    let has_primary = |file: &StatusFile| file.nodes.iter().any(|n| n.role == "primary");
    if let Some((text, region)) = super::region::summary(dir, has_primary(&files[0])).await {
        lines.push(text);
        document["region"] = region;
    }

    print(output, || lines.join("\n"), || document);
    Ok(ExitStatus::yes_if(files.iter().all(has_primary)))
}

/// Prints the connection details of a service whose shards have all started.
pub(super) fn announce_shards(output: Output, dir: &Path, files: &[StatusFile]) {
    let mut lines = vec![
        format!(
            "The {} shards in {} are running. Ctrl-C stops them.",
            files.len(),
            dir.display()
        ),
        connection_text(files),
    ];
    lines.extend(
        (0..)
            .zip(files)
            .map(|(number, _)| shard_line(number, files)),
    );
    print(output, || lines.join("\n"), || document_of(files));
}

/// Whether standard output is systemd's journal. Child processes inherit `JOURNAL_STREAM`, so the
/// device and inode in it must match too.
pub(super) fn prints_to_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else {
        return false;
    };
    rustix::fs::fstat(std::io::stdout())
        .is_ok_and(|output| stream == format!("{}:{}", output.st_dev, output.st_ino))
}

fn connection_text(files: &[StatusFile]) -> String {
    match files {
        [only] => only.text(),
        _ => files[0].text_for_shards(files.len()),
    }
}

/// The first and last slot of each range that a shard has, unless slots are being moved.
fn slots_of(number: u16, files: &[StatusFile]) -> Vec<[u16; 2]> {
    let ranges = slot::ranges_of(slot::layout(files.len() as u16), number).into_iter();
    ranges.map(|range| range.into_inner().into()).collect()
}

fn shard_line(number: u16, files: &[StatusFile]) -> String {
    let StatusFile { host, port, .. } = &files[usize::from(number)];
    let slots: u16 = slots_of(number, files)
        .iter()
        .map(|[first, last]| last - first + 1)
        .sum();
    format!("  shard {number:<5} {host}:{port}, {slots} slots")
}

fn node_lines(file: &StatusFile) -> Vec<String> {
    let mut lines = Vec::new();
    for n in &file.nodes {
        let pid = n.pid.map_or("-".to_string(), |p| p.to_string());
        let key = n.disk_key_id.as_ref().map(|id| format!("  key {id}"));
        lines.push(format!(
            "  node {:<6} {:<8} pid {pid:<8} clients {}  peers {}{}",
            n.id,
            n.role,
            n.client_addr,
            n.peer_addr,
            key.unwrap_or_default()
        ));
        let error = n.disk_key_error.as_ref();
        lines.extend(error.map(|error| format!("  node {} cannot start: {error}", n.id)));
    }

    let containers = file.nodes.iter().filter(|n| !n.engine.is_empty());
    let warnings = sharing(containers.map(|n| (n.id, n.engine.as_str())));
    lines.extend(warnings.iter().map(|warning| format!("  {warning}")));
    lines
}

fn document_of(files: &[StatusFile]) -> Value {
    let shard = |(number, file): (u16, &StatusFile)| {
        let mut document = json!(file);
        document["shard"] = json!(number);
        document["slots"] = json!(slots_of(number, files));
        document
    };

    let mut document = json!(files[0]);
    if files.len() > 1 {
        document["shards"] = (0..).zip(files).map(shard).collect();
    }
    document
}
