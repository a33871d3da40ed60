//! `pontoon service` subcommands for alert rules and destinations.
//!
//! Invariant: a destination's URL is read from a file, so it stays out of the process list and the
//! shell's history.

use std::path::PathBuf;

use anyhow::Context;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_term::ExitStatus;

use super::client::{Client, ConsoleArgs, url_encode};
use super::lookup::ServiceSelector;
use super::text::{format_fields, items, rfc3339, str_field, titled_table};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show or change a service's alert thresholds
    ///
    /// The metrics are memory (percent), evictions (per second), hit-ratio (percent), lag (log
    /// entries) and connections. A tiered service also has disk-reads (percent) and disk-latency
    /// (milliseconds). The hit ratio fires below its threshold, and the others above.
    #[command(after_help = "\
Examples:
  pontoon service alerts sessions --dir ./console
  pontoon service alerts sessions --set memory=80% --for 5m --dir ./console
  pontoon service alerts sessions --remove memory --dir ./console")]
    Alerts(AlertArgs),
    /// List the organization's alert destinations
    #[command(after_help = "Example:\n  pontoon service destinations --dir ./console")]
    Destinations(ConsoleArgs),
    /// Add an alert destination and print its signing secret, which is shown only once
    #[command(after_help = "\
Example:
  pontoon service add-destination --name on-call --url-file hook.txt \\
      --dir ./console")]
    AddDestination(AddDestinationArgs),
    /// Send a test event to a destination; exit with 3 if the delivery fails
    #[command(after_help = "Example:\n  pontoon service test-destination on-call --dir ./console")]
    TestDestination(DestinationSelector),
    /// List a destination's recent deliveries
    #[command(after_help = "Example:\n  pontoon service deliveries on-call --dir ./console")]
    Deliveries(DestinationSelector),
    /// Remove a destination and discard its pending deliveries
    #[command(
        after_help = "Example:\n  pontoon service remove-destination on-call --dir ./console"
    )]
    RemoveDestination(DestinationSelector),
}

