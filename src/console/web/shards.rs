//! Shows the shards of a service: a table on its overview, and links on the tabs that show one
//! shard at a time.

use maud::{Html, html};

use pontoon_config as config;
use pontoon_console_controller::Console;
use pontoon_console_controller::shards::{ReshardProgress, ShardStatus};
use pontoon_control::model::{Node, Overview, Service};
use pontoon_control::tiering::TieringStatus;

use crate::layout::{badge, bytes, count, table};
use crate::tabs::Tab;

/// A primary, with its sizes if it is tiered.
pub(crate) type Primary<'a> = (&'a Node, Option<TieringStatus>);

fn primary_of(shard: &ShardStatus) -> Option<Primary<'_>> {
    Some((shard.primary()?, shard.tiering.clone()))
}

/// The primaries that the figures on a page cover: on the service's own page, those of all `shards`
/// that own slots. The list is empty if one of these shards has no primary, because a partial sum
/// would mislead.
pub(crate) fn primaries<'a>(
    console: &Console,
    overview: &'a Overview,
    shards: &'a [ShardStatus],
) -> Vec<Primary<'a>> {
    let id = &overview.service.id;
    if shards.first().is_some_and(|first| first.id == *id) {
        let owners = shards.iter().filter(|shard| shard.slots > 0);
        let all: Option<Vec<_>> = owners.map(primary_of).collect();
        return all.unwrap_or_default();
    }

    let own = overview.nodes.iter().find(|node| node.role == "primary");
    Vec::from_iter(own.map(|node| (node, console.services.tierings.get(id))))
}

/// Formats the size of the data of `primaries` and its limit, such as `12 MiB of 768 MiB`. Tiered
/// data counts whether it is in memory or on disk.
pub(crate) fn data_size(service: &Service, primaries: &[Primary<'_>]) -> String {
    let maxmemory = config::maxmemory(service.memory_mib.into(), config::MAXMEMORY_PERCENT);
    total(primaries.iter().map(|(node, tiering)| match tiering {
        Some(tiering) => (tiering.data_bytes, tiering.max_data_bytes),
        None => (node.used_memory, maxmemory),
    }))
}

/// Adds up pairs of a size and its limit, and formats the sums.
pub(crate) fn total(sizes: impl Iterator<Item = (u64, u64)>) -> String {
    let (used, limit) = sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
    format!("{} of {}", bytes(used), bytes(limit))
}

pub(crate) fn progress_bar(progress: ReshardProgress) -> Html {
    html! {
        p.resharding {
            progress max="100" value=(progress.percent) aria-label="Resharding" {}
            span.hint { (progress.percent) "% done" }
        }
    }
}

/// Renders the table of a service's shards, if it has any.
pub(crate) fn card(service: &Service, shards: &[ShardStatus]) -> Html {
    let rows = html! {
        thead {
            tr {
                th { "Shard" } th { "Status" } th.wide { "Slots" } th.wide.number { "Keys" }
                th.number { "Data size" } th.wide.number { "Commands/s" } th.wide { "Primary" }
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

fn row(service: &Service, shard: &ShardStatus) -> Html {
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
            td.wide {
                (shard.slots)
                @if let Some(planned) = shard.planned_slots.filter(|slots| *slots != shard.slots) {
                    span.hint { " (" (planned) " planned)" }
                }
            }
            td.wide.number { @if let Some(node) = primary { (count(node.keys)) } }
            td.number { @if let Some(own) = primary_of(shard) { (data_size(service, &[own])) } }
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
pub(crate) fn picker(id: &str, ids: &[String], tab: Tab) -> Html {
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
