//! The page that changes a service's number of shards.

use axum::extract::{Form, Path};
use axum::response::Response;
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_controller::operations::{ReshardRequest, ReshardResult};
use pontoon_console_provisioning::Error;
use pontoon_control::shards::SHARDS_MAX;
use pontoon_reconciler::resharding::describe_crossing;

use super::confirm::changeable;
use crate::forms::{AtField, FieldError, FormState};
use crate::jobs;
use crate::layout::{Fields, PageResult, csrf_field, field};
use crate::notice::redirect_with_notice;
use crate::tabs::{Tab, tab_error, tab_page};
use crate::user::SessionUser;

pub(super) async fn show(caller: SessionUser, Path(id): Path<String>) -> Response {
    let page = render(&caller, &id, &FormState::default(), None);
    page.unwrap_or_else(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

fn render(
    caller: &SessionUser,
    id: &str,
    form: &FormState,
    checked: Option<&ReshardResult>,
) -> Result<Response, Error> {
    changeable(caller, id)?;
    let count = caller.console().services.shard_count(id)?;
    let change = caller.console().store.resharding(id)?;
    let goal = change.map_or(count, |change| change.goal);
    let path = Tab::Overview.path(id);

    let body = html! {
        @if let Some(result) = checked { (report(result)) }
        form.card method="post" action={ (path) "/shards" } {
            (csrf_field(caller))
            h2 { "Shards" }
            p.hint {
                "Each shard has the plan's nodes and memory. The service keeps its data and URI, and "
                "stays available while keys move."
            }
            div.fields {
                (form.select("shards", "shards", "Number of shards", (1..=SHARDS_MAX).map(|n| (n, n)))
                    .value(checked.map_or(goal, |result| result.shards)))
            }
            @if count == 1 {
                (form.checkbox("force", "force", "Convert the service although requests would fail")
                    .hint("The service's requests are observed for ten seconds first, and those \
                           that would fail with shards are reported."))
                (form.checkbox("check", "check", "Only check")
                    .hint("Changes nothing, and also reports how often requests would cross shards."))
            } @else {
                (form.checkbox("evict", "evict", "Evict the keys that do not fit in their new shard")
                    .hint("This needs an eviction policy for all keys."))
            }
            div.actions {
                button { "Change shards" }
                a.button.plain href=(path) { "Cancel" }
            }
        }
    };
    Ok(form.respond(tab_page(caller, id, Tab::Overview, &body)?))
}

fn report(result: &ReshardResult) -> Html {
    let failing: u64 = result.failing_requests.values().sum();
    html! {
        section.card {
            h2 { "Result of the check" }
            p {
                (failing) " of " (result.observed_requests) " requests would fail, and "
                (describe_crossing(result.crossing_requests, result.observed_requests)) "."
            }
            @for (name, count) in &result.failing_requests {
                p { (count) " times " code { (name) } }
            }
        }
    }
}

pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let answer = apply(&caller, &id, &fields).await;
    let answer = answer.or_else(|error| render(&caller, &id, &error.into_form(&fields)?, None));
    answer.map_err(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

async fn apply(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let request = ReshardRequest {
        shards: input::number(field(fields, "shards")).at("shards")?,
        check: field(fields, "check") == "yes",
        force: field(fields, "force") == "yes",
        evict: field(fields, "evict") == "yes",
        ..ReshardRequest::default()
    };
    let result = caller
        .operations
        .reshard(id, &request, None)
        .await
        .at("shards")?;
    if request.check {
        return render(caller, id, &FormState::default(), Some(&result)).at("shards");
    }

    if caller.console().reshard_progress(id).is_some() {
        return Ok(jobs::show(id, Tab::Overview));
    }
    let notice = format!("The number of shards is already {}.", result.shards);
    Ok(redirect_with_notice(&Tab::Overview.path(id), &notice))
}
