//! The first page of the Data tab: the search form and the matching keys.

use axum::response::Response;
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::keys::{DataType, KeyPage};

use super::address::Address;
use super::frame::tab;
use super::key;
use super::text::type_label;
use crate::browser::frame::{field_named_by, key_table, page_links, views};
use crate::forms::FormState;
use crate::imports::import_form;
use crate::layout::{Fields, field, plural};
use crate::problem::{Path, Query};
use crate::user::SessionUser;

/// Maximum number of other databases linked below the key list. The rest can be opened through the
/// search form.
const OTHER_DATABASES_MAX: usize = 16;

/// Renders the key list, or the page of one key if the query names one.
pub(super) async fn page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    if let Err(error) = caller.operations.may_browse(&id) {
        return tab(&caller, &id, Err(error));
    }
    if query.contains_key("key") || query.contains_key("key_hex") {
        return key::page(&caller, &id, &query).await;
    }

    let cursor = field(&query, "cursor");
    let mut at = Address::of_database(&id, 0);
    let found = match Address::parse(&id, &query) {
        Ok(parsed) => {
            at = parsed;
            // Stray spaces are ignored; `\x20` finds a name that starts or ends with one.
            let pattern = at.pattern.trim();
            caller
                .operations
                .search_keys(&id, at.db, pattern, at.type_filter, cursor)
                .await
        }
        Err(error) => Err(error),
    };

    let (form, results) = match found {
        Ok(found) => (FormState::default(), results(&at, &found, cursor)),
        Err(error @ Error::Invalid(_)) => {
            let at_fault = field_named_by(&error, &[("pattern", "pattern"), ("database", "db")]);
            (FormState::refused(&query, at_fault, &error), html! {})
        }
        Err(error) => return tab(&caller, &id, Err(error)),
    };

    let types = DataType::ALL.map(|kind| (kind.name(), type_label(kind)));
    let types = [("", "All types")].into_iter().chain(types);
    let chosen_type = at.type_filter.map_or("", DataType::name);

    let body = html! {
        section.card {
            div.card-head {
                (views(&at, ""))
                a.button href=(at.url("/new", &[])) { "New key" }
            }
            h2.hidden { "Keys" }
            form.fields method="get" action=(at.path("")) role="search" aria-label="Keys" {
                (form.input("pattern", "pattern", "Pattern").value(&at.pattern)
                    .placeholder("user:*")
                    .hint(r"* matches any text, ? any one byte, and \xHH the given byte."))
                (form.select("type", "type", "Type", types).value(chosen_type))
                (form.input("db", "db", "Database").value(at.db).kind("number"))
                button.plain { "Search" }
                (form.error_at(""))
            }
            (results)
        }
        (import_form(&caller, &id))
    };
    form.respond(tab(&caller, &id, Ok(body)))
}

fn results(at: &Address, found: &KeyPage, cursor: &str) -> Html {
    let here = found.databases.iter().find(|size| size.db == at.db);
    let total = here.map_or(0, |size| size.keys);
    let others: Vec<_> = found
        .databases
        .iter()
        .filter(|size| size.db != at.db)
        .collect();

    html! {
        @if !found.keys.is_empty() {
            (key_table("Keys", at, &found.keys))
        } @else {
            p.empty {
                @if total == 0 { "Database " (at.db) " is empty." }
                @else if found.cursor.is_some() {
                    "No matches among the keys searched so far. The next page continues the search."
                }
                @else if cursor.is_empty() { "No matching keys." }
                @else { "No more matching keys." }
            }
        }
        div.pager {
            span.hint {
                (found.keys.len()) " of " (plural(total, "key")) " in database " (at.db) "."
                @if !others.is_empty() { " Other databases with keys:" }
                @for size in others.iter().take(OTHER_DATABASES_MAX) {
                    @let there = Address { db: size.db, ..at.clone() };
                    " " a href=(there.url("", &[])) {
                        (size.db) " (" (plural(size.keys, "key")) ")"
                    }
                }
                @if others.len() > OTHER_DATABASES_MAX { " and more." }
            }
            (page_links(at, "", &[], cursor, found.cursor.as_deref()))
        }
    }
}
