//! The page that shows a database's memory use by key prefix, and its largest keys.
//!
//! Invariant: the page says how much was sampled, and marks every extrapolated figure.

use axum::response::Response;
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::blob::{escape, unescape};
use pontoon_console_service_admin::browser::memory::{
    KeyUsage, MemoryReport, SAMPLE_MS, SAMPLE_MS_MAX, Sampling,
};

use super::address::Address;
use super::frame::{field_named_by, key_table, tab, views};
use super::text::preview;
use crate::forms::FormState;
use crate::layout::{Fields, bytes, count, field, plural, table};
use crate::problem::{Path, Query};
use crate::user::SessionUser;

/// Samples a database and shows the report.
pub(super) async fn page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    if let Err(error) = caller.operations.may_browse(&id) {
        return tab(&caller, &id, Err(error));
    }

    let separator = query.get("separator").map_or(":", String::as_str);
    let (form, report) = match sample(&caller, &id, &query, separator).await {
        Ok(report) => (FormState::default(), report),
        Err(error @ Error::Invalid(_)) => {
            let words = [
                ("database", "db"),
                ("escape", "prefix"),
                ("separator", "separator"),
            ];
            let at_fault = field_named_by(&error, &words);
            (FormState::refused(&query, at_fault, &error), html! {})
        }
        Err(error) => return tab(&caller, &id, Err(error)),
    };

    let at = Address::parse(&id, &query).unwrap_or_else(|_| Address::of_database(&id, 0));
    let at = at.with_key(None);
    let limits = [("", SAMPLE_MS), ("yes", SAMPLE_MS_MAX)];
    let limits = limits.map(|(value, ms)| (value, plural(ms / 1000, "second")));

    let body = html! {
        section.card {
            div.card-head { (views(&at, "/memory")) }
            h2.hidden { "Memory usage" }
            form.fields method="get" action=(at.path("/memory")) {
                (form.input("prefix", "prefix", "Prefix").value(field(&query, "prefix"))
                    .placeholder("all keys"))
                (form.input("separator", "separator", "Separator").value(separator))
                (form.input("db", "db", "Database").value(at.db).kind("number"))
                (form.select("long", "long", "Time limit", limits).value(field(&query, "long")))
                button.plain { "Sample" }
                (form.error_at(""))
            }
        }
        (report)
    };
    form.respond(tab(&caller, &id, Ok(body)))
}

async fn sample(
    caller: &SessionUser,
    id: &str,
    query: &Fields,
    separator: &str,
) -> Result<Html, Error> {
    let at = Address::parse(id, query)?.with_key(None);
    let long = field(query, "long");
    let sampling = Sampling {
        prefix: unescape(field(query, "prefix")).map_err(Error::Invalid)?,
        separator: separator.into(),
        time_limit_ms: if long == "yes" {
            SAMPLE_MS_MAX
        } else {
            SAMPLE_MS
        },
    };

    let report = caller
        .operations
        .sample_memory(id, at.db, &sampling)
        .await?;
    let link = |prefix: &[u8]| {
        let prefix = escape(prefix, false);
        at.url(
            "/memory",
            &[
                ("prefix", &prefix),
                ("separator", separator),
                ("long", long),
            ],
        )
    };

    Ok(html! {
        p.notice #coverage { (coverage(&report)) }
        @if report.largest.is_empty() {
            p.card.empty { "The sample contains no matching keys." }
        } @else {
            section.card { h2 { "Memory by prefix" } (prefix_table(&report, link)) }
            section.card {
                h2 { "Largest keys" @if !report.complete { " in the sample" } }
                (key_table("Largest keys", &at, &report.largest))
            }
        }
    })
}

/// Describes how much of the database the report is based on.
fn coverage(report: &MemoryReport) -> String {
    let total = plural(report.keys_total, "key");
    if report.complete {
        return format!("The whole database was examined ({total}), so the figures are exact.");
    }
    let share = 100.0 * report.keys_sampled as f64 / report.keys_total.max(1) as f64;
    format!(
        "Sampled {} of {total} ({share:.1}%) in {:.1} s. Figures by prefix are estimates, and \
         larger keys may exist outside the sample.",
        count(report.keys_sampled),
        report.elapsed_ms as f64 / 1000.0
    )
}

fn prefix_table(report: &MemoryReport, link: impl Fn(&[u8]) -> String) -> Html {
    let listed: u64 = report.prefixes.iter().map(|p| p.usage.memory_bytes).sum();
    let total = (listed + report.other.memory_bytes).max(1);
    let about = if report.complete { "" } else { "≈ " };
    let cells = |usage: KeyUsage| {
        let share = format!("{:.1}%", 100.0 * usage.memory_bytes as f64 / total as f64);
        html! {
            td.number { (about) (count(usage.keys)) }
            td.number { (about) (bytes(usage.memory_bytes)) }
            td.number.wide {
                progress value=(usage.memory_bytes) max=(total) aria-hidden="true" {}
                span.share { (share) }
            }
        }
    };

    let content = html! {
        thead {
            tr {
                th { "Prefix" } th.number { "Keys" } th.number { "Memory" }
                th.number.wide { "Share" }
            }
        }
        tbody {
            @for row in &report.prefixes {
                tr {
                    td.bytes { a href=(link(&row.prefix.0)) { (preview(&row.prefix.0)) } }
                    (cells(row.usage))
                }
            }
            @if report.other.keys > 0 { tr { td { "Other keys" } (cells(report.other)) } }
        }
    };
    table("Memory by prefix", &content)
}
