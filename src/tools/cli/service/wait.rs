//! `--wait`: polls a service until a change is complete, and shows its progress.
//!
//! **Invariants**
//! - The wait fails if the service stops making progress. The exception is copying data (a restore,
//!   a learner catching up, or archiving before a deletion), which has no default time limit unless
//!   a problem is reported.
//! - The error includes the cause, if the console's events or the nodes' logs show one.
//! - A failed wait does not undo the change; the console keeps trying to complete it.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_control::events::{PROBLEM, Reason};
use pontoon_reconciler::resharding::STALLED;
use pontoon_term::progress::NOTICE_DELAY;

use super::client::{UNREACHABLE, url_encode};
use super::lookup::{NO_SERVICE, Service};
use super::text::{items, str_field};
use crate::failure::{code_of, coded};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const EVENTS_INTERVAL: Duration = Duration::from_secs(1);
/// How many of the newest events are searched for a problem.
const EVENTS_MAX: usize = 50;
/// How often the status line is printed again while the status is unchanged.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The wait fails if a reported problem lasts this long without progress. This allows several of
/// the console's retries, which come every few seconds.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);
/// The wait fails if the service makes no progress for this long, even without a reported problem.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Replaces [`STALL_TIMEOUT`] during a rolling change, such as an upgrade. It is longer because
/// each restarted node must load all its data.
const CHANGE_STALL_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum number of observed service states to remember. Returning to a remembered state, as in a
/// crash loop, does not count as progress.
const STATES_MAX: usize = 1024;

#[derive(Debug, clap::Args)]
pub(super) struct Wait {
    /// Wait until the change is complete and show its progress; fail with the cause if it is stuck
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long, such as 90s or 10m [default: no limit while there is progress]
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = input::seconds)]
    timeout: Option<u64>,
}

/// The state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Running,
    /// Running, with the data of the restore that was requested.
    Restored,
    Off,
    Deleted,
}

impl Goal {
    fn name(self) -> &'static str {
        match self {
            Goal::Running => "running",
            Goal::Restored => "restored",
            Goal::Off => "powered off",
            Goal::Deleted => "deleted",
        }
    }

    fn is_reached(self, overview: &Json) -> bool {
        let health = str_field(overview, "health");
        match self {
            Goal::Running | Goal::Restored => health == "running" && !is_restoring(overview),
            Goal::Off => {
                let shards = items(&overview["shards"]).chain([overview]);
                let mut nodes = shards.flat_map(|shard| items(&shard["nodes"]));
                health == "off" && nodes.all(|node| node["running"] != true)
            }
            Goal::Deleted => false,
        }
    }

    /// Returns why the goal cannot be reached, if that needs another request from the user.
    fn obstacle(self, overview: &Json) -> Option<&str> {
        match (self, str_field(&overview["service"], "wanted")) {
            (Goal::Deleted, _) => {
                let is_blocked = overview["deletion_blocked"].is_string();
                is_blocked.then(|| str_field(overview, "doing"))
            }
            (_, "gone") => Some("it is being deleted"),
            (Goal::Off, "on") => Some("it was powered on again"),
            (Goal::Running | Goal::Restored, "off") => {
                Some("it is powered off; the change takes effect when it is powered on")
            }
            _ => None,
        }
    }
}

impl Wait {
    /// Returns the id of the service's newest event, or 0 without --wait. Call this before
    /// requesting a change, and pass the result to [`Wait::until`].
    pub(super) async fn mark(&self, service: &Service) -> anyhow::Result<i64> {
        if !self.wait {
            return Ok(0);
        }
        Ok(events(service, 1).await?[0]["id"].as_i64().unwrap_or(0))
    }

