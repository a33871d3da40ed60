//! The Backups tab: the recovery window, the full backups, and the forms that back up, restore and
//! fork a service.
//!
//! Invariant: a restore requires a confirmation, and restores to exactly the time shown on the
//! confirmation page, even if the user entered a relative time such as `10m ago`.

mod history;
mod point;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Form, Path};
use axum::response::Response;
use axum::routing::get;
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_backups::{GRACE_DAYS, RecoveryWindow, RestoreOption};
use pontoon_console_controller::Console;
use pontoon_console_controller::operations::FORK_TIMEOUT;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::{Plan, mib_text};
use pontoon_console_provisioning::names::checked_name;
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreChoice};
use pontoon_console_service_state::wording::reworded;
use pontoon_control::model::{DesiredState, Overview, Role, Service};
use pontoon_control::shards::service_of;

use super::forms::{
    AtField, Confirmation, FieldError, FormState, check_typed_name, unknown_action,
};
use super::layout::{Fields, PageResult, capitalized, csrf_field, field, file};
use super::notice::redirect_with_notice;
use super::tabs::{Tab, tab_error, tab_page, unavailable};
use super::user::SessionUser;
use super::{jobs, standby};

/// How long a request waits for a backup. The tab then shows the backup's progress.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// The `action` value of the restore form. It shows the confirmation page and restores nothing.
const REVIEW: &str = "review-restore";
/// The time of the daily full backup if no hour is set.
const UNSCHEDULED: &str = "24 hours after the previous one";

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/services/{id}/backups", get(show).post(act))
        .route(
            "/backups.css",
            file("text/css", include_str!("backups/backups.css")),
        )
        .route(
            "/backups.js",
            file("text/javascript", include_str!("backups/backups.js")),
        )
}

async fn show(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    let page = render(&caller, &id, &FormState::default()).await;
    page.map_err(|error| tab_error(&caller, &id, Tab::Backups, &error))
}

async fn act(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    submit(&caller, &id, &fields).await
}

/// Handles a form submitted from the Backups tab. The CSRF token must already have been checked.
pub(crate) async fn submit(caller: &SessionUser, id: &str, fields: &Fields) -> PageResult {
    let fail = |error: Error| tab_error(caller, id, Tab::Backups, &error);
    match perform(caller, id, fields).await {
        Ok(response) => Ok(response),
        Err(error) => {
            let form = error.into_form(fields).map_err(fail)?;
            render(caller, id, &form).await.map_err(fail)
        }
    }
}

async fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    let service = operations.overview(id)?.service;
    operations.may(Role::Operator)?;

    match field(fields, "action") {
        action @ ("base" | "back-up") => {
            let backup = operations.back_up(id, action == "base");
            if let Ok(result) = tokio::time::timeout(BACKUP_TIMEOUT, backup).await {
                result?;
            }
            Ok(jobs::show(id, Tab::Backups))
        }
        "backup-hour" => {
            let hour = Some(field(fields, "hour")).filter(|hour| !input::trim(hour).is_empty());
            let hour = hour.map(input::hour).transpose().at("hour")?;
            operations.set_backup_hour(id, hour).at("hour")?;

            let time = match hour {
                Some(hour) => format!("{hour:02}:00 UTC"),
                None => UNSCHEDULED.into(),
            };
            let result = format!("The daily full backup is scheduled for {time}.");
            Ok(redirect_with_notice(&Tab::Backups.path(id), &result))
        }
        "fork" => fork(caller, &service, fields).await,
        REVIEW => {
            let choice = point::choice(fields)?;
            let at = point::field_of(fields);
            check_reach(caller, &service, &choice.target.moment)
                .await
                .at(at)?;
            confirmation(caller, &service, &choice, &FormState::default())
                .await
                .at(at)
        }
        "restore" => restore(caller, &service, fields).await,
        other => Err(unknown_action(other)),
    }
}

async fn restore(
    caller: &SessionUser,
    service: &Service,
    fields: &Fields,
) -> Result<Response, FieldError> {
    let choice = point::choice(fields)?;
    let request = async {
        check_typed_name(fields, &service.name, "restored").at("name")?;
        caller
            .operations
            .restore_to(&service.id, &choice)
            .await
            .at("")
    };
    match request.await {
        Ok(_) => Ok(jobs::show(&service.id, Tab::Backups)),
        Err(error) => {
            let form = error.into_form(fields)?;
            confirmation(caller, service, &choice, &form).await.at("")
        }
    }
}

