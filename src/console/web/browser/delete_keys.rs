//! The pages that delete keys by pattern: the form, and the count, confirmation and progress of
//! one deletion.
//!
//! Invariant: the confirmation form has no pattern or database. Its URL names the count.

pub(super) mod api;

use axum::extract::Form;
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::key_deletion::job::{DeletionState, KeyDeletion};

use super::address::{Address, number};
use super::frame::{field_named_by, tab, views};
use super::text::{label, preview};
use crate::forms::FormState;
use crate::layout::{Fields, PageResult, count, csrf_field, field, plural, success, table, time};
use crate::problem::{Path, Query};
use crate::tabs::Tab;
use crate::user::SessionUser;

const PAGE: &str = "/delete-keys";
/// How often the page of a running deletion reloads, in seconds.
const REFRESH_INTERVAL: &str = "2";

fn path_of(id: &str, deletion: &KeyDeletion) -> String {
    format!("{}{PAGE}/{}", Tab::Data.path(id), deletion.id)
}

/// Renders the form, filled in with the key list's search, and the recent deletions.
pub(super) async fn form_page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    tab(
        &caller,
        &id,
        form_card(&caller, &id, &query, &FormState::default()),
    )
}

/// Starts a count.
pub(super) async fn submit_count(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let operations = &caller.operations;
    let pattern = input::trim(field(&fields, "pattern"));
    let counted = match operations
        .may_browse(&id)
        .and_then(|()| number(&fields, "db"))
    {
        Ok(db) => operations.count_for_deletion(&id, db, pattern).await,
        Err(error) => Err(error),
    };

    Ok(match counted {
        Ok(deletion) => Redirect::to(&path_of(&id, &deletion)).into_response(),
        Err(error) => {
            let at_fault = field_named_by(&error, &[("pattern", "pattern"), ("database", "db")]);
            let form = FormState::refused(&fields, at_fault, &error);
            form.respond(tab(
                &caller,
                &id,
                form_card(&caller, &id, &Fields::new(), &form),
            ))
        }
    })
}

fn form_card(
    caller: &SessionUser,
    id: &str,
    query: &Fields,
    form: &FormState,
) -> Result<Html, Error> {
    let recent = caller.operations.key_deletions(id)?;
    let at = Address::parse(id, query)?;

    Ok(html! {
        section.card {
            div.card-head { (views(&at, PAGE)) }
            h2 { "Delete keys by pattern" }
            p.hint.intro {
                "The matching keys, of every type, are counted first. Nothing is deleted until "
                "you confirm."
            }
            form.fields method="post" action=(at.path(PAGE)) {
                (csrf_field(caller))
                (form.input("pattern", "pattern", "Pattern").value(&at.pattern).required()
                    .placeholder("session:*")
                    .hint(r"* matches any text, ? any one byte, and \xHH the given byte."))
                (form.input("db", "db", "Database").value(at.db).kind("number"))
                button { "Count keys" }
            }
            (form.error_at(""))
        }
        @if !recent.is_empty() {
            section.card { h2 { "Recent deletions" } (recent_table(id, &recent)) }
        }
    })
}

fn recent_table(id: &str, recent: &[KeyDeletion]) -> Html {
    let titles = [
        "Pattern", "Database", "State", "Counted", "Deleted", "User", "Time",
    ];
    let content = html! {
        thead { tr { @for title in titles { th { (title) } } } }
        tbody {
            @for deletion in recent {
                tr {
                    td.bytes {
                        a href=(path_of(id, deletion)) { (preview(deletion.pattern.as_bytes())) }
                    }
                    td { (deletion.db) }
                    td { (deletion.state.to_string()) }
                    td { (count(deletion.matched)) }
                    td { (deleted_keys(deletion)) }
                    td { (deletion.by) }
                    td { (time(deletion.changed_ms)) }
                }
            }
        }
    };
    table("Recent deletions", &content)
}

/// Renders one deletion. The page reloads itself while the deletion is running.
pub(super) async fn status_page(
    caller: SessionUser,
    Path((id, deletion)): Path<(String, String)>,
) -> Response {
    let found = caller.operations.key_deletion(&id, &deletion);
    let is_running = found.as_ref().is_ok_and(|found| found.state.is_running());
    let refresh = is_running.then_some([(header::REFRESH, REFRESH_INTERVAL)]);
    let card = found.map(|found| status_card(&caller, &id, &found));
    (refresh, tab(&caller, &id, card)).into_response()
}

