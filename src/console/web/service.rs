//! A service's overview page and its forms, and the server-sent events that keep pages up to date.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Form, Path, Query, State};
use axum::http::StatusCode;
use axum::response::sse::{Event as Sent, KeepAlive, Sse};
use axum::response::{IntoResponse, Redirect};
use futures_util::stream::{self, Stream, StreamExt};
use maud::{Markup, html};
use serde::Deserialize;
use tokio::sync::watch;

use pontoon_control::model::{
    Connection, Day, DesiredState, Node, Overview, Role, Service, Window,
};

use super::charts;
use super::layout::{
    Answer, Fields, badge, event_list, failed, field, page, refused, stamp, token,
};
use super::pages::{newest, place, rows};
use super::snippets;
use super::user::SessionUser;
use crate::backups::{Backup, ForkRequest, PointInTime, RestoreTarget};
use crate::limits;
use crate::{Console, Error, now_ms};

/// Events that a service's page shows.
const EVENTS_SHOWN: usize = 12;
/// How often a page that follows a service is held against its session, and gets new figures, when nothing else changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long changes are gathered for it: each of any service has all such pages made anew.
const UPDATE_DEBOUNCE: Duration = Duration::from_millis(200);

type Shared = State<Arc<Console>>;

/// The page.
pub async fn show(person: SessionUser, State(console): Shared, Path(id): Path<String>) -> Answer {
    let desk = &person.desk;
    let fail = |e: Error| failed(Some(&person), &e);
    let seen = desk.overview(&id).map_err(fail)?;
    let events = desk.events(Some(&id), EVENTS_SHOWN).map_err(fail)?;
    let backups = desk.known_backups(&id).await;
    let samples = desk.samples(&id).map_err(fail)?;
    let may = desk.may(Role::Operator).is_ok();
    let path = format!("/services/{id}");
    let button = |what: &str, text: &str| {
        html! { button name="action" value=(what) { (text) } }
    };
    let body = html! {
        p { a href="/" { "← Services" } }
        (super::inside::links(&path))
        div #now data-live={ (path) "/live?shape=" (shape(&seen)) } { (now(&console, &person, &seen)) }
        @if may && !seen.left.is_empty() { (recover_form(&person, &path, &seen)) }
        section.card {
            h2 { "Metrics (last 30 minutes)" }
            div #charts { (charts::charts(&samples)) }
        }
        @if let Some(connection) = &seen.connection { (connecting(connection)) }
        section.card {
            h2 { "Events" }
            div #events { (event_list(&events)) }
        }
        section.card {
            h2 { "Backups" }
            (backup_list(&backups))
            @if may {
                form.actions method="post" action=(path) {
                    (token(&person))
                    (button("back-up", "Archive the log now"))
                    (button("base", "Back up now"))
                }
            }
            @if may {
                form.actions method="post" action=(path) {
                    (token(&person))
                    label for="backup-hour" { "Daily full backup (UTC)" }
                    select #backup-hour name="hour" {
                        @if seen.service.backup_hour.is_none() {
                            option value="" { "24 hours after the previous one" }
                        }
                        @for hour in 0..24 { option value=(hour) selected[seen.service.backup_hour == Some(hour)] { (format!("{hour:02}:00")) } }
                    }
                    (button("backup-hour", "Save schedule"))
                }
            }
            @if let (Ok(all), true) = (&backups, seen.connection.is_some()) {
                details {
                    summary { "Fork a new service from a backup" }
                    (fork_form(&person, &console, &path, &seen.service, all))
                }
                details {
                    summary { "Restore this service from a backup" }
                    (restore_form(&person, &path, &seen.service.name, all))
                }
            }
        }
        @if may {
            section.card {
                h2 { "Manage" }
                form.actions method="post" action=(path) {
                    (token(&person))
                    @if seen.nodes.iter().any(|n| n.role == "standby") {
                        (button("hand-over", "Switch over"))
                    }
                    @if seen.service.wanted == DesiredState::On { (button("off", "Power off")) }
                    @if seen.service.wanted == DesiredState::Off { (button("on", "Power on")) }
                }
                form.actions method="post" action=(path) {
                    (token(&person))
                    label for="plan" { "Plan" }
                    (plan_choice(&console, "plan", &seen.service, &seen.service.plan))
                    (button("plan", "Change plan"))
                }
                details open[!seen.service.next_release.is_empty()] {
                    summary { "Upgrade and maintenance" }
                    (release_form(&person, &console, &path, &seen.service))
                }
                form.actions method="post" action=(path) {
                    (token(&person))
                    label for="rename" { "Name" }
                    input #rename name="name" value=(seen.service.name) required maxlength="60";
                    (button("rename", "Rename"))
                }
                details {
                    summary { "Delete this service" }
                    form.actions method="post" action=(path) {
                        (token(&person))
                        label for="confirm" {
                            "This deletes the service and its data. Type its name to confirm:"
                        }
                        input #confirm name="name" required autocomplete="off";
                        button.danger name="action" value="delete" { "Delete" }
                    }
                }
            }
        }
    };
    Ok(page(&seen.service.name, Some(&person), &body).into_response())
}

