//! The page that changes a service's plan, and the question before a downgrade.

use axum::extract::{Form, Path};
use axum::response::Response;
use maud::html;

use super::confirm::changeable;
use super::{Tab, tab_error, tab_page};
use crate::Error;
use crate::web::forms::{Confirmation, FieldError, FormState};
use crate::web::layout::{Answer, Fields, done, field, token};
use crate::web::plans::{self, Picker};
use crate::web::user::SessionUser;

pub async fn show(person: SessionUser, Path(id): Path<String>) -> Response {
    let page = render(&person, &id, &FormState::default());
    page.unwrap_or_else(|e| tab_error(&person, &id, Tab::Overview, &e))
}

pub fn render(person: &SessionUser, id: &str, form: &FormState) -> Result<Response, Error> {
    let seen = changeable(person, id)?;
    let console = person.console();
    let path = Tab::Overview.path(id);
    let picker = Picker::for_service(console, &seen);
    let body = html! {
        form.card method="post" action={ (path) "/resize" } {
            (token(person))
            h2 { "Resize" }
            p.hint {
                "The current plan is " (plans::name(console, &seen.service)) ". The service keeps "
                "its data and URI, and stays available while its nodes change one at a time."
            }
            (picker.render(form))
            div.actions {
                button { "Change plan" }
                a.button.plain href=(path) { "Cancel" }
            }
        }
    };
    Ok(form.respond(tab_page(person, id, Tab::Overview, &body)?))
}

/// Changes the plan, unless that is a downgrade, which is confirmed first.
pub async fn submit(
    person: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let answer = ask_or_apply(&person, &id, field(&fields, "plan")).await;
    let answer = answer.or_else(|error| {
        let form = FieldError("plan", error).into_form(&fields)?;
        render(&person, &id, &form)
    });
    answer.map_err(|e| tab_error(&person, &id, Tab::Overview, &e))
}

async fn ask_or_apply(person: &SessionUser, id: &str, plan: &str) -> Result<Response, Error> {
    let service = changeable(person, id)?.service;
    let change = person.desk.plan_change(id, plan)?;
    if !change.is_downgrade {
        return apply(person, id, plan).await;
    }
    let console = person.console();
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
    .card(person, &FormState::default());
    tab_page(person, id, Tab::Overview, &card)
}

pub async fn apply(person: &SessionUser, id: &str, plan: &str) -> Result<Response, Error> {
    let before = person.desk.overview(id)?.service;
    person.desk.change_plan(id, plan).await?;
    let after = person.desk.overview(id)?.service;
    let name = plans::name(person.console(), &after);
    let result = if (&before.plan, before.memory_mib) == (&after.plan, after.memory_mib) {
        format!("The plan is already {name}. Nothing was changed.")
    } else {
        format!("The plan was changed to {name}. The nodes follow one at a time.")
    };
    Ok(done(&Tab::Overview.path(id), &result))
}
