//! The part of a key's page that describes a Bloom filter and checks an item.

use maud::{Html, html};

use pontoon_console_service_admin::browser::values::KeyContents;

use super::address::Address;
use super::text::preview;
use crate::forms::FormState;
use crate::layout::count;

/// Renders a filter's properties, and the result for the item that `at` names.
pub(super) fn view(at: &Address, contents: &KeyContents) -> Html {
    let Some(filter) = &contents.bloom else {
        return html! {};
    };
    let growth = filter
        .expansion
        .map_or("none".into(), |factor| format!("{factor}× per layer"));
    let form = FormState::default();

    html! {
        dl.key-facts {
            div { dt { "Capacity" } dd { (count(filter.capacity)) } }
            div { dt { "Layers" } dd { (filter.layers) } }
            div { dt { "Growth" } dd { (growth) } }
        }
        @if let (Some(item), Some(may_contain)) = (&at.element, filter.may_contain) {
            p.notice role="status" {
                code { (preview(&item.0)) }
                @if may_contain { " was probably added. A false positive is possible." }
                @else { " was never added." }
            }
        }
        form.fields.short method="get" action=(at.path("/edit")) {
            (at.with_element(None).hidden_fields())
            (form.input("item", "element", "Item").hint("A Bloom filter cannot list its items."))
            button.plain { "Check" }
        }
    }
}