/// What the rest of a service's page depends on: where it differs, the page is loaded anew.
fn shape(seen: &Overview) -> String {
    let standby = seen.nodes.iter().any(|n| n.role == "standby");
    let connection = seen.connection.is_some();
    let left: Vec<_> = seen.left.iter().map(|l| l.confirm.as_str()).collect();
    let wanted = seen.service.wanted.name();
    format!("{wanted}-{connection}-{standby}-{}", left.join("-"))
}

/// How a service is: the part of its page that changes most.
fn now(console: &Console, person: &SessionUser, seen: &Overview) -> Markup {
    let may = person.desk.may(Role::Operator).is_ok();
    let path = format!("/services/{}", seen.service.id);
    let plan = console.catalog().plan(&seen.service.plan);
    html! {
        div.head {
            h1 { (seen.service.name) " " (badge(seen.health)) }
        }
        p.hint {
            @if let Some(plan) = plan {
                (plan.name) ": " (plan.nodes) ", " (plan.memory_mib) " MiB per node · "
            }
            (place(console, seen))
        }
        @if !seen.limits.is_empty() {
            p.hint { (seen.limits.join(" ")) }
        }
        @if !seen.doing.is_empty() { p.doing role="status" { (seen.doing) } }
        @for fork in &seen.forks {
            p.doing role="status" { "Creating fork " (fork.name) ": " (fork.said) }
        }
        section.card {
            h2 { "Nodes" }
            (charts::cluster(&seen.nodes))
            @if seen.nodes.is_empty() { p.hint { "No nodes yet." } }
            div.nodes { @for node in &seen.nodes { (node_card(node, may.then_some((person, &path)))) } }
        }
    }
}

/// A node; with forms for whoever may change it.
fn node_card(node: &Node, form: Option<(&SessionUser, &String)>) -> Markup {
    let state = match (node.lost, node.answers, node.running) {
        (true, _, _) => "disk lost or corrupt",
        (_, true, _) => "healthy",
        (_, _, true) => "running but unreachable",
        _ => "stopped",
    };
    let class = match (node.lost || !node.answers, node.role.as_str()) {
        (true, _) => "bad",
        (_, "primary") => "primary",
        _ => "standby",
    };
    html! {
        div.node.(class) {
            strong { "Node " (node.id) }
            span.role { (node.role) }
            dl {
                dt { "State" } dd { (state) }
                dt { "Lag" } dd { (node.lag) " entries" }
                dt { "Keys" } dd { (node.keys) }
                dt { "Memory" } dd { (format!("{:.1}", node.used_memory as f64 / 1_048_576.0)) " MiB" }
                dt { "Address" } dd { (node.client_addr) }
                @if !node.host.is_empty() { dt { "Host" } dd { (node.host) } }
            }
            @for trouble in &node.troubles { p.error { (trouble) } }
            @if let (Some((person, path)), true) = (form, node.answers) {
                form.actions method="post" action=(path) {
                    (token(person))
                    input type="hidden" name="node" value=(node.id);
                    @if node.role == "standby" {
                        button.plain name="action" value="hand-over" { "Promote" }
                    }
                    button.plain name="action" value="restart" { "Restart" }
                }
            }
        }
    }
}