/// Fails if `moment` is a time before the oldest backup. Checking this before the confirmation lets
/// the form show the error next to the time field.
async fn check_reach(
    caller: &SessionUser,
    service: &Service,
    moment: &PointInTime,
) -> Result<(), Error> {
    let window = caller.operations.recovery_window(&service.id).await.ok();
    let history = window.filter(|window| window.point_in_time);
    match (moment, history.and_then(|window| window.from_ms)) {
        (PointInTime::Time(_, ms), Some(from)) if *ms < from => Err(Error::Conflict(format!(
            "{} is before the oldest backup; choose {} or later",
            point::utc(*ms),
            point::utc(from.next_multiple_of(1000))
        ))),
        _ => Ok(()),
    }
}

async fn fork(
    caller: &SessionUser,
    service: &Service,
    fields: &Fields,
) -> Result<Response, FieldError> {
    let console = caller.console();
    let operations = &caller.operations;
    let name = checked_name(field(fields, "name")).at("name")?;
    let plan = console.catalog().chosen(field(fields, "plan")).at("plan")?;
    let runtime = console
        .services
        .runtime_of(&operations.overview(&service.id)?);
    console.services.check_size(plan, runtime).at("plan")?;

    let choice = point::choice(fields)?;
    let at = point::field_of(fields);
    let state = operations.resolve(&service.id, &choice).await.at(at)?;
    let forking = operations.fork_at(&service.id, &name, &plan.id, &state);
    let forked = tokio::time::timeout(FORK_TIMEOUT, forking).await.ok();

    let point = point::text(&choice, &state.description);
    Ok(match forked.transpose().at(at)? {
        Some(fork) => redirect_with_notice(
            &Tab::Overview.path(&fork.service.id),
            &format!("{name} was forked from {} at {point}.", service.name),
        ),
        None => jobs::show(&service.id, Tab::Backups),
    })
}

async fn confirmation(
    caller: &SessionUser,
    service: &Service,
    choice: &RestoreChoice,
    form: &FormState,
) -> Result<Response, Error> {
    let state = caller.operations.resolve(&service.id, choice).await?;
    let console = caller.console();
    console.store.check_restorable(&service.id)?;
    let warning = console
        .backups
        .unchanged_warning(&service.id, &state.choice)
        .await;
    let path = Tab::Backups.path(&service.id);
    let point = point::text(choice, &state.description);
    let (point_field, point_value) = point::hidden_field(choice);
    let shift_expiry = if choice.target.shift_expiry {
        "yes"
    } else {
        ""
    };

    let question = Confirmation {
        title: &format!("Restore {} to {point}?", service.name),
        consequences: html! {
            @if let Some(warning) = &warning {
                p.notice.warning { "Warning: " (reworded(warning)) "." }
            }
            ul {
                li { "This replaces the current data. All writes after " (point) " are discarded." }
                li { "The service is offline during the restore, and clients are disconnected." }
                li { "The URI, password, users and settings stay as they are now." }
                li { "The replaced data can be restored here for " (GRACE_DAYS) " days." }
                @if standby::status::of(caller, &service.id).is_some() {
                    li { "The standby region stops following until you resync it." }
                }
            }
        },
        action: &path,
        hidden: &[
            ("action", "restore"),
            (point_field, point_value.as_str()),
            ("shift-expiry", shift_expiry),
        ],
        type_name: Some(&service.name),
        button: "Restore service",
        cancel: &path,
    };

    let page = tab_page(
        caller,
        &service.id,
        Tab::Backups,
        &question.card(caller, form),
    )?;
    Ok(form.respond(page))
}

async fn render(caller: &SessionUser, id: &str, form: &FormState) -> Result<Response, Error> {
    let overview = caller.operations.overview(id)?;
    let restorable = caller.operations.restorable_states(id).await;
    let window = restorable.as_ref().map(|states| &states.window);
    let unreadable = restorable
        .as_ref()
        .map_or(&[][..], |states| &states.unreadable_timelines);
    // Restores and forks cover the whole service, so only its own page offers them.
    let may_change = service_of(id) == id
        && caller.operations.may(Role::Operator).is_ok()
        && caller.operations.can_undelete(id)?;
    let has_history = caller.console().backups.has_history(&overview.service)?;
    let tab = BackupsTab {
        caller,
        overview: &overview,
        path: Tab::Backups.path(id),
        has_history,
        has_shards: caller.console().services.shard_count(id)? > 1,
        options: restorable
            .as_ref()
            .map_or(&[], |states| &states.restore_options),
    };

    // If the form that failed is not on the page, its error is shown at the top instead.
    let action = form.value("action", "");
    let has_form = may_change && ["fork", REVIEW, "restore", "backup-hour"].contains(&action);
    let restore = form.of(if action == "restore" { action } else { REVIEW });

    let body = html! {
        link rel="stylesheet" href="/backups.css";
        script src="/backups.js" defer {}
        @if !has_form { (form.alert()) }
        section.card {
            h2 { "Recovery window" }
            div #recovery-window data-refresh {
                @for timeline in unreadable {
                    p.notice.warning { (capitalized(&reworded(&timeline.description))) "." }
                }
                @match window {
                    Ok(window) if window.to_ms.is_none() && !unreadable.is_empty() => {}
                    Ok(window) => { (history::timeline(window)) }
                    Err(error) => { (unavailable(error)) }
                }
            }
            @if may_change && has_history { (point::slider()) }
        }
        @if may_change {
            div.columns { (tab.restore_form(restore)) (tab.fork_form(form.of("fork"))) }
        }
        (tab.full_backups(window.ok(), may_change.then_some(form)))
    };
    Ok(form.respond(tab_page(caller, id, Tab::Backups, &body)?))
}

