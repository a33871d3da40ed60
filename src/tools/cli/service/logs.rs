//! `pontoon service logs`: prints the nodes' logs.
//!
//! The console returns only the tail of each log. With --follow, the command polls that tail, and
//! warns if lines may have been missed between two polls.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value as Json, json};

use pontoon_term::Output;

use super::client::UNREACHABLE;
use super::lookup::{NO_SERVICE, Service, ServiceSelector};
use super::text::items;
use crate::failure::code_of;

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show the end of the logs of a service's nodes
    #[command(after_help = "\
Examples:
  pontoon service logs sessions --dir ./console
  pontoon service logs sessions --node 2 --follow --dir ./console")]
    Logs(Args),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    one: ServiceSelector,
    /// Node id [default: all nodes]
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
    /// Maximum number of lines from each node
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    lines: usize,
    /// Keep printing new lines; with --output json, one object per line
    #[arg(long, short)]
    follow: bool,
}

pub(super) async fn run(Action::Logs(args): Action) -> anyhow::Result<()> {
    let service = args.one.find().await?;
    let logs = read(&service, args.node).await?;
    if args.follow {
        return follow_logs(&service, args.node, args.lines, logs).await;
    }
    print(&service, args.lines, logs)
}

/// Each node's id, with the tail of its log or the error from fetching it.
type Logs = Vec<(u64, anyhow::Result<String>)>;

async fn read(service: &Service, node: Option<u64>) -> anyhow::Result<Logs> {
    let nodes: Vec<u64> = match node {
        Some(node) => vec![node],
        None => {
            let overview = service.get("?connection=false").await?;
            let nodes = items(&overview["nodes"]);
            nodes.filter_map(|node| node["id"].as_u64()).collect()
        }
    };

    let mut logs = Vec::new();
    for node in nodes {
        logs.push((node, service.node_log(node).await));
    }
    Ok(logs)
}

fn print(service: &Service, lines: usize, mut logs: Logs) -> anyhow::Result<()> {
    let id = &service.id;
    ensure!(
        !logs.is_empty(),
        "{service} has no nodes yet; see `pontoon service events {id}`"
    );
    if logs.iter().all(|(_, log)| log.is_err()) {
        return logs.swap_remove(0).1.map(drop);
    }

    let mut json = Vec::new();
    let mut text = String::new();
    for (node, log) in &logs {
        match log {
            Ok(log) => {
                let lines = last_lines(log, lines);
                text.extend(lines.iter().map(|line| format!("node {node} | {line}\n")));
                json.push(json!({ "node": node, "lines": lines }));
            }
            Err(error) => service.console.progress(&format!("warning: {error:#}")),
        }
    }
    service.console.print(&Json::Array(json), &text);
    Ok(())
}

/// Prints `logs`, and then new lines until standard output is closed.
async fn follow_logs(
    service: &Service,
    only: Option<u64>,
    lines: usize,
    mut logs: Logs,
) -> anyhow::Result<()> {
    // For each node, the last log line and the last warning that were printed.
    let mut printed = BTreeMap::<u64, String>::new();
    let mut warned = BTreeMap::<u64, String>::new();
    loop {
        printed.retain(|node, _| logs.iter().any(|(id, _)| id == node));
        warned.retain(|node, _| logs.iter().any(|(id, _)| id == node));
        for (node, log) in logs {
            let log = match log {
                Ok(log) => log,
                Err(error) if ends_following(&error, only) => return Err(error),
                Err(error) => {
                    let warning = format!("warning: {error:#}");
                    if warned.insert(node, warning.clone()).as_ref() != Some(&warning) {
                        service.console.progress(&warning);
                    }
                    continue;
                }
            };

            let new = match printed.get(&node) {
                None => last_lines(&log, lines),
                Some(last) => lines_after(&log, last).unwrap_or_else(|| {
                    let warning = format!("warning: some lines of node {node} may be missing");
                    service.console.progress(&warning);
                    last_lines(&log, usize::MAX)
                }),
            };

            for line in new {
                let line = match service.console.output {
                    Output::Text => format!("node {node} | {line}"),
                    Output::Json => json!({ "node": node, "line": line }).to_string(),
                };
                if pontoon_term::write_line(std::io::stdout(), service.console.output, &line)
                    .is_err()
                {
                    return Ok(());
                }
            }

            match last_lines(&log, 1).pop() {
                Some(last) => printed.insert(node, last.into()),
                None => printed.remove(&node),
            };
        }

        tokio::time::sleep(FOLLOW_INTERVAL).await;
        logs = read(service, only).await?;
    }
}

/// Whether an error should end --follow. Other errors are retried, because a restarting node's log
/// is unavailable only briefly.
fn ends_following(error: &anyhow::Error, only: Option<u64>) -> bool {
    match code_of(error) {
        "not-there" => only.is_some(),
        code => [UNREACHABLE, NO_SERVICE, "forbidden", "unauthorized"].contains(&code),
    }
}

/// Returns the last `count` complete lines, ignoring a final line that is still being written.
fn last_lines(log: &str, count: usize) -> Vec<&str> {
    let complete = log.rsplit_once('\n').map_or("", |(complete, _)| complete);
    let mut lines: Vec<&str> = complete.lines().rev().take(count).collect();
    lines.reverse();
    lines
}

/// The lines that follow `last`, or `None` if the log no longer contains it.
fn lines_after<'a>(log: &'a str, last: &str) -> Option<Vec<&'a str>> {
    let mut lines = last_lines(log, usize::MAX);
    let at = lines.iter().rposition(|line| *line == last)?;
    Some(lines.split_off(at + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_and_new_lines_are_printed() {
        let log = "a\nb\nc\nhalf";
        assert_eq!(last_lines(log, 2), ["b", "c"]);
        assert!(last_lines("half", 2).is_empty());
        assert_eq!(lines_after(log, "a"), Some(vec!["b", "c"]));
        assert_eq!(lines_after(log, "c"), Some(vec![]));
        assert_eq!(lines_after(log, "rotated away"), None);
    }
}
