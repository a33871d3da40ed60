//! Imports from a running Redis server. Each import is a `pontoon import` child process, which this
//! module monitors until the cut-over.
//!
//! A service has at most one import at a time, and imported data is written like any client's. An
//! import exits with the console. The next console resumes it if the service holds a checkpoint,
//! and otherwise reports why it cannot; it never empties a service to resume.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::Context;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Child;
use utoipa::ToSchema;

use pontoon_control::model::{Connection, Service};
use pontoon_psync::{ImportCheckpoint, Uri};
use pontoon_supervisor::self_exec;

use super::{Console, Error};
use crate::limits::{IMPORT_LINE_LEN_MAX, IMPORT_REPORT_LEN_MAX, IMPORTS_MAX};

/// The setting, of each service, that has the source of the import that runs.
const ASKED: &str = "import";
/// The key in which a service keeps an import's place in the source's history, in database 0. While all data are copied something
/// else stands there.
const PLACE: &str = "pontoon:import";

/// A running import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Import {
    /// URI of the source, without its password.
    pub source: String,
    /// Latest progress message.
    pub said: String,
}

/// The event text of an import that ran to its end.
enum Outcome {
    Complete(String),
    Incomplete(String),
}

struct Job {
    import: Import,
    pid: Option<Pid>,
    /// The process has printed a line, so it has installed its signal handlers.
    has_reported: bool,
}

/// Those that run, by service.
#[derive(Default)]
pub struct Imports(Mutex<BTreeMap<String, Job>>);

impl Imports {
    /// The one of a service.
    pub fn of(&self, id: &str) -> Option<Import> {
        self.0.lock().get(id).map(|job| job.import.clone())
    }

    fn is_starting(&self, id: &str) -> bool {
        self.0.lock().get(id).is_some_and(|job| !job.has_reported)
    }

    fn signal(&self, id: &str, signal: Signal) -> Result<(), Error> {
        let all = self.0.lock();
        let job = all.get(id);
        let job =
            job.ok_or_else(|| Error::Conflict("no import is running for this service".into()))?;
        let pid = job
            .pid
            .ok_or_else(|| Error::Conflict("the import is already finishing".into()))?;
        // Not waited for while the lock is held: the pid is its own.
        kill_process(pid, signal).map_err(|e| Error::Failed(std::io::Error::from(e).into()))
    }
}

/// Turns the counts of unapplied changes in a primary's INFO into events: one when a count leaves
/// zero, however far it grows afterwards.
#[derive(Default)]
pub(super) struct UnappliedChanges {
    /// Whether the last INFO showed any, of an import and of REPLICAOF.
    import: bool,
    replicaof: Option<bool>,
    events: Vec<String>,
}

impl UnappliedChanges {
    pub fn observe(&mut self, info: &str) {
        let field = |name: &str| {
            let mut fields = info.lines().filter_map(|line| line.split_once(':'));
            fields.find(|field| field.0 == name).map_or("", |f| f.1)
        };
        let is_on = |mode: &str| field("modes").split(',').any(|on| on == mode);
        let count = |name: &str| field(name).parse::<u64>().unwrap_or(0);

        // An import that has already exited has an event of its own.
        let skipped = count("import_unapplied_changes") * u64::from(is_on("import"));
        if !std::mem::replace(&mut self.import, skipped > 0) && skipped > 0 {
            self.events.push(format!(
                "the import has skipped {skipped} keys or changes and will be incomplete"
            ));
        }
        // The count outlives REPLICAOF NO ONE, so a console that has just started ignores it then.
        let lost = count("source_unapplied_changes");
        let was_known = self.replicaof.replace(lost > 0);
        if lost > 0 && !was_known.unwrap_or(!is_on("replicaof")) {
            let last = field("source_last_unapplied");
            self.events.push(format!(
                "REPLICAOF: {lost} of the source's changes were not applied; the last: {last}"
            ));
        }
    }

    pub fn take_events(&mut self) -> Vec<String> {
        std::mem::take(&mut self.events)
    }
}

