//! Carries out what clients and signals ask of the process: saves, rewrites of the configuration,
//! and the shutdown.
//!
//! Invariant: no write is acknowledged between the start of the last save and the exit.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow, ensure};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use pontoon_engine::saves;
use pontoon_raft::group::Group;
use pontoon_server::commands::config::shown;
use pontoon_server::dropin::{self, Action, Process, Request, Saves};

use crate::config::{Config, rewrite};
use crate::save::{self, Saver};

/// How many requests can wait in the channel, and how many saves behind the running one.
pub(crate) const REQUESTS_MAX: usize = 64;
const SAVE_POINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long save points are suspended after a failed save.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a stopping member waits for a standby to take over, or for the primary's last writes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_secs())
}

/// The signals that stop the server. SIGHUP is ignored, as in Redis.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    _hangup: Signal,
}

impl Signals {
    pub(crate) fn install() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            _hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal, and returns the directive that configures the response.
    pub(crate) async fn next(&mut self) -> &'static str {
        let (name, directive) = tokio::select! {
            _ = self.terminate.recv() => ("SIGTERM", "shutdown-on-sigterm"),
            _ = self.interrupt.recv() => ("SIGINT", "shutdown-on-sigint"),
        };
        tracing::info!("Received {name}; shutting down");
        directive
    }
}

/// A save that runs on its own thread.
struct RunningSave {
    thread: JoinHandle<anyhow::Result<()>>,
    /// The requests that this save fulfils.
    requests: Vec<Request>,
    started: Instant,
}

/// The state of the loop that serves requests.
pub(crate) struct Control {
    config: Arc<Config>,
    process: Arc<Process>,
    saver: Arc<Saver>,
    /// `None` for a server without a log and a store.
    group: Option<Arc<Group>>,
    running: Option<RunningSave>,
    waiting: VecDeque<Request>,
    last_save: Instant,
    /// The digest of the data at the start of the last save.
    saved_digest: Option<u128>,
    /// The parameters that CONFIG REWRITE has written.
    rewritten: BTreeSet<String>,
}

impl Control {
    pub(crate) fn new(
        config: Arc<Config>,
        process: Arc<Process>,
        saver: Saver,
        group: Option<Arc<Group>>,
    ) -> Control {
        Control {
            config,
            process,
            saver: Arc::new(saver),
            group,
            running: None,
            waiting: VecDeque::new(),
            last_save: Instant::now(),
            saved_digest: None,
            rewritten: BTreeSet::new(),
        }
    }

    /// Serves requests until the server must exit.
    ///
    /// # Errors
    /// Fails if the server exits although its last save has failed.
    pub(crate) async fn run(
        mut self,
        mut requests: mpsc::Receiver<Request>,
        signals: &mut Signals,
    ) -> anyhow::Result<()> {
        let mut save_points = tokio::time::interval(SAVE_POINT_INTERVAL);
        loop {
            self.start_waiting_save();
            let has_room = self.waiting.len() < REQUESTS_MAX;
            let request = tokio::select! {
                Some(request) = requests.recv(), if has_room => request,
                directive = signals.next() => Request::internal(self.action_for(directive)),
                Some(result) = finished(&mut self.running) => {
                    self.finish_save(result);
                    continue;
                }
                _ = save_points.tick() => {
                    self.check_save_points();
                    continue;
                }
            };

            match request.action {
                Action::Save { .. } => self.waiting.push_back(request),
                Action::RewriteConfig => request.reply(self.rewrite_config().await),
                Action::LoadUsers => request.reply(self.load_users().await),
                Action::SaveUsers => request.reply(self.save_users().await),
                Action::Shutdown { save, force } => match self.shut_down(save, force).await {
                    Err(error) if !force => {
                        tracing::error!("the server keeps running: {error:#}");
                        self.saver.server.engine.pause.end();
                        request.reply(Err(anyhow!("Errors trying to SHUTDOWN. Check logs.")));
                    }
                    result => return result,
                },
            }
        }
    }

    fn action_for(&self, directive: &str) -> Action {
        let has = |word| self.config.text(directive).split(' ').any(|w| w == word);
        Action::Shutdown {
            save: (has("save") || has("nosave")).then(|| !has("nosave")),
            // A failed save loses nothing if the server has its own log.
            force: has("force") || self.group.is_some(),
        }
    }

    /// Whether this is a member that has not received the group's data yet.
    fn is_empty_member(&self) -> bool {
        let group = self.group.as_ref();
        group.is_some_and(|group| group.engine.loading() || !has_served(group))
    }

    fn check_save_points(&mut self) {
        let server = &self.saver.server;
        let Saves {
            has_failed,
            is_overdue,
            ..
        } = *self.process.saves.lock();
        if self.running.is_some() || has_failed && self.last_save.elapsed() < SAVE_RETRY_DELAY {
            return;
        }
        let Some(core) = server.engine.try_lock() else {
            return;
        };

        // A standby does not count the changes that it applies.
        let has_changed = self.saved_digest != Some(core.committed_digest().1);
        let changes = core.unsaved().max(u64::from(has_changed || has_failed));
        let points = shown(server, &core, "save");
        drop(core);

        let seconds = self.last_save.elapsed().as_secs();
        let is_due = is_overdue || save::is_due(&points, seconds, changes);
        if is_due && !self.is_empty_member() {
            self.process.saves.lock().unfinished += 1;
            let in_background = true;
            self.waiting
                .push_back(Request::internal(Action::Save { in_background }));
        }
    }