fn connecting(connection: &Connection) -> Markup {
    let replica = connection.replica_uri.clone();
    let replica = replica.unwrap_or_else(|| "none (no standby)".into());
    let port = connection.port.to_string();
    let names = [
        ("URI (DNS name)", &connection.name_uri),
        ("Replica URI (DNS name)", &connection.replica_name_uri),
    ];
    let names = names
        .into_iter()
        .filter_map(|(what, uri)| Some((what, uri.as_ref()?)));
    let rows = [("URI", &connection.uri), ("Replica URI", &replica)];
    let rows = rows.into_iter().chain(names).chain([
        ("Host", &connection.host),
        ("Port", &port),
        ("User", &connection.user),
        ("Password", &connection.password),
    ]);
    html! {
        section.card {
            h2 { "Connect" }
            dl.connection {
                @for (name, value) in rows {
                    dt { (name) }
                    dd {
                        code { (value) }
                        button.plain.copy type="button" data-copy=(value) { "Copy" }
                    }
                }
            }
            details {
                summary { "CA certificate" }
                p.hint { "Save this certificate as ca.pem." }
                pre { (connection.ca) }
                button.plain.copy type="button" data-copy=(connection.ca) { "Copy" }
            }
            @for (name, text) in snippets::all(connection) {
                details {
                    summary { (name) }
                    pre { (text) }
                    button.plain.copy type="button" data-copy=(text) { "Copy" }
                }
            }
        }
    }
}

/// Carries out one of the page's forms.
pub async fn act(
    person: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let path = format!("/services/{id}");
    let fail = |e: Error| refused(Some(&person), &e, &path);
    let name = field(&fields, "name");
    let desk = &person.desk;
    match field(&fields, "action") {
        "on" => desk.want(&id, DesiredState::On),
        "off" => desk.want(&id, DesiredState::Off),
        "rename" => desk.rename(&id, name),
        "back-up" => desk.back_up(&id, false).await.map(drop),
        "base" => desk.back_up(&id, true).await.map(drop),
        "fork" => {
            let (index, time) = chosen(&fields).map_err(fail)?;
            let wish = ForkRequest {
                name: name.into(),
                plan: field(&fields, "plan").into(),
                index,
                time: time.map(Into::into),
                shift_expiry: field(&fields, "shift-expiry") == "yes",
            };
            // Until it is made, the page of where it comes from says how far it is.
            let made = desk.begin_fork(&id, wish).await.map_err(fail)?;
            let to = made.map_or(id, |made| made.service.id);
            return Ok(Redirect::to(&format!("/services/{to}")).into_response());
        }
        "hand-over" => desk
            .hand_over(&id, field(&fields, "node").parse().ok())
            .await
            .map(drop),
        "plan" => desk.change_plan(&id, field(&fields, "plan")).await,
        "upgrade" => desk.upgrade(
            &id,
            field(&fields, "release"),
            field(&fields, "when") == "now",
        ),
        "window" => {
            let hour = field(&fields, "hour").parse();
            match (Day::of(field(&fields, "day")), hour) {
                (Some(day), Ok(hour)) => desk.set_window(&id, Window { day, hour }),
                _ => Err(Error::Invalid("choose a day and an hour".into())),
            }
        }
        "backup-hour" => match field(&fields, "hour").parse() {
            Ok(hour) => desk.set_backup_hour(&id, hour),
            Err(_) => Err(Error::Invalid("choose an hour".into())),
        },
        "restart" => match field(&fields, "node").parse() {
            Ok(node) => desk.restart_node(&id, node).await,
            Err(_) => Err(Error::Invalid("choose a node".into())),
        },
        "recover" => {
            let called = desk.overview(&id).map_err(fail)?.service.name;
            if called == name.trim() {
                desk.recover(&id, field(&fields, "confirm"))
            } else {
                Err(Error::Invalid(format!(
                    "{name:?} does not match the service name {called:?}; nothing was changed"
                )))
            }
        }
        "restore" => {
            let called = desk.overview(&id).map_err(fail)?.service.name;
            let moment = chosen(&fields).and_then(|(index, time)| PointInTime::of(index, time));
            if called == name.trim() {
                match moment {
                    Ok(moment) => {
                        let shift_expiry = field(&fields, "shift-expiry") == "yes";
                        let aim = RestoreTarget {
                            moment,
                            shift_expiry,
                        };
                        desk.restore(&id, &aim).await
                    }
                    Err(error) => Err(error),
                }
            } else {
                Err(Error::Invalid(format!(
                    "{name:?} does not match the service name {called:?}; nothing was restored"
                )))
            }
        }
        "delete" => {
            let called = desk.overview(&id).map_err(fail)?.service.name;
            if called == name.trim() {
                desk.want(&id, DesiredState::Gone)
            } else {
                Err(Error::Invalid(format!(
                    "{name:?} does not match the service name {called:?}; nothing was deleted"
                )))
            }
        }
        other => Err(Error::Invalid(format!("unknown action {other:?}"))),
    }
    .map_err(fail)?;
    let to = match field(&fields, "action") {
        "delete" => "/",
        _ => path.as_str(),
    };
    Ok(Redirect::to(to).into_response())
}

