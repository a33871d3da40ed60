//! `pontoon service events`: lists or exports the console's event history.

use std::io::{IsTerminal, Write};

use serde_json::Value as Json;

use pontoon_term::{Output, write_line};

use super::client::{Client, ConsoleArgs, url_encode};
use super::lookup::{DELETED, NO_SERVICE, choose, not_found, services_of};
use super::text::{format_events, items, str_field};
use crate::failure::code_of;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List events, newest first
    #[command(after_help = "\
Examples:
  pontoon service events sessions --dir ./console
  pontoon service events --kind failover,outage --since '7d ago' --dir ./console
  pontoon service events --export csv --dir ./console > events.csv")]
    Events(Args),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Service name or id [default: all services]
    #[arg(value_name = "SERVICE")]
    id: Option<String>,
    #[command(flatten)]
    place: ConsoleArgs,
    /// Maximum number of events
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
    count: u16,
    /// Only events of these kinds, separated by commas
    #[arg(long, value_name = "KINDS")]
    kind: Option<String>,
    /// Only events from this time on, such as 2026-11-25T14:03:07Z or '2h ago'; UTC by default
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only events before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Write all matching events to standard output in this format
    #[arg(long, value_name = "FORMAT", value_parser = ["jsonl", "csv"], conflicts_with = "count")]
    export: Option<String>,
}

pub(super) async fn run(Action::Events(args): Action) -> anyhow::Result<()> {
    let console = args.place.open()?;
    let service = match &args.id {
        Some(wanted) => Some(service_id(&console, wanted).await?),
        None => None,
    };
    let filters = [
        ("service", service),
        ("kind", args.kind),
        ("since", args.since),
        ("until", args.until),
    ];
    let parameter =
        |(name, value): (&str, Option<String>)| Some(format!("&{name}={}", url_encode(&value?)));
    let filters: String = filters.into_iter().filter_map(parameter).collect();

    if let Some(format) = args.export {
        let path = format!("events/export?format={format}{filters}");
        let mut response = console.download(&path).await?;
        if std::io::stdout().is_terminal() {
            let output = match &format[..] {
                "csv" => Output::Text,
                _ => Output::Json,
            };
            let text = response.text().await?;
            return Ok(write_line(std::io::stdout(), output, text.trim_end())?);
        }

        while let Some(chunk) = response.chunk().await? {
            std::io::stdout().write_all(&chunk)?;
        }
        return Ok(());
    }

    let all = console
        .get(&format!("events?count={}{filters}", args.count))
        .await?;
    console.print(&all, &format_events(&all));
    Ok(())
}

/// Finds the service whose name or id is `wanted`, even if it has been deleted.
async fn service_id(console: &Client, wanted: &str) -> anyhow::Result<String> {
    let all = console.get("services?connection=false").await?;
    let services = services_of(&all);
    if let Some(service) = choose(&services, wanted)? {
        return Ok(str_field(service, "id").into());
    }

    let deleted = console.get(DELETED).await?;
    let deleted: Vec<&Json> = items(&deleted).collect();
    // A deleted service's events are kept after it leaves the list of deleted services. Its name is
    // then unknown, so try `wanted` as an id.
    let id = choose(&deleted, wanted)?.map_or(wanted, |service| str_field(service, "id"));
    match console
        .get(&format!("events?count=1&service={}", url_encode(id)))
        .await
    {
        Err(error) if code_of(&error) == NO_SERVICE => Err(not_found(&services, wanted, "list")),
        events => events.map(|_| id.into()),
    }
}
