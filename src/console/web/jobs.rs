//! Shows the progress and the outcome of a service's long jobs, below its header.
//!
//! Invariants:
//! - A running job is on every tab, and an outcome is on the tab that starts such jobs. Any outcome
//!   but a success is on the Overview too.
//! - Only a job that has finished without warnings is green.

use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::imports::{Import, Stage};
use pontoon_console_service_state::jobs::{Job, JobKind, JobState};
use pontoon_console_service_state::wording::reworded;
use pontoon_control::model::{DesiredState, Overview, Role};
use pontoon_control::shards::service_of;

use super::layout::{Fields, capitalized, csrf_field, field, link, plural, time};
use super::shards;
use super::tabs::Tab;
use super::user::SessionUser;

/// The `action` of the form that dismisses an outcome.
pub(crate) const DISMISS: &str = "dismiss-job";

fn tab_of(kind: &JobKind) -> Tab {
    match kind {
        JobKind::Restore | JobKind::Fork(_) | JobKind::Backup | JobKind::Verification => {
            Tab::Backups
        }
        JobKind::Import | JobKind::Export => Tab::Data,
        JobKind::Upgrade => Tab::Settings,
        JobKind::Resharding | JobKind::PlanChange | JobKind::Encryption | JobKind::KeyRotation => {
            Tab::Overview
        }
    }
}

fn is_shown(job: &Job, tab: Tab) -> bool {
    // A recovery is a restore that starts on the Overview.
    let is_on_overview = job.state != JobState::Finished || job.kind == JobKind::Restore;
    job.is_running() || tab_of(&job.kind) == tab || tab == Tab::Overview && is_on_overview
}

/// Whether a job shows what the service is doing, which the header then need not repeat. The header
/// still warns of a service that `is_troubled`, unless a restore has taken it down.
pub(crate) fn shows_activity(job: &Job, overview: &Overview, is_troubled: bool) -> bool {
    job.is_running()
        && match job.kind {
            JobKind::Fork(_) | JobKind::Backup | JobKind::Verification | JobKind::Export => false,
            JobKind::Import => overview.doing.starts_with("importing from"),
            JobKind::Restore => true,
            _ => !is_troubled,
        }
}

/// Renders those of a service's `jobs` that belong on `tab`, newest first.
pub(crate) fn list(caller: &SessionUser, overview: &Overview, jobs: &[Job], tab: Tab) -> Html {
    let list = JobList {
        caller,
        overview,
        id: service_of(&overview.service.id),
        tab,
    };
    html! { @for job in jobs.iter().rev().filter(|job| is_shown(job, tab)) { (list.card(job)) } }
}

/// Redirects to `tab`, which shows the job that a form has just started. There is no notice,
/// because it would still report a success after the job had failed.
pub(crate) fn show(id: &str, tab: Tab) -> Response {
    Redirect::to(&tab.path(id)).into_response()
}

/// Handles the form that dismisses an outcome.
pub(crate) fn dismiss(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, Error> {
    let started_ms = field(fields, "job").parse().unwrap_or_default();
    caller.operations.dismiss_job(id, started_ms)?;
    Ok(show(id, Tab::labeled(field(fields, "tab"))))
}

struct JobList<'a> {
    caller: &'a SessionUser,
    overview: &'a Overview,
    /// The ID of the whole service, even on the page of a shard.
    id: &'a str,
    tab: Tab,
}

