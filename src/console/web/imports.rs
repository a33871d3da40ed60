//! API routes and the form for importing from a running Redis server.

use std::sync::Arc;

use axum::Json;
use axum::extract::Form;
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_common::input;
use pontoon_console_controller::Console;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::imports::{Choices, Import, redact_source};
use pontoon_control::model::Role;
use pontoon_psync::Uri;

use super::forms::{
    AtField, Confirmation, FieldError, FormState, check_typed_name, unknown_action,
};
use super::jobs;
use super::layout::{Fields, PageResult, csrf_field, error_response_from, field};
use super::problem::{Body, BodyErrors, CommonErrors, Path, Problem};
use super::tabs::{Tab, tab_page};
use super::user::{SessionUser, TokenUser};

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(importing, import, stop_import))
        .routes(routes!(cut_over))
}

/// The source of an import.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Source {
    /// The URI of a running Redis server: `redis://[user:password@]host:port`, or `rediss://` for
    /// TLS; also `valkey://` and `valkeys://`. With `?insecure=true`, the server's certificate is
    /// not verified.
    source: String,
    /// Delete the service's data first. Without this, a service that has data is left unchanged.
    #[serde(default)]
    replace: bool,
    /// Confirm that you stop the source's writers before the cut-over. Without this, an import is
    /// incomplete if its source refuses both PSYNC and CLIENT PAUSE.
    #[serde(default)]
    writers_stopped: bool,
}

/// Starts importing from a running Redis server, and replicates its writes until the cut-over.
#[utoipa::path(post, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    request_body = Source, responses((status = 202, body = Import), CommonErrors, BodyErrors))]
async fn import(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(from): Body<Source>,
) -> Result<(StatusCode, Json<Import>), Problem> {
    let choices = Choices {
        replace: from.replace,
        writers_stopped: from.writers_stopped,
    };
    let import = operations.import(&id, &from.source, choices)?;
    Ok((StatusCode::ACCEPTED, Json(import)))
}

/// Returns the status of the running import.
///
/// The outcome of a finished import is recorded in the events.
#[utoipa::path(get, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Import), CommonErrors))]
async fn importing(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Import>, Problem> {
    Ok(Json(operations.importing(&id)?))
}

/// Completes an import: pauses writes at the source, copies the remaining changes and compares.
#[utoipa::path(post, path = "/api/v1/services/{id}/import/cut-over", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn cut_over(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.cut_over(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Cancels the running import. Data imported so far is kept.
#[utoipa::path(delete, path = "/api/v1/services/{id}/import", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn stop_import(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.stop_import(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Renders the form that starts an import. The service's header shows its progress.
pub(crate) fn import_form(caller: &SessionUser, id: &str) -> Html {
    card(caller, id, &FormState::default())
}

fn card(caller: &SessionUser, id: &str, form: &FormState) -> Html {
    html! {
        form.card method="post" action=(Tab::Data.path(id)) {
            (csrf_field(caller))
            h2 { "Import from a running Redis server" }
            p.hint.intro {
                "The import replicates from the source, which keeps accepting writes. The cut-over "
                "pauses those writes, copies the remaining changes and compares the data. If it "
                "succeeds, the source accepts no more writes."
            }
            (form.input("source", "source", "Source").required()
                .placeholder("redis://:password@old:6379"))
            (form.checkbox("replace", "replace", "Delete existing data first")
                .hint("You are asked to confirm."))
            (form.checkbox("insecure", "insecure", "Do not verify the source's TLS certificate"))
            (form.checkbox("writers-stopped", "writers-stopped", "I will stop the writers myself")
                .hint("For a source that cannot be paused, such as ElastiCache."))
            button.plain name="action" value="import" { "Import" }
            (form.error_at(""))
        }
    }
}

/// Handles the import form.
pub(crate) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let path = Tab::Data.path(&id);
    let fail = |e: Error| error_response_from(Some(&caller), &e, &path);
    match perform(&caller, &id, &fields) {
        Ok(response) => Ok(response),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            let page = tab_page(&caller, &id, Tab::Data, &card(&caller, &id, &form));
            Ok(form.respond(page.map_err(fail)?))
        }
    }
}

fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    match field(fields, "action") {
        "import" => {
            let mut source = input::trim(field(fields, "source")).to_string();
            if field(fields, "insecure") == "yes" {
                source = Uri::made_insecure(&source);
            }

            let replace = field(fields, "replace") == "yes";
            if replace && let Some(page) = confirmation(caller, id, fields)? {
                return Ok(page);
            }
            let choices = Choices {
                replace,
                writers_stopped: field(fields, "writers-stopped") == "yes",
            };
            operations.import(id, &source, choices).at("source")?;
        }
        "cut-over" => operations.cut_over(id)?,
        "stop" => operations.stop_import(id)?,
        other => return Err(unknown_action(other)),
    }
    Ok(jobs::show(id, Tab::Data))
}

/// Renders the confirmation of an import that deletes the service's data, unless the user has just
/// confirmed it.
fn confirmation(
    caller: &SessionUser,
    id: &str,
    fields: &Fields,
) -> Result<Option<Response>, FieldError> {
    let name = caller.operations.overview(id)?.service.name;
    caller.operations.may(Role::Operator)?;
    let source = input::trim(field(fields, "source"));
    let shown = redact_source(source).at("source")?;

    let form = match check_typed_name(fields, &name, "deleted") {
        Ok(()) => return Ok(None),
        Err(error) if fields.contains_key("name") => FormState::refused(fields, "name", &error),
        Err(_) => FormState::default(),
    };

    let path = Tab::Data.path(id);
    let card = Confirmation {
        title: &format!("Delete all data of {name}, and import?"),
        consequences: html! {
            ul {
                li { "All keys are deleted, and replaced with those of " code { (shown) } "." }
                li { "Nothing is deleted until the whole source has been read once." }
                li { "Only a restore from a backup can undo this." }
            }
        },
        action: &path,
        hidden: &[
            ("action", "import"),
            ("replace", "yes"),
            ("source", source),
            ("insecure", field(fields, "insecure")),
            ("writers-stopped", field(fields, "writers-stopped")),
        ],
        type_name: Some(&name),
        button: "Delete and import",
        cancel: &path,
    }
    .card(caller, &form);
    Ok(Some(form.respond(tab_page(caller, id, Tab::Data, &card)?)))
}
