//! Imports from a running Redis server. Each import is a `pontoon import` child process, which this
//! module monitors until the cut-over.
//!
//! A service has at most one import at a time, which writes to it as an ordinary client. The import
//! process exits when the console does. After a restart, the console resumes the import if the
//! service holds a checkpoint (a saved replication offset), and otherwise reports why it cannot. It
//! never deletes a service's data in order to resume.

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

use pontoon_console_db::{IMPORT_SOURCE, Store};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::limits::{
    IMPORT_LINE_LEN_MAX, IMPORT_REPORT_LEN_MAX, IMPORTS_MAX,
};
use pontoon_console_service_state::jobs::{JobKind, JobState};
use pontoon_console_service_state::remote::TunnelGuard;
use pontoon_console_service_state::wording::reworded;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::{Connection, Service};
use pontoon_net::outbound;
use pontoon_net::tls::files::Pair;
use pontoon_psync::{IMPORT_IS_FOLLOWING, ImportCheckpoint, Uri};
use pontoon_supervisor::self_exec;

use crate::browser::Browser;

/// The key, in database 0, that holds an import's replication offset. During the initial copy it
/// holds a marker instead.
const CHECKPOINT_KEY: &str = "pontoon:import";

/// A running import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Import {
    /// URI of the source, without its password.
    pub source: String,
    /// Latest progress message.
    pub said: String,
    #[serde(skip)]
    pub stage: Stage,
}

/// How far an import has come. It never returns to an earlier stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The process has printed nothing, so it may have no signal handlers yet.
    Starting,
    Copying,
    /// The copy is complete, and the import awaits the cut-over.
    Following,
    CuttingOver,
    Stopping,
}

impl Import {
    /// Moves on to `stage`, unless the import has reached it already.
    fn advance(&mut self, stage: Stage) {
        if stage <= self.stage {
            return;
        }
        self.stage = stage;
        self.said = match stage {
            Stage::Starting => "starting",
            Stage::Copying => "copying the data",
            Stage::Following => IMPORT_IS_FOLLOWING,
            Stage::CuttingOver => "cutting over, and comparing the data",
            Stage::Stopping => "stopping",
        }
        .into();
    }

    /// Takes note of a line that the process has printed.
    fn follow(&mut self, line: &str) {
        match self.stage {
            // The first line only names the signals that the process now handles.
            Stage::Starting => self.advance(Stage::Copying),
            _ if line == IMPORT_IS_FOLLOWING => self.advance(Stage::Following),
            _ => self.said = reworded(line),
        }
    }
}

/// What the user has chosen for an import.
#[derive(Debug, Clone, Copy, Default)]
pub struct Choices {
    /// Delete the service's data first.
    pub replace: bool,
    /// The user stops the source's writers before the cut-over, in case it cannot be paused.
    pub writers_stopped: bool,
}

/// Whether a finished import copied all of the data, with the text of the event that reports it.
enum Outcome {
    Complete(String),
    Incomplete(String),
}

/// The tunnels to a service in Kubernetes.
#[derive(Default)]
struct Tunnels {
    /// The local address of each, by the number of its shard.
    addresses: Vec<String>,
    guards: Vec<TunnelGuard>,
}

struct Job {
    import: Import,
    pid: Option<Pid>,
}

/// The running imports, by service ID.
#[derive(Default)]
pub(crate) struct Imports(Mutex<BTreeMap<String, Job>>);

impl Imports {
    /// The running import of a service, if any.
    fn of(&self, id: &str) -> Option<Import> {
        self.0.lock().get(id).map(|job| job.import.clone())
    }

    fn is_starting(&self, id: &str) -> bool {
        self.of(id)
            .is_some_and(|import| import.stage == Stage::Starting)
    }

