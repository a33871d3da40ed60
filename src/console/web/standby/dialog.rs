//! The forms of the "Standby region" tab, which list the consequences of their actions.

use maud::{Html, html};

use pontoon_console_backups::GRACE_DAYS;
use pontoon_console_controller::standby::StandbyStatus;
use pontoon_console_service_state::pairs::{PairRole, Unreplicated};
use pontoon_control::model::Service;

use super::{create, status};
use crate::backups::plan_options;
use crate::forms::{Confirmation, FormState};
use crate::layout::{copy_button, csrf_field};
use crate::parts::region;
use crate::tabs::Tab;
use crate::user::SessionUser;

/// Renders the form for `action`, and names its live part. Returns `None` if the action does not
/// apply to the service.
pub(super) fn render(
    caller: &SessionUser,
    service: &Service,
    pair: Option<&StandbyStatus>,
    action: &str,
    form: &FormState,
) -> Option<(Html, &'static str)> {
    let dialog = Dialog {
        caller,
        service,
        action,
        form,
        path: Tab::Standby.path(&service.id),
    };

    let card = match (action, pair.map(|pair| pair.role)) {
        ("create", None) => create::form(caller, Some(service), form),
        ("invite", None) => dialog.invite(),
        ("promote", Some(PairRole::Standby)) => dialog.promote(),
        ("force", Some(PairRole::Standby)) => return Some((dialog.force(pair?), status::LOSS)),
        ("force", Some(PairRole::Source)) if status::is_suspended(pair?) => dialog.resume(),
        ("password", Some(PairRole::Standby)) => dialog.password(),
        ("resync", Some(_)) => dialog.resync(),
        ("detach", Some(PairRole::Source)) => dialog.detach(),
        ("fork", Some(_)) => dialog.fork(pair?.unreplicated.as_ref()?),
        _ => return None,
    };
    Some((card, ""))
}

/// Renders a new invitation of the service `id`.
pub(super) fn invitation(id: &str, text: &str) -> Html {
    html! {
        section.card {
            h2 { "Invitation for a standby region" }
            p.notice.success role="status" {
                "Copy the invitation now; it will not be shown again. It holds the service's "
                "password, so send it only over a secure channel."
            }
            div.field {
                label for="invitation" { "Invitation" }
                textarea #invitation rows="8" readonly autocomplete="off" { (text) }
                p.hint {
                    "On the other console, choose “Create a service”, and then “create a standby "
                    "from an invitation”."
                }
            }
            div.actions {
                (copy_button(text, "the invitation"))
                a.button.plain.small href=(Tab::Standby.path(id)) { "Done" }
            }
        }
    }
}

struct Dialog<'a> {
    caller: &'a SessionUser,
    service: &'a Service,
    action: &'a str,
    form: &'a FormState,
    path: String,
}