    /// With `--wait`, waits for `goal` and returns the service's last overview. Events up to the id
    /// `mark` are from before the change.
    pub(super) async fn until(
        &self,
        service: &Service,
        goal: Goal,
        mark: i64,
    ) -> anyhow::Result<Option<Json>> {
        if !self.wait {
            return Ok(None);
        }

        let console = &service.console;
        let state = goal.name();
        console.progress(&format!(
            "{service}: waiting until it is {state} (Ctrl-C stops only the wait)"
        ));
        let mut watch = Watch::new(mark, Instant::now());
        let failure =
            |code: &str, reason: &str| coded(code, format!("{service} is not {state}: {reason}"));
        loop {
            let overview = match poll(service).await {
                Err(error) if goal == Goal::Deleted && code_of(&error) == NO_SERVICE => {
                    return Ok(Some(watch.overview));
                }
                overview => {
                    overview.map_err(|error| failure(code_of(&error), &format!("{error:#}")))?
                }
            };

            let now = Instant::now();
            let is_reached = goal.is_reached(&overview);
            watch.observe(overview, now);
            if is_reached && goal == Goal::Restored {
                let recent = events(service, EVENTS_MAX).await?;
                if let Some(reason) = restore_failure(&recent, mark) {
                    return Err(failure("failed", reason));
                }
            }
            if is_reached {
                return Ok(Some(watch.overview));
            }
            if let Some(reason) = goal.obstacle(&watch.overview) {
                return Err(failure("conflict", reason));
            }

            // Ignore a failure to fetch the events: if it persists, the next `poll` reports it.
            if watch.events_are_due(now)
                && let Ok(recent) = events(service, EVENTS_MAX).await
                && let Some(problem) = watch.note_events(&recent, now)
            {
                console.progress(&format!("{service}: problem: {problem}"));
            }
            if let Some(status) = watch.status_line(now) {
                console.progress(&format!("{service}: {status}"));
            }

            let elapsed = (now - watch.started).as_secs();
            let is_late = self.timeout.is_some_and(|timeout| elapsed >= timeout);
            if is_late || watch.is_stuck(now) {
                let cause = watch.cause() + &logged_error(service, &watch.overview).await;
                let message = format!(
                    "{service} is not {state} after {elapsed} s: {cause}; the console keeps \
                     trying, see `pontoon service events {}`",
                    service.id
                );
                return Err(coded(if is_late { "timeout" } else { "stuck" }, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fetches the service's overview. Retries for [`PROBLEM_TIMEOUT`] while the console is
/// unreachable, because it may be restarting.
async fn poll(service: &Service) -> anyhow::Result<Json> {
    let mut since = None;
    loop {
        match service.get("").await {
            Err(error) if code_of(&error) == UNREACHABLE => {
                let since = since.get_or_insert_with(|| {
                    let notice = format!("{service}: the console does not respond; retrying");
                    service.console.progress(&notice);
                    Instant::now()
                });
                if since.elapsed() >= PROBLEM_TIMEOUT {
                    return Err(error);
                }
            }
            overview => return overview,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The service's newest events, newest first.
async fn events(service: &Service, count: usize) -> anyhow::Result<Json> {
    let path = format!("events?count={count}&service={}", url_encode(&service.id));
    service.console.get(&path).await
}

/// Returns the last error in an unreachable node's log, formatted for appending to a message.
/// Returns "" if there is none.
async fn logged_error(service: &Service, overview: &Json) -> String {
    let mut nodes = items(&overview["nodes"]);
    let unreachable = nodes.find(|node| node["answers"] == false);
    let Some(node) = unreachable.and_then(|node| node["id"].as_u64()) else {
        return String::new();
    };
    let log = service.node_log(node).await.unwrap_or_default();
    let line = log.lines().rfind(|line| line.contains("ERROR"));
    line.map_or(String::new(), |line| {
        format!("; node {node} logged: {line}")
    })
}

fn is_restoring(overview: &Json) -> bool {
    !str_field(&overview["service"], "restore").is_empty()
}

fn reason_of(event: &Json) -> Option<Reason> {
    Reason::deserialize(&event["reason"]).ok()
}

/// Whether an event reports a problem that could block a change. A loss of asynchronous writes does
/// not count, because it is already over when it is reported.
fn is_problem(event: &Json) -> bool {
    event["event"] == PROBLEM && reason_of(event) != Some(Reason::AsyncLoss)
}

/// Returns the error if the restore requested after the event with id `mark` failed. Health alone
/// does not show this, because the service then runs with its previous data.
fn restore_failure(events: &Json, mark: i64) -> Option<&str> {
    let is_request =
        |event: &Json| event["kind"] == "restore" && !str_field(event, "by").is_empty();
    let failure = items(events)
        .take_while(|event| event["id"].as_i64() > Some(mark) && !is_request(event))
        .filter(|event| reason_of(event) == Some(Reason::RestoreFailed))
        .last();
    failure.map(|event| str_field(event, "text"))
}

/// The state of one --wait: the service's observed progress and problems, and the last printed
/// status.
struct Watch {
    started: Instant,
    /// The console's latest response to `GET services/{id}`.
    overview: Json,
    states: HashSet<String>,
    /// When the service last made progress, meaning that it entered a state not yet in `states`.
    last_progress: Instant,
    /// The id of the newest event that has been read.
    mark: i64,
    events_read: Option<Instant>,
    /// The newest problem, and when it was noticed.
    problem: Option<(String, Instant)>,
    /// The last status that was printed, and when.
    shown: Option<(String, Instant)>,
}

impl Watch {
    fn new(mark: i64, now: Instant) -> Watch {
        Watch {
            started: now,
            overview: Json::Null,
            states: HashSet::new(),
            last_progress: now,
            mark,
            events_read: None,
            problem: None,
            shown: None,
        }
    }

    fn observe(&mut self, overview: Json, now: Instant) {
        // Only a learner's key count shows progress. A voter's count changes with clients' writes.
        let node = |n: &Json| {
            let copied = (n["voter"] == false).then(|| &n["keys"]);
            json!([n["id"], n["role"], n["answers"], copied])
        };
        let nodes: Vec<Json> = items(&overview["nodes"]).map(node).collect();
        let state = json!([overview["health"], overview["doing"], nodes]).to_string();

        if self.states.len() >= STATES_MAX {
            self.states.clear();
        }
        if self.states.insert(state) {
            self.last_progress = now;
        }
        self.overview = overview;
    }

    fn events_are_due(&self, now: Instant) -> bool {
        let last = self.events_read;
        last.is_none_or(|at| now - at >= EVENTS_INTERVAL)
    }

    /// Records the newest problem in `events` that may block the change. Returns its text if it
    /// differs from the problem recorded before.
    fn note_events<'a>(&mut self, events: &'a Json, now: Instant) -> Option<&'a str> {
        let mark = self.mark;
        self.mark = events[0]["id"].as_i64().unwrap_or(mark);
        self.events_read = Some(now);
        // Ignore alerts about reachable nodes, such as high memory usage: they do not block a
        // change.
        let responsive = items(&self.overview["nodes"]).filter(|node| node["answers"] == true);
        let responsive: Vec<u64> = responsive.filter_map(|node| node["id"].as_u64()).collect();
        let may_block = |event: &Json| {
            let node = event["node"].as_u64();
            is_problem(event) && node.is_none_or(|id| !responsive.contains(&id))
        };

        // A problem from before the change counts if the service is still blocked by it.
        let doing = str_field(&self.overview, "doing");
        let text = items(events)
            .filter(|event| may_block(event))
            .find(|event| event["id"].as_i64() > Some(mark) || str_field(event, "text") == doing)
            .map(|event| str_field(event, "text"))?;

        let is_known = self.problem.as_ref().is_some_and(|(t, _)| t == text);
        if is_known && self.blocked_since().is_some() {
            return None;
        }
        self.problem = Some((text.into(), now));
        (!is_known).then_some(text)
    }

    /// Returns when the latest problem was noticed. Returns `None` if there is no problem, or the
    /// service has made progress since.
    fn blocked_since(&self) -> Option<Instant> {
        let (_, since) = self.problem.as_ref()?;
        (*since >= self.last_progress).then_some(*since)
    }

    fn is_stuck(&self, now: Instant) -> bool {
        let is_catching_up = |node: &Json| node["answers"] == true && node["voter"] == false;
        let is_archiving = str_field(&self.overview, "doing").starts_with("archiving");
        let is_copying = is_archiving
            || is_restoring(&self.overview)
            || items(&self.overview["nodes"]).any(is_catching_up);
        let is_changing = str_field(&self.overview, "health") == "changing";
        let lacks_room = str_field(&self.overview, "doing").contains(STALLED);
        match self.blocked_since() {
            _ if lacks_room => now - self.last_progress >= PROBLEM_TIMEOUT,
            Some(since) if is_copying => now - since >= STALL_TIMEOUT,
            Some(since) => now - since >= PROBLEM_TIMEOUT,
            None if is_copying => false,
            None if is_changing => now - self.last_progress >= CHANGE_STALL_TIMEOUT,
            None => now - self.last_progress >= STALL_TIMEOUT,
        }
    }

    fn status(&self) -> String {
        let nodes = || items(&self.overview["nodes"]);
        let mut status = str_field(&self.overview, "health").to_string();
        if nodes().count() > 0 {
            let up = nodes().filter(|node| node["answers"] == true).count();
            status += &format!(", {up} of {} nodes up", nodes().count());
        }
        match str_field(&self.overview, "doing") {
            "" => status,
            doing => format!("{status}, {doing}"),
        }
    }

    /// Returns the status line if it is due to be printed, and records it as printed.
    fn status_line(&mut self, now: Instant) -> Option<String> {
        let status = self.status();
        let is_due = match &self.shown {
            None => true,
            Some((shown, at)) if *shown == status => now - *at >= HEARTBEAT_INTERVAL,
            Some((_, at)) => now - *at >= NOTICE_DELAY,
        };
        is_due.then(|| {
            let line = format!("{status} ({} s)", (now - self.started).as_secs());
            self.shown = Some((status, now));
            line
        })
    }

    fn cause(&self) -> String {
        match (&self.problem, self.blocked_since()) {
            (Some((problem, _)), Some(_)) => problem.clone(),
            (Some((problem, _)), None) => {
                format!("it is {}; the last problem was: {problem}", self.status())
            }
            (None, _) => format!("it is {}", self.status()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overview_with(health: &str, doing: &str, node: Json) -> Json {
        json!({ "service": { "restore": "" }, "health": health, "doing": doing, "nodes": [node] })
    }

    fn voter(answers: bool) -> Json {
        json!({ "id": 1, "voter": true, "answers": answers, "troubles": ["memory is full"] })
    }

    /// Events with the ids 1, 2 and so on, newest first as the console returns them.
    fn history(events: &[Json]) -> Json {
        let mut all = Vec::new();
        for (id, event) in (1..).zip(events) {
            all.insert(0, event.clone());
            all[0]["id"] = json!(id);
        }
        Json::Array(all)
    }

    /// A problem event, with a `field` such as its node or its reason.
    fn problem(text: &str, field: &str, value: Json) -> Json {
        json!({ "kind": "problem", "event": "problem", "by": "", "text": text, field: value })
    }

    fn watching(mark: i64, overview: Json) -> (Watch, Instant) {
        let start = Instant::now();
        let mut watch = Watch::new(mark, start);
        watch.observe(overview, start);
        (watch, start)
    }

    #[test]
    fn a_lasting_problem_ends_the_wait_with_its_text() {
        let (mut watch, start) = watching(0, overview_with("starting", "", voter(false)));
        let events = history(&[problem("port 7100 is in use", "node", Json::Null)]);
        assert!(watch.note_events(&events, start).is_some());
        assert_eq!(watch.note_events(&events, start), None);
        assert!(!watch.is_stuck(start + PROBLEM_TIMEOUT / 2));
        assert!(watch.is_stuck(start + PROBLEM_TIMEOUT));
        assert_eq!(watch.cause(), "port 7100 is in use");

        let later = start + PROBLEM_TIMEOUT;
        watch.observe(overview_with("starting", "", voter(true)), later);
        assert!(!watch.is_stuck(later + PROBLEM_TIMEOUT));
        // A node that keeps crashing returns to states seen before, which does not count as
        // progress.
        let end = later + STALL_TIMEOUT;
        watch.observe(overview_with("starting", "", voter(false)), end);
        assert!(watch.is_stuck(end));
        let cause = "it is starting, 0 of 1 nodes up; the last problem was: port 7100 is in use";
        assert_eq!(watch.cause(), cause);
    }

    #[test]
    fn alerts_and_earlier_problems_count_only_if_they_block_the_service() {
        let events = history(&[
            problem("no disk is left", "node", Json::Null),
            problem("node 1: memory is full", "node", json!(1)),
            problem("node 2: resolved: unreachable", "event", json!("resolved")),
        ]);
        let (mut watch, start) = watching(1, overview_with("changing", "", voter(true)));
        assert_eq!(watch.note_events(&events, start), None);
        assert!(!watch.is_stuck(start + STALL_TIMEOUT));
        watch.observe(
            overview_with("down", "no disk is left", voter(false)),
            start,
        );
        assert_eq!(watch.note_events(&events, start), Some("no disk is left"));
    }

    #[test]
    fn copying_data_has_no_time_limit() {
        let learner = json!({ "id": 2, "voter": false, "answers": true });
        let (watch, start) = watching(0, overview_with("changing", "catching up", learner));
        assert!(!watch.is_stuck(start + 10 * CHANGE_STALL_TIMEOUT));
    }

    #[test]
    fn the_status_is_printed_when_it_changes_and_repeated_when_it_does_not() {
        let (mut watch, start) = watching(0, overview_with("starting", "", voter(false)));
        let first = watch.status_line(start);
        assert_eq!(first.as_deref(), Some("starting, 0 of 1 nodes up (0 s)"));
        assert_eq!(watch.status_line(start + NOTICE_DELAY), None);
        assert!(watch.status_line(start + HEARTBEAT_INTERVAL).is_some());
        let later = start + HEARTBEAT_INTERVAL + NOTICE_DELAY;
        watch.observe(
            overview_with("changing", "adding a node", voter(true)),
            later,
        );
        let line = watch.status_line(later).unwrap();
        assert_eq!(line, "changing, 1 of 1 nodes up, adding a node (12 s)");
    }

    #[test]
    fn a_service_that_runs_with_its_previous_data_was_not_restored() {
        let failure = |text| problem(text, "reason", json!("restore-failed"));
        let request = json!({ "kind": "restore", "text": "restore requested", "by": "ada" });
        let performed = json!({ "kind": "restore", "text": "restoring", "by": "" });
        let mut events = vec![failure("an earlier failure"), request, performed];
        events.push(problem("slow disk", "reason", Json::Null));
        assert_eq!(restore_failure(&history(&events), 0), None);

        events.extend([failure("file 3 is corrupt"), failure("it is still corrupt")]);
        assert_eq!(
            restore_failure(&history(&events), 0),
            Some("file 3 is corrupt")
        );
    }

    #[test]
    fn fields_take_precedence_over_the_text() {
        let events = |text: &str, reason: Option<&str>| {
            json!([{
                "id": 1, "kind": "problem", "event": "problem", "severity": "warning",
                "text": text, "reason": reason,
            }])
        };

        let failed = events("resolved: x", Some("restore-failed"));
        assert!(is_problem(&failed[0]));
        assert_eq!(restore_failure(&failed, 0), Some("resolved: x"));
        assert_eq!(
            restore_failure(&events("the restore failed,", None), 0),
            None
        );
    }
}
