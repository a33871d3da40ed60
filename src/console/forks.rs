//! Forks: new services created from the archive of another service.
//!
//! A fork request stays in the database until the service exists or the failure has been reported,
//! so a console that was killed resumes the fork with the same restore point.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};

use pontoon_control::model::{Create, DesiredState, PendingFork, Service};

use super::backups::{Base, Forked, PointInTime, Resolved, RestoreChoice, RestoreTarget};
use super::catalog::Runtime;
use super::db::{NewEvent, Tombstone};
use super::deleted::Undelete;
use super::provider::{DiscoveredService, ForkOptions, RestorePoint};
use super::{Console, Error, checked_name, dns, kubernetes, new_id, now_ms, reconciler};
use crate::limits;

/// How the names of the settings begin that say what is being made: the new service's id follows.
const ASKED: &str = "fork";

/// The services that are being made.
pub struct Forks {
    /// By their ids: from which, and their names.
    all: Mutex<BTreeMap<String, (String, String)>>,
    /// To unpack a base, which takes a process and its disk.
    turns: Semaphore,
}

impl Default for Forks {
    fn default() -> Forks {
        Forks {
            all: Mutex::default(),
            turns: Semaphore::new(limits::FORKS_MADE_MAX),
        }
    }
}

/// What was asked for, as it is on disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Asked {
    /// The service that it comes from.
    source: String,
    new: Create,
    org: String,
    release: String,
    /// The name of its aim.
    aim: String,
    /// The timeline in which that lies, once it was looked for.
    timeline: Option<String>,
    /// Who asked.
    by: String,
    /// Set if the source was deleted and this fork restores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deleted: Option<Tombstone>,
}

impl Console {
    /// Begins to make a new service with what another held at a log index or time. What comes of it is the answer; where nobody waits
    /// for that any more, the events have it.
    ///
    /// # Errors
    /// When the wish is not valid.
    pub(super) fn fork(
        self: &Arc<Self>,
        source: &Service,
        name: &str,
        plan: &str,
        Resolved { choice, .. }: &Resolved,
        by: &str,
    ) -> Result<oneshot::Receiver<Result<Forked, Error>>, Error> {
        let name = checked_name(name)?;
        let plan = self.catalog.chosen(plan)?;
        self.has_room()?;
        let in_kubernetes = self.kubernetes.of(&source.id).is_some();
        self.check_size(plan, self.fork_runtime(source, in_kubernetes))?;
        if in_kubernetes {
            // These do not wait for a turn, so that a cluster that is down blocks no other fork.
            if self.forks_of(&source.id).len() >= limits::FORKS_MADE_MAX {
                return Err(Error::Conflict(format!(
                    "{} forks of this service are being created; try again when one has finished",
                    limits::FORKS_MADE_MAX
                )));
            }
        }
        let asked = Asked {
            source: source.id.clone(),
            new: Create {
                name,
                cloud: source.cloud.clone(),
                region: source.region.clone(),
                plan: plan.id.clone(),
            },
            org: source.org.clone(),
            release: source.release.clone(),
            aim: choice.name(),
            timeline: None,
            by: by.into(),
            deleted: None,
        };
        let id = new_id();
        self.keep_asked(&id, &asked)?;
        Ok(self.make(id, asked))
    }

    /// Starts to restore the deleted service `source` as a fork of its latest backup.
    ///
    /// # Errors
    /// When the request is invalid, or the service is already being restored.
    pub(super) fn undelete(
        self: &Arc<Self>,
        source: &str,
        tombstone: &Tombstone,
        request: &Undelete,
        by: &str,
    ) -> Result<oneshot::Receiver<Result<Forked, Error>>, Error> {
        let old = &tombstone.spec;
        let name = checked_name(request.name.as_ref().unwrap_or(&old.name))?;
        let plan = self
            .catalog
            .chosen(request.plan.as_ref().unwrap_or(&old.plan))?;
        let runtime = self.fork_runtime(&tombstone.service(source), tombstone.in_kubernetes);
        self.check_size(plan, runtime)?;
        self.has_room()?;
        let asked = Asked {
            source: source.into(),
            new: Create {
                name,
                plan: plan.id.clone(),
                ..old.clone()
            },
            org: tombstone.org.clone(),
            release: tombstone.release.clone(),
            aim: RestoreTarget::NEWEST.name(),
            timeline: None,
            by: by.into(),
            deleted: Some(tombstone.clone()),
        };
        let id = new_id();
        // Under the lock, so that a double click restores one service.
        let mut all = self.forks.all.lock();
        if all.values().any(|(of, _)| of == source) || self.store.tombstone(source)?.is_none() {
            let name = &old.name;
            return Err(Error::Conflict(format!("{name} is already being restored")));
        }
        self.keep_asked(&id, &asked)?;
        all.insert(id.clone(), (source.into(), asked.new.name.clone()));
        drop(all);
        Ok(self.make(id, asked))
    }

