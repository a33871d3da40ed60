//! Handles the forms that are posted to `/services/{id}`, such as power-off, restart and rename.
//!
//! Invariants:
//! - An action that succeeds redirects to a page that reports its result.
//! - If an action is rejected, the page with its form is shown again with the error.

use axum::extract::{Form, Path};
use axum::response::Response;

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_control::model::{Day, DesiredState, Window};

use super::{confirm, overview, resize};
use crate::forms::{AtField, FieldError, FormState, check_typed_name, unknown_action};
use crate::layout::{Fields, PageResult, capitalized, error_response_from, field};
use crate::notice::redirect_with_notice;
use crate::settings::settings_tab;
use crate::tabs::Tab;
use crate::user::SessionUser;
use crate::{backups, jobs, release as general};

pub(super) async fn act(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let action = field(&fields, "action");
    if ["back-up", "base", "backup-hour", "fork", "restore"].contains(&action) {
        return backups::submit(&caller, &id, &fields).await;
    }

    let fail = |e: Error| error_response_from(Some(&caller), &e, &Tab::Overview.path(&id));
    match perform(&caller, &id, &fields).await {
        Ok(redirect) => Ok(redirect),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            show_again(&caller, &id, action, &form).await.map_err(fail)
        }
    }
}

async fn show_again(
    caller: &SessionUser,
    id: &str,
    action: &str,
    form: &FormState,
) -> Result<Response, Error> {
    match action {
        "rename" | "upgrade" | "window" => settings_tab(caller, id, form).await,
        "plan" => resize::render(caller, id, form),
        "delete" => confirm::delete_page(caller, id, form),
        _ => overview::render(caller, id, form, false),
    }
}

async fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    let sent = |name: &str| field(fields, name);
    let name = confirm::changeable(caller, id)?.service.name;

    let (tab, result) = match sent("action") {
        "on" => {
            operations.want(id, DesiredState::On)?;
            (Tab::Overview, format!("{name} was powered on."))
        }
        "off" => {
            operations.want(id, DesiredState::Off)?;
            (
                Tab::Overview,
                format!("{name} was powered off. Its data is kept."),
            )
        }
        "protect" => {
            operations.set_protection(id, true)?;
            (Tab::Overview, format!("{name} is protected from deletion."))
        }
        "unprotect" => {
            operations.set_protection(id, false)?;
            (Tab::Overview, format!("{name} can be deleted again."))
        }
        action @ ("encrypt" | "decrypt") => {
            operations.set_encryption(id, action == "encrypt")?;
            return Ok(jobs::show(id, Tab::Overview));
        }
        "hand-over" => {
            let node = Some(sent("node")).filter(|node| !node.trim().is_empty());
            let node = node.map(input::number).transpose().at("")?;
            let primary = operations.hand_over(id, node).await?;
            (
                Tab::Overview,
                format!("Switched over: node {primary} is now the primary."),
            )
        }
        "restart" => {
            let node = input::number(sent("node")).at("")?;
            operations.restart_node(id, node).await?;
            (Tab::Overview, format!("Node {node} was restarted."))
        }
        "recover" => {
            check_typed_name(fields, &name, "changed").at("name")?;
            operations.recover(id, sent("confirm"))?;
            return Ok(jobs::show(id, Tab::Overview));
        }
        jobs::DISMISS => return Ok(jobs::dismiss(caller, id, fields)?),
        "plan" => return resize::apply(caller, id, sent("plan")).await.at("plan"),
        "rename" => {
            operations.rename(id, sent("name")).at("name")?;
            let name = operations.overview(id)?.service.name;
            (Tab::Settings, format!("The service is now named {name}."))
        }
        "upgrade" => {
            let is_now = input::same(sent("when"), "now");
            operations
                .upgrade(id, sent("release").trim(), is_now)
                .at("release")?;
            (
                Tab::Settings,
                general::upgrade_result(caller.console(), &operations.overview(id)?.service),
            )
        }
        "window" => {
            let window = Window {
                day: Day::ALL[input::weekday(sent("day")).at("day")?],
                hour: input::hour(sent("hour")).at("hour")?,
            };
            operations.set_window(id, window)?;
            let start = capitalized(&window.text());
            (
                Tab::Settings,
                format!("The maintenance window now starts on {start}."),
            )
        }
        "delete" => {
            check_typed_name(fields, &name, "deleted").at("name")?;
            operations.delete(id, sent("accept_loss") == "true")?;
            return Ok(redirect_with_notice(
                "/",
                &format!("{name} is being deleted."),
            ));
        }
        other => return Err(unknown_action(other)),
    };
    Ok(redirect_with_notice(&tab.path(id), &result))
}