    /// Sends the `signal` that takes an import to `stage`.
    fn signal(&self, id: &str, signal: Signal, stage: Stage) -> Result<(), Error> {
        let mut jobs = self.0.lock();
        let job = jobs.get_mut(id);
        let job =
            job.ok_or_else(|| Error::Conflict("no import is running for this service".into()))?;
        let pid = job
            .pid
            .ok_or_else(|| Error::Conflict("the import is already finishing".into()))?;
        // The child is reaped only after `pid` is cleared under this lock, so the PID is not
        // reused.
        kill_process(pid, signal).map_err(|e| Error::Failed(std::io::Error::from(e).into()))?;
        job.import.advance(stage);
        Ok(())
    }
}

/// Starts, monitors and ends imports.
pub struct Importer {
    store: Arc<Store>,
    services: Arc<Services>,
    events: Arc<EventLog>,
    browser: Arc<Browser>,
    running: Imports,
}

impl Importer {
    pub(crate) fn new(
        services: Arc<Services>,
        events: Arc<EventLog>,
        browser: Arc<Browser>,
    ) -> Importer {
        Importer {
            store: services.store.clone(),
            services,
            events,
            browser,
            running: Imports::default(),
        }
    }

    /// Starts a live import from `source`, a `redis://` or `rediss://` URI.
    pub fn start(
        self: &Arc<Self>,
        service: &Service,
        source: &str,
        choices: Choices,
    ) -> Result<(), Error> {
        let id = service.id.clone();
        let redacted = redact_source(source)?;
        let deployment = self.services.deployment(&id)?;
        let access = deployment.and_then(|p| Some((p.connection?, p.operator.pair)));
        let (mut connection, admin) =
            access.ok_or_else(|| Error::Conflict("the service has not started yet".into()))?;
        let tunnels = self.open_tunnels(&id, &mut connection)?;

        let mut jobs = self.running.0.lock();
        check_import_limits(&jobs, &id)?;
        // Record the import before it changes any data, so that a restarted console knows of it.
        let setting = setting(&id);
        self.store.set(&setting, source)?;
        let started = spawn_import(&connection, &admin, &tunnels.addresses, source, choices);
        let (child, ca) = started.inspect_err(|_| self.store.forget_task(&setting))?;

        let pid = child.id().and_then(|p| Pid::from_raw(p.cast_signed()));
        let title = format!("Import from {redacted}");
        let import = Import {
            source: redacted,
            said: "starting".into(),
            stage: Stage::Starting,
        };
        jobs.insert(id.clone(), Job { import, pid });
        self.services.jobs.start(&id, JobKind::Import, &title);
        drop(jobs);

        let importer = self.clone();
        tokio::spawn(async move {
            let outcome = importer.monitor_import(&id, child).await;
            drop((ca, tunnels.guards));
            importer.end_import(&id, outcome);
        });
        Ok(())
    }

    /// Opens a tunnel to each shard, if the service needs that, and points `connection` at the
    /// first.
    fn open_tunnels(&self, id: &str, connection: &mut Connection) -> Result<Tunnels, Error> {
        let mut tunnels = Tunnels::default();
        for shard in self.store.shard_ids(id)?.iter().rev() {
            if let Some(remote) = self.services.remotes.of(shard)
                && let Some(guard) = remote.tunnel(connection)?
            {
                let (_, address) = connection.uri.rsplit_once('@').unwrap_or_default();
                tunnels.addresses.insert(0, address.to_string());
                tunnels.guards.push(guard);
            }
        }
        Ok(tunnels)
    }

    /// Records the outcome of an import and unregisters it.
    fn end_import(&self, id: &str, outcome: anyhow::Result<Outcome>) {
        // Hold the lock throughout, so that a new import's setting cannot be deleted by mistake.
        let mut jobs = self.running.0.lock();
        let was_stopped = jobs.get(id).map(|job| job.import.stage) == Some(Stage::Stopping);
        let (state, text) = match outcome {
            Ok(Outcome::Complete(text)) => {
                self.events.note(Some(id), "import", &text);
                (JobState::Finished, text)
            }
            Ok(Outcome::Incomplete(text)) => {
                self.events.note(Some(id), "problem", &text);
                (JobState::Failed, text)
            }
            Err(error) => {
                let cause = reworded(&format!("{error:#}"));
                let text = format!("the import stopped: {cause}");
                self.events.note(Some(id), "problem", &text);
                let state = if was_stopped {
                    JobState::Stopped
                } else {
                    JobState::Failed
                };
                (state, cause)
            }
        };
        self.services.jobs.end(id, JobKind::Import, state, &text);

        self.store.forget_task(&setting(id));
        jobs.remove(id);
        drop(jobs);
        self.services.status_cache.wake(id);
    }