impl Console {
    /// Begins to carry what `source` (redis:// or rediss://) holds into a service, and follows it.
    pub(super) fn import(
        self: &Arc<Self>,
        service: &Service,
        source: &str,
        replace: bool,
    ) -> Result<(), Error> {
        let id = service.id.clone();
        let shown = shown(source)?;
        let place = self.place(&id)?;
        let connection = place.and_then(|p| p.connection);
        let mut connection =
            connection.ok_or_else(|| Error::Conflict("the service has not started yet".into()))?;
        let tunnel = match self.kubernetes.of(&id) {
            Some(remote) => remote.tunnel(&mut connection)?,
            None => None,
        };
        let mut all = self.imports.0.lock();
        may_begin(&all, &id)?;
        // Before it changes anything, so that the next console knows of it.
        let setting = setting(&id);
        self.store.set(&setting, source)?;
        let begun = begin(&connection, source, replace);
        if begun.is_err() {
            self.ended(&setting);
        }
        let (child, ca) = begun?;
        let pid = child.id().and_then(|p| Pid::from_raw(p.cast_signed()));
        let import = Import {
            source: shown,
            said: "starting".into(),
        };
        let job = Job {
            import,
            pid,
            has_reported: false,
        };
        all.insert(id.clone(), job);
        drop(all);
        let console = self.clone();
        tokio::spawn(async move {
            let done = console.follow(&id, child).await;
            drop((ca, tunnel));
            console.end_import(&id, done);
        });
        Ok(())
    }

    /// Says what came of an import, and forgets it then.
    fn end_import(&self, id: &str, done: anyhow::Result<Outcome>) {
        // Held to the end: another one is not to be forgotten with it.
        let mut all = self.imports.0.lock();
        match done {
            Ok(Outcome::Complete(text)) => self.note(Some(id), "import", &text),
            Ok(Outcome::Incomplete(text)) => self.note(Some(id), "problem", &text),
            Err(error) => {
                let text = format!("the import stopped: {error:#}");
                self.note(Some(id), "problem", &text);
            }
        }
        self.ended(&setting(id));
        all.remove(id);
        drop(all);
        self.board.ring(id);
    }

    /// Goes on with the import that ran when the last console ended, or says why not. The service serves.
    pub(super) async fn resume_import(self: &Arc<Self>, service: &Service) -> Result<(), Error> {
        let id = service.id.as_str();
        let source = {
            // Both at once: one may end at this moment.
            let all = self.imports.0.lock();
            let source = self.store.setting(&setting(id))?;
            source.filter(|_| !all.contains_key(id))
        };
        let Some(source) = source else {
            return Ok(());
        };
        let place = match self.value(id, 0, PLACE).await {
            Ok(value) => value.into_iter().next().map(|(_, text)| text),
            Err(Error::Missing(_)) => None,
            Err(error) => return Err(error),
        };
        let from = shown(&source)?;
        let begun = match goes_on(place.as_deref()) {
            Ok(()) => self.import(service, &source, false),
            Err(why) => Err(Error::Conflict(why.into())),
        };
        match begun {
            Ok(()) => {
                let text = format!(
                    "resumed the import from {from} after a console restart; if you had requested \
                     a cut-over, request it again"
                );
                self.note(Some(id), "import", &text);
            }
            Err(why) => {
                let text =
                    format!("cannot resume the import from {from} after a console restart: {why}");
                self.note(Some(id), "problem", &text);
                // Somebody may have begun another one just now.
                if self.imports.of(id).is_none() {
                    self.ended(&setting(id));
                }
            }
        }
        Ok(())
    }

    /// Has it pause the source's writers, carry over the rest and compare.
    pub(super) fn cut_over(&self, id: &str) -> Result<(), Error> {
        if self.imports.is_starting(id) {
            // It does not listen yet, and the signal would end it.
            return Err(Error::Conflict(
                "the import is still starting; try again in a moment".into(),
            ));
        }
        self.imports.signal(id, Signal::USR1)
    }

    /// Ends it where it is.
    pub(super) fn stop_import(&self, id: &str) -> Result<(), Error> {
        self.imports.signal(id, Signal::TERM)
    }

