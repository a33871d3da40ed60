//! The Backups tab: the recovery window, the full backups, and the forms that back up, restore and
//! fork a service.
//!
//! Invariant: a restore asks first, and restores the exact point that the question named, even if
//! the user typed a relative time.

mod history;
mod point;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Form, Path};
use axum::response::Response;
use axum::routing::get;
use maud::{Markup, html};

use pontoon_common::input;
use pontoon_control::model::{DesiredState, Overview, Role, Service};

use super::forms::{
    AtField, Confirmation, FieldError, FormState, check_typed_name, unknown_action,
};
use super::layout::{Answer, Fields, done, field, file, token};
use super::service::{Tab, tab_error, tab_page, unavailable};
use super::user::SessionUser;
use crate::backups::{ForkRequest, PointInTime, RecoveryWindow, RestoreTarget};
use crate::catalog::{Plan, mib_text};
use crate::{Console, Error, checked_name};

/// The action of the restore form, which leads to the confirmation.
const REVIEW: &str = "review-restore";

pub fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/services/{id}/backups", get(show).post(act))
        .route(
            "/backups.css",
            get(|| file("text/css", include_str!("backups/backups.css"))),
        )
        .route(
            "/backups.js",
            get(|| file("text/javascript", include_str!("backups/backups.js"))),
        )
}

async fn show(person: SessionUser, Path(id): Path<String>) -> Answer {
    let page = render(&person, &id, &FormState::default()).await;
    page.map_err(|error| tab_error(&person, &id, Tab::Backups, &error))
}

async fn act(person: SessionUser, Path(id): Path<String>, Form(fields): Form<Fields>) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    submit(&person, &id, &fields).await
}

/// Performs one of the tab's forms. The caller has checked the CSRF token.
pub async fn submit(person: &SessionUser, id: &str, fields: &Fields) -> Answer {
    let fail = |error: Error| tab_error(person, id, Tab::Backups, &error);
    match perform(person, id, fields).await {
        Ok(response) => Ok(response),
        Err(error) => {
            let form = error.into_form(fields).map_err(fail)?;
            render(person, id, &form).await.map_err(fail)
        }
    }
}

async fn perform(person: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let desk = &person.desk;
    let service = desk.overview(id)?.service;
    desk.may(Role::Operator)?;
    let result = match field(fields, "action") {
        "base" => {
            desk.back_up(id, true).await?;
            "A full backup was taken. It is verified in the background.".to_string()
        }
        "back-up" => {
            desk.back_up(id, false).await?;
            "The log is archived up to now.".to_string()
        }
        "backup-hour" => {
            let hour = input::hour(field(fields, "hour")).at("hour")?;
            desk.set_backup_hour(id, hour).at("hour")?;
            format!("The daily full backup is scheduled for {hour:02}:00 UTC.")
        }
        "fork" => return fork(person, &service, fields).await,
        REVIEW => {
            let target = point::target(fields)?;
            check_reach(person, &service, &target.moment)
                .await
                .at(point::field_of(fields))?;
            return Ok(confirmation(
                person,
                &service,
                &target,
                &FormState::default(),
            )?);
        }
        "restore" => {
            let target = point::target(fields)?;
            let restored = match check_typed_name(fields, &service.name, "restored").at("name") {
                Ok(()) => desk.restore(id, &target).await.at(""),
                refused => refused,
            };
            if let Err(error) = restored {
                let form = error.into_form(fields)?;
                return Ok(confirmation(person, &service, &target, &form)?);
            }
            format!(
                "The restore to {} has started.",
                point::text(&target.moment)
            )
        }
        other => return Err(unknown_action(other)),
    };
    Ok(done(&Tab::Backups.path(id), &result))
}

/// Refuses a point that is known to be out of reach, so that the form can say so at its field.
async fn check_reach(
    person: &SessionUser,
    service: &Service,
    moment: &PointInTime,
) -> Result<(), Error> {
    person.console().offered(service, moment)?;
    let window = person.desk.recovery_window(&service.id).await;
    match (moment, window.ok().and_then(|window| window.from_ms)) {
        (PointInTime::Time(_, ms), Some(from)) if *ms < from => Err(Error::Conflict(format!(
            "{} is before the oldest backup; choose {} or later",
            point::utc(*ms),
            point::utc(from.next_multiple_of(1000))
        ))),
        _ => Ok(()),
    }
}

async fn fork(
    person: &SessionUser,
    service: &Service,
    fields: &Fields,
) -> Result<Response, FieldError> {
    let (console, desk) = (person.console(), &person.desk);
    let name = checked_name(field(fields, "name")).at("name")?;
    let plan = console.catalog().chosen(field(fields, "plan")).at("plan")?;
    let runtime = console.runtime_of(&desk.overview(&service.id)?);
    console.check_size(plan, runtime).at("plan")?;
    let target = point::target(fields)?;
    let (index, time) = point::parts(&target.moment);
    let request = ForkRequest {
        name: name.clone(),
        plan: plan.id.clone(),
        index,
        time: time.map(Into::into),
        shift_expiry: target.shift_expiry,
    };
    let forked = desk.begin_fork(&service.id, request).await;
    let point = point::text(&target.moment);
    Ok(match forked.at(point::field_of(fields))? {
        Some(fork) => done(
            &Tab::Overview.path(&fork.service.id),
            &format!("{name} was forked from {} at {point}.", service.name),
        ),
        None => done(
            &Tab::Overview.path(&service.id),
            &format!("{name} is being forked at {point}. It is listed once its data is restored."),
        ),
    })
}