    /// Resumes an import that a console restart interrupted, or records why it cannot. The service
    /// must have a primary.
    pub async fn resume(self: &Arc<Self>, service: &Service) -> Result<(), Error> {
        let id = service.id.as_str();
        let source = {
            // Read the setting under the lock, because an import may be finishing concurrently.
            let jobs = self.running.0.lock();
            let source = self.store.setting(&setting(id))?;
            source.filter(|_| !jobs.contains_key(id))
        };
        let Some(source) = source else {
            return Ok(());
        };

        // The caller tries again until every shard has a primary.
        for shard in self.store.shard_ids(id)?.iter().skip(1) {
            self.services.primary(shard)?;
        }

        let checkpoint = match self.browser.value(id, 0, CHECKPOINT_KEY).await {
            Ok(value) => value.into_iter().next().map(|(_, text)| text),
            Err(Error::Missing(_)) => None,
            Err(error) => return Err(error),
        };

        let from = redact_source(&source)?;
        let started = match check_resumable(checkpoint.as_deref()) {
            Ok(()) => self.start(service, &source, Choices::default()),
            Err(why) => Err(Error::Conflict(why.into())),
        };
        match started {
            Ok(()) => {
                let text = format!(
                    "resumed the import from {from} after a console restart; if you had requested \
                     a cut-over, request it again"
                );
                self.events.note(Some(id), "import", &text);
            }
            Err(why) => {
                let text =
                    format!("cannot resume the import from {from} after a console restart: {why}");
                self.events.note(Some(id), "problem", &text);
                // A user may have started another import in the meantime.
                if self.running.of(id).is_none() {
                    let jobs = &self.services.jobs;
                    jobs.end(id, JobKind::Import, JobState::Failed, &text);
                    self.store.forget_task(&setting(id));
                }
            }
        }
        Ok(())
    }

    /// Signals the import process to pause writes on the source server, apply the remaining changes
    /// and verify the imported data.
    pub fn cut_over(&self, id: &str) -> Result<(), Error> {
        if self.running.is_starting(id) {
            // The process has no signal handler yet, so SIGUSR1 would kill it.
            return Err(Error::Conflict(
                "the import is still starting; try again in a moment".into(),
            ));
        }
        self.running.signal(id, Signal::USR1, Stage::CuttingOver)
    }

    /// Cancels the import. The data that it has copied stays.
    pub fn stop(&self, id: &str) -> Result<(), Error> {
        // SIGTERM keeps the checkpoint, because a supervisor that stops the console sends it too.
        self.running.signal(id, Signal::USR2, Stage::Stopping)
    }

