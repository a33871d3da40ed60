//! The confirmation pages for powering off, encrypting and deleting a service.

use axum::extract::Path;
use axum::response::Response;
use maud::html;

use pontoon_console_backups::GRACE_MS;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::pairs::PairRole;
use pontoon_control::model::{Overview, Role};

use crate::forms::{Confirmation, FormState};
use crate::layout::{capitalized, plural};
use crate::standby;
use crate::tabs::{Tab, tab_error, tab_page};
use crate::user::SessionUser;

const DAY_MS: u64 = 86_400_000;

pub(super) async fn power_off(caller: SessionUser, Path(id): Path<String>) -> Response {
    power_off_page(&caller, &id).unwrap_or_else(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

pub(super) async fn delete(caller: SessionUser, Path(id): Path<String>) -> Response {
    let page = delete_page(&caller, &id, &FormState::default());
    page.unwrap_or_else(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

pub(super) async fn encryption(caller: SessionUser, Path(id): Path<String>) -> Response {
    encryption_page(&caller, &id).unwrap_or_else(|e| tab_error(&caller, &id, Tab::Overview, &e))
}

/// Returns a service's overview, after checking that the user may change the service.
pub(super) fn changeable(caller: &SessionUser, id: &str) -> Result<Overview, Error> {
    let overview = caller.operations.overview(id)?;
    caller.operations.may(Role::Operator)?;
    Ok(overview)
}

fn power_off_page(caller: &SessionUser, id: &str) -> Result<Response, Error> {
    let name = changeable(caller, id)?.service.name;
    let path = Tab::Overview.path(id);
    let card = Confirmation {
        title: &format!("Power off {name}?"),
        consequences: html! {
            ul {
                li {
                    "All clients are disconnected, and the service is unavailable until you "
                    "power it on again."
                }
                li { "No backups are taken while it is off." }
                li { "Its data, URI and password are kept." }
            }
        },
        action: &path,
        hidden: &[("action", "off")],
        type_name: None,
        button: "Power off",
        cancel: &path,
    }
    .card(caller, &FormState::default());
    tab_page(caller, id, Tab::Overview, &card)
}

fn encryption_page(caller: &SessionUser, id: &str) -> Result<Response, Error> {
    let name = changeable(caller, id)?.service.name;
    let is_encrypted = caller.console().services.encryptions.is_wanted(id)?;
    let (title, action, button) = if is_encrypted {
        (
            format!("Stop encrypting the disks of {name}?"),
            "decrypt",
            "Turn encryption off",
        )
    } else {
        (
            format!("Encrypt the disks of {name}?"),
            "encrypt",
            "Encrypt disks",
        )
    };
    let refusal = caller.operations.check_encryption(id, !is_encrypted, None);

    let path = Tab::Overview.path(id);
    let card = Confirmation {
        title: &title,
        consequences: html! {
            @if let Err(error) = refusal {
                p.notice.warning { (capitalized(&error.to_string())) "." }
            }
            ul {
                li { "The nodes are replaced one at a time, and the service stays available." }
                li { "Clients reconnect when their node is replaced. The URI stays the same." }
                @if is_encrypted {
                    li { "Anyone who can read the new disks can read the data." }
                } @else {
                    li { "A node then cannot start without the disk key." }
                }
            }
        },
        action: &path,
        hidden: &[("action", action)],
        type_name: None,
        button,
        cancel: &path,
    }
    .card(caller, &FormState::default());
    tab_page(caller, id, Tab::Overview, &card)
}

pub(super) fn delete_page(
    caller: &SessionUser,
    id: &str,
    form: &FormState,
) -> Result<Response, Error> {
    let name = changeable(caller, id)?.service.name;
    let path = Tab::Overview.path(id);
    let blocker = caller.console().deletions.obstacle(id);
    let (accept_loss, button) = match blocker {
        Some(_) => ("true", "Delete and accept the loss"),
        None => ("false", "Delete service"),
    };

    let grace = plural(GRACE_MS.unsigned_abs() / DAY_MS, "day");
    let card = Confirmation {
        title: &format!("Delete {name}?"),
        consequences: html! {
            @if let Some(pair) = standby::status::of(caller, id) {
                p.notice.warning {
                    @match (pair.role, pair.peer_service) {
                        (PairRole::Source, _) => {
                            "This service is the source of a "
                            a href=(Tab::Standby.path(id)) { "standby region" }
                            ". First delete or promote the standby, or detach this service."
                        }
                        (PairRole::Standby, Some(_)) => "Its source will have no standby region.",
                        (PairRole::Standby, None) => {
                            "If its source still exists, detach that afterwards, so that it stops "
                            "keeping its log for this service."
                        }
                    }
                }
            }
            ul {
                li { "All clients are disconnected, and the service's URI stops working for good." }
                li { "Its nodes are deleted, together with the data on their disks." }
                @if let Some(cause) = &blocker {
                    li.problem {
                        "The writes since its last backup are permanently lost, because they "
                        "cannot be archived: " (cause) "."
                    }
                } @else {
                    li { "Its last writes are archived first. If that fails, the disks are kept." }
                }
                li {
                    "If the service has backups, they are kept for " (grace) ". Until then you "
                    "can restore it from the list of services, with a new URI, password and CA "
                    "certificate. After that, its data is permanently lost."
                }
            }
        },
        action: &path,
        hidden: &[("action", "delete"), ("accept_loss", accept_loss)],
        type_name: Some(&name),
        button,
        cancel: &path,
    }
    .card(caller, form);
    Ok(form.respond(tab_page(caller, id, Tab::Overview, &card)?))
}
