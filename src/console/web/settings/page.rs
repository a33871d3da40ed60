//! Renders the Advanced settings tab.
//!
//! Invariants:
//! - The tab has one form and one button, so no button discards input elsewhere on the page.
//! - An edited setting stays on the page even if the service has lost its primary.

use axum::response::Response;
use maud::{Html, html};

use pontoon_console_controller::Console;
use pontoon_console_controller::operations::settings::save::{Reason, current_value};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::Runtime;
use pontoon_console_service_admin::settings::Set;
use pontoon_console_service_admin::settings::labels::{
    BACKUP_HOUR, GROUPS, Group, MAINTENANCE_DAY, MAINTENANCE_HOUR, RELEASE, SERVICE_NAME,
    description, group_and_label,
};
use pontoon_control::model::{DesiredState, Role, Service};
use pontoon_settings::Setting;

use super::controls::{self, BUFFER_LIMITS, CHANNELS, Control, EVENTS};
use super::draft::{CONFIRM, Draft, UPGRADE_NOW, original_field};
use crate::forms::{Field, FormState};
use crate::layout::{Fields, csrf_field, field, log_failure};
use crate::release::{release_name, upgrade_result};
use crate::tabs::{Tab, tab_page};
use crate::user::SessionUser;

/// Renders the tab with the current settings, overlaid with `draft`. `state` provides the HTTP
/// status, and any error that belongs to no field.
pub(super) async fn render(
    caller: &SessionUser,
    id: &str,
    state: &FormState,
    draft: &Draft,
) -> Result<Response, Error> {
    let overview = caller.operations.overview(id)?;
    let server = caller
        .operations
        .settings(id)
        .await
        .inspect_err(log_failure);
    let form = SettingsForm {
        console: caller.console(),
        service: &overview.service,
        runtime: caller.console().services.runtime_of(&overview),
        server: server.as_deref(),
        draft,
        may_change: caller.operations.may(Role::Operator).is_ok(),
    };

    let body = html! {
        @if draft.refusals.is_empty() { (state.alert()) } @else { (summary(state, draft)) }
        (form.introduction())
        // With autocomplete, a reload could restore old choices beside newer original values.
        form.settings method="post" action=(Tab::Settings.path(id)) autocomplete="off" {
            (csrf_field(caller))
            input type="hidden" name="action" value="save";
            @for group in GROUPS.iter() { (form.group(group)) }
            @if form.may_change {
                div.actions.save-bar {
                    button { "Save changes" }
                    span.hint { "Saves only what you changed." }
                }
            }
        }
    };
    Ok(state.respond(tab_page(caller, id, Tab::Settings, &body)?))
}

/// Renders links to the refused fields, which may be several screens apart.
fn summary(state: &FormState, draft: &Draft) -> Html {
    html! {
        div.notice.error role="alert" {
            p {
                "Nothing was saved. "
                @if state.is_conflict() { "Review" } @else { "Correct" }
                " these fields and save again:"
            }
            @for refusal in &draft.refusals {
                @let limit = BUFFER_LIMITS.iter().find(|limit| limit.0 == refusal.name);
                @let label = limit.map_or(group_and_label(refusal.name).1, |limit| limit.1);
                p {
                    a href={ "#" (refusal.name) } { (label) }
                    @if let Reason::Unavailable(why) = &refusal.reason { ": " (why) }
                }
            }
        }
    }
}

struct SettingsForm<'a> {
    console: &'a Console,
    service: &'a Service,
    runtime: Runtime,
    server: Result<&'a [Set], &'a Error>,
    draft: &'a Draft,
    may_change: bool,
}