    async fn monitor_import(&self, id: &str, mut child: Child) -> anyhow::Result<Outcome> {
        let pipes = child.stderr.take().zip(child.stdout.take());
        let (stderr, mut stdout) = pipes.context("cannot read the output of the import")?;
        let mut stderr = BufReader::new(stderr);

        let mut report = Vec::new();
        let read_progress = async {
            let mut last = String::new();
            while let Some(line) = read_progress_line(&mut stderr).await? {
                last = message_of(&line);
                if let Some(job) = self.running.0.lock().get_mut(id) {
                    job.import.follow(&last);
                }
                self.services.changes.notify();
            }
            Ok(last)
        };
        // Limit how much of the report is kept in memory, because it can contain very long key
        // names.
        let read_report = async {
            let mut first = (&mut stdout).take(IMPORT_REPORT_LEN_MAX);
            first.read_to_end(&mut report).await?;
            tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await
        };

        // Drain both pipes concurrently, or the child could block on a full one.
        let (last, _) = tokio::try_join!(read_progress, read_report)?;

        // Forget the PID before reaping the child, after which another process could reuse it.
        if let Some(job) = self.running.0.lock().get_mut(id) {
            job.pid = None;
        }
        let status = child.wait().await?;
        let report = serde_json::from_slice(&report).ok();
        match status.code() {
            Some(0) => Ok(Outcome::Complete(summary(report.as_ref(), true))),
            Some(3) => Ok(Outcome::Incomplete(summary(report.as_ref(), false))),
            Some(_) => anyhow::bail!("{last}"),
            None => anyhow::bail!(
                "the process was killed ({status}); the service may hold partial data; start the \
                 import again to resume it or, if that is refused, with “Delete existing data \
                 first”"
            ),
        }
    }

    /// The service's running import, if it has one.
    pub fn of(&self, id: &str) -> Option<Import> {
        self.running.of(id)
    }
}

/// The text of a line that the import has printed. Its error is a JSON object.
fn message_of(line: &str) -> String {
    let error = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
    let message = error["message"].as_str().unwrap_or(line);
    message.trim_start_matches("pontoon: ").into()
}

/// Summarizes an import's JSON report as the text of an event.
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
    // The notes name what was not copied, such as aliases, and the guarantees of a scan.
    let notes = report["notes"].as_array().into_iter().flatten();
    let remarks = problems.chain(notes).chain([&report["source_state"]]);
    for remark in remarks.filter_map(serde_json::Value::as_str) {
        text += &format!("; {remark}");
    }
    reworded(&text)
}

/// Spawns `pontoon import`. The returned CA file must be kept until the process exits.
fn spawn_import(
    connection: &Connection,
    admin: &Pair,
    shard_addresses: &[String],
    source: &str,
    choices: Choices,
) -> anyhow::Result<(Child, tempfile::NamedTempFile)> {
    let ca = tempfile::NamedTempFile::new()?;
    std::fs::write(ca.path(), &connection.ca)?;
    let mut command = tokio::process::Command::new(self_exec::path()?);
    command.args(["import", "--follow", "--attached", "--output=json"]);
    if choices.replace {
        command.arg("--flush");
    }
    if choices.writers_stopped {
        command.arg("--writers-stopped");
    }
    if shard_addresses.len() > 1 {
        command
            .arg("--shard-addresses")
            .arg(shard_addresses.join(","));
    }

    if let Some(list) = outbound::Policy::current().to_variable() {
        command.env(outbound::VARIABLE, list);
    }

    // Pass passwords in the environment, because other users can read the arguments.
    let child = command
        .env("PONTOON_IMPORT_SOURCE", source)
        // Passwords in the console's own environment must not be sent to a server that a user
        // chose.
        .env_remove("PONTOON_IMPORT_PASSWORD")
        .env_remove("PONTOON_IMPORT_SENTINEL_PASSWORD")
        .env("PONTOON_URI", &connection.uri)
        .env("PONTOON_CA", ca.path())
        // The service may require a client certificate.
        .env("PONTOON_CLIENT_CERT", &admin.cert)
        .env("PONTOON_CLIENT_KEY", &admin.key)
        // The import exits when this pipe closes, even if the console was killed. Its own
        // process group shields it from a Ctrl-C meant for the console.
        .stdin(Stdio::piped())
        .process_group(0)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    Ok((child, ca))
}

/// Reads the next progress line. Lines are split at `IMPORT_LINE_LEN_MAX` to bound memory use,
/// because they can quote replies from the untrusted source server.
async fn read_progress_line(
    reader: &mut (impl AsyncBufRead + Unpin),
) -> std::io::Result<Option<String>> {
    let mut line = Vec::new();
    let mut part = reader.take(IMPORT_LINE_LEN_MAX);
    part.read_until(b'\n', &mut line).await?;
    let text = String::from_utf8_lossy(&line);
    Ok((!line.is_empty()).then(|| text.trim_end().to_string()))
}

