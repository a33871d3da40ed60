//! A service's Metrics tab, and the API route that returns the same history.
//!
//! Invariants:
//! - The charts and their latest values are shown without JavaScript. `metrics.js` only adds a
//!   cursor for reading values, and refreshes the charts.
//! - User-supplied text never appears inside a chart's SVG, which is inserted without escaping.

mod plot;
#[cfg(test)]
mod testing;
mod units;

use std::sync::Arc;

use axum::response::Response;
use axum::routing::get;
use axum::{Json, Router, extract};
use maud::{Html, html};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_monitoring::metrics_history::{Metric, Metrics, Range};
use pontoon_console_provisioning::Error;

use super::layout::{self, PageResult};
use super::problem::{CommonErrors, ErrorBody, Path, Problem, Query};
use super::tabs::{Tab, tab_error, tab_page};
use super::user::{SessionUser, TokenUser};

struct Chart {
    id: &'static str,
    title: &'static str,
    /// Up to three metrics of the same unit, with their labels.
    lines: &'static [(Metric, &'static str)],
    hint: &'static str,
}

const CHARTS: [Chart; 12] = [
    Chart {
        id: "operations",
        title: "Operations",
        lines: &[(Metric::Operations, "Commands")],
        hint: "Commands that the primary executed, including a few from the console.",
    },
    Chart {
        id: "commit",
        title: "Commit latency",
        lines: &[(Metric::CommitP50, "p50"), (Metric::CommitP99, "p99")],
        hint: "Time until writes are on the disks of a majority.",
    },
    Chart {
        id: "execution",
        title: "Execution latency",
        lines: &[(Metric::ExecutionP50, "p50"), (Metric::ExecutionP99, "p99")],
        hint: "Time to execute the most frequent command. A synchronous write also waits for \
               its commit.",
    },
    Chart {
        id: "memory",
        title: "Memory",
        lines: &[(Metric::UsedMemory, "Used"), (Metric::Maxmemory, "Limit")],
        hint: "Size of the data, and maxmemory.",
    },
    Chart {
        id: "evictions",
        title: "Evictions",
        lines: &[(Metric::Evictions, "Keys")],
        hint: "Keys removed to stay within the memory limit.",
    },
    Chart {
        id: "hit-rate",
        title: "Hit rate",
        lines: &[
            (Metric::HitRate, "Actual"),
            (Metric::HitRateHalf, "½×"),
            (Metric::HitRateDouble, "2×"),
        ],
        hint: "Lookups that found their key, and estimates for half (½×) and twice (2×) the \
               memory. The estimates need an eviction policy and enough lookups.",
    },
    Chart {
        id: "connections",
        title: "Connections",
        lines: &[(Metric::Connections, "Clients")],
        hint: "Clients connected to the primary, including the console.",
    },
    Chart {
        id: "cpu",
        title: "CPU",
        lines: &[(Metric::Cpu, "Used")],
        hint: "The primary's process; 100% is one core.",
    },
    Chart {
        id: "disk",
        title: "Disk",
        lines: &[(Metric::Disk, "Used")],
        hint: "Size of the primary's log and store.",
    },
    Chart {
        id: "network",
        title: "Network",
        lines: &[(Metric::NetworkIn, "In"), (Metric::NetworkOut, "Out")],
        hint: "Traffic between the primary and its clients, including the console.",
    },
    Chart {
        id: "lag",
        title: "Replication lag",
        lines: &[(Metric::Lag, "Log entries")],
        hint: "How far the slowest standby is behind.",
    },
    Chart {
        id: "async-lag",
        title: "Asynchronous lag",
        lines: &[(Metric::AsyncLag, "Peak")],
        hint: "How long acknowledged writes were not yet on disk; a crash loses such writes. \
               Zero if all writes are synchronous.",
    },
];

/// The further charts of a service that was tiered in the period.
const TIERING_CHARTS: [Chart; 3] = [
    Chart {
        id: "data",
        title: "Data",
        lines: &[(Metric::UsedData, "Used"), (Metric::Maxdata, "Limit")],
        hint: "Size of the data in memory and on disk, and its limit.",
    },
    Chart {
        id: "tiering",
        title: "Tiering",
        lines: &[
            (Metric::UsedCapacity, "Capacity used"),
            (Metric::DiskReads, "Reads from disk"),
        ],
        hint: "How close the service is to either limit, and the share of the values that \
               requests needed and that were not in memory.",
    },
    Chart {
        id: "disk-reads",
        title: "Disk read latency",
        lines: &[(Metric::DiskReadLatency, "Mean")],
        hint: "How long a request waited for a value that was not in memory.",
    },
];

