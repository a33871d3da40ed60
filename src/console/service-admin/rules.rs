//! Keeps a copy of each service's rules (its users, allow-list and settings) outside its nodes'
//! disks, so that a restore, a recovery or a fork can start with the current ones.
//!
//! Invariants: a change made through the console is copied before the request is answered; any
//! other change is copied within `POLL_INTERVAL`; and a copy is never replaced by an older one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::rules::{Report, SavedRules, may_replace};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::Service;
use pontoon_resp::Value;

/// How often the primary is polled for its users and settings.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long an API request, a stop or a restore waits to read the primary's users and settings.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Held while the file with a service's saved users and settings is compared and replaced. One lock
/// for all services is enough, because the files are small and rarely written.
static WRITING: Mutex<()> = Mutex::new(());

/// An admin connection to a service's primary, for reading its users and settings.
struct Session {
    admin_session: AdminSession,
}

impl Session {
    async fn open(services: &Services, id: &str) -> Result<Session, Error> {
        Ok(Session {
            admin_session: services.admin_session(id).await?,
        })
    }

    /// Sends a command. Fails with `Error::Conflict` if the node is temporarily unable to answer.
    async fn ask(&mut self, words: &[&str]) -> Result<Value, Error> {
        match self.admin_session.ask(words).await {
            Ok(Value::Error(text)) if text.starts_with("ERR ") => Err(Error::Invalid(text)),
            Ok(Value::Error(text)) => Err(Error::Conflict(text)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(Error::Conflict(format!(
                "the primary did not answer: {error}"
            ))),
        }
    }

    async fn read(&mut self) -> Result<SavedRules, Error> {
        let reply = self.ask(&["DEBUG", "RULES"]).await?;
        Ok(SavedRules::from_reply(&reply).context("invalid reply to DEBUG RULES")?)
    }
}

/// Copies the rules of services to their directories, and reads those copies.
pub struct RulesCopier {
    services: Arc<Services>,
    events: Arc<EventLog>,
}

impl RulesCopier {
    pub(crate) fn new(services: Arc<Services>, events: Arc<EventLog>) -> RulesCopier {
        RulesCopier { services, events }
    }

    /// Reads the users and settings from the service's primary and saves a copy of them.
    async fn copy_rules(&self, id: &str) -> Result<(), Error> {
        let read = async { Session::open(&self.services, id).await?.read().await };
        let timed_out = |_| Error::Conflict("the primary did not answer in time".into());
        let rules = tokio::time::timeout(READ_TIMEOUT, read)
            .await
            .map_err(timed_out)??;
        self.write_rules(id, rules).await
    }

    /// Saves a copy of the service's users and settings after the console has changed them. If
    /// saving fails, a problem is reported, but the change remains in effect.
    pub(crate) async fn copy_change(&self, id: &str) {
        if let Err(error) = self.copy_rules(id).await {
            let text = format!(
                "a change of users or settings was applied but not yet copied, so a restore after \
                 a disk loss could undo it; the console keeps trying: {error}"
            );
            self.events.note(Some(id), "problem", &text);
        }
    }

    /// Updates the saved copy of the service's users and settings before the copy is used. Without
    /// a primary, the last copy is kept.
    pub async fn refresh(&self, id: &str) {
        if let Err(error) = self.copy_rules(id).await {
            tracing::debug!(service = id, %error, "using the last copy of the rules");
        }
    }

    async fn write_rules(&self, id: &str, rules: SavedRules) -> Result<(), Error> {
        let Some(path) = self.services.provider.rules_file(id) else {
            return Ok(());
        };

        let write = move || {
            let _writing = WRITING.lock();
            // Treat an unreadable file as missing, so that it is overwritten.
            let stored = SavedRules::read_of(&path, &rules.cluster).ok().flatten();
            if may_replace(stored, &rules) {
                rules.write(&path)?;
            }
            anyhow::Ok(())
        };
        let written = tokio::task::spawn_blocking(write).await;
        Ok(written.map_err(anyhow::Error::from)??)
    }

    /// Returns the path and contents of the saved copy of a service's users and settings, if there
    /// is a usable copy.
    fn saved_rules(&self, id: &str) -> Option<(PathBuf, SavedRules)> {
        let path = self.services.provider.rules_file(id)?;
        let read = SavedRules::read_of(&path, &self.services.cluster_of(id)?);
        let read = read.inspect_err(|error| tracing::warn!(service = id, "{error:#}"));
        Some((path, read.ok()??))
    }

    /// Returns the path of the saved users and settings that a restore or fork should start with.
    pub fn path(&self, id: &str) -> Option<PathBuf> {
        self.saved_rules(id).map(|(path, _)| path)
    }

    /// Describes the users and settings with which a restored, recovered or forked service starts.
    pub fn report(&self, id: &str) -> Option<Report> {
        let mut report = self.saved_rules(id)?.1.report?;
        // The console reports a restored pair itself, and a fork cannot be paired again.
        let is_about_pair = |note: &String| note.contains("paired with another region");
        report.notes.retain(|note| !is_about_pair(note));
        Some(report)
    }

    /// Updates the saved copy of a service's users and settings, which restores use. Does nothing
    /// in Kubernetes, where the operator maintains that copy.
    pub(crate) async fn copy_change_if_local(&self, id: &str) {
        if self.services.remotes.of(id).is_none() {
            self.copy_change(id).await;
        }
    }

    /// Polls the service's users and settings until the service is deleted, so that the saved copy
    /// includes changes that were not made through the console.
    pub async fn keep_copied(&self, service: &Service) {
        let id = service.id.as_str();
        let mut session = None;
        let mut failures = TaskFailures::default();
        while !matches!(self.services.reread(service), Ok(None)) {
            match self.poll(id, &mut session).await {
                // A missing primary is not reported: without one, the users and settings cannot change.
                Err(Error::Conflict(_) | Error::NoService(_)) => {}
                Err(_) if self.services.is_gone(service) => {}
                result => {
                    let what =
                        "cannot copy the users and settings, so a restore could undo changes";
                    if let Some(text) = failures.record(what, result) {
                        self.events.note(Some(id), "problem", &text);
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Saves the primary's users and settings if they have changed. Leaves `session` empty after an
    /// error.
    async fn poll(&self, id: &str, session: &mut Option<Session>) -> Result<(), Error> {
        let (mut open, is_new) = match session.take() {
            Some(open) => (open, false),
            None => (Session::open(&self.services, id).await?, true),
        };

        let read = open.read().await?;
        let is_saved = || {
            let path = self.services.provider.rules_file(id)?;
            let saved = SavedRules::read_of(&path, &read.cluster).ok()??;
            Some(saved.rules == read.rules)
        };

        // Always save after reconnecting: the users and settings may have changed and changed back
        // meanwhile, so the saved copy needs the newer log position even if it is otherwise the same.
        if is_new || is_saved() != Some(true) {
            self.write_rules(id, read).await?;
        }
        *session = Some(open);
        Ok(())
    }
}
