//! The "Standby region" tab, and the forms that create, promote, resync and detach a standby.
//!
//! Invariants:
//! - A link only opens a form. Every change needs a POST with the CSRF token.
//! - A forced promotion, a resync and the end of a pair need the service's name as a confirmation.
//! - An invitation is shown once, in the response to the request that created it.

mod create;
mod dialog;
pub(crate) mod status;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Form, Path, Query};
use axum::response::Response;
use axum::routing::get;
use maud::html;

use pontoon_common::input;
use pontoon_console_controller::Console;
use pontoon_console_controller::operations::StandbySource;
use pontoon_console_provisioning::Error;
use pontoon_control::model::Role;

use super::forms::{AtField, FieldError, FormState, check_typed_name, unknown_action};
use super::layout::{Fields, PageResult, field};
use super::notice::redirect_with_notice;
use super::parts::region;
use super::tabs::{Tab, framed, tab_error};
use super::user::SessionUser;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/services/{id}/standby", get(show).post(submit))
        .route("/new/standby", get(create::show).post(create::submit))
}

/// Renders the tab, or the form that the parameter `action` names.
async fn show(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> PageResult {
    let page = render(&caller, &id, field(&query, "action"), &FormState::default());
    page.map_err(|error| tab_error(&caller, &id, Tab::Standby, &error))
}

fn render(
    caller: &SessionUser,
    id: &str,
    action: &str,
    form: &FormState,
) -> Result<Response, Error> {
    let overview = caller.operations.overview(id)?;
    let pair = caller.operations.standby_status(id)?;
    if !action.is_empty() {
        caller.operations.may(Role::Operator)?;
    }

    let page = match dialog::render(caller, &overview.service, pair.as_ref(), action, form) {
        Some((card, parts)) => framed(caller, &overview, Tab::Standby, &card, parts),
        // The form does not exist, or no longer fits the service's role.
        None => {
            let card = status::card(caller, &overview.service, pair.as_ref());
            let body = html! {
                (form.alert())
                (form.error_at("name"))
                (form.error_at("password"))
                (region((status::CARD, card)))
            };
            framed(caller, &overview, Tab::Standby, &body, status::CARD)
        }
    };
    Ok(form.respond(page))
}

async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let fail = |error: Error| tab_error(&caller, &id, Tab::Standby, &error);
    match perform(&caller, &id, &fields).await {
        Ok(response) => Ok(response),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            render(&caller, &id, field(&fields, "action"), &form).map_err(fail)
        }
    }
}

async fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    let overview = operations.overview(id)?;
    operations.may(Role::Operator)?;
    let name = &overview.service.name;
    let check_name = || check_typed_name(fields, name, "changed").at("name");

    let result = match field(fields, "action") {
        "create" => return create::perform(caller, StandbySource::Service(id.into()), fields),
        "invite" => {
            let card = dialog::invitation(id, &operations.invite_standby(id).await?);
            return Ok(framed(caller, &overview, Tab::Standby, &card, ""));
        }
        "revoke" => {
            // A standby may have used the invitation since the page was shown.
            if operations.standby_status(id)?.is_some() {
                let message = format!("{name} is paired now; to end the pair, detach it");
                return Err(Error::Conflict(message).into());
            }
            operations.detach_standby(id).await?;
            format!("No invitation of {name} is valid now.")
        }
        "promote" => {
            operations.promote_standby(id, false).await?;
            format!("{name} is the source now. Give your applications its URI and CA certificate.")
        }
        "force" => {
            check_name()?;
            let was_standby = status::is_standby(caller, id);
            operations.promote_standby(id, true).await?;
            if was_standby {
                format!(
                    "{name} is the source now. Give your applications its URI and CA certificate, \
                     and keep them away from the old source."
                )
            } else {
                format!("{name} accepts writes again.")
            }
        }
        "resync" => {
            check_name()?;
            operations.resync_standby(id).await?;
            format!("{name} is taking a new copy from the other region.")
        }
        "detach" => {
            check_name()?;
            operations.detach_standby(id).await?;
            format!("{name} was detached, and has no standby region.")
        }
        "password" => {
            let password = input::trim(field(fields, "password"));
            let saved = operations.set_standby_password(id, password).await;
            saved.at("password")?;
            format!("The URI of {name} now has the source's password.")
        }
        other => return Err(unknown_action(other)),
    };
    Ok(redirect_with_notice(&Tab::Standby.path(id), &result))
}
