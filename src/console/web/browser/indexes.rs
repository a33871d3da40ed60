//! The pages about search indexes: the list, one index with a query form, and the confirmation
//! before an index is dropped.
//!
//! Invariant: opening an index runs no query until the user submits one.

pub(super) mod api;

use axum::extract::Form;
use axum::response::Response;
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::blob::Blob;
use pontoon_console_service_admin::browser::indexes::{IndexMatches, SearchIndex};

use super::address::Address;
use super::frame::{address, key_table, page_links, tab, views};
use super::text::{label, preview, type_label};
use crate::forms::{Confirmation, FormState};
use crate::layout::{Fields, PageResult, bytes, count, field, plural, table};
use crate::notice::redirect_with_notice;
use crate::problem::{Path, Query};
use crate::user::SessionUser;

fn required_index(index: Option<Blob>) -> Result<Blob, Error> {
    let message = "no index was named; add the parameter index or index_hex";
    index.ok_or_else(|| Error::Invalid(message.into()))
}

async fn read_index(caller: &SessionUser, at: &Address) -> Result<SearchIndex, Error> {
    let name = required_index(at.index.clone())?;
    caller.operations.index(&at.service, at.db, &name.0).await
}

/// Lists the indexes of a database.
pub(super) async fn list_page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> PageResult {
    let fail = |error| tab(&caller, &id, Err(error));
    let at = address(&caller, &id, &query).map_err(fail)?.with_key(None);
    let (form, list) = match caller.operations.indexes(&id, at.db).await {
        Ok(indexes) => (FormState::default(), index_table(&at, &indexes)),
        Err(error) => (FormState::refused(&query, "", &error), html! {}),
    };

    let body = html! {
        section.card {
            div.card-head { (views(&at, "/indexes")) }
            h2.hidden { "Indexes" }
            form.fields.short method="get" action=(at.path("/indexes")) {
                (form.input("db", "db", "Database").value(at.db).kind("number"))
                button.plain { "Show" }
            }
            (form.alert())
            (list)
        }
    };
    Ok(form.respond(tab(&caller, &id, Ok(body))))
}

fn index_table(at: &Address, indexes: &[SearchIndex]) -> Html {
    if indexes.is_empty() {
        return html! {
            p.empty { "Database " (at.db) " has no indexes. Clients create them with FT.CREATE." }
        };
    }

    let rows = html! {
        thead {
            tr {
                th { "Index" } th.wide { "Type" } th { "Status" } th.number { "Documents" }
                th.number.wide { "Memory" } th.number.wide { "Failures" }
            }
        }
        tbody {
            @for index in indexes {
                @let there = Address { index: Some(index.name.clone()), ..at.clone() };
                tr {
                    td.bytes { a href=(there.url("/index", &[])) { (preview(&index.name.0)) } }
                    td.wide { span.badge { (type_label(index.kind)) } }
                    td { (status(index)) }
                    td.number { (count(index.documents)) }
                    td.number.wide { (bytes(index.memory_bytes)) }
                    td.number.wide { (count(index.failures)) }
                }
            }
        }
    };
    table("Indexes", &rows)
}

fn status(index: &SearchIndex) -> Html {
    match index.build_progress {
        Some(share) => html! { span.badge.warn { "Building, " ((share * 100.0) as u32) "%" } },
        None => html! { span.badge.good { "Ready" } },
    }
}

/// Shows one index, with the results of a query if one was submitted.
pub(super) async fn index_page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> PageResult {
    let fail = |error| tab(&caller, &id, Err(error));
    let at = address(&caller, &id, &query).map_err(fail)?;
    let index = read_index(&caller, &at).await.map_err(fail)?;

    let text = match field(&query, "query").trim() {
        "" => "*",
        text => text,
    };
    let cursor = field(&query, "cursor");
    let mut form = FormState::default();
    let mut found = None;
    if query.contains_key("query") {
        let search = caller
            .operations
            .query_index(&id, at.db, &index.name.0, text, cursor);
        match search.await {
            Ok(matches) => found = Some(matches),
            Err(error) => form = FormState::refused(&query, "query", &error),
        }
    }

    let body = html! {
        a.back href=(at.with_key(None).url("/indexes", &[])) { "← Indexes" }
        (description(&at, &index))
        section.card {
            h2 { "Search" }
            form.fields method="get" action=(at.path("/index")) role="search" aria-label="Index" {
                (at.hidden_fields())
                (form.input("query", "query", "Query").value(text)
                    .hint("For example: boots @color:{red} @price:[10 50]. * matches everything."))
                button.plain { "Search" }
            }
            @if let Some(found) = &found { (results(&at, found, text, cursor)) }
        }
    };
    Ok(form.respond(tab(&caller, &id, Ok(body))))
}

