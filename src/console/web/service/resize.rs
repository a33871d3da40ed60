//! The page that changes a service's plan, and the confirmation before a downgrade.

use axum::extract::{Form, Path};
use axum::response::Response;
use maud::html;

use pontoon_console_provisioning::Error;

use super::confirm::changeable;
use crate::forms::{Confirmation, FieldError, FormState};
use crate::jobs;
use crate::layout::{Fields, PageResult, csrf_field, field};
use crate::notice::redirect_with_notice;
use crate::plans::{self, Picker};
use crate::tabs::{Tab, tab_error, tab_page};
use crate::user::SessionUser;

pub(super) async fn show(caller: SessionUser, Path(id): Path<String>) -> Response {
    let page = render(&caller, &id, &FormState::default());
    page.unwrap_or_else(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

pub(super) fn render(caller: &SessionUser, id: &str, form: &FormState) -> Result<Response, Error> {
    let overview = changeable(caller, id)?;
    let console = caller.console();
    let path = Tab::Overview.path(id);
    let picker = Picker::for_service(console, &overview);

    let body = html! {
        form.card method="post" action={ (path) "/resize" } {
            (csrf_field(caller))
            h2 { "Resize" }
            p.hint {
                "The current plan is " (plans::name(console, &overview.service)) ". The service keeps "
                "its data and URI, and stays available while its nodes change one at a time."
            }
            (picker.render(form))
            div.actions {
                button { "Change plan" }
                a.button.plain href=(path) { "Cancel" }
            }
        }
    };
    Ok(form.respond(tab_page(caller, id, Tab::Overview, &body)?))
}

/// Handles the resize form. A downgrade shows a confirmation first; any other change of plan is
/// applied at once.
pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let answer = ask_or_apply(&caller, &id, field(&fields, "plan")).await;
    let answer = answer.or_else(|error| {
        let form = FieldError("plan", error).into_form(&fields)?;
        render(&caller, &id, &form)
    });
    answer.map_err(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

async fn ask_or_apply(caller: &SessionUser, id: &str, plan: &str) -> Result<Response, Error> {
    let service = changeable(caller, id)?.service;
    let change = caller.operations.plan_change(id, plan)?;
    if !change.is_downgrade {
        return apply(caller, id, plan).await;
    }

    let console = caller.console();
    let path = Tab::Overview.path(id);
    let from = plans::name(console, &service);
    let to = &console.catalog().chosen(plan)?.name;
    let card = Confirmation {
        title: &format!("Downgrade {} from {from} to {to}?", service.name),
        consequences: html! { ul { @for text in &change.consequences { li { (text) } } } },
        action: &path,
        hidden: &[("action", "plan"), ("plan", &change.plan)],
        type_name: None,
        button: "Downgrade",
        cancel: &path,
    }
    .card(caller, &FormState::default());
    tab_page(caller, id, Tab::Overview, &card)
}

pub(super) async fn apply(caller: &SessionUser, id: &str, plan: &str) -> Result<Response, Error> {
    let before = caller.operations.overview(id)?.service;
    caller.operations.change_plan(id, plan).await?;
    let after = caller.operations.overview(id)?.service;
    if (&before.plan, before.memory_mib) != (&after.plan, after.memory_mib) {
        return Ok(jobs::show(id, Tab::Overview));
    }

    let name = plans::name(caller.console(), &after);
    let result = format!("The plan is already {name}. Nothing was changed.");
    Ok(redirect_with_notice(&Tab::Overview.path(id), &result))
}