/// Returns the ID and label of each plan for a drop-down list. Labels are kept short for phones.
pub(crate) fn plan_options(caller: &SessionUser) -> Vec<(&str, String)> {
    let plans = caller.console().catalog().tiers().concat();
    let label = |plan: &Plan| format!("{} ({})", plan.name, mib_text(plan.memory_mib.into()));
    plans
        .into_iter()
        .map(|plan| (plan.id.as_str(), label(plan)))
        .collect()
}

/// The state shared by the tab's cards.
struct BackupsTab<'a> {
    caller: &'a SessionUser,
    overview: &'a Overview,
    path: String,
    has_history: bool,
    has_shards: bool,
    options: &'a [RestoreOption],
}

impl BackupsTab<'_> {
    fn is_off(&self) -> bool {
        self.overview.service.wanted != DesiredState::On
    }

    fn restore_form(&self, form: &FormState) -> Html {
        let is_standby = standby::status::is_standby(self.caller, &self.overview.service.id);
        let obstacle = if is_standby {
            Some("Fork a standby region instead, or restore its source.")
        } else {
            self.is_off()
                .then_some("Power the service on to restore it.")
        };

        html! {
            form.card.point-form method="post" action=(self.path) aria-labelledby="restore-title" {
                (csrf_field(self.caller))
                h2 #restore-title { "Restore this service" }
                p.hint { "Replaces the current data. You are asked to confirm." }
                (point::states(form, self.options, self.has_history))
                (point::fields(form, "restore", self.has_history, self.has_shards))
                (form.error_at(""))
                div.actions {
                    button.plain.danger name="action" value=(REVIEW) disabled[obstacle.is_some()] {
                        "Restore"
                    }
                    @if let Some(obstacle) = obstacle { span.hint { (obstacle) } }
                }
            }
        }
    }

    fn fork_form(&self, form: &FormState) -> Html {
        let plan = form.select("fork-plan", "plan", "Plan", plan_options(self.caller));
        html! {
            form.card.point-form method="post" action=(self.path) aria-labelledby="fork-title" {
                (csrf_field(self.caller))
                h2 #fork-title { "Fork a new service" }
                p.hint { "Copies the data into a new service. This one is not changed." }
                div.fields {
                    (form.input("fork-name", "name", "Name").required().maxlength(60))
                    (plan.value(&self.overview.service.plan))
                }
                (point::states(form, self.options, self.has_history))
                (point::fields(form, "fork", self.has_history, self.has_shards))
                (form.error_at(""))
                div.actions { button name="action" value="fork" { "Fork" } }
            }
        }
    }

    /// Renders the card that lists the full backups. `form` is `None` for a user who cannot change
    /// the service, which hides the backup and schedule forms.
    fn full_backups(&self, window: Option<&RecoveryWindow>, form: Option<&FormState>) -> Html {
        html! {
            section.card {
                div.card-head {
                    h2 { "Full backups" }
                    @if form.is_some() && !self.is_off() {
                        form.actions method="post" action=(self.path) {
                            (csrf_field(self.caller))
                            button.plain name="action" value="back-up" { "Archive the log now" }
                            button name="action" value="base" { "Back up now" }
                        }
                    }
                }
                div #full-backups data-refresh {
                    (history::table(window.map(|w| &w.full_backups[..]).unwrap_or_default()))
                }
                @if let Some(form) = form { (self.schedule_form(form.of("backup-hour"))) }
            }
        }
    }

    fn schedule_form(&self, form: &FormState) -> Html {
        let hour = self.overview.service.backup_hour;
        let unset = (String::new(), UNSCHEDULED.to_string());
        let hours = (0..24).map(|hour| (hour.to_string(), format!("{hour:02}:00")));
        let options = std::iter::once(unset).chain(hours);
        let select = form.select("backup-hour", "hour", "Daily full backup (UTC)", options);
        html! {
            form.fields.schedule method="post" action=(self.path) {
                (csrf_field(self.caller))
                (select.value(hour.map(|hour| hour.to_string()).unwrap_or_default()))
                button.plain name="action" value="backup-hour" { "Save schedule" }
                (form.error_at(""))
            }
        }
    }
}
