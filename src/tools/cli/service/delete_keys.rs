//! `pontoon service` subcommands that delete keys by pattern.
//!
//! **Invariant**: a deletion that was canceled or failed, or whose outcome is unknown, is an error.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_term::progress::grouped;

use super::client::{UNREACHABLE, url_encode};
use super::lookup::{Service, ServiceSelector};
use super::text::{items, str_field, titled_table};
use crate::failure::{code_of, coded};

const ROUTE: &str = "/data/deletions";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a line of progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long an interrupted command waits for the console to cancel the deletion.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Count the keys that match a pattern, and delete them after a confirmation
    ///
    /// Matching keys that are written after the count are deleted too. Ctrl-C cancels the deletion;
    /// keys that were already deleted stay deleted.
    #[command(after_help = "\
Examples:
  pontoon service delete-keys sessions --pattern 'cart:*' --dir ./console
  pontoon service delete-keys sessions --pattern 'cart:*' --dry-run \\
      --dir ./console
  pontoon service delete-keys sessions --pattern '*' --db 2 --yes \\
      --dir ./console")]
    DeleteKeys(DeleteArgs),
    /// List a service's recent deletions by pattern, or cancel one
    #[command(after_help = "\
Examples:
  pontoon service key-deletions sessions --dir ./console
  pontoon service key-deletions sessions --cancel d-0123456789abcdef \\
      --dir ./console")]
    KeyDeletions {
        #[command(flatten)]
        one: ServiceSelector,
        /// Cancel this deletion
        #[arg(long, value_name = "ID")]
        cancel: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct DeleteArgs {
    #[command(flatten)]
    one: ServiceSelector,
    /// Glob pattern: * matches any text, ? any one byte, and \xHH the given byte
    #[arg(long)]
    pattern: String,
    /// Database number
    #[arg(long, default_value_t = 0, value_parser = input::number)]
    db: u64,
    /// Delete without asking; required if there is no terminal
    #[arg(long)]
    yes: bool,
    /// Only count the keys
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::DeleteKeys(args) => delete_keys(&args).await,
        Action::KeyDeletions { one, cancel: id } => {
            let service = one.find().await?;
            if let Some(id) = id {
                let deletion = cancel(&service, &id).await?;
                service.console.print(&deletion, &summary(&deletion));
            } else {
                let all = service.get(ROUTE).await?;
                service.console.print(&all, &format_deletions(&all));
            }
            Ok(())
        }
    }
}

async fn delete_keys(args: &DeleteArgs) -> anyhow::Result<()> {
    let service = args.one.find().await?;
    let request = json!({ "db": args.db, "pattern": args.pattern });
    let started = service.post(ROUTE, request).await?;
    let id = str_field(&started, "id").to_string();

    let last = tokio::select! {
        last = count_and_delete(args, &service, started) => last?,
        Ok(()) = pontoon_term::shutdown_signal() => {
            let canceled = tokio::time::timeout(CANCEL_TIMEOUT, cancel(&service, &id)).await;
            canceled.with_context(|| unknown_outcome(&service))??
        }
    };

    if !matches!(str_field(&last, "state"), "counted" | "done") {
        return Err(coded("incomplete", summary(&last)));
    }
    service.console.print(&last, &summary(&last));
    Ok(())
}

/// Waits for the count, confirms it if the user agrees, and returns the deletion's last status.
async fn count_and_delete(
    args: &DeleteArgs,
    service: &Service,
    started: Json,
) -> anyhow::Result<Json> {
    let counted = follow(service, started).await?;
    if counted["state"] != "counted" || counted["matched"] == 0 || args.dry_run {
        return Ok(counted);
    }

    let id = str_field(&counted, "id");
    service.console.progress(&summary(&counted));
    if !args.yes && !ask(service).await? {
        return cancel(service, id).await;
    }

    let confirm = format!("{}/confirm", path_of(id));
    let deleting = match service.send(Method::POST, &confirm, None).await {
        Err(error) if code_of(&error) == UNREACHABLE => {
            return Err(error.context(unknown_outcome(service)));
        }
        response => response?,
    };
    follow(service, deleting)
        .await
        .with_context(|| unknown_outcome(service))
}

async fn ask(service: &Service) -> anyhow::Result<bool> {
    ensure!(
        io::stdin().is_terminal() && io::stderr().is_terminal(),
        "nothing was deleted; pass --yes to delete these keys from {service}"
    );
    eprint!("Delete these keys from {service}? [y/N] ");

    // A blocking Tokio task would keep the process from exiting after Ctrl-C.
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(io::stdin().lines().next())));
    let answer = answer.await?.transpose()?.unwrap_or_default();
    Ok(matches!(
        input::trim(&answer).to_lowercase().as_str(),
        "y" | "yes"
    ))
}

/// Cancels a deletion, and returns its last status, also if it had already ended.
async fn cancel(service: &Service, id: &str) -> anyhow::Result<Json> {
    let path = path_of(id);
    let deletion = match service
        .send(Method::POST, &format!("{path}/cancel"), None)
        .await
    {
        Err(error) if code_of(&error) == "conflict" => service.get(&path).await?,
        response => response?,
    };
    follow(service, deletion).await
}

/// Polls a deletion and prints its progress, until it is neither counting nor deleting.
async fn follow(service: &Service, mut deletion: Json) -> anyhow::Result<Json> {
    let path = path_of(str_field(&deletion, "id"));
    let mut next_line = Instant::now();
    while matches!(str_field(&deletion, "state"), "counting" | "deleting") {
        if Instant::now() >= next_line {
            service.console.progress(&summary(&deletion));
            next_line = Instant::now() + PROGRESS_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        deletion = service.get(&path).await?;
    }
    Ok(deletion)
}

fn path_of(id: &str) -> String {
    format!("{ROUTE}/{}", url_encode(id))
}

fn unknown_outcome(service: &Service) -> String {
    format!(
        "the deletion may be incomplete or still running (see `pontoon service events {}`)",
        service.id
    )
}

fn summary(deletion: &Json) -> String {
    let number = |name: &str| grouped(deletion[name].as_u64().unwrap_or(0));
    let matched = number("matched");
    let is_minimum = deletion["deleted_is_minimum"].as_bool().unwrap_or(false);
    let bound = if is_minimum { "at least " } else { "" };

    let text = match str_field(deletion, "state") {
        "counting" => format!("counting: {matched} so far"),
        "counted" => {
            let pattern = &deletion["pattern"];
            let db = &deletion["db"];
            let mut lines = vec![format!(
                "keys that match {pattern} in database {db}: {matched}"
            )];
            // Names are escaped, so that they cannot send control sequences to the terminal.
            lines.extend(items(&deletion["examples"]).map(|key| match key.as_str() {
                Some(name) => format!("  {name:?}"),
                None => format!("  {key}"),
            }));
            lines.join("\n")
        }
        state => format!(
            "{state}: deleted {bound}{} of {matched} counted",
            number("deleted")
        ),
    };
    match deletion["error"].as_str() {
        Some(error) => format!("{text}; {error}"),
        None => text,
    }
}

fn format_deletions(all: &Json) -> String {
    let titles = ["id", "db", "pattern", "state", "counted", "deleted", "by"];
    let rows = items(all).map(|deletion| {
        vec![
            str_field(deletion, "id").to_string(),
            deletion["db"].to_string(),
            deletion["pattern"].to_string(),
            str_field(deletion, "state").to_string(),
            deletion["matched"].to_string(),
            deletion["deleted"].to_string(),
            str_field(deletion, "by").to_string(),
        ]
    });
    titled_table(&titles, rows)
}