    /// What runs the nodes of a fork of `source`.
    fn fork_runtime(&self, source: &Service, in_kubernetes: bool) -> Runtime {
        match (in_kubernetes, self.catalog.engines(source)) {
            (true, _) => Runtime::Kubernetes,
            (false, Some(_)) => Runtime::Docker,
            (false, None) => Runtime::Local,
        }
    }

    /// Begins again what was being made when the last console ended.
    pub(super) fn resume_forks(self: &Arc<Self>) -> anyhow::Result<()> {
        for (id, text) in self.store.settings(ASKED)? {
            let asked: Asked = match serde_json::from_str(&text) {
                Ok(asked) => asked,
                Err(error) => {
                    // Another version wrote it. The services are served all the same.
                    tracing::error!(service = id, %error, "skipping an unreadable fork request");
                    continue;
                }
            };
            if self.store.service(&id)?.is_some() {
                // The service exists; only the request was not removed yet.
                self.end_undelete(&asked);
                self.store.unset(&setting(&id))?;
                continue;
            }
            let text = format!(
                "resuming the fork {} after a console restart",
                asked.new.name
            );
            self.tell(&asked, &asked.source, "fork", &text);
            // The receiver is dropped first, so that even an immediate failure becomes an event.
            let (answer, _) = oneshot::channel();
            self.spawn_fork(id, asked, answer);
        }
        Ok(())
    }

    /// Whether a service that was found is a fork that was made and not noted when a console was killed. Then it is noted now.
    pub(super) fn adopt_fork(&self, found: &DiscoveredService) -> anyhow::Result<bool> {
        let Some(text) = self.store.setting(&setting(&found.id))? else {
            return Ok(false);
        };
        let asked: Asked = serde_json::from_str(&text)?;
        self.enter(&found.id, &asked, found.port, found.memory_mib)?;
        self.tell_forked(&asked, &found.id, "");
        self.store.unset(&setting(&found.id))?;
        Ok(true)
    }

    /// Whether a fork with this ID has been requested and is not finished.
    pub(super) fn is_being_forked(&self, id: &str) -> anyhow::Result<bool> {
        Ok(self.store.setting(&setting(id))?.is_some())
    }

    /// The services that are being forked from one, and how far each is.
    pub(super) fn forks_of(&self, id: &str) -> Vec<PendingFork> {
        let mut all = self.forks.all.lock().clone();
        all.retain(|_, (source, _)| *source == id);
        let far = |new: &str| {
            let far = self.provider.restored_so_far(new);
            let far = far.or_else(|| self.kubernetes.progress(new));
            far.unwrap_or_else(|| "starting".into())
        };
        let making = |(new, (_, name)): (String, (String, String))| PendingFork {
            said: far(&new),
            id: new,
            name,
        };
        all.into_iter().map(making).collect()
    }

    /// Makes what was asked for, whether anybody waits for the answer or not.
    fn make(
        self: &Arc<Self>,
        id: String,
        asked: Asked,
    ) -> oneshot::Receiver<Result<Forked, Error>> {
        let (answer, answered) = oneshot::channel();
        self.spawn_fork(id, asked, answer);
        answered
    }