impl Dialog<'_> {
    fn confirm(&self, title: &str, button: &str, needs_name: bool, consequences: Html) -> Html {
        let confirmation = Confirmation {
            title,
            consequences,
            action: &self.path,
            hidden: &[("action", self.action)],
            type_name: needs_name.then_some(&self.service.name),
            button,
            cancel: &self.path,
        };
        confirmation.card(self.caller, self.form)
    }

    fn invite(&self) -> Html {
        let title = format!("Invite a standby of {}?", self.service.name);
        let consequences = html! {
            ul {
                li { "Another console or cluster can create one standby from the invitation." }
                li {
                    "Its holder can read all data and users, and can make this service stop its "
                    "writes and follow."
                }
                li { "An earlier invitation that has not been used is revoked." }
                li { "Each service must be able to connect to the other's host and port." }
            }
        };
        self.confirm(&title, "Create invitation", false, consequences)
    }

    /// Renders the item about what clients need besides the new URI.
    fn ca_advice(&self) -> Html {
        html! {
            li {
                strong { "Clients need this service's CA certificate." }
                " Each region has its own, so a client that trusts only the old source's cannot "
                "connect. Download it from the "
                a href=(Tab::Overview.path(&self.service.id)) { "Overview" } "."
            }
        }
    }

    fn promote(&self) -> Html {
        let title = format!("Promote {}?", self.service.name);
        let consequences = html! {
            ul {
                li {
                    "The source stops its writes, this service applies the last of them, and the "
                    "two swap roles. No acknowledged write is lost."
                }
                li { "The source must be reachable." }
                li {
                    "The URIs do not move. The old source answers writes with READONLY, so point "
                    "your applications to this service."
                }
                (self.ca_advice())
            }
        };
        self.confirm(&title, "Promote standby", false, consequences)
    }

    fn force(&self, pair: &StandbyStatus) -> Html {
        let title = format!("Promote {} by force?", self.service.name);
        let consequences = html! {
            (region((status::LOSS, status::loss(pair))))
            ul {
                li { "Later writes are left behind, although the source has acknowledged them." }
                li {
                    strong { "Nothing can stop a source that is unreachable." }
                    " If it is still running, it accepts writes until it reaches this service. "
                    "Stop it if you can, and keep clients away from it."
                }
                li {
                    "When the old source returns, it archives its data and becomes the standby. "
                    "You can then fork the lost writes on its page, for " (GRACE_DAYS) " days."
                }
                li { "The URIs do not move, so point your applications to this service." }
                (self.ca_advice())
            }
        };
        self.confirm(&title, "Promote and accept the loss", true, consequences)
    }

    fn resume(&self) -> Html {
        let title = format!("Let {} accept writes?", self.service.name);
        let consequences = html! {
            ul {
                li {
                    strong { "Check that the other region has not been promoted." }
                    " If it has, both services accept writes until they reach each other, and this "
                    "one then becomes the standby."
                }
                li { "Otherwise, the standby follows again when it returns, without a new copy." }
            }
        };
        self.confirm(&title, "Accept writes", true, consequences)
    }

    fn resync(&self) -> Html {
        let title = format!("Resync {}?", self.service.name);
        let consequences = html! {
            ul {
                li {
                    "This replaces the data of this service with a new copy from the other region, "
                    "which must be the source."
                }
                li { "The old data is served during the copy, so the disks need room for both." }
                li {
                    "A service that has no primary, as after the loss of its disks or their key, is "
                    "stopped for the copy. Disks that may hold writes of their own are kept."
                }
                li { "The service then restarts as a standby, and its clients are disconnected." }
            }
        };
        self.confirm(&title, "Replace the data", true, consequences)
    }

    fn detach(&self) -> Html {
        let title = format!("Detach {} from its standby?", self.service.name);
        let consequences = html! {
            ul {
                li { "This service keeps accepting writes, but no longer replicates them." }
                li {
                    "The standby keeps its data, and stays read-only. Delete it; or, to keep it as "
                    "a service of its own, promote it by force and detach it too."
                }
                li {
                    "An old source that has not yet learned of a forced promotion will never become "
                    "a standby. If it restarts, it refuses writes until you detach it too."
                }
                li { "The two services cannot be paired again." }
            }
        };
        self.confirm(&title, "Detach service", true, consequences)
    }

    fn password(&self) -> Html {
        let password = self
            .form
            .input("password", "password", "The source's password");
        html! {
            form.card method="post" action=(self.path) {
                (csrf_field(self.caller))
                h2 { "Update the password" }
                p {
                    "A standby accepts its source's password. After a rotation on another console, "
                    "enter the new password here, so that this service's URI has it too."
                }
                div.fields { (password.kind("password").required()) }
                div.actions {
                    button name="action" value="password" { "Save password" }
                    a.button.plain href=(self.path) { "Cancel" }
                }
            }
        }
    }

    /// Renders the Backups tab's form for a fork, with the timeline chosen.
    fn fork(&self, data: &Unreplicated) -> Html {
        let form = self.form;
        let plan = form.select("fork-plan", "plan", "Plan", plan_options(self.caller));
        html! {
            form.card method="post" action=(Tab::Backups.path(&self.service.id)) {
                (csrf_field(self.caller))
                input type="hidden" name="state" value=(data.timeline);
                h2 { "Fork the lost writes" }
                p {
                    "This creates a new service with all the data that this one had when it gave "
                    "way to the other region. Copy what you need from there to the source."
                }
                div.fields {
                    (form.input("fork-name", "name", "Name").required().maxlength(60))
                    (plan.value(&self.service.plan))
                }
                div.actions {
                    button name="action" value="fork" { "Fork" }
                    a.button.plain href=(self.path) { "Cancel" }
                }
            }
        }
    }
}