fn confirmation(
    person: &SessionUser,
    service: &Service,
    target: &RestoreTarget,
    form: &FormState,
) -> Result<Response, Error> {
    let (index, time) = point::parts(&target.moment);
    let index = index.map(|index| index.to_string()).unwrap_or_default();
    let (path, point) = (Tab::Backups.path(&service.id), point::text(&target.moment));
    let has_history = person.console().has_history(service)?;
    let question = Confirmation {
        title: &format!("Restore {} to {point}?", service.name),
        consequences: html! {
            ul {
                li { "This replaces the current data. All writes after " (point) " are discarded." }
                li { "The service is offline during the restore, and clients are disconnected." }
                li { "The URI, password, users and settings stay as they are now." }
                @if has_history {
                    li { "The discarded writes stay in the backup history until it expires." }
                }
            }
        },
        action: &path,
        hidden: &[
            ("action", "restore"),
            ("index", index.as_str()),
            ("time", time.unwrap_or_default()),
            ("shift-expiry", if target.shift_expiry { "yes" } else { "" }),
        ],
        type_name: Some(&service.name),
        button: "Restore service",
        cancel: &path,
    };
    let page = tab_page(
        person,
        &service.id,
        Tab::Backups,
        &question.card(person, form),
    )?;
    Ok(form.respond(page))
}

async fn render(person: &SessionUser, id: &str, form: &FormState) -> Result<Response, Error> {
    let seen = person.desk.overview(id)?;
    let window = person.desk.recovery_window(id).await;
    let may_change = person.desk.may(Role::Operator).is_ok() && person.desk.can_undelete(id)?;
    let has_history = person.console().has_history(&seen.service)?;
    let tab = BackupsTab {
        person,
        seen: &seen,
        path: Tab::Backups.path(id),
        has_history,
    };
    // Without its form on the page, an error is shown at the top.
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
                @match &window {
                    Ok(window) => { (history::timeline(window)) }
                    Err(error) => { (unavailable(error)) }
                }
            }
            @if may_change && has_history { (point::slider()) }
        }
        @if may_change {
            div.columns { (tab.restore_form(restore)) (tab.fork_form(form.of("fork"))) }
        }
        (tab.full_backups(window.as_ref().ok(), may_change.then_some(form)))
    };
    Ok(form.respond(tab_page(person, id, Tab::Backups, &body)?))
}

/// The plans for a drop-down list, with labels that fit a phone.
pub fn plan_options(person: &SessionUser) -> Vec<(&str, String)> {
    let plans = person.console().catalog().tiers().concat();
    let label = |plan: &Plan| format!("{} ({})", plan.name, mib_text(plan.memory_mib.into()));
    plans
        .into_iter()
        .map(|plan| (plan.id.as_str(), label(plan)))
        .collect()
}

/// What the cards of the tab have in common.
struct BackupsTab<'a> {
    person: &'a SessionUser,
    seen: &'a Overview,
    path: String,
    has_history: bool,
}

impl BackupsTab<'_> {
    fn is_off(&self) -> bool {
        self.seen.service.wanted != DesiredState::On
    }

    fn restore_form(&self, form: &FormState) -> Markup {
        html! {
            form.card.point-form method="post" action=(self.path) aria-labelledby="restore-title" {
                (token(self.person))
                h2 #restore-title { "Restore this service" }
                p.hint { "Replaces the current data. You are asked to confirm." }
                (point::fields(form, "restore", self.has_history))
                (form.error_at(""))
                div.actions {
                    button.plain.danger name="action" value=(REVIEW) disabled[self.is_off()] {
                        "Restore"
                    }
                    @if self.is_off() { span.hint { "Power the service on to restore it." } }
                }
            }
        }
    }

    fn fork_form(&self, form: &FormState) -> Markup {
        let plan = form.select("fork-plan", "plan", "Plan", plan_options(self.person));
        html! {
            form.card.point-form method="post" action=(self.path) aria-labelledby="fork-title" {
                (token(self.person))
                h2 #fork-title { "Fork a new service" }
                p.hint { "Copies the data into a new service. This one is not changed." }
                div.fields {
                    (form.input("fork-name", "name", "Name").required().maxlength(60))
                    (plan.value(&self.seen.service.plan))
                }
                (point::fields(form, "fork", self.has_history))
                (form.error_at(""))
                div.actions { button name="action" value="fork" { "Fork" } }
            }
        }
    }

    /// `form` is `None` for a user who cannot change the service.
    fn full_backups(&self, window: Option<&RecoveryWindow>, form: Option<&FormState>) -> Markup {
        html! {
            section.card {
                div.card-head {
                    h2 { "Full backups" }
                    @if form.is_some() && !self.is_off() {
                        form.actions method="post" action=(self.path) {
                            (token(self.person))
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

    fn schedule_form(&self, form: &FormState) -> Markup {
        let hour = self.seen.service.backup_hour;
        let unset = (String::new(), "24 hours after the previous one".to_string());
        let hours = (0..24).map(|hour| (hour.to_string(), format!("{hour:02}:00")));
        let options = hour.is_none().then_some(unset).into_iter().chain(hours);
        let select = form.select("backup-hour", "hour", "Daily full backup (UTC)", options);
        html! {
            form.fields.schedule method="post" action=(self.path) {
                (token(self.person))
                (select.value(hour.map(|hour| hour.to_string()).unwrap_or_default()))
                button.plain name="action" value="backup-hour" { "Save schedule" }
                (form.error_at(""))
            }
        }
    }
}