fn description(at: &Address, index: &SearchIndex) -> Html {
    let prefixes = html! {
        @for prefix in &index.prefixes {
            @if prefix.0.is_empty() { "all keys " } @else { code { (preview(&prefix.0)) } " " }
        }
    };
    let fields = html! {
        thead { tr { th { "Field" } th { "Source" } th { "Type" } th { "Options" } } }
        tbody {
            @for field in &index.fields {
                @let options = field.options.iter().map(|word| preview(word.as_bytes()));
                tr {
                    td.bytes { (preview(&field.name.0)) }
                    td.bytes { (preview(&field.source.0)) }
                    td { span.badge { (field.kind) } }
                    td.bytes { (options.collect::<Vec<_>>().join(" ")) }
                }
            }
        }
    };

    html! {
        section.card {
            div.card-head {
                h2.bytes { (label(&index.name.0)) }
                a.button.plain.danger href=(at.url("/index/drop", &[])) { "Drop index" }
            }
            dl.key-facts {
                div { dt { "Status" } dd { (status(index)) } }
                div { dt { "Type" } dd { (type_label(index.kind)) } }
                div { dt { "Prefixes" } dd { (prefixes) } }
                div { dt { "Documents" } dd { (count(index.documents)) } }
                div { dt { "Memory" } dd { (bytes(index.memory_bytes)) } }
                div { dt { "Failures" } dd { (count(index.failures)) } }
                div { dt { "Database" } dd { (at.db) } }
            }
            @if let Some(failure) = &index.last_failure {
                p.notice {
                    "The last key that could not be indexed was "
                    code { (preview(&failure.key.0)) } ": "
                    code { (preview(failure.reason.as_bytes())) }
                }
            }
            (table("Fields", &fields))
        }
    }
}

fn results(at: &Address, found: &IndexMatches, query: &str, cursor: &str) -> Html {
    html! {
        @if found.keys.is_empty() {
            p.empty { "No matching keys." }
        } @else {
            (key_table("Matching keys", at, &found.keys))
        }
        div.pager {
            span.hint { (found.keys.len()) " of " (plural(found.total, "matching key")) }
            (page_links(at, "/index", &[("query", query)], cursor, found.cursor.as_deref()))
        }
    }
}

/// Renders the confirmation before an index is dropped.
pub(super) async fn drop_page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    tab(&caller, &id, confirmation(&caller, &id, &query).await)
}

async fn confirmation(caller: &SessionUser, id: &str, query: &Fields) -> Result<Html, Error> {
    let at = address(caller, id, query)?;
    let index = read_index(caller, &at).await?;

    let consequences = html! {
        p {
            "This drops the index " code { (preview(&index.name.0)) } " ("
            (plural(index.documents, "document")) ") from database " (at.db) ". The keys are kept."
        }
        p { "Searches of this index fail until a client creates it again." }
    };
    let question = Confirmation {
        title: "Drop index?",
        consequences,
        action: &at.url("/index/drop", &[]),
        hidden: &[],
        type_name: None,
        button: "Drop index",
        cancel: &at.url("/index", &[]),
    };
    Ok(question.card(caller, &FormState::default()))
}

/// Drops an index and returns to the list.
pub(super) async fn submit_drop(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let fail = |error| tab(&caller, &id, Err(error));
    let at = address(&caller, &id, &query).map_err(fail)?;
    let name = required_index(at.index.clone()).map_err(fail)?;

    let dropped = caller.operations.drop_index(&id, at.db, &name.0).await;
    dropped.map_err(fail)?;

    let list = at.with_key(None).url("/indexes", &[]);
    Ok(redirect_with_notice(&list, "Index dropped."))
}
