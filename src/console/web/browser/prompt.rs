//! The command prompt's page and API route.
//!
//! Invariant: a command travels only in the body of a POST request, so it reaches neither the
//! browser's history nor a proxy's access log.

use std::sync::Arc;

use axum::Json;
use axum::extract::Form;
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_provisioning::limits::CONSOLE_BODY_LEN;
use pontoon_console_service_admin::command_line;
use pontoon_console_service_admin::prompt::CommandInput;
use pontoon_console_service_admin::prompt::reply::CommandReply;

use super::address::{Address, number};
use super::frame::{address, field_named_by, tab, views};
use crate::forms::{Confirmation, FormState};
use crate::layout::{Fields, PageResult, csrf_field, field};
use crate::problem::{Body, BodyErrors, CommonErrors, Path, Problem, Query};
use crate::user::{SessionUser, TokenUser};

const PAGE: &str = "/prompt";

pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(run_command))
}

/// A command to run.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct CommandRequest {
    command: CommandInput,
    /// The database number. Defaults to 0.
    #[serde(default)]
    db: u32,
}

/// Runs one command on the primary, with the permissions of the service's default user.
///
/// An error reply, such as NOPERM for a restricted command, has status 200 and sets `is_error`.
/// Commands that block, subscribe, replicate or only change the connection get status 422. Each use
/// is recorded as an event of kind `command`, without the arguments.
#[utoipa::path(post, path = "/api/v1/services/{id}/data/command", security(("token" = [])),
    params(("id" = String, Path)), request_body = CommandRequest,
    responses((status = 200, body = CommandReply), CommonErrors, BodyErrors))]
async fn run_command(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(request): Body<CommandRequest>,
) -> Result<Json<CommandReply>, Problem> {
    let reply = operations.run_command(&id, request.db, request.command);
    Ok(Json(reply.await?))
}

/// Renders the empty prompt.
pub(super) async fn page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    let at = address(&caller, &id, &query);
    let body = at.map(|at| prompt(&caller, &at.with_key(None), &FormState::default(), ""));
    tab(&caller, &id, body)
}

/// Runs a command and shows its reply, or asks first if the command deletes all keys.
pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    if let Err(error) = caller.operations.may_browse(&id) {
        return Err(tab(&caller, &id, Err(error)));
    }

    let line = field(&fields, "command");
    let mut at = Address::of_database(&id, 0);
    let result = match number(&fields, "db") {
        Ok(db) => {
            at.db = db;
            if field(&fields, "confirmed") != "yes"
                && let Some(question) = flush_confirmation(&caller, &at, line)
            {
                return Ok(tab(&caller, &id, Ok(question)));
            }
            let input = CommandInput::Line(line.into());
            caller.operations.run_command(&id, db, input).await
        }
        Err(error) => Err(error),
    };

    let (form, reply) = match result {
        Ok(reply) => (FormState::default(), reply_card(&reply)),
        Err(error) => {
            let at_fault =
                field_named_by(&error, &[("the command", "command"), ("database", "db")]);
            (FormState::refused(&fields, at_fault, &error), html! {})
        }
    };
    let body = html! { (prompt(&caller, &at, &form, line)) (reply) };
    Ok(form.respond(tab(&caller, &id, Ok(body))))
}

fn prompt(caller: &SessionUser, at: &Address, form: &FormState, line: &str) -> Html {
    html! {
        section.card {
            div.card-head { (views(at, PAGE)) }
            h2.hidden { "Command prompt" }
            form.fields method="post" action=(at.path(PAGE)) data-limit=(CONSOLE_BODY_LEN) {
                (csrf_field(caller))
                (form.input("command", "command", "Command").value(line).required()
                    .placeholder("HGETALL user:1")
                    .hint(r#"Quote as in redis-cli: "two words", "\xff"."#))
                (form.input("db", "db", "Database").value(at.db).kind("number"))
                button { "Run" }
                (form.error_at(""))
            }
            p.hint {
                "Commands run on the primary as the default user, and restricted commands are "
                "refused. The event log records your name and the command's name, but no arguments."
            }
        }
    }
}

fn reply_card(reply: &CommandReply) -> Html {
    html! {
        section.card {
            h2 { "Reply" }
            pre.bytes.problem[reply.is_error] id="reply" { (reply.text) }
        }
    }
}

/// Renders the question before FLUSHALL or FLUSHDB. Returns `None` for any other command.
fn flush_confirmation(caller: &SessionUser, at: &Address, line: &str) -> Option<Html> {
    let words = command_line::split(line).ok()?;
    let scope = match words.first()?.to_ascii_uppercase().as_slice() {
        b"FLUSHALL" => "every database".to_string(),
        b"FLUSHDB" => format!("database {}", at.db),
        _ => return None,
    };

    let db = at.db.to_string();
    let question = Confirmation {
        title: "Delete all keys?",
        consequences: html! {
            p { "This deletes all keys in " (scope) ". They can be restored only from a backup." }
        },
        action: &at.path(PAGE),
        hidden: &[("command", line), ("db", db.as_str()), ("confirmed", "yes")],
        type_name: None,
        button: "Delete all keys",
        cancel: &at.url(PAGE, &[]),
    };
    Some(question.card(caller, &FormState::default()))
}