/// Fails if the service already has an import, or if `IMPORTS_MAX` imports are running. That limit
/// bounds the total memory of the import processes.
fn check_import_limits(jobs: &BTreeMap<String, Job>, id: &str) -> Result<(), Error> {
    if jobs.contains_key(id) {
        return Err(Error::Conflict(
            "an import is already running for this service".into(),
        ));
    }
    if jobs.len() >= IMPORTS_MAX {
        return Err(Error::Conflict(format!(
            "the console is already running its limit of {IMPORTS_MAX} imports; try again when \
             one has finished"
        )));
    }
    Ok(())
}

fn setting(id: &str) -> String {
    format!("{IMPORT_SOURCE}/{id}")
}

/// Checks that the value of [`CHECKPOINT_KEY`] allows an import to resume.
fn check_resumable(checkpoint: Option<&str>) -> Result<(), &'static str> {
    match checkpoint {
        Some(checkpoint) if ImportCheckpoint::parse(checkpoint.as_bytes()).is_some() => Ok(()),
        // A new full copy needs an empty service, and clients may have written to it since.
        Some(_) => Err(
            "only part of the data was copied; start the import again with “Delete existing \
             data first”",
        ),
        // The import had not started, or had already finished.
        None => Err(
            "the service holds no import checkpoint; start the import again unless the data is \
             already complete",
        ),
    }
}

/// Validates a source URI and returns it without its password.
pub fn redact_source(source: &str) -> Result<String, Error> {
    let invalid = || {
        Error::Invalid(
            "invalid source: expected redis://[user:password@]host:port, or rediss:// for TLS \
             (also valkey:// and valkeys://); import files with `pontoon import`"
                .into(),
        )
    };
    let uri = Uri::parse(source).map_err(|_| invalid())?;
    Ok(uri.shown())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_resumes_only_from_a_checkpoint() {
        let checkpoint = "0123456789abcdef0123456789abcdef01234567 1234 0";
        assert_eq!(check_resumable(Some(checkpoint)), Ok(()));
        let why = check_resumable(Some("copying")).unwrap_err();
        assert!(why.contains("Delete existing data"), "{why}");
        let why = check_resumable(None).unwrap_err();
        assert!(!why.contains("Delete"), "it may be in use: {why}");
    }

    #[tokio::test]
    async fn long_progress_lines_are_split() {
        let max_len = usize::try_from(IMPORT_LINE_LEN_MAX).unwrap();
        let output = format!("first\n{}\n", "x".repeat(max_len + 1));
        let mut output = output.as_bytes();
        let mut lengths = Vec::new();
        while let Some(line) = read_progress_line(&mut output).await.unwrap() {
            lengths.push(line.len());
        }
        assert_eq!(lengths, [5, max_len, 1]);
    }

    #[test]
    fn imports_are_limited_per_service_and_per_console() {
        let mut jobs = BTreeMap::new();
        for n in 0..IMPORTS_MAX {
            check_import_limits(&jobs, &n.to_string()).unwrap();
            let import = Import {
                source: String::new(),
                said: String::new(),
                stage: Stage::Starting,
            };
            let job = Job { import, pid: None };
            jobs.insert(n.to_string(), job);
            check_import_limits(&jobs, &n.to_string()).unwrap_err();
        }

        let why = check_import_limits(&jobs, "another")
            .unwrap_err()
            .to_string();
        assert!(why.contains("when one has finished"), "{why}");
    }

    #[test]
    fn a_source_is_shown_without_its_password() {
        for source in ["redis://:secret@old:6379", "redis://secret@old:6379"] {
            assert_eq!(redact_source(source).unwrap(), "redis://old:6379");
        }
        for invalid in ["", "old:6379", "http://old", "/dump.rdb", "redis://"] {
            assert!(redact_source(invalid).is_err(), "{invalid}");
        }
    }
}