    async fn follow(&self, id: &str, mut child: Child) -> anyhow::Result<Outcome> {
        let mut errors = BufReader::new(
            child
                .stderr
                .take()
                .context("cannot read the output of the import")?,
        );
        let mut out = child
            .stdout
            .take()
            .context("cannot read the output of the import")?;
        let mut report = Vec::new();
        let listen = async {
            let mut last = String::new();
            while let Some(line) = next_said(&mut errors).await? {
                last = line.trim_start_matches("pontoon: ").to_string();
                if let Some(job) = self.imports.0.lock().get_mut(id) {
                    job.import.said.clone_from(&last);
                    job.has_reported = true;
                }
                self.changed.send_modify(|n| *n += 1);
            }
            Ok(last)
        };
        // Names of keys are as long as the source likes.
        let read = async {
            let mut first = (&mut out).take(IMPORT_REPORT_LEN_MAX);
            first.read_to_end(&mut report).await?;
            tokio::io::copy(&mut out, &mut tokio::io::sink()).await
        };
        // Both at once: who reads one alone holds up what writes much to the other.
        let (last, _) = tokio::try_join!(listen, read)?;
        // From here on its pid may become another's.
        if let Some(job) = self.imports.0.lock().get_mut(id) {
            job.pid = None;
        }
        let status = child.wait().await?;
        let report = serde_json::from_slice(&report).ok();
        match status.code() {
            Some(0) => Ok(Outcome::Complete(summary(report.as_ref(), true))),
            Some(3) => Ok(Outcome::Incomplete(summary(report.as_ref(), false))),
            Some(_) => anyhow::bail!("{last}"),
            None => anyhow::bail!("the process was killed ({status})"),
        }
    }
}

/// An import's JSON report as the text of an event.
fn summary(report: Option<&serde_json::Value>, is_complete: bool) -> String {
    let verdict = if is_complete {
        "imported and verified: the data is complete"
    } else {
        "imported, but the import is INCOMPLETE"
    };
    let Some(report) = report else {
        return format!("the keys were {verdict}; the report is too long to display");
    };
    let counts = report["keys"].as_object().into_iter().flatten();
    let keys: u64 = counts.filter_map(|(_, keys)| keys.as_u64()).sum();
    let mut text = format!(
        "{keys} keys and {} changes were {verdict}",
        report["changes"]
    );
    let problems = report["problems"].as_array().into_iter().flatten();
    // After a scan, the notes say what is guaranteed and whether the source's writers are paused.
    let notes = report["notes"].as_array().into_iter().flatten();
    let notes = notes.filter(|_| report["method"] == "scan");
    for remark in problems.chain(notes).filter_map(serde_json::Value::as_str) {
        text += &format!("; {remark}");
    }
    text
}

/// The process, and the file of the service's CA that it reads.
fn begin(
    connection: &Connection,
    source: &str,
    replace: bool,
) -> Result<(Child, tempfile::NamedTempFile), Error> {
    let made = || -> anyhow::Result<_> {
        let ca = tempfile::NamedTempFile::new()?;
        std::fs::write(ca.path(), &connection.ca)?;
        let mut command = tokio::process::Command::new(self_exec::path()?);
        command.args(["import", "--follow", "--attached", "--output=json"]);
        if replace {
            command.arg("--flush");
        }
        // Passwords are in its environment, which others do not see, and not in its arguments.
        let child = command
            .env("PONTOON_IMPORT_SOURCE", source)
            // The console's own environment must not be sent to a server that a user names.
            .env_remove("PONTOON_IMPORT_PASSWORD")
            .env_remove("PONTOON_IMPORT_SENTINEL_PASSWORD")
            .env("PONTOON_URI", &connection.uri)
            .env("PONTOON_CA", ca.path())
            // Its end tells the import that the console has ended, however it did. A Ctrl-C is for the console alone.
            .stdin(Stdio::piped())
            .process_group(0)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        Ok((child, ca))
    };
    Ok(made()?)
}

