//! The Logs tab: the nodes' logs, the primary's slow log and its connected clients.

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use maud::{Html, html};

use pontoon_console_provisioning::Error;

use super::confirm::changeable;
use crate::layout::{copy_button, count, error_response, table, time};
use crate::problem::status_and_code;
use crate::tabs::{Tab, tab_page, unavailable};
use crate::user::SessionUser;

/// The maximum number of clients listed. The heading shows the total.
const CLIENTS_SHOWN_MAX: usize = 500;
/// Maximum number of nodes replaced by a restore whose logs are shown. `pontoon service logs
/// --node` reads the others.
const REPLACED_SHOWN_MAX: usize = 3;
const VIEWS: [(&str, &str); 3] = [
    ("logs", "Node logs"),
    ("slow", "Slow log"),
    ("clients", "Clients"),
];
/// The columns of the client table: the CLIENT LIST field, its heading, and whether the column is
/// hidden on narrow screens.
const CLIENT_COLUMNS: [(&str, &str, bool); 8] = [
    ("addr", "Address", false),
    ("name", "Name", false),
    ("user", "User", true),
    ("age", "Age (s)", true),
    ("idle", "Idle (s)", true),
    ("db", "Database", true),
    ("cmd", "Last command", false),
    ("lib-name", "Library", true),
];

/// Renders the `current` view of the Logs tab. The links to the other views are shown even if
/// `content` is an error.
fn view(caller: &SessionUser, id: &str, current: &str, content: Result<Html, Error>) -> Response {
    let path = Tab::Overview.path(id);

    let body = html! {
        div.card-head {
            nav.segments aria-label="Logs" {
                @for (to, label) in VIEWS {
                    a href={ (path) "/" (to) } aria-current=[(to == current).then_some("page")] {
                        (label)
                    }
                }
            }
            a.button.plain.small href={ (path) "/" (current) } { "Refresh" }
        }
        @match &content {
            Ok(content) => { (content) }
            Err(error) => { div.card { (unavailable(error)) } }
        }
    };
    match (tab_page(caller, id, Tab::Logs, &body), content) {
        (Ok(page), Ok(_)) => page,
        (Ok(page), Err(error)) => (status_and_code(&error).0, page).into_response(),
        (Err(error), _) => error_response(Some(caller), &error),
    }
}

pub(super) async fn node_logs(caller: SessionUser, Path(id): Path<String>) -> Response {
    let content = log_cards(&caller, &id).await;
    view(&caller, &id, "logs", content)
}

async fn log_cards(caller: &SessionUser, id: &str) -> Result<Html, Error> {
    let current = changeable(caller, id)?.nodes.into_iter();
    let mut nodes: Vec<(u64, String)> = current.map(|node| (node.id, node.role)).collect();
    let replaced = caller.console().backups.replaced_nodes(id)?;
    for node in replaced.into_iter().take(REPLACED_SHOWN_MAX) {
        nodes.push((node, "replaced by a restore".into()));
    }

    let ids: Vec<u64> = nodes.iter().map(|(node, _)| *node).collect();
    let logs = join_all(
        ids.into_iter()
            .map(|node| caller.operations.node_log(id, node)),
    )
    .await;

    Ok(html! {
        @if nodes.is_empty() { div.card { p.empty.hint { "The service has no nodes." } } }
        @for ((node, role), log) in nodes.iter().zip(&logs) {
            @let label = format!("the log of node {node}");
            section.card {
                div.card-head {
                    h2 { "Node " (node) " " span.badge { (role) } }
                    @if let Ok(text) = log { (copy_button(text, &label)) }
                }
                @match log {
                    Ok(text) => {
                        pre.log role="group" aria-label=(label) tabindex="0" { span { (text) } }
                    }
                    Err(error) => { p.problem { (error.to_string()) } }
                }
            }
        }
    })
}

pub(super) async fn slow_log(caller: SessionUser, Path(id): Path<String>) -> Response {
    let content = caller.operations.slow(&id).await.map(|commands| {
        let rows = html! {
            thead {
                tr { th { "Time" } th.number { "Duration" } th { "Command" } th.wide { "Client" } }
            }
            tbody {
                @for slow in &commands {
                    tr {
                        td { (time(slow.at_s * 1000)) }
                        td.number { (format!("{:.1} ms", slow.micros as f64 / 1000.0)) }
                        td.command { code { (slow.command) } }
                        td.wide.nowrap { (slow.client) }
                    }
                }
            }
        };
        html! {
            section.card {
                h2 { "Slow commands" }
                @if commands.is_empty() {
                    p.empty.hint { "No command has exceeded slowlog-log-slower-than." }
                } @else {
                    (table("Slow commands", &rows))
                }
            }
        }
    });
    view(&caller, &id, "slow", content)
}

pub(super) async fn clients(caller: SessionUser, Path(id): Path<String>) -> Response {
    let content = caller.operations.clients(&id).await.map(|clients| {
        let rows = html! {
            thead {
                tr { @for (_, heading, wide) in CLIENT_COLUMNS { th.wide[wide] { (heading) } } }
            }
            tbody {
                @for line in clients.iter().take(CLIENTS_SHOWN_MAX) {
                    tr.client {
                        @for (name, _, wide) in CLIENT_COLUMNS {
                            td.wide[wide] { (client_field(line, name)) }
                        }
                    }
                }
            }
        };
        html! {
            section.card {
                h2 { "Clients connected to the primary: " (count(clients.len() as u64)) }
                (table("Clients", &rows))
                @if clients.len() > CLIENTS_SHOWN_MAX {
                    p.hint { "Only the first " (CLIENTS_SHOWN_MAX) " are listed." }
                }
            }
        }
    });
    view(&caller, &id, "clients", content)
}

/// Returns the value of the field `name` in a line of CLIENT LIST, or an empty string.
fn client_field<'a>(line: &'a str, name: &str) -> &'a str {
    let mut words = line.split(' ');
    let found = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    found.unwrap_or_default()
}
