//! What the console tells Prometheus, with a token as every program: how its services are, what their primaries say, and what it noted.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_control::model::Health;

use super::api::Reads;
use super::problem::Problem;
use super::user::TokenUser;
use crate::metrics_history::Sample;
use crate::{Console, now_ms};

/// What a primary said so long ago says nothing of how its service is now, milliseconds.
const OLD_MS: i64 = 30_000;

/// The part of the API.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(metrics))
}

/// How the services of the token's organization are, in the text format of Prometheus.
#[utoipa::path(get, path = "/metrics", security(("token" = [])),
    responses((status = 200, body = String, content_type = "text/plain"), Reads))]
async fn metrics(
    TokenUser(desk): TokenUser,
    State(console): State<Arc<Console>>,
) -> Result<impl IntoResponse, Problem> {
    let mut text = String::new();
    let seen = desk.overviews()?;
    head(
        &mut text,
        "pontoon_service_health",
        "gauge",
        "1 for how a service is.",
    );
    for one in &seen {
        let (id, name) = (&one.service.id, label(&one.service.name));
        for health in Health::ALL {
            let is = u8::from(health == one.health);
            let health = health.name();
            let _ = writeln!(
                text,
                "pontoon_service_health{{service=\"{id}\",name=\"{name}\",health=\"{health}\"}} {is}"
            );
        }
    }
    head(
        &mut text,
        "pontoon_service_nodes",
        "gauge",
        "Nodes of a service that answer, and that do not.",
    );
    for one in &seen {
        for answers in [true, false] {
            let count = one.nodes.iter().filter(|n| n.answers == answers).count();
            let id = &one.service.id;
            let _ = writeln!(
                text,
                "pontoon_service_nodes{{service=\"{id}\",answers=\"{answers}\"}} {count}"
            );
        }
    }
    let newest = seen.iter().filter_map(|one| {
        let id = one.service.id.as_str();
        Some((id, desk.samples(id).ok()?.pop()?))
    });
    let newest: Vec<_> = newest
        .filter(|(_, s)| now_ms() - s.at_ms < OLD_MS)
        .collect();
    figures(&mut text, &newest);
    let name = "pontoon_service_archived_timestamp_seconds";
    head(
        &mut text,
        name,
        "gauge",
        "When a service's log was last archived.",
    );
    for one in &seen {
        if let Some(at_ms) = console.archived_ms(&one.service.id)? {
            let _ = writeln!(
                text,
                "{name}{{service=\"{}\"}} {}",
                one.service.id,
                at_ms / 1000
            );
        }
    }
    head(
        &mut text,
        "pontoon_events_total",
        "counter",
        "Events that were noted, by kind.",
    );
    let mut counts = console.noted_kinds(&desk.who.org);
    // An alert watches this series, and Prometheus sees no increase in one that first appears at 1.
    counts.entry("problem".into()).or_default();
    for (kind, count) in counts {
        let _ = writeln!(text, "pontoon_events_total{{kind=\"{kind}\"}} {count}");
    }
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], text))
}

fn head(text: &mut String, name: &str, kind: &str, help: &str) {
    let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
}

/// What the primaries of services said, by the services' ids. Nodes that are containers have no metrics of their own.
fn figures(text: &mut String, newest: &[(&str, Sample)]) {
    type Figure = (&'static str, &'static str, fn(&Sample) -> f64);
    const ALL: [Figure; 5] = [
        (
            "pontoon_service_commands_per_second",
            "Commands that a service carried out in a second.",
            |s| s.operations,
        ),
        (
            "pontoon_service_memory_used_bytes",
            "Memory that a service's data take.",
            |s| s.used_memory as f64,
        ),
        (
            "pontoon_service_memory_max_bytes",
            "Memory that they may take.",
            |s| s.maxmemory as f64,
        ),
        (
            "pontoon_service_clients",
            "Clients that are connected to a service.",
            |s| s.clients as f64,
        ),
        (
            "pontoon_service_lag_entries",
            "Log entries that the furthest standby of a service lacks.",
            |s| s.lag as f64,
        ),
    ];
    for (name, help, of) in ALL {
        head(text, name, "gauge", help);
        for (id, sample) in newest {
            let _ = writeln!(text, "{name}{{service=\"{id}\"}} {}", of(sample));
        }
    }
}

/// A label's value.
fn label(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_primary_said_has_the_services_id() {
        let sample = Sample {
            at_ms: 0,
            operations: 12.5,
            p50_us: 0.0,
            p99_us: 0.0,
            used_memory: 1024,
            maxmemory: 4096,
            hit_rate: 0.0,
            clients: 3,
            lag: 7,
        };
        let mut text = String::new();
        figures(&mut text, &[("s-1", sample)]);
        for line in [
            "# TYPE pontoon_service_commands_per_second gauge\n",
            "pontoon_service_commands_per_second{service=\"s-1\"} 12.5\n",
            "pontoon_service_memory_used_bytes{service=\"s-1\"} 1024\n",
            "pontoon_service_lag_entries{service=\"s-1\"} 7\n",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
    }
}
