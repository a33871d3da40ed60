//! The Overview tab: connection details, a summary with the main actions, nodes and recent events.
//!
//! Invariant: the page and its live updates are rendered by the same function.

use axum::extract::{Path, Query};
use axum::response::Response;
use maud::{Html, html};

use pontoon_console_controller::shards::ShardStatus;
use pontoon_console_provisioning::Error;
use pontoon_control::encryption::EncryptionState;
use pontoon_control::model::{DesiredState, Node, Overview, Role};
use pontoon_control::shards::service_of;
use pontoon_control::tiering::TieringStatus;

use super::{connect, diagram};
use crate::forms::FormState;
use crate::layout::{
    Fields, PageResult, bytes, capitalized, count, csrf_field, error_response, field, link, plural,
};
use crate::parts::{self, OVERVIEW, Part};
use crate::tabs::{Tab, framed};
use crate::user::SessionUser;
use crate::{events, plans, release as general, shards, standby};

/// Number of recent events shown on the Overview tab. The Events page has the older ones.
const EVENTS_SHOWN: usize = 8;

pub(super) async fn show(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> PageResult {
    let is_revealed = field(&query, "reveal") == "yes";
    render(&caller, &id, &FormState::default(), is_revealed)
        .map_err(|e| error_response(Some(&caller), &e))
}

pub(super) fn render(
    caller: &SessionUser,
    id: &str,
    form: &FormState,
    is_revealed: bool,
) -> Result<Response, Error> {
    let overview = caller.operations.overview(id)?;
    let [recover, connection, summary, shards, nodes, events] =
        parts(caller, &overview, form, is_revealed)?.map(parts::region);

    let body = html! {
        (form.alert())
        // Render a refused recovery form outside its live region, because a live update would erase
        // its error message.
        @if form.of("recover").is_refused() && !overview.left.is_empty() {
            (recover_form(caller, &overview, form))
        } @else {
            (form.error_at("name"))
            (recover)
        }
        @if service_of(id) == id { div.columns.lead { (connection) (summary) } }
        (shards)
        (nodes)
        section.card {
            div.card-head {
                h2 { "Recent events" }
                a href=(link("/events", &[("service", id)])) { "All events" }
            }
            (events)
        }
    };
    Ok(form.respond(framed(caller, &overview, Tab::Overview, &body, OVERVIEW)))
}

/// Renders the parts of the Overview tab that receive live updates.
pub(crate) fn live_parts(caller: &SessionUser, overview: &Overview) -> Result<[Part; 6], Error> {
    parts(caller, overview, &FormState::default(), false)
}

fn parts(
    caller: &SessionUser,
    overview: &Overview,
    form: &FormState,
    is_revealed: bool,
) -> Result<[Part; 6], Error> {
    let service = Some(overview.service.id.as_str());
    let recent = caller
        .operations
        .detailed_events(service, None, EVENTS_SHOWN)?;
    let shards = caller.console().shards(&overview.service.id);
    Ok([
        ("recover", recover_form(caller, overview, form)),
        ("connection", connect::card(caller, overview, is_revealed)),
        ("summary", summary(caller, overview, &shards)),
        ("shards", shards::card(&overview.service, &shards)),
        ("nodes", nodes(caller, overview, &shards)),
        ("events", events::list(&recent, |_| html! {})),
    ])
}

fn may_change(caller: &SessionUser, overview: &Overview) -> bool {
    caller.operations.may(Role::Operator).is_ok() && overview.service.wanted != DesiredState::Gone
}

fn summary(caller: &SessionUser, overview: &Overview, shards: &[ShardStatus]) -> Html {
    let console = caller.console();
    let service = &overview.service;
    let path = Tab::Overview.path(&service.id);
    let plan = console.catalog().plan(&service.plan);
    let primaries = shards::primaries(console, overview, shards);
    let tierings: Vec<_> = primaries
        .iter()
        .filter_map(|(_, tiering)| tiering.as_ref())
        .collect();
    let is_protected = caller.operations.is_protected(&service.id).unwrap_or(true);
    let encryptions = &console.services.encryptions;
    let encryption = encryptions.status(&service.id).ok();
    let encryption =
        encryption.filter(|s| s.state != EncryptionState::Off || console.services.has_disk_key());
    let may_accept_loss = caller.operations.may(Role::Operator).is_ok()
        && console.deletions.blocker(&service.id).is_some();

    html! {
        section.card.summary {
            h2 { "Service" }
            dl.facts {
                dt { "Plan" }
                dd { (plans::name(console, service)) ", " (plans::mib(service.memory_mib.into())) }
                @if !shards.is_empty() { dt { "Shards" } dd { (shards.len()) ", each with this plan" } }
                @if !primaries.is_empty() {
                    dt { "Data size" } dd { (shards::data_size(service, &primaries)) }
                    @if !tierings.is_empty() { (tiering_facts(&tierings)) }
                    dt { "Keys" } dd { (count(primaries.iter().map(|(node, _)| node.keys).sum())) }
                }
                @if let Some(durability) = console.services.durabilities.get(&service.id) {
                    dt { "Durability" } dd { (capitalized(&durability.mode_text())) }
                    @if let Some(lag) = durability.lag_text() { dt { "Async lag" } dd { (lag) } }
                }
                @if let Some(plan) = plan {
                    dt { "Failover" } dd { (plans::failover(plan)) }
                    dt { "Backups" } dd { (capitalized(&plan.history)) }
                    dt { "Connections" } dd { "Up to " (count(plan.max_connections())) }
                }
                @if let Some(pair) = standby::status::of(caller, &service.id) {
                    dt { "Region pair" } dd { (standby::status::summary(&service.id, &pair)) }
                }
                @if let Some(status) = &encryption {
                    dt { "Disks" } dd { (capitalized(&status.to_string())) }
                }
                @if is_protected { dt { "Deletion" } dd { "Protected" } }
                dt { "Location" } dd { (plans::location_with_label(console, overview)) }
                dt { "Release" } dd { (general::release_name(console, &service.release)) }
                @if !service.next_release.is_empty() {
                    dt { "Upgrade" }
                    dd {
                        (general::release_name(console, &service.next_release)) ", "
                        (capitalized(&service.window.text()))
                    }
                }
            }
            @if !overview.limits.is_empty() { p.hint { (overview.limits.join(" ")) } }
            @if may_change(caller, overview) {
                form.actions method="post" action=(path) {
                    (csrf_field(caller))
                    a.button.plain href={ (path) "/resize" } { "Resize" }
                    @if !crate::standby::status::is_standby(caller, &service.id) {
                        a.button.plain href={ (path) "/shards" } { "Shards" }
                    }
                    @if encryption.is_some() {
                        a.button.plain href={ (path) "/encryption" } { "Encryption" }
                    }
                    @if service.wanted == DesiredState::On {
                        a.button.plain href={ (path) "/power-off" } { "Power off" }
                    } @else {
                        button name="action" value="on" { "Power on" }
                    }
                    @if is_protected {
                        button.plain name="action" value="unprotect" { "Allow deletion" }
                    } @else {
                        button.plain name="action" value="protect" { "Protect" }
                        a.button.plain.danger href={ (path) "/delete" } { "Delete" }
                    }
                }
            } @else if may_accept_loss {
                div.actions {
                    a.button.plain.danger href={ (path) "/delete" } { "Delete anyway" }
                }
            }
        }
    }
}

fn nodes(caller: &SessionUser, overview: &Overview, shards: &[ShardStatus]) -> Html {
    let shard = shards.iter().find(|shard| shard.id == overview.service.id);
    let has_standby = overview.nodes.iter().any(|node| node.role == "standby");

    html! {
        section.card {
            div.card-head {
                h2 { "Nodes" @if let Some(shard) = shard { " of shard " (shard.number) } }
                @if has_standby && may_change(caller, overview) {
                    form method="post" action=(Tab::Overview.path(&overview.service.id)) {
                        (csrf_field(caller))
                        button.plain.small name="action" value="hand-over" { "Switch over" }
                    }
                }
            }
            @if overview.nodes.len() > 1 { (diagram::cluster(&overview.nodes)) }
            @if overview.nodes.is_empty() { p.hint { "No nodes are running." } }
            div.nodes { @for node in &overview.nodes { (node_card(caller, overview, node)) } }
        }
    }
}

fn node_card(caller: &SessionUser, overview: &Overview, node: &Node) -> Html {
    let state = match (node.lost, node.answers, node.running) {
        (true, _, _) => "disk lost or corrupt",
        (_, true, _) => "healthy",
        (_, _, true) => "running but unreachable",
        _ => "stopped",
    };
    let is_failed = node.lost || (!node.answers && overview.service.wanted == DesiredState::On);
    // A tiered node reports the share of its capacity as its memory usage, so no size is shown.
    let is_tiered = caller
        .console()
        .services
        .tierings
        .get(&overview.service.id)
        .is_some();
    let encryptions = &caller.console().services.encryptions;
    let disks = encryptions.shard_status(&overview.service.id);
    let mut disks = disks.into_iter().flat_map(|status| status.disks);
    let disk = disks.find(|disk| disk.node == node.id && !disk.retired);
    let key_error = disk.as_ref().and_then(|disk| disk.error.clone());
    let lag = match node.lag {
        0 => "none".to_string(),
        1 => "1 entry".to_string(),
        lag => format!("{} entries", count(lag)),
    };

    html! {
        div.node.failed[is_failed] id={ "node-" (node.id) } {
            div.card-head {
                h3 { "Node " (node.id) }
                @if node.role != "unknown" {
                    span.badge.accent[node.role == "primary"] { (node.role) }
                }
            }
            dl.facts {
                dt { "State" } dd.problem[is_failed] { (state) }
                @if node.answers {
                    dt { "Lag" } dd { (lag) }
                    @if node.role != "witness" {
                        dt { "Data" }
                        dd {
                            (plural(node.keys, "key"))
                            @if !is_tiered { ", " (bytes(node.used_memory)) }
                        }
                    }
                }
                @if !node.client_addr.is_empty() { dt { "Address" } dd { (node.client_addr) } }
                @if !node.host.is_empty() { dt { "Host" } dd { (node.host) } }
                @if let Some(disk) = &disk {
                    @if let Some(id) = &disk.key_id { dt { "Disk key" } dd { (id) } }
                    @for id in &disk.previous_key_ids { dt { "Previous key" } dd { (id) } }
                    @for id in &disk.missing_key_ids { dt { "Missing key" } dd { (id) } }
                }
            }
            @if let Some(error) = key_error { p.problem { (capitalized(&error)) } }
            @for trouble in &node.troubles { p.problem { (trouble) } }
            @if node.answers && may_change(caller, overview) {
                form.actions method="post" action=(Tab::Overview.path(&overview.service.id)) {
                    (csrf_field(caller))
                    input type="hidden" name="node" value=(node.id);
                    button.plain.small name="action" value="restart"
                        aria-label={ "Restart node " (node.id) } { "Restart" }
                    @if node.role == "standby" {
                        button.plain.small name="action" value="hand-over"
                            aria-label={ "Promote node " (node.id) } { "Promote" }
                    }
                }
            }
        }
    }
}

/// Renders the form for choosing a disk or archive to recover from, if a majority of the service's
/// disks is lost or unreachable.
fn recover_form(caller: &SessionUser, overview: &Overview, form: &FormState) -> Html {
    if overview.left.is_empty() || !may_change(caller, overview) {
        return html! {};
    }
    let form = form.of("recover");
    let label = format!(
        "Type the service name ({}) to confirm",
        overview.service.name
    );

    html! {
        form.card.confirm method="post" action=(Tab::Overview.path(&overview.service.id)) {
            (csrf_field(caller))
            h2 { "A majority of the disks is lost or unreachable" }
            p {
                "The service cannot elect a primary. Choose a source to recover from. Writes that "
                "this source does not contain are permanently lost."
            }
            fieldset {
                legend { "Recover from" }
                @for source in &overview.left {
                    label.choice {
                        input type="radio" name="confirm" value=(source.confirm) required
                            checked[form.value("confirm", "") == source.confirm];
                        (source.text())
                    }
                }
            }
            (form.input("recover-name", "name", &label).required())
            div.actions { button.danger name="action" value="recover" { "Recover" } }
        }
    }
}

/// Renders the facts of a tiered service, which has one status for each shard.
fn tiering_facts(tierings: &[&TieringStatus]) -> Html {
    let memory = tierings
        .iter()
        .map(|t| (t.memory_bytes, t.max_memory_bytes));
    let fullest = tierings
        .iter()
        .map(|t| t.capacity_percent)
        .fold(0.0, f64::max);

    html! {
        dt { "In memory" } dd { (shards::total(memory)) }
        dt { "Capacity used" }
        dd { (format!("{fullest:.0}%")) @if tierings.len() > 1 { " in the fullest shard" } }
        @if let [only] = tierings { dt { "Disk reads" } dd { (capitalized(&only.reads_text())) } }
    }
}