#[derive(Debug, clap::Args)]
pub(super) struct AlertArgs {
    #[command(flatten)]
    one: ServiceSelector,
    /// Threshold to set; repeat for more
    #[arg(long, value_name = "METRIC=THRESHOLD", value_parser = parse_threshold)]
    set: Vec<(String, f64)>,
    /// How long these thresholds must be crossed, such as 0 or 5m [default: unchanged, or 1m]
    #[arg(long = "for", value_name = "DURATION", value_parser = input::seconds, requires = "set")]
    duration: Option<u64>,
    /// Metric whose alert to turn off; repeat for more
    #[arg(long, value_name = "METRIC")]
    remove: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(super) struct AddDestinationArgs {
    /// Name of the destination
    #[arg(long)]
    name: String,
    /// File with the URL that events are posted to; /dev/stdin reads it from a pipe
    #[arg(long, value_name = "FILE")]
    url_file: PathBuf,
    /// Format of the requests
    #[arg(long, default_value = "json", value_parser = ["json", "slack"])]
    format: String,
    /// Least severity of the events that it receives [default: info]
    #[arg(long, value_name = "SEVERITY", value_parser = ["info", "warning", "critical"])]
    min_severity: Option<String>,
    #[command(flatten)]
    place: ConsoleArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct DestinationSelector {
    /// Destination name or id
    destination: String,
    #[command(flatten)]
    place: ConsoleArgs,
}

impl DestinationSelector {
    /// Returns the console's client and the destination's API path.
    async fn find(&self) -> anyhow::Result<(Client, String)> {
        let console = self.place.open()?;
        let all = console.get("destinations").await?;
        let wanted = input::trim(&self.destination).to_lowercase();
        let named = items(&all).find(|item| str_field(item, "name").to_lowercase() == wanted);
        let id = named.map_or(wanted.as_str(), |item| str_field(item, "id"));
        Ok((console, format!("destinations/{}", url_encode(id))))
    }
}

/// The unit that may follow a value of `metric`.
fn unit(metric: &str) -> &'static str {
    let metrics = [
        "memory",
        "hit_ratio",
        "evictions",
        "lag",
        "disk_reads",
        "disk_latency",
    ];
    match input::find(metric, metrics) {
        Some("memory" | "hit_ratio" | "disk_reads") => "%",
        Some("disk_latency") => " ms",
        Some("evictions") => "/s",
        Some("lag") => " entries",
        _ => "",
    }
}

fn parse_threshold(text: &str) -> anyhow::Result<(String, f64)> {
    let expected =
        "expected a metric and a number, such as memory=80%, connections=500 or disk-latency=0.5ms";
    let (metric, number) = text.split_once('=').context(expected)?;
    let number = input::trim(number).to_lowercase().replace('_', "");
    let number = number.strip_suffix(unit(metric).trim()).unwrap_or(&number);
    let number = number.trim().parse::<f64>().ok().filter(|n| n.is_finite());
    Ok((metric.into(), number.context(expected)?))
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitStatus> {
    match action {
        Action::Alerts(args) => alerts(args).await?,
        Action::AddDestination(args) => add_destination(args).await?,
        Action::Destinations(place) => {
            place.show("destinations", format_destinations).await?;
        }
        Action::TestDestination(selector) => {
            let (console, path) = selector.find().await?;
            let result = console
                .send(Method::POST, &format!("{path}/test"), None)
                .await?;
            console.print(&result, &format_status(&result));
            if result["status"] != "delivered" {
                return Ok(ExitStatus::No);
            }
        }
        Action::Deliveries(selector) => {
            let (console, path) = selector.find().await?;
            let all = console.get(&format!("{path}/deliveries")).await?;
            console.print(&all, &format_deliveries(&all));
        }
        Action::RemoveDestination(selector) => {
            let (console, path) = selector.find().await?;
            let response = console.send(Method::DELETE, &path, None).await?;
            let text = format!("destination {} removed", selector.destination);
            console.print(&response, &text);
        }
    }
    Ok(ExitStatus::Yes)
}

async fn alerts(args: AlertArgs) -> anyhow::Result<()> {
    let service = args.one.find().await?;
    let mut current = service.get("/alerts").await?;

    let mut set = Vec::new();
    for (metric, threshold) in &args.set {
        let old =
            items(&current["alerts"]).find(|old| input::same(str_field(old, "metric"), metric));
        let mut rule = json!({ "metric": metric, "threshold": threshold });
        if let Some(seconds) = args.duration.or_else(|| old?["duration_s"].as_u64()) {
            rule["duration_s"] = json!(seconds);
        }
        set.push(rule);
    }

    if !set.is_empty() || !args.remove.is_empty() {
        let change = json!({ "set": set, "remove": args.remove, "version": current["version"] });
        current = service.send(Method::PATCH, "/alerts", Some(change)).await?;
    }
    service
        .console
        .print(&current, &format_alerts(&current["alerts"]));
    Ok(())
}

async fn add_destination(args: AddDestinationArgs) -> anyhow::Result<()> {
    // The error omits the path, in case the URL itself was given in its place.
    let url = input::read_token(&args.url_file)
        .context("cannot read --url-file; give the path of a file that contains the URL")?;

    let console = args.place.open()?;
    let mut request = json!({ "name": args.name, "url": url, "format": args.format });
    if let Some(severity) = args.min_severity {
        request["min_severity"] = json!(severity);
    }
    let created = console
        .send(Method::POST, "destinations", Some(request))
        .await?;

    let added = format!("destination {} added", str_field(&created, "name"));
    console.print(&created, created["secret"].as_str().unwrap_or(&added));
    Ok(())
}

fn format_alerts(all: &Json) -> String {
    let rows = items(all).map(|alert| {
        let metric = str_field(alert, "metric");
        let format = |value: f64| format!("{}{}", (value * 100.0).round() / 100.0, unit(metric));
        vec![
            metric.replace('_', "-"),
            alert["value"].as_f64().map_or("-".into(), format),
            alert["condition"].as_str().unwrap_or("-").into(),
            str_field(alert, "state").replace('_', " "),
        ]
    });
    titled_table(&["metric", "now", "rule", "state"], rows)
}

fn format_destinations(all: &Json) -> String {
    format_fields(all, &["id", "name", "format", "host", "by", "min_severity"])
}

fn format_deliveries(all: &Json) -> String {
    let rows = items(all).map(|delivery| {
        vec![
            rfc3339(&delivery["at_ms"]),
            str_field(delivery, "event").into(),
            delivery["service"].as_str().unwrap_or("-").into(),
            delivery["attempts"].to_string(),
            format_status(delivery),
        ]
    });
    titled_table(&["time", "event", "service", "attempts", "status"], rows)
}

fn format_status(delivery: &Json) -> String {
    let status = str_field(delivery, "status");
    match str_field(delivery, "message") {
        "" => status.into(),
        message => format!("{status}: {message}"),
    }
}