/// What an import says next: a line, or a part of one that is longer than there may be. A source can have it say anything.
async fn next_said(from: &mut (impl AsyncBufRead + Unpin)) -> std::io::Result<Option<String>> {
    let mut line = Vec::new();
    let mut part = from.take(IMPORT_LINE_LEN_MAX);
    part.read_until(b'\n', &mut line).await?;
    let text = String::from_utf8_lossy(&line);
    Ok((!line.is_empty()).then(|| text.trim_end().to_string()))
}

/// Whether an import of a service may run beside those that do. Each is a process, whose memory goes by what its source sends.
fn may_begin(all: &BTreeMap<String, Job>, id: &str) -> Result<(), Error> {
    if all.contains_key(id) {
        return Err(Error::Conflict(
            "an import is already running for this service".into(),
        ));
    }
    if all.len() >= IMPORTS_MAX {
        return Err(Error::Conflict(format!(
            "the console is already running its limit of {IMPORTS_MAX} imports; try again when \
             one has finished"
        )));
    }
    Ok(())
}

fn setting(id: &str) -> String {
    format!("{ASKED}/{id}")
}

/// Whether an import can go on, by what the service keeps as its place; where not, why.
fn goes_on(place: Option<&str>) -> Result<(), &'static str> {
    match place {
        Some(place) if ImportCheckpoint::parse(place.as_bytes()).is_some() => Ok(()),
        // To copy all anew takes an empty service, and somebody may have written to it since.
        Some(_) => Err(
            "only part of the data was copied; start the import again with the option to replace \
             the existing data",
        ),
        // It had not begun, or was over already.
        None => Err(
            "the service holds no import checkpoint; start the import again unless the data is \
             already complete",
        ),
    }
}

/// A source for people: without its password.
fn shown(source: &str) -> Result<String, Error> {
    let wrong = || {
        Error::Invalid(
            "invalid source: expected redis://[user:password@]host:port, or rediss:// for TLS \
             (also valkey:// and valkeys://); import files with `pontoon import`"
                .into(),
        )
    };
    // As the import itself reads it.
    let uri = Uri::parse(source).map_err(|_| wrong())?;
    Ok(uri.shown())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_goes_on_from_its_place_alone() {
        let place = "0123456789abcdef0123456789abcdef01234567 1234 0";
        assert_eq!(goes_on(Some(place)), Ok(()));
        let why = goes_on(Some("copying")).unwrap_err();
        assert!(why.contains("replace the existing data"), "{why}");
        let why = goes_on(None).unwrap_err();
        assert!(!why.contains("replace"), "it may be in use: {why}");
    }

    #[tokio::test]
    async fn no_more_is_taken_at_once_of_what_an_import_says_than_may_be() {
        let most = usize::try_from(IMPORT_LINE_LEN_MAX).unwrap();
        let said = format!("first\n{}\n", "x".repeat(most + 1));
        let mut said = said.as_bytes();
        let mut lengths = Vec::new();
        while let Some(line) = next_said(&mut said).await.unwrap() {
            lengths.push(line.len());
        }
        assert_eq!(lengths, [5, most, 1]);
    }

    #[test]
    fn a_service_has_one_import_and_the_console_a_few() {
        let mut all = BTreeMap::new();
        for n in 0..IMPORTS_MAX {
            may_begin(&all, &n.to_string()).unwrap();
            let import = Import {
                source: String::new(),
                said: String::new(),
            };
            let job = Job {
                import,
                pid: None,
                has_reported: false,
            };
            all.insert(n.to_string(), job);
            may_begin(&all, &n.to_string()).unwrap_err();
        }
        let why = may_begin(&all, "another").unwrap_err().to_string();
        assert!(why.contains("when one has finished"), "{why}");
    }

    #[test]
    fn a_source_is_shown_without_its_password() {
        for source in ["redis://:secret@old:6379", "redis://secret@old:6379"] {
            assert_eq!(shown(source).unwrap(), "redis://old:6379");
        }
        for wrong in ["", "old:6379", "http://old", "/dump.rdb", "redis://"] {
            assert!(shown(wrong).is_err(), "{wrong}");
        }
    }
}