impl SettingsForm<'_> {
    fn introduction(&self) -> Html {
        html! {
            @if let Err(error) = self.server {
                p.notice.warning {
                    @if self.service.wanted == DesiredState::Off {
                        "The service is powered off. Its server settings, such as the allow-list, "
                        "are kept, and appear here once it is powered on."
                    } @else {
                        "The server settings, such as the allow-list, cannot be read now: "
                        (error.to_string()) "."
                    }
                }
            }
            p.hint.intro {
                @if self.may_change {
                    "Server settings apply to all nodes immediately and survive a failover."
                } @else {
                    "You can view these settings. Operators and admins can change them."
                }
                @if self.runtime == Runtime::Kubernetes {
                    " The name, schedules and release reach the Cache object shortly after a save. "
                    "A server setting that is also in the Cache's spec is replaced when its value "
                    "there changes, and after a restore."
                }
            }
        }
    }

    fn group(&self, group: &Group) -> Html {
        let settings = group.settings.iter();
        let rows: Vec<Html> = settings
            .filter_map(|(name, label)| self.row(name, label))
            .collect();
        html! {
            @if !rows.is_empty() {
                section.card {
                    h2 { (group.title) }
                    @for row in rows { div.setting { (row) } }
                }
            }
        }
    }

    /// Renders one setting. Returns `None` if it was not edited and cannot be read.
    fn row(&self, name: &str, label: &str) -> Option<Html> {
        let current = current_value(self.service, self.server.unwrap_or_default(), name);
        let Some(original) = self.draft.original(name).or(current.as_ref()) else {
            return self.server.is_ok().then(|| unsupported(name, label));
        };

        let form = FormState::default();
        let typed = &self.draft.fields;
        let asks_to_confirm = matches!(self.draft.reason(name), Some(Reason::LocksOut(_)))
            || (name == "allow-list" && controls::is_checked(typed, CONFIRM));
        let extra = if asks_to_confirm {
            Some((CONFIRM, "Apply even though it blocks my own address"))
        } else if name == RELEASE && self.may_change {
            Some((UPGRADE_NOW, "Upgrade now, not in the maintenance window"))
        } else {
            None
        };

        Some(html! {
            input type="hidden" name=(original_field(name)) value=(original);
            (self.controls(name, label, original))
            @if let Some((name, label)) = extra {
                (form.checkbox(name, name, label).value(field(typed, name)))
            }
        })
    }

    fn controls(&self, name: &str, label: &str, original: &str) -> Html {
        let form = FormState::default();
        let initial = controls::fill(name, original);
        let control = match Control::of(name) {
            Control::Text => form.input(name, name, label),
            Control::List | Control::Document => form.textarea(name, name, label),
            Control::Switch => form.checkbox(name, name, label),
            Control::Select => form.select(name, name, label, self.options(name, original)),
            Control::Events => return self.fieldset(name, label, &self.event_boxes(&initial)),
            Control::BufferLimits => {
                return self.fieldset(name, label, &self.buffer_limits(&initial));
            }
        };

        let help = self.help(name);
        let code = Setting::named(name).map(|setting| setting.name);
        html! { (self.filled(control, name, &initial).code(code).hint(&help)) }
    }

    fn event_boxes(&self, initial: &Fields) -> Html {
        let form = FormState::default();
        html! {
            @for (title, boxes) in [("Publish on", CHANNELS), ("Events", EVENTS)] {
                fieldset.boxes {
                    legend { (title) }
                    @for (_, name, label) in boxes {
                        (self.filled(form.checkbox(name, name, label), name, initial))
                    }
                }
            }
        }
    }

    fn buffer_limits(&self, initial: &Fields) -> Html {
        let form = FormState::default();
        html! {
            div.fields {
                @for (name, label) in BUFFER_LIMITS {
                    (self.filled(form.input(name, name, label), name, initial))
                }
            }
        }
    }

    /// Renders a setting that has several controls.
    fn fieldset(&self, name: &str, label: &str, controls: &Html) -> Html {
        html! {
            fieldset id=(name) {
                legend { (label) " " small { (name) } }
                p.hint { (self.help(name)) }
                @if let Some(error) = self.error(name) {
                    p.field-error id={ (name) "-error" } role="alert" { (error) }
                }
                (controls)
            }
        }
    }

    /// Gives a control its value and its error.
    fn filled<'f>(&self, control: Field<'f>, name: &str, initial: &Fields) -> Field<'f> {
        let typed = self.draft.fields.get(name);
        control
            .value(typed.map_or(field(initial, name), String::as_str))
            .error(self.error(name))
            .disabled(!self.may_change)
    }

    fn error(&self, name: &str) -> Option<String> {
        Some(match self.draft.reason(name)? {
            Reason::Stale { current, .. } => format!(
                "This was changed after you opened the page, and is now {}. Save again to replace \
                 it with your value.",
                self.describe(name, current)
            ),
            other => other.to_string(),
        })
    }

    fn options(&self, name: &str, original: &str) -> Vec<(String, String)> {
        let mut values = controls::choices(name);
        if name == RELEASE {
            let releases = self.console.catalog().releases.iter();
            let usable = releases.filter(|release| release.is_for(self.runtime != Runtime::Local));
            values.extend(usable.map(|release| release.id.clone()));
        }
        // Without its own option, the original value would be submitted as the first one.
        if !values.iter().any(|value| value == original) {
            values.insert(0, original.into());
        }

        let option = |value: &String| (value.clone(), self.describe(name, value));
        values.iter().map(option).collect()
    }

    fn describe(&self, name: &str, value: &str) -> String {
        match name {
            RELEASE if value.is_empty() => "Not in the catalog".into(),
            RELEASE => release_name(self.console, value).into(),
            _ => controls::describe(name, value),
        }
    }

    /// Returns a setting's help. It replaces the API's description if that describes a syntax that
    /// the controls hide.
    fn help(&self, name: &str) -> String {
        let help = match name {
            SERVICE_NAME => "Renaming does not change the URI or the service ID",
            BACKUP_HOUR => "The hour at which the daily full backup starts",
            MAINTENANCE_DAY => "The day of the week on which a scheduled upgrade starts",
            MAINTENANCE_HOUR => "The hour at which a scheduled upgrade starts",
            RELEASE => {
                let state = upgrade_result(self.console, self.service);
                return format!("{state} An upgrade restarts one node at a time.");
            }
            "notify-keyspace-events" => {
                "Publishes a message when a key changes. Nothing is published unless you choose at \
                 least one kind of channel and one event"
            }
            "client-output-buffer-limit" => {
                "A subscriber is disconnected when its unread messages exceed the hard limit, or \
                 stay above the soft limit for too long. Enter sizes such as 32 MiB"
            }
            _ => return Setting::named(name).map(description).unwrap_or_default() + ".",
        };
        format!("{help}.")
    }
}

fn unsupported(name: &str, label: &str) -> Html {
    html! {
        div id=(name) {
            (label) " " small { (name) }
            p.hint { "The service's release does not have this setting. Upgrade to use it." }
        }
    }
}
