//! `pontoon service` subcommands that address the console itself: `test-webhooks`, and `api` for
//! routes that have no subcommand.

use anyhow::Context;
use reqwest::Method;
use serde_json::Value as Json;

use pontoon_term::ExitStatus;

use super::client::{Client, ConsoleArgs, url_encode};
use super::lookup::{choose, services_of};
use super::text::{items, str_field, titled_table};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Send a test event to each of the console's webhooks; exit with 3 if a delivery fails
    #[command(after_help = "Example:\n  pontoon service test-webhooks --dir ./console")]
    TestWebhooks(ConsoleArgs),
    /// Send a request to the console's REST API
    ///
    /// Use this for operations that have no subcommand, such as clients and slow commands.
    #[command(after_help = "\
Examples:
  pontoon service api GET members --dir ./console
  pontoon service api GET services/sessions/slow --dir ./console
  pontoon service api POST tokens \\
      '{\"name\": \"build\", \"role\": \"operator\", \"days\": 90}' --dir ./console")]
    Api {
        #[command(flatten)]
        place: ConsoleArgs,
        /// HTTP method
        #[arg(value_parser = ["GET", "POST", "PUT", "PATCH", "DELETE"])]
        method: String,
        /// Path after /api/v1/, as listed in the console's /openapi.json
        path: String,
        /// Request body (JSON)
        body: Option<String>,
    },
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitStatus> {
    match action {
        Action::TestWebhooks(place) => {
            let console = place.open()?;
            let results = console.send(Method::POST, "webhooks/test", None).await?;
            console.print(&results, &format_deliveries(&results));
            if items(&results).any(|result| result["delivered"] != true) {
                return Ok(ExitStatus::No);
            }
        }
        Action::Api {
            place,
            method,
            path,
            body,
        } => {
            let method = Method::from_bytes(method.as_bytes())?;
            let body = body.as_deref().map(serde_json::from_str).transpose();
            let body = body.context("the request body is not valid JSON")?;

            let console = place.open()?;
            // Accept the `/api/v1/` prefix, so that paths can be copied from the OpenAPI document.
            let path = path.trim_start_matches('/');
            let path = with_id(&console, path.strip_prefix("api/v1/").unwrap_or(path)).await?;
            let response = console.send(method, &path, body).await?;
            console.print(&response, &serde_json::to_string_pretty(&response)?);
        }
    }
    Ok(ExitStatus::Yes)
}

/// Replaces the name in a path such as `services/NAME/slow` with the service's id.
async fn with_id(console: &Client, path: &str) -> anyhow::Result<String> {
    let Some(rest) = path.strip_prefix("services/") else {
        return Ok(path.into());
    };
    let (wanted, subpath) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let all = console.get("services?connection=false").await?;
    Ok(match choose(&services_of(&all), wanted)? {
        Some(service) => format!("services/{}{subpath}", url_encode(str_field(service, "id"))),
        None => path.into(),
    })
}

fn format_deliveries(results: &Json) -> String {
    let rows = items(results).map(|result| {
        let outcome = match result["delivered"].as_bool() {
            Some(true) => "delivered",
            _ => "FAILED",
        };
        vec![
            result["number"].to_string(),
            str_field(result, "host").into(),
            str_field(result, "format").into(),
            format!("{outcome}: {}", str_field(result, "message")),
        ]
    });
    titled_table(&["webhook", "host", "format", "result"], rows)
}