    /// Creates the fork in the background. A failure that cannot be sent is recorded as an event.
    fn spawn_fork(
        self: &Arc<Self>,
        id: String,
        asked: Asked,
        answer: oneshot::Sender<Result<Forked, Error>>,
    ) {
        let console = self.clone();
        let shown = Shown::new(self, &id, &asked.source, &asked.new.name);
        tokio::spawn(async move {
            let made = console.made(&id, &asked).await;
            if let Ok(made) = &made {
                console.tell_forked(&asked, &id, &format!(" at log index {}", made.index));
            }
            drop(shown);
            if let Err(Err(error)) = answer.send(made) {
                let what = match asked.deleted {
                    Some(_) => "restore the deleted service",
                    None => "create the fork",
                };
                let text = format!("cannot {what} {}: {error}", asked.new.name);
                console.tell(&asked, &asked.source, "problem", &text);
            }
            console.ended(&setting(&id));
        });
    }

    async fn made(self: &Arc<Self>, new: &str, asked: &Asked) -> Result<Forked, Error> {
        let id = asked.source.as_str();
        let (source, remote) = match &asked.deleted {
            Some(tombstone) => {
                let source = tombstone.service(id);
                let remote = tombstone
                    .in_kubernetes
                    .then(|| self.kubernetes.remote(&source));
                (source, remote)
            }
            None => (self.service(id)?, self.kubernetes.of(id)),
        };
        let plan = self.catalog.chosen(&asked.new.plan)?;
        let choice = RestoreChoice::named(&asked.aim)?;
        if let Some(remote) = remote {
            let details = (&asked.new, plan.memory_mib, asked.release.as_str());
            let fork = kubernetes::new_service(new, &asked.org, details);
            return remote.fork(self, fork, &choice).await;
        }
        let timeline = match &asked.timeline {
            Some(cluster) => {
                let all = self.store.timelines(id)?;
                let found = all.into_iter().find(|(name, _)| name == cluster);
                let gone =
                    || Error::Conflict("the backups chosen for this fork no longer exist".into());
                found.ok_or_else(gone)?
            }
            None => self.choose(new, asked, &source, &choice).await?,
        };
        let turn = self.forks.turns.acquire().await;
        let _turn = turn.map_err(anyhow::Error::from)?;
        let taken: Vec<u16> = self.store.services()?.iter().map(|s| s.port).collect();
        let reserved = Reserved::new(self, &taken)?;
        let port = reserved.1;
        let mut request = self.restore_request(id, &timeline, &choice.target)?;
        // The fork starts with one node. The reconciler adds the others of its plan.
        let options = ForkOptions {
            port,
            memory_mib: plan.memory_mib,
            engines: self.catalog.engines(&source).map(Into::into),
            name: self.dns.as_ref().map(|dns| dns::name_of(new, &dns.zone)),
        };
        self.refresh_rules(id).await;
        request.rules = self.rules_path(id);
        // An earlier console may have made it and could not note it.
        self.provider.delete(new).await?;

        let mut args = [request.to_args(), options.to_args()].concat();
        let source_mib = match asked.deleted {
            Some(_) => self.catalog.plan(&source.plan).map(|old| old.memory_mib),
            None => Some(source.memory_mib),
        };
        // An earlier state may date from a larger plan than the source has now.
        let source_mib = source_mib.filter(|mib| choice.is_latest() || *mib > plan.memory_mib);
        args.extend(source_mib.map(|mib| format!("--source-memory={mib}")));

        let made = self.provider.restore(new, port, &args).await;
        let RestorePoint { index, time_ms } =
            made.map_err(|e| Error::Conflict(format!("{e:#}")))?;
        let service = match self.enter(new, asked, port, plan.memory_mib) {
            Ok(service) => service,
            Err(error) => {
                // What nobody knows of must not stay: it would be taken for a service that was found.
                self.provider.delete(new).await?;
                return Err(error.into());
            }
        };
        let report = self.rules_report(new);
        if let Some(report) = report.filter(|r| !r.current || !r.notes.is_empty()) {
            self.tell(asked, new, "fork", &report.text("the backup"));
        }
        reconciler::keep(self.clone(), service.clone());
        Ok(Forked {
            service,
            index,
            time_ms,
        })
    }