/// The log index or the time that a form names; neither is the newest.
fn chosen(fields: &Fields) -> Result<(Option<u64>, Option<&str>), Error> {
    let given = |name: &str| Some(field(fields, name).trim()).filter(|text| !text.is_empty());
    let index = given("index").map(str::parse::<u64>).transpose();
    let index = index.map_err(|_| Error::Invalid("the log index must be a number".into()))?;
    Ok((index, given("time")))
}

/// The newest parts, or why they cannot be told.
fn backup_list(backups: &Result<Vec<Backup>, Error>) -> Markup {
    match backups {
        Err(Error::Conflict(why)) => html! { p.hint { (why) } },
        Err(error) => html! { p.problem { (error.to_string()) } },
        Ok(all) if all.is_empty() => html! {
            p.hint {
                "No backups yet. The first full backup is taken within a minute of the first "
                "start, and the log is archived every five minutes."
            }
        },
        Ok(all) => html! {
            ol.events {
                @for part in all.iter().rev().take(EVENTS_SHOWN) {
                    li {
                        time datetime=(stamp(part.time_ms.cast_signed())) { (stamp(part.time_ms.cast_signed())) }
                        span.kind { (part.kind) }
                        span { "log index " (part.first) " to " (part.last) ", " (part.bytes.div_ceil(1024)) " KiB" }
                    }
                }
            }
        },
    }
}

/// A field for a moment in the history, with a slider over it.
fn moment_field(id: &str, all: &[Backup]) -> Markup {
    let bases = all.iter().filter(|b| b.kind == "base");
    let oldest = bases.map(|b| b.time_ms.cast_signed()).min();
    let newest = all.iter().map(|b| b.time_ms.cast_signed()).max();
    html! {
        label for=(id) { "Point in time" }
        input id=(id) name="time" placeholder="now, or a time such as 2026-11-25T14:03:07Z" autocomplete="off";
        @if let (Some(oldest), Some(newest)) = (oldest, newest) {
            // Whole seconds that lie within.
            @let (from, to) = (oldest / 1000 + 1, (newest / 1000).max(oldest / 1000 + 1));
            input type="range" min=(from) max=(to) value=(to) data-moment=(id)
                aria-label="Point in time, from the oldest to the newest backup";
            p.hint { "Earliest: " (stamp(oldest)) ". Times are from the primary's clock." }
        }
        label for={ (id) "-index" } { "Log index (instead of a time)" }
        input id={ (id) "-index" } name="index" type="number" min="1" autocomplete="off";
    }
}