/// Confirms or cancels a deletion.
pub(super) async fn submit_action(
    caller: SessionUser,
    Path((id, deletion)): Path<(String, String)>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let operations = &caller.operations;
    let result = match field(&fields, "action") {
        "confirm" => operations.confirm_key_deletion(&id, &deletion).await,
        "cancel" => operations.cancel_key_deletion(&id, &deletion).await,
        other => Err(Error::Invalid(format!(
            "unknown action {other:?}; use confirm or cancel"
        ))),
    };
    let form = match result {
        Ok(found) => return Ok(Redirect::to(&path_of(&id, &found)).into_response()),
        Err(error) => FormState::refused(&fields, "", &error),
    };

    Ok(match operations.key_deletion(&id, &deletion) {
        Ok(found) => {
            let body = html! { (form.alert()) (status_card(&caller, &id, &found)) };
            form.respond(tab(&caller, &id, Ok(body)))
        }
        Err(error) => tab(&caller, &id, Err(error)),
    })
}

fn status_card(caller: &SessionUser, id: &str, deletion: &KeyDeletion) -> Html {
    let at = Address {
        service: id.into(),
        db: deletion.db,
        pattern: deletion.pattern.clone(),
        ..Address::default()
    };
    let is_running = deletion.state.is_running();
    let can_confirm = deletion.state == DeletionState::Counted && deletion.matched > 0;

    html! {
        section.card {
            h2 { "Delete keys by pattern" }
            dl.key-facts {
                div { dt { "Pattern" } dd.bytes { (label(deletion.pattern.as_bytes())) } }
                div { dt { "Database" } dd { (deletion.db) } }
                div { dt { "User" } dd { (deletion.by) } }
            }
            (progress(deletion))
            @if let Some(error) = deletion.error.as_ref().filter(|_| is_running) {
                p.notice.warning { "Retrying: " (error) }
            }
            form.actions method="post" action=(path_of(id, deletion)) {
                (csrf_field(caller))
                @if can_confirm {
                    button.danger name="action" value="confirm" {
                        "Delete " (plural(deletion.matched, "key"))
                    }
                }
                @if can_confirm || is_running {
                    button.plain name="action" value="cancel" { "Cancel" }
                }
                @if !is_running {
                    a.button.plain href=(at.url(PAGE, &[])) { "Count again" }
                }
            }
        }
    }
}

fn progress(deletion: &KeyDeletion) -> Html {
    let matched = plural(deletion.matched, "matching key");
    let deleted = deleted_keys(deletion);

    match deletion.state {
        DeletionState::Counting => html! { p role="status" { "Counting: " (matched) " so far." } },
        DeletionState::Counted if deletion.matched == 0 => html! { p { "No keys match." } },
        DeletionState::Counted => html! {
            p { "Found " strong { (matched) } ", including:" }
            ul { @for key in &deletion.examples { li.bytes { (preview(&key.0)) } } }
            p.notice.warning {
                "Only a restore from a backup can undo this. Matching keys that were written "
                "after the count are deleted too."
            }
        },
        DeletionState::Expired => html! { p { "This count has expired. Nothing was deleted." } },
        DeletionState::Deleting => html! {
            p role="status" {
                progress value=(deletion.deleted) max=(deletion.matched) aria-label="Deleted" {}
                " Deleted " (deleted) " of " (count(deletion.matched)) " so far."
            }
            p.hint { "The deletion continues if you leave this page." }
        },
        DeletionState::Done => success(&format!("Deleted {deleted}.")),
        DeletionState::Canceled => html! {
            p.notice.warning role="status" { "Canceled after deleting " (deleted) "." }
        },
        DeletionState::Failed => html! {
            p.notice.error role="alert" {
                "Stopped after deleting " (deleted) ": "
                (deletion.error.as_deref().unwrap_or_default()) ". Matching keys may remain."
            }
        },
    }
}

fn deleted_keys(deletion: &KeyDeletion) -> String {
    let bound = if deletion.deleted_is_minimum {
        "at least "
    } else {
        ""
    };
    format!("{bound}{}", plural(deletion.deleted, "key"))
}
