//! The form that creates a standby, of a service on this console or from an invitation.
//!
//! Invariant: a refused form does not send the invitation back, because it holds secrets.

use axum::extract::Form;
use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_controller::operations::{CreateOptions, StandbySource};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::checked_name;
use pontoon_control::invitation::Invitation;
use pontoon_control::model::{Create, Role, Service};

use crate::backups::plan_options;
use crate::forms::{AtField, FieldError, FormState};
use crate::layout::{Fields, PageResult, csrf_field, error_response, field, page};
use crate::notice::redirect_with_notice;
use crate::plans::Place;
use crate::tabs::Tab;
use crate::user::SessionUser;

const INVITATION: &str = "invitation";
const ALLOW_UNENCRYPTED: &str = "allow_unencrypted";

pub(super) async fn show(caller: SessionUser) -> PageResult {
    let allowed = caller.operations.may(Role::Operator);
    allowed.map_err(|error| error_response(Some(&caller), &error))?;
    Ok(render(&caller, &FormState::default()))
}

pub(super) async fn submit(caller: SessionUser, Form(mut fields): Form<Fields>) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let invitation = fields.remove(INVITATION).unwrap_or_default();

    match accept(&caller, input::trim(&invitation), &fields) {
        Ok(redirect) => Ok(redirect),
        Err(error) => {
            let form = error.into_form(&fields);
            let form = form.map_err(|error| error_response(Some(&caller), &error))?;
            Ok(render(&caller, &form))
        }
    }
}

fn accept(caller: &SessionUser, invitation: &str, fields: &Fields) -> Result<Response, FieldError> {
    caller.operations.may(Role::Operator)?;
    // `create_with` repeats this check, but its errors do not say which form field is at fault.
    let parsed = Invitation::parse(invitation).map_err(|error| {
        let message = format!("cannot use this text, because {error}; paste the whole invitation");
        FieldError(INVITATION, Error::Invalid(message))
    })?;

    if parsed.encrypted_disks && !can_encrypt(caller) && !allows_unencrypted(fields) {
        let message = "the source's disks are encrypted, but this console has no disk key; start \
                       it with --disk-key FILE, or select this box and paste the invitation again";
        return Err(FieldError(
            ALLOW_UNENCRYPTED,
            Error::Invalid(message.into()),
        ));
    }
    perform(caller, StandbySource::Invitation(invitation.into()), fields)
}

/// A standby is encrypted by default only if the console has a key of its own.
fn can_encrypt(caller: &SessionUser) -> bool {
    caller.console().services.encryptions.key().is_some()
}

fn allows_unencrypted(fields: &Fields) -> bool {
    field(fields, ALLOW_UNENCRYPTED) == "yes"
}

fn render(caller: &SessionUser, state: &FormState) -> Response {
    let title = "Create a standby region";
    let body = html! {
        a.back href="/" { "← Services" }
        h1 { (title) }
        (form(caller, None, state))
    };
    state.respond(page(title, Some(caller), &body).into_response())
}

/// Renders the form for a standby of `source`, or else for one from an invitation.
pub(super) fn form(caller: &SessionUser, source: Option<&Service>, form: &FormState) -> Html {
    let (action, cancel) = match source {
        Some(source) => (Tab::Standby.path(&source.id), Tab::Standby.path(&source.id)),
        None => ("/new/standby".into(), "/".into()),
    };

    let places = Place::all(caller.console());
    let taken = source.map(|source| format!("{}/{}", source.cloud, source.region));
    let mut ids = places.iter().map(Place::id);
    let elsewhere = ids.find(|id| Some(id) != taken.as_ref());
    let regions = places.iter().map(|place| (place.id(), place.label()));
    let region = form.select("place", "place", "Region", regions);

    let same = ("", "As the source".to_string());
    let plans = [same].into_iter().chain(plan_options(caller));
    let plan = form.select("plan", "plan", "Plan", plans);

    html! {
        form.card method="post" action=(action) {
            (csrf_field(caller))
            @if source.is_some() { h2 { "Create a standby" } }
            p {
                "The standby copies the source's data, and then follows it. It has the source's "
                "users, passwords and settings, but its own URI, CA certificate and backups."
            }
            @if source.is_none() {
                (form.textarea(INVITATION, INVITATION, "Invitation").required()
                    .hint("Create it on the source's console, under “Standby region”."))
            }
            div.fields {
                (form.input("name", "name", "Name").required().maxlength(60))
                (region.value(elsewhere.unwrap_or_default()))
                (plan.hint("It needs at least the source's memory."))
            }
            @if source.is_none() && !can_encrypt(caller) {
                (form.checkbox("allow-unencrypted", ALLOW_UNENCRYPTED,
                               "Store the data unencrypted, even if the source encrypts it")
                    .hint("This console has no disk key."))
            }
            (form.error_at(""))
            div.actions {
                button name="action" value="create" { "Create standby" }
                a.button.plain href=(cancel) { "Cancel" }
            }
        }
    }
}

pub(super) fn perform(
    caller: &SessionUser,
    source: StandbySource,
    fields: &Fields,
) -> Result<Response, FieldError> {
    let name = checked_name(field(fields, "name")).at("name")?;
    let place = input::trim(field(fields, "place"));
    let (cloud, region) = place.split_once('/').unwrap_or(("", place));
    let catalog = caller.console().catalog();
    catalog.located(cloud, region).at("place")?;

    let request = Create {
        name,
        cloud: cloud.into(),
        region: region.into(),
        plan: input::trim(field(fields, "plan")).into(),
    };
    let options = CreateOptions {
        standby: Some(source),
        is_encrypted: allows_unencrypted(fields).then_some(false),
        ..CreateOptions::default()
    };
    let service = caller.operations.create_with(&request, &options)?;

    let result = format!("{} was created as a standby region.", service.name);
    Ok(redirect_with_notice(
        &Tab::Standby.path(&service.id),
        &result,
    ))
}