/// The plans, with what they cost where the service is.
fn plan_choice(console: &Console, id: &str, service: &Service, chosen: &str) -> Markup {
    let catalog = console.catalog();
    html! {
        select id=(id) name="plan" {
            @for plan in &catalog.plans {
                option value=(plan.id) selected[plan.id == chosen] {
                    (plan.name) ": " (plan.nodes) ", " (plan.memory_mib) " MiB, " (catalog.price(plan, service))
                }
            }
        }
    }
}

/// Which release it runs, which it could, and when an upgrade is begun.
fn release_form(person: &SessionUser, console: &Console, path: &str, service: &Service) -> Markup {
    let releases = &console.catalog().releases;
    let name = |id: &str| {
        let release = releases.iter().find(|r| r.id == id);
        release.map_or_else(|| id.to_string(), |r| r.name.clone())
    };
    html! {
        p {
            "Current release: " b { (name(&service.release)) } "."
            @if !service.next_release.is_empty() {
                " " b { (name(&service.next_release)) }
                " is scheduled for " (service.window.text()) "."
            }
        }
        form method="post" action=(path) {
            (token(person))
            label for="release" { "Release" }
            select #release name="release" {
                @for release in releases {
                    option value=(release.id) selected[release.id == service.release] { (release.name) }
                }
            }
            label for="when" { "When" }
            select #when name="when" {
                option value="window" { "In the maintenance window" }
                option value="now" { "Now" }
            }
            p { button name="action" value="upgrade" { "Upgrade" } }
        }
        form method="post" action=(path) {
            (token(person))
            label for="day" { "Maintenance day" }
            select #day name="day" {
                @for day in Day::ALL { option value=(day.name()) selected[day == service.window.day] { (day.name()) } }
            }
            label for="hour" { "Maintenance hour (UTC)" }
            select #hour name="hour" {
                @for hour in 0..24 { option value=(hour) selected[hour == service.window.hour] { (format!("{hour:02}:00")) } }
            }
            p { button name="action" value="window" { "Save maintenance window" } }
        }
    }
}

fn fork_form(
    person: &SessionUser,
    console: &Console,
    path: &str,
    service: &Service,
    all: &[Backup],
) -> Markup {
    html! {
        form method="post" action=(path) {
            (token(person))
            label for="fork-name" { "Name" }
            input #fork-name name="name" required maxlength="60" autocomplete="off";
            label for="fork-plan" { "Plan" }
            (plan_choice(console, "fork-plan", service, "startup"))
            (moment_field("fork-time", all))
            (shift_field())
            p { button name="action" value="fork" { "Fork" } }
        }
    }
}

/// Whether keys that expire get the time back that has passed.
fn shift_field() -> Markup {
    html! {
        label {
            input type="checkbox" name="shift-expiry" value="yes";
            " Give keys the TTL that they had at that point"
        }
    }
}

fn restore_form(person: &SessionUser, path: &str, name: &str, all: &[Backup]) -> Markup {
    html! {
        form method="post" action=(path) {
            (token(person))
            (moment_field("restore-time", all))
            (shift_field())
            label for="restore-name" {
                "This replaces the current data. The service is offline during the restore. "
                "Type its name (" (name) ") to confirm:"
            }
            input #restore-name name="name" required autocomplete="off";
            p { button.danger name="action" value="restore" { "Restore" } }
        }
    }
}

/// What a service that lost a majority of its disks can go on with.
fn recover_form(person: &SessionUser, path: &str, seen: &Overview) -> Markup {
    html! {
        section.card {
            h2 { "A majority of the disks is lost or unreachable" }
            p {
                "The service cannot elect a primary. Choose a source to recover from. Writes that "
                "this source does not contain are permanently lost."
            }
            form method="post" action=(path) {
                (token(person))
                @for left in &seen.left {
                    label { input type="radio" name="confirm" value=(left.confirm) required; " " (left.text()) }
                }
                label for="recover-name" {
                    "Type the service name (" (seen.service.name) ") to confirm:"
                }
                input #recover-name name="name" required autocomplete="off";
                p { button.danger name="action" value="recover" { "Recover" } }
            }
        }
    }
}

/// What a browser has of the page.
#[derive(Deserialize)]
pub struct Has {
    shape: String,
}