impl JobList<'_> {
    fn card(&self, job: &Job) -> Html {
        let (tone, state) = match job.state {
            JobState::Running => ("running", "in progress"),
            JobState::Finished => ("finished", "finished"),
            JobState::FinishedWithWarnings => ("doubtful", "finished with warnings"),
            JobState::Stopped => ("doubtful", "stopped"),
            JobState::Failed => ("failed", "failed"),
        };
        let has_failed = job.state == JobState::Failed;
        let may_change = self.caller.operations.may(Role::Operator).is_ok();

        html! {
            div.job.(tone) id={ "job-" (job.started_ms) } {
                div role=(if has_failed { "alert" } else { "status" }) {
                    p { strong { (job.title) ": " (state) } }
                    @if let Some(warning) = &job.warning { p { "Warning: " (sentence(warning)) } }
                    @if let Some(ms) = job.ended_ms {
                        p { (sentence(&job.text)) }
                        p.hint {
                            (time(ms))
                            @if job.state != JobState::Finished {
                                " · " a href=(link("/events", &[("service", self.id)])) { "Events" }
                            }
                        }
                    } @else {
                        (self.progress(job))
                        @if !job.text.is_empty() { p { "Latest problem: " (sentence(&job.text)) } }
                    }
                }
                @if may_change { (self.actions(job)) }
            }
        }
    }

    fn progress(&self, job: &Job) -> Html {
        let resharding = self.caller.console().reshard_progress(self.id);
        let resharding = resharding.filter(|_| job.kind == JobKind::Resharding);
        html! {
            p { (sentence(&self.activity(job))) }
            @if let Some(progress) = resharding { (shards::progress_bar(progress)) }
        }
    }

    /// What a running job is doing at the moment.
    fn activity(&self, job: &Job) -> String {
        let overview = self.overview;
        match &job.kind {
            JobKind::Fork(new) => {
                let fork = overview.forks.iter().find(|fork| fork.id == *new);
                let progress = fork.map_or("starting", |fork| &fork.said);
                format!("restoring the data: {progress}")
            }
            JobKind::Backup => "writing to the backup store".into(),
            JobKind::Verification => "the backup was taken, and is being verified".into(),
            JobKind::Export => "sending the file".into(),
            JobKind::Import => match self.import() {
                Some(import) => format!("{}{}", import.said, self.key_count()),
                None => "waiting for the service, in order to resume".into(),
            },
            _ if !overview.doing.is_empty() => overview.doing.clone(),
            _ if overview.service.wanted == DesiredState::Off => {
                "waiting until the service is powered on".into()
            }
            _ => "waiting for the nodes".into(),
        }
    }

    fn import(&self) -> Option<Import> {
        self.caller.operations.importing(self.id).ok()
    }

    /// A clause with the service's number of keys, or nothing if that is unknown.
    fn key_count(&self) -> String {
        let console = self.caller.console();
        let shards = console.shards(self.id);
        let primaries = shards::primaries(console, self.overview, &shards);
        if primaries.is_empty() || self.overview.service.id != self.id {
            return String::new();
        }
        let keys = primaries.iter().map(|(node, _)| node.keys).sum();
        format!("; the service holds {}", plural(keys, "key"))
    }

    fn actions(&self, job: &Job) -> Html {
        let import = self.import().filter(|_| job.kind == JobKind::Import);
        let stage = import.map(|import| import.stage);

        html! {
            @if !job.is_running() {
                form.actions method="post" action=(Tab::Overview.path(self.id)) {
                    (csrf_field(self.caller))
                    input type="hidden" name="job" value=(job.started_ms);
                    input type="hidden" name="tab" value=(self.tab.label());
                    button.plain.small name="action" value=(DISMISS) { "Dismiss" }
                }
            } @else if stage.is_some_and(|stage| stage != Stage::Stopping) {
                form.actions method="post" action=(Tab::Data.path(self.id)) {
                    (csrf_field(self.caller))
                    @if stage == Some(Stage::Following) {
                        button.small name="action" value="cut-over" { "Cut over" }
                    }
                    button.plain.small name="action" value="stop" { "Stop" }
                }
            }
        }
    }
}

/// Like [`reworded`], as a sentence.
fn sentence(text: &str) -> String {
    match reworded(text).as_str() {
        "" => String::new(),
        text => format!("{}.", capitalized(text)),
    }
}