    /// Starts one save for all waiting requests.
    fn start_waiting_save(&mut self) {
        if self.running.is_some() || self.waiting.is_empty() {
            return;
        }

        let requests: Vec<_> = self.waiting.drain(..).collect();
        let is_background = |r: &Request| {
            r.action
                == Action::Save {
                    in_background: true,
                }
        };
        let in_background = requests.iter().all(is_background);
        self.process.saves.lock().is_overdue = false;
        let core = self.saver.server.engine.try_lock();
        self.saved_digest = core.map(|core| core.committed_digest().1);

        // The thread may lower its priority, so it must not be one of the runtime's.
        let saver = self.saver.clone();
        let thread = spawn_blocking(move || {
            let thread = std::thread::Builder::new().name("save".into());
            let result = thread.spawn(move || saver.save(in_background))?.join();
            result.map_err(|_| anyhow!("the save has panicked"))?
        });
        self.running = Some(RunningSave {
            thread,
            requests,
            started: Instant::now(),
        });
    }

    fn finish_save(&mut self, result: anyhow::Result<()>) {
        let Some(running) = self.running.take() else {
            return;
        };
        self.last_save = Instant::now();

        let mut saves = self.process.saves.lock();
        saves.unfinished -= running.requests.len() as u32;
        saves.has_failed = result.is_err();
        saves.last_duration_s = Some(running.started.elapsed().as_secs());
        if result.is_ok() {
            saves.count += 1;
            saves.last_success_s = unix_seconds();
        }
        drop(saves);

        match &result {
            Ok(()) => tracing::info!("DB saved on disk"),
            Err(error) => tracing::warn!("{error:#}"),
        }
        for request in running.requests {
            request.reply(result.as_ref().map_err(|e| anyhow!("{e:#}")).copied());
        }
    }

    /// Stops serving clients, and writes Redis's files unless `save` says otherwise.
    async fn shut_down(&mut self, save: Option<bool>, force: bool) -> anyhow::Result<()> {
        let server = self.saver.server.clone();
        self.saver.is_cancelled.store(true, Relaxed);
        if force || save == Some(false) || server.engine.long.active() && self.group.is_none() {
            saves::abort_script(&server.engine);
        }
        if let Some(result) = finished(&mut self.running).await {
            self.finish_save(result);
        }
        self.saver.is_cancelled.store(false, Relaxed);

        let is_replicated = server.view.borrow().members.len() > 1;
        if let Some(group) = self.group.as_ref().filter(|_| is_replicated) {
            group.step_down(HANDOVER_TIMEOUT).await;
            let _ = tokio::time::timeout(HANDOVER_TIMEOUT / 3, group.apply_read_index()).await;
        }

        let has_save_points = {
            let core = server.engine.locked().await;
            server.engine.pause.begin();
            !shown(&server, &core, "save").is_empty()
        };
        if !save.unwrap_or(self.group.is_some() || has_save_points) || self.is_empty_member() {
            return Ok(());
        }

        tracing::info!("Saving the final RDB snapshot before exiting");
        let saver = self.saver.clone();
        let saved = spawn_blocking(move || saver.save(false)).await?;
        match self.group {
            Some(_) => {
                saved.context("Pontoon's own files are complete, but Redis's are outdated")?
            }
            None => saved?,
        }
        tracing::info!("DB saved on disk");
        Ok(())
    }

    /// Another member's unchanged file would later undo the change, such as a user's removal.
    fn require_single_server(&self) -> anyhow::Result<()> {
        ensure!(
            self.saver.server.view.borrow().members.len() <= 1,
            "each member of a group has its own files; make this change in all of them"
        );
        Ok(())
    }

    async fn rewrite_config(&mut self) -> anyhow::Result<()> {
        self.require_single_server()?;
        let running = {
            let mut core = self.saver.server.engine.locked().await;
            core.refresh_users();
            rewrite::Running {
                settings: dropin::stored_settings(&core),
                password: self.process.password.lock().clone(),
                users: core.users.clone(),
            }
        };
        let rewrite = || rewrite::config_file(&self.config, &running, &mut self.rewritten);
        tokio::task::block_in_place(rewrite).context("Rewriting config file")
    }

    async fn save_users(&self) -> anyhow::Result<()> {
        self.require_single_server()?;
        let path = self.config.path("aclfile").context("aclfile is not set")?;
        let users = {
            let mut core = self.saver.server.engine.locked().await;
            core.refresh_users();
            core.users.clone()
        };
        tokio::task::block_in_place(|| rewrite::acl_file(path, &users))
    }

    async fn load_users(&self) -> anyhow::Result<()> {
        let config = self.config.clone();
        let password = self.process.password.lock().clone();
        let engine = self.saver.server.engine.clone();
        let load = move || {
            let users = config.read_users(&password)?;
            let mut core = engine.lock();
            ensure!(engine.leading(), "this member is no longer the primary");
            dropin::replace_users(&mut core, &users)?;
            drop(core);

            let is_committed = saves::wait_for_executed_writes(&engine);
            ensure!(is_committed, "the users could not be committed; try again");
            Ok(())
        };
        spawn_blocking(load).await?
    }
}

/// Whether the node's data has ever been open to clients.
fn has_served(group: &Group) -> bool {
    dropin::stored_stamp(&group.engine.lock()).is_some()
}

/// Waits for the running save. Returns `None` at once if there is none.
async fn finished(running: &mut Option<RunningSave>) -> Option<anyhow::Result<()>> {
    let result = (&mut running.as_mut()?.thread).await;
    Some(result.unwrap_or_else(|error| Err(error.into())))
}