/// What changes of a service's page, sent whenever it differs.
pub async fn live(
    person: Option<SessionUser>,
    State(console): Shared,
    Path(id): Path<String>,
    Query(has): Query<Has>,
) -> Result<Sse<impl Stream<Item = Result<Sent, Infallible>>>, StatusCode> {
    follow(person, console, Page::Service(id, has.shape))
}

/// The list of services, likewise.
pub async fn live_list(
    person: Option<SessionUser>,
    State(console): Shared,
) -> Result<Sse<impl Stream<Item = Result<Sent, Infallible>>>, StatusCode> {
    follow(person, console, Page::Services)
}

/// The events of all of them, likewise.
pub async fn live_events(
    person: Option<SessionUser>,
    State(console): Shared,
) -> Result<Sse<impl Stream<Item = Result<Sent, Infallible>>>, StatusCode> {
    follow(person, console, Page::Events)
}

fn follow(
    person: Option<SessionUser>,
    console: Arc<Console>,
    page: Page,
) -> Result<Sse<impl Stream<Item = Result<Sent, Infallible>>>, StatusCode> {
    if console.followers() > limits::FOLLOWERS_MAX {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    // Whose session ended while nobody looked: a page that is loaded anew leads to the sign-in, and this would not.
    let first = person
        .is_none()
        .then(|| Ok::<_, Infallible>(told("reload")));
    let follower = person.map(|person| Follower {
        changes: console.changes(),
        person,
        console,
        page,
        sent: Default::default(),
    });
    let parts = stream::unfold(follower, |follower| async move {
        let mut follower = follower?;
        let (part, goes_on) = follower.next().await?;
        Some((Ok(part), goes_on.then_some(follower)))
    });
    Ok(Sse::new(stream::iter(first).chain(parts)).keep_alive(KeepAlive::default()))
}

/// An event without content. Browsers pass none on whose data is empty.
fn told(name: &str) -> Sent {
    Sent::default().event(name).data("-")
}

/// A page that changes while someone looks.
enum Page {
    Services,
    Events,
    /// That of a service, and its shape.
    Service(String, String),
}

/// A browser that follows one.
struct Follower {
    person: SessionUser,
    console: Arc<Console>,
    page: Page,
    changes: watch::Receiver<u64>,
    /// What it has of each part.
    sent: [String; 3],
}

impl Follower {
    /// What is to be told next, and whether more can follow.
    async fn next(&mut self) -> Option<(Sent, bool)> {
        loop {
            self.changes.mark_unchanged();
            let session = self.console.store.session(&self.person.session, now_ms());
            // Whoever was signed in and is not any more, or may other things now, begins anew.
            match session {
                Ok(Some((who, _))) if who == self.person.desk.who => {}
                _ => return Some((told("reload"), false)),
            }
            let desk = &self.person.desk;
            let none = String::new;
            let texts = match &self.page {
                Page::Services => {
                    let all = desk.overviews().ok()?;
                    [rows(&self.console, &all).into_string(), none(), none()]
                }
                Page::Events => [none(), newest(desk).ok()?.into_string(), none()],
                Page::Service(id, has) => {
                    let Ok(seen) = desk.overview(id) else {
                        return Some((told("gone"), false));
                    };
                    if shape(&seen) != *has {
                        return Some((told("reload"), false));
                    }
                    let events = desk.events(Some(id), EVENTS_SHOWN);
                    [
                        now(&self.console, &self.person, &seen).into_string(),
                        event_list(&events.unwrap_or_default()).into_string(),
                        charts::charts(&desk.samples(id).unwrap_or_default()).into_string(),
                    ]
                }
            };
            for (name, (text, sent)) in ["now", "events", "charts"]
                .iter()
                .zip(texts.into_iter().zip(&mut self.sent))
            {
                if text != *sent {
                    let part = Sent::default().event(name).data(&text);
                    *sent = text;
                    return Some((part, true));
                }
            }
            tokio::select! {
                changed = self.changes.changed() => changed.ok()?,
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
            tokio::time::sleep(UPDATE_DEBOUNCE).await;
        }
    }
}