    /// Archives what there is, and chooses the timeline. From here on it holds the same, also where it is begun again.
    async fn choose(
        &self,
        new: &str,
        asked: &Asked,
        source: &Service,
        choice: &RestoreChoice,
    ) -> Result<(String, u64), Error> {
        let id = source.id.as_str();
        // All that there is now can be asked for. Where no node answers any more, what was archived is what there is.
        if source.wanted == DesiredState::On
            && let Err(error) = self.back_up(id, Base::No).await
        {
            let text = format!("cannot archive the latest log before the fork: {error}");
            self.note(Some(id), "problem", &text);
        }
        let (timeline, end) = self.timeline(id, choice).await?;
        let moment = match &choice.target.moment {
            PointInTime::Newest => PointInTime::Index(end),
            chosen => chosen.clone(),
        };
        let aim = RestoreTarget {
            moment,
            shift_expiry: choice.target.shift_expiry,
        };
        let asked = Asked {
            aim: aim.name(),
            timeline: Some(timeline.0.clone()),
            ..asked.clone()
        };
        self.keep_asked(new, &asked)?;
        Ok(timeline)
    }

    /// Notes a service whose data is there.
    fn enter(
        &self,
        id: &str,
        asked: &Asked,
        port: u16,
        memory_mib: u32,
    ) -> anyhow::Result<Service> {
        let create = (&asked.new, memory_mib, asked.release.as_str());
        let store = &self.store;
        let org = &asked.org;
        store.create(id, org, create, now_ms(), |_| Ok(port))
    }

    fn keep_asked(&self, id: &str, asked: &Asked) -> anyhow::Result<()> {
        self.store.set(&setting(id), &serde_json::to_string(asked)?)
    }

    /// Notes an event of `service` in the name of who asked.
    fn tell(&self, asked: &Asked, service: &str, kind: &str, text: &str) {
        self.noted(NewEvent {
            service: Some(service),
            org: &asked.org,
            by: &asked.by,
            kind,
            text,
        });
    }

    /// Takes a service that has been restored off the list of deleted services.
    fn end_undelete(&self, asked: &Asked) {
        if asked.deleted.is_some()
            && let Err(error) = self.store.remove_tombstone(&asked.source)
        {
            tracing::error!(service = asked.source, %error, "cannot mark the service as restored");
        }
    }

    fn tell_forked(&self, asked: &Asked, new: &str, upto: &str) {
        self.end_undelete(asked);
        let source = self.service(&asked.source);
        let from = source.map_or_else(|_| asked.source.clone(), |s| s.name);
        let name = &asked.new.name;
        let text = match asked.deleted {
            Some(_) => format!("{name} was restored from the deleted service {from}{upto}"),
            None => format!("{name} was forked from {from}{upto}"),
        };
        self.tell(asked, new, "create", &text);
        self.tell(asked, &asked.source, "fork", &text);
    }
}

fn setting(id: &str) -> String {
    format!("{ASKED}/{id}")
}

/// The port of a service that is being made from an archive, which takes its time: nobody else is given it meanwhile.
struct Reserved(Arc<Console>, u16);

impl Reserved {
    fn new(console: &Arc<Console>, taken: &[u16]) -> anyhow::Result<Reserved> {
        let port = console.free_port(taken, |port, reserved| {
            reserved.insert(port);
        })?;
        Ok(Reserved(console.clone(), port))
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.0.reserved.lock().remove(&self.1);
    }
}

/// A service that is being made, for as long as that takes: the overview of where it comes from has it.
struct Shown(Arc<Console>, String);

impl Shown {
    fn new(console: &Arc<Console>, new: &str, source: &str, name: &str) -> Shown {
        let from = (source.to_string(), name.to_string());
        console.forks.all.lock().insert(new.into(), from);
        console.changed.send_modify(|n| *n += 1);
        Shown(console.clone(), new.into())
    }
}