/// The further charts of a service that had shards in the period.
const SHARD_CHARTS: [Chart; 3] = [
    Chart {
        id: "crossing",
        title: "Requests across shards",
        lines: &[(Metric::CrossingRequests, "Share")],
        hint: "Requests that were atomic across shards, as a share of all commands. Keys with one \
               hash tag stay on one shard, which is faster.",
    },
    Chart {
        id: "lock-waits",
        title: "Lock waits",
        lines: &[(Metric::LockWaits, "Requests")],
        hint: "Requests that waited for a key that a transaction across shards had locked.",
    },
    Chart {
        id: "lock-wait-time",
        title: "Lock wait time",
        lines: &[(Metric::LockWaitTime, "Mean")],
        hint: "How long a request waited for locked keys.",
    },
];

/// The further charts of a service that was paired with another region in the period.
const STANDBY_CHARTS: [Chart; 2] = [
    Chart {
        id: "standby-lag",
        title: "Standby region lag",
        lines: &[(Metric::StandbyLag, "Peak")],
        hint: "Age of the oldest write that the standby region may lack. A forced promotion \
               leaves such writes behind.",
    },
    Chart {
        id: "standby-lag-bytes",
        title: "Standby region backlog",
        lines: &[(Metric::StandbyLagBytes, "Log")],
        hint: "Size of the log that the standby region lacked at its last report.",
    },
];

fn charts(metrics: &Metrics) -> impl Iterator<Item = &'static Chart> {
    let was_tiered = !metrics.values(Metric::UsedData).is_empty();
    let had_shards = !metrics.values(Metric::LockWaits).is_empty();
    let was_paired = !metrics.values(Metric::StandbyLag).is_empty();
    CHARTS
        .iter()
        .chain(TIERING_CHARTS.iter().filter(move |_| was_tiered))
        .chain(SHARD_CHARTS.iter().filter(move |_| had_shards))
        .chain(STANDBY_CHARTS.iter().filter(move |_| was_paired))
}

/// Returns the routes for the Metrics tab and its static files.
pub(crate) fn routes() -> Router<Arc<Console>> {
    let style = layout::file("text/css", include_str!("metrics.css"));
    let script = layout::file("text/javascript", include_str!("metrics.js"));
    Router::new()
        .route("/services/{id}/metrics", get(page))
        .route("/metrics.css", style)
        .route("/metrics.js", script)
}

/// The API route of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(metric_history))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Period {
    /// `hour` (the default), `day` or `week`.
    range: Option<String>,
    /// Combines all shards of the service. By default, the metrics are those of the shard `id`.
    total: Option<bool>,
}

/// Returns a service's metrics over the last hour, day or week, and its changes of primary.
#[utoipa::path(get, path = "/api/v1/services/{id}/metrics", security(("token" = [])),
    params(("id" = String, Path), Period),
    responses((status = 200, body = Metrics), (status = 422, body = ErrorBody), CommonErrors))]
async fn metric_history(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(period): Query<Period>,
) -> Result<Json<Metrics>, Problem> {
    let range = Range::parse(period.range.as_deref())?;
    Ok(Json(match period.total {
        Some(true) => operations.total_metrics(&id, range)?,
        _ => operations.all_metrics(&id, range)?,
    }))
}

async fn page(
    caller: SessionUser,
    extract::Path(id): extract::Path<String>,
    extract::Query(period): extract::Query<Period>,
) -> PageResult {
    render(&caller, &id, &period).map_err(|error| tab_error(&caller, &id, Tab::Metrics, &error))
}

/// What the tab shows.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    /// A service without shards.
    Service,
    AllShards,
    OneShard,
}

impl Scope {
    fn link(self, id: &str, range: Range) -> String {
        let total = if self == Scope::OneShard {
            "&total=false"
        } else {
            ""
        };
        format!("{}?range={}{total}", Tab::Metrics.path(id), range.name())
    }
}

fn render(caller: &SessionUser, id: &str, period: &Period) -> Result<Response, Error> {
    let range = Range::parse(period.range.as_deref())?;
    let ids = caller.console().store.shard_ids(id)?;
    let scope = match &ids[..] {
        [_] => Scope::Service,
        [first, ..] if first == id && period.total != Some(false) => Scope::AllShards,
        _ => Scope::OneShard,
    };
    let is_total = scope == Scope::AllShards;
    let metrics = if is_total {
        caller.operations.total_metrics(id, range)?
    } else {
        caller.operations.all_metrics(id, range)?
    };

    let content = html! {
        @if scope != Scope::Service {
            nav.tabs aria-label="Shard" {
                a href=(Scope::AllShards.link(&ids[0], range))
                    aria-current=[is_total.then_some("true")] { "All shards" }
                @for (number, other) in ids.iter().enumerate() {
                    a href=(Scope::OneShard.link(other, range))
                        aria-current=[(!is_total && other == id).then_some("true")] {
                        "Shard " (number)
                    }
                }
            }
        }
        (body(id, scope, &metrics)?)
    };
    tab_page(caller, id, Tab::Metrics, &content)
}

