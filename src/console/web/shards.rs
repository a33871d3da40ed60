//! Shows the shards of a service: a table on its overview, and links on the tabs that show one
//! shard at a time.

use maud::{Markup, html};

use pontoon_console_core::shards::ShardStatus;
use pontoon_control::model::{Node, Overview, Service};

use crate::layout::{badge, count, table};
use crate::plans;
use crate::tabs::Tab;

/// The primaries that the figures on a page cover: those of all `shards` on the service's own page.
/// There are none unless each of them has one, because a sum would then mislead.
pub(crate) fn primaries<'a>(overview: &'a Overview, shards: &'a [ShardStatus]) -> Vec<&'a Node> {
    if shards
        .first()
        .is_some_and(|first| first.id == overview.service.id)
    {
        let all: Option<Vec<_>> = shards.iter().map(ShardStatus::primary).collect();
        return all.unwrap_or_default();
    }
    let own = overview.nodes.iter().filter(|node| node.role == "primary");
    own.take(1).collect()
}

/// Renders the table of a service's shards, if it has any.
pub(crate) fn card(service: &Service, shards: &[ShardStatus]) -> Markup {
    let rows = html! {
        thead {
            tr {
                th { "Shard" } th { "Status" } th.wide { "Slots" } th.wide.number { "Keys" }
                th.number { "Memory used" } th.wide.number { "Commands/s" } th.wide { "Primary" }
            }
        }
        tbody { @for shard in shards { (row(service, shard)) } }
    };
    html! {
        @if !shards.is_empty() {
            section.card { h2 { "Shards" } (table("Shards", &rows)) }
        }
    }
}

fn row(service: &Service, shard: &ShardStatus) -> Markup {
    let primary = shard.primary();
    let is_shown = shard.id == service.id;

    html! {
        tr id={ "shard-" (shard.number) } {
            td.name {
                a href=(Tab::Overview.path(&shard.id)) aria-current=[is_shown.then_some("true")] {
                    "Shard " (shard.number)
                }
            }
            td { (badge(shard.health, shard.firing_alerts.len())) }
            td.wide { (shard.slots) }
            td.wide.number { @if let Some(node) = primary { (count(node.keys)) } }
            td.number { @if let Some(node) = primary { (plans::memory_used(service, &[node])) } }
            td.wide.number {
                @if let Some(rate) = shard.operations { (count(rate.round() as u64)) }
            }
            td.wide {
                @if let Some(node) = primary {
                    "Node " (node.id)
                    @if !node.host.is_empty() { " on " (node.host) }
                }
            }
        }
    }
}

/// Renders the links from the `tab` of the shard `id` to those of all shards in `ids`.
pub(crate) fn picker(id: &str, ids: &[String], tab: Tab) -> Markup {
    html! {
        @if ids.len() > 1 {
            nav.tabs aria-label="Shard" {
                @for (number, other) in ids.iter().enumerate() {
                    a href=(tab.path(other)) aria-current=[(other == id).then_some("true")] {
                        "Shard " (number)
                    }
                }
            }
        }
    }
}