impl Drop for Shown {
    fn drop(&mut self) {
        self.0.forks.all.lock().remove(&self.1);
        self.0.changed.send_modify(|n| *n += 1);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv4Addr;
    use std::path::Path;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use crate::ProviderConfig;
    use crate::backups::Archives;
    use crate::db::Store;
    use crate::webhooks::Hooks;

    /// A console in an empty folder.
    pub fn console(dir: &Path) -> Arc<Console> {
        let key = dir.join("master.key");
        let scratch = dir.join("scratch");
        std::fs::write(&key, "ab".repeat(32)).unwrap();
        std::fs::create_dir(&scratch).unwrap();
        let archive = dir.join("archive").display().to_string();
        let archives = Archives::open(archive, key, scratch).unwrap();
        let ground = ProviderConfig {
            bind: Ipv4Addr::LOCALHOST.into(),
            certificate: Vec::new(),
            engines: None,
        };
        let hooks = Hooks::begin(&[]).unwrap();
        Console::open(dir, archives, hooks, None, &ground).unwrap()
    }

    /// The same with the service `s-1` of the organization `o-1`, which nobody keeps.
    pub fn console_with_one(dir: &Path) -> Arc<Console> {
        let console = console(dir);
        let create = Create {
            name: "sessions".into(),
            cloud: "aws".into(),
            region: "us-east-1".into(),
            plan: "hobbyist".into(),
        };
        let store = &console.store;
        let made = (&create, 64, "console");
        store.create("s-1", "o-1", made, 7, |_| Ok(7100)).unwrap();
        console
    }

    /// What a console that was killed leaves: a service that is off, of which nothing is archived, and a fork of it.
    fn leave(store: &Store) {
        let new = Create {
            name: "copy".into(),
            cloud: "aws".into(),
            region: "us-east-1".into(),
            plan: "startup".into(),
        };
        let old = (&new, 64, "console");
        store.create("old", "o-1", old, 7, |_| Ok(7100)).unwrap();
        store.want("old", DesiredState::Off).unwrap();
        let asked = Asked {
            source: "old".into(),
            new,
            org: "o-1".into(),
            release: "console".into(),
            aim: RestoreTarget::NEWEST.name(),
            timeline: None,
            by: "ada".into(),
            deleted: None,
        };
        let text = serde_json::to_string(&asked).unwrap();
        store.set(&setting("new"), &text).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_next_console_begins_a_fork_again_and_says_what_comes_of_it() {
        let dir = tempfile::tempdir().unwrap();
        leave(&Store::open(&dir.path().join("console.db")).unwrap());
        let console = console(dir.path());
        let mut changes = console.changes();
        let ended = async {
            loop {
                let events = console.store.events("o-1", Some("old"), 10).unwrap();
                if events.iter().any(|e| e.text.contains("has no backups yet")) {
                    return events;
                }
                changes.changed().await.unwrap();
            }
        };
        let events = tokio::time::timeout(Duration::from_secs(60), ended).await;
        let events = events.unwrap();
        assert!(events.iter().any(|e| e.text.contains("resuming the fork")));
        assert!(events.iter().all(|e| e.by == "ada"), "{events:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fork_waits_while_as_many_are_made_as_may_be() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        leave(&console.store);
        console.store.archived("old", "c", 1).unwrap();
        let text = console.store.setting(&setting("new")).unwrap().unwrap();
        let mut asked: Asked = serde_json::from_str(&text).unwrap();
        asked.timeline = Some("c".into());
        let turns = u32::try_from(limits::FORKS_MADE_MAX).unwrap();
        let _others = console.forks.turns.acquire_many(turns).await.unwrap();
        let mut making = Box::pin(console.made("new", &asked));
        assert!((&mut making).now_or_never().is_none());
        assert!(console.reserved.lock().is_empty(), "it has begun");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fork_that_was_whole_belongs_to_who_asked_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        leave(&console.store);
        let mut found = DiscoveredService {
            id: "new".into(),
            name: String::new(),
            cluster: "c".into(),
            plan: "startup".into(),
            port: 7101,
            memory_mib: 64,
            program: String::new(),
            containers: false,
        };
        assert!(console.adopt_fork(&found).unwrap());
        let made = console.service("new").unwrap();
        assert_eq!((&made.name[..], &made.org[..]), ("copy", "o-1"));
        assert_eq!(console.store.setting(&setting("new")).unwrap(), None);
        found.id = "another".into();
        assert!(!console.adopt_fork(&found).unwrap(), "nobody asked for it");
    }
}