fn body(id: &str, scope: Scope, metrics: &Metrics) -> Result<Html, Error> {
    let has_samples = metrics
        .values(Metric::Operations)
        .iter()
        .any(Option::is_some);
    let step = match metrics.step_ms / 1000 {
        seconds @ ..60 => format!("{seconds} seconds"),
        seconds => format!("{} minutes", seconds / 60),
    };

    Ok(html! {
        link rel="stylesheet" href="/metrics.css";
        script src="/metrics.js" defer {}
        div.card-head.metrics-head {
            h2 { "Metrics" }
            nav.segments aria-label="Time range" {
                @for range in Range::ALL {
                    a href=(scope.link(id, range))
                        aria-current=[(range == metrics.range).then_some("true")] {
                        "1 " (range.name())
                    }
                }
            }
        }
        div #metrics data-start=(metrics.start_ms) data-step=(metrics.step_ms) {
            @if has_samples {
                p.hint {
                    "Times are in UTC, and each point covers " (step) ". To read values, point at "
                    "a chart, touch it, or focus it and use the arrow keys."
                    @if scope == Scope::AllShards {
                        " Amounts and rates are sums over the primaries of the current shards. "
                        "Each p99, lag and used capacity is that of the worst shard."
                    }
                }
                div.charts { @for chart in charts(metrics) { (figure(chart, metrics)?) } }
            } @else {
                section.card.empty {
                    p { "No metrics were recorded in the last " (metrics.range.name()) "." }
                    p.hint { "Metrics appear a few seconds after the service starts." }
                }
            }
            @if !metrics.markers.is_empty() { (primary_changes(metrics)) }
        }
    })
}

/// Returns the index of the data point that the legend shows by default: the last point, or the one
/// before it if the last has no sample yet.
fn latest(metrics: &Metrics) -> usize {
    let operations = metrics.values(Metric::Operations);
    let is_pending = operations.last().is_some_and(Option::is_none);
    operations.len().saturating_sub(1 + usize::from(is_pending))
}

fn figure(chart: &Chart, metrics: &Metrics) -> anyhow::Result<Html> {
    let plot = plot::draw(metrics, chart.lines.iter().map(|(metric, _)| *metric))?;
    let latest = latest(metrics);
    let texts = |metric: Metric| -> Vec<String> {
        let values = metrics.values(metric).iter();
        let text = |value: &Option<f64>| value.map(|v| units::format(v, metric.unit()));
        values.map(|v| text(v).unwrap_or_default()).collect()
    };

    Ok(html! {
        figure.card.chart id={ "chart-" (chart.id) } {
            figcaption { h3 { (chart.title) } span.when { "Latest" } }
            ul.legend {
                @for (metric, label) in chart.lines {
                    @let texts = texts(*metric);
                    @let shown = texts.get(latest).filter(|text| !text.is_empty());
                    li {
                        (label) " "
                        strong.value data-values=(texts.join("|")) {
                            (shown.map_or("no data", String::as_str))
                        }
                    }
                }
            }
            div.plot role="slider" tabindex="0" aria-label={ (chart.title) " over time" }
                aria-valuemin="0" aria-valuemax=(metrics.range.points() - 1) aria-valuenow=(latest)
                data-latest=(latest) data-left=(plot.left) data-right=(plot.right) {
                div aria-hidden="true" { (Html::from_already_escaped(plot.svg.clone())) }
                div.cursor hidden {}
            }
            p.hint { (chart.hint) }
        }
    })
}

fn primary_changes(metrics: &Metrics) -> Html {
    html! {
        section.card {
            h3 { "Failovers and switchovers" }
            p.hint { "Each is a vertical line in the charts, marked F or S." }
            ol #primary-changes {
                @for marker in metrics.markers.iter().rev() {
                    li data-at=(marker.at_ms) data-event=(marker.event) {
                        (layout::time(marker.at_ms))
                        strong { (marker.event) }
                        span { (marker.text) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics_tab::testing::hour;

    #[test]
    fn the_tab_shows_every_metric_and_keeps_text_as_text() {
        let metrics = hour(&[Some(2048.0), None]);
        let page = body("s-1", Scope::Service, &metrics).unwrap().into_string();
        assert_eq!(page.matches("<svg").count(), charts(&metrics).count());
        assert_eq!(page.matches("data-values").count(), metrics.series.len());
        assert!(page.contains("|2 KiB|\">2 KiB</strong>"), "{page}");
        assert!(page.contains("&lt;script&gt;") && !page.contains("<script>"));
        assert!(
            !page.contains(" style="),
            "the policy forbids inline styles"
        );
    }

    #[test]
    fn an_old_value_is_not_shown_as_current() {
        let page = |last| {
            body("s-1", Scope::Service, &hour(last))
                .unwrap()
                .into_string()
        };
        let stale = page(&[Some(2048.0), None, None]);
        assert_eq!(stale.matches(">no data<").count(), 28);
        assert!(page(&[]).contains("No metrics were recorded in the last hour."));
    }
}
