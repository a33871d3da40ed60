//! The backup schedule: decides when backups are due, limits how many run at once, and verifies and
//! prunes them afterwards.
//!
//! Each service has one backup in progress at a time, and the console only a few in total. A slow
//! full backup never blocks the log archiving of another service.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore, SemaphorePermit};

use pontoon_backup::Repository;
use pontoon_backup::schedule::{
    LOG_INTERVAL_MS, gist, is_base_due, retry_delay, verify_retry_delay,
};
use pontoon_control::model::{DesiredState, Overview, Service};

use super::{UNPROVEN, failed, replaced};
use crate::limits;
use crate::{Console, Error, now_ms};

/// How often the schedule is looked at.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Whether a backup is to have a base, and not only the log since the last part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    /// None at all: one has just failed, and rests.
    Never,
    /// Only where the archive cannot go on without.
    No,
    /// Unless too many others are being taken.
    Due,
    /// As soon as it is its turn; what is logged meanwhile is archived after it.
    Now,
}

/// Whose turn it is to be backed up.
pub struct Turns {
    services: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Those whose log is being archived.
    pub logs: Semaphore,
    bases: Semaphore,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns {
            services: Mutex::default(),
            logs: Semaphore::new(limits::LOGS_ARCHIVED_MAX),
            bases: Semaphore::new(limits::BASES_TAKEN_MAX),
        }
    }
}

impl Turns {
    /// The turn of a service: nobody else adds to its archive or takes from it until this is dropped.
    pub async fn of(&self, id: &str) -> OwnedMutexGuard<()> {
        let one = self.services.lock().entry(id.into()).or_default().clone();
        one.lock_owned().await
    }

    /// The turn of a base; none where none is to be taken now.
    pub async fn base(&self, wanted: Base) -> Option<SemaphorePermit<'_>> {
        match wanted {
            Base::Never | Base::No => None,
            Base::Due => self.bases.try_acquire().ok(),
            Base::Now => self.bases.acquire().await.ok(),
        }
    }
}

impl Console {
    /// Whether the service's daily full backup is due.
    pub(super) fn is_base_due(&self, service: &Service) -> anyhow::Result<bool> {
        let last = self.store.setting(&format!("base/{}", service.id))?;
        let last_ms = last.and_then(|text| text.parse().ok()).unwrap_or(0);
        let now_ms = now_ms().cast_unsigned();
        Ok(is_base_due(service.backup_hour, last_ms, now_ms))
    }

    /// Waits for the turn of a service at a time when no restore or fork reads its archive.
    pub(super) async fn turn_to_prune(&self, id: &str) -> Result<OwnedMutexGuard<()>, Error> {
        loop {
            let turn = self.backing_up.of(id).await;
            if self.service(id)?.restore.is_empty() && self.forks_of(id).is_empty() {
                return Ok(turn);
            }
            drop(turn);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Does what the console has to do now and then beside the backups of its services, until it ends.
pub async fn schedule(console: Arc<Console>) {
    let mut troubles = Troubles::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let buried = bury(&console).await;
        let ended = console.end_passwords().await;
        let kept = console.keep_database().await;
        for (what, done) in [
            ("cannot remove the archives of deleted services", buried),
            ("cannot expire old passwords", ended),
            ("cannot back up the console database", kept),
        ] {
            if let Some(text) = troubles.news(what, done) {
                console.note(None, "problem", &text);
            }
        }
    }
}

/// What could not be done at the last look, and why: it is tried again at each, and told once.
#[derive(Default)]
pub(crate) struct Troubles(HashMap<&'static str, String>);

impl Troubles {
    pub fn news(&mut self, what: &'static str, done: Result<(), Error>) -> Option<String> {
        let Err(error) = done else {
            self.0.remove(what);
            return None;
        };
        let text = format!("{what}: {error}");
        let gist = gist(&text);
        let before = self.0.insert(what, gist.clone());
        (before != Some(gist)).then_some(text)
    }
}

/// Takes the backups of a service by the schedule, and has each base proven, until it is gone.
pub async fn keep(console: Arc<Console>, id: String) {
    let copier = console.clone();
    let of = id.clone();
    tokio::spawn(async move { super::rules::keep_copied(&copier, &of).await });
    if let Err(error) = console.remove_unfinished(&id).await {
        // They go by their age then; what is wrong with the archive is told when the next backup fails.
        tracing::warn!(service = id, %error, "cannot remove unfinished backup files yet");
    }
    // A proof takes long, and the log is archived meanwhile.
    tokio::join!(
        keep_archived(&console, &id),
        keep_proven(&console, &id),
        replaced::keep_archived(&console, &id)
    );

    let mut turns = console.backing_up.services.lock();
    turns.remove(&id);
    turns.remove(&replaced::turn(&id));
}

async fn keep_archived(console: &Arc<Console>, id: &str) {
    let mut complained = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match console.store.service(id) {
            Ok(Some(service)) if service.wanted == DesiredState::On => {
                look(console, &service, &mut complained).await;
            }
            Ok(None) => return,
            _ => {}
        }
    }
}

async fn keep_proven(console: &Console, id: &str) {
    let mut doubt = None;
    loop {
        match console.store.service(id) {
            // Its nodes are about to be deleted, and nothing is pruned during the grace period.
            Ok(Some(service)) if service.wanted == DesiredState::Gone => {}
            Ok(Some(service)) => prove_and_prune(console, &service, &mut doubt).await,
            Ok(None) => return,
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// `complained`: what was told of the last failure, and until when it rests.
async fn look(
    console: &Arc<Console>,
    service: &Service,
    complained: &mut Option<(String, Instant)>,
) {
    let seen = console.board.overview(&service.id);
    let serves = |s: &Overview| s.nodes.iter().any(|n| n.role == "primary");
    let Some(seen) = seen.filter(serves) else {
        return;
    };
    let before = complained.as_ref();
    let rests = before.is_some_and(|(_, rest)| Instant::now() < *rest);
    // Log that the nodes have no room to keep does not wait for a base that fails.
    let due = seen.archive_due || seen.segment_due && !rests;
    if rests && !due {
        return;
    }
    let started = Instant::now();
    match by_schedule(console, service, (due, rests)).await {
        _ if rests => {}
        Ok(()) => *complained = None,
        // A planned stop or a change of plan may have taken its node away. The next attempt follows
        // at once, and only its failure is reported.
        Err(Error::Conflict(_)) if before.is_none() => {
            *complained = Some((String::new(), Instant::now()));
        }
        // That attempt can lose its node as well, because a change of plan removes several.
        Err(Error::Conflict(_)) if has_lost_a_node(console, &service.id, &seen).await => {}
        Err(error) => {
            let why = format!("backup failed: {error}");
            let gist = gist(&why);
            if before.is_none_or(|(told, _)| *told != gist) {
                console.note(Some(&service.id), "problem", &why);
            }
            // A base costs the nodes and the archive's disk as much each time. One whose node stopped is taken from another.
            let rest = match error {
                Error::Failed(_) => retry_delay(started.elapsed()),
                _ => Duration::ZERO,
            };
            *complained = Some((gist, Instant::now() + rest));
        }
    }
}

/// Whether a node of an earlier overview has been removed from the service.
async fn has_lost_a_node(console: &Console, id: &str, earlier: &Overview) -> bool {
    /// The overview shows a removal only after the node has stopped.
    const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(3);

    let lacks_a_node = |now: Overview| {
        let remains = |id| now.nodes.iter().any(|node| node.id == id);
        !earlier.nodes.iter().all(|node| remains(node.id))
    };
    let mut changes = console.changes();
    let removed = async {
        while !console.board.overview(id).is_some_and(lacks_a_node) {
            changes.changed().await.ok()?;
        }
        Some(())
    };
    tokio::time::timeout(OVERVIEW_TIMEOUT, removed).await == Ok(Some(()))
}

/// A base that could not be proven. It may be sound: the store was out of reach, say, or there was no room to unpack it.
struct Doubt {
    /// Which, as its setting has it.
    base: String,
    /// What was told of it.
    gist: String,
    /// When it is tried again.
    until: Instant,
}

impl Doubt {
    fn rests(&self, base: &str, now: Instant) -> bool {
        self.base == base && now < self.until
    }
}

/// Which of a service's bases is not proven yet, if there is one.
fn unproven(console: &Console, id: &str) -> Option<String> {
    let base = console.store.setting(&format!("{UNPROVEN}/{id}"));
    base.ok().flatten()
}

/// Proves the newest base where that is due, one service after the other, and removes what is not needed any more.
async fn prove_and_prune(console: &Console, service: &Service, doubt: &mut Option<Doubt>) {
    static ONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let id = service.id.as_str();
    let rests = |base: String| {
        let doubt = doubt.as_ref();
        doubt.is_some_and(|d| d.rests(&base, Instant::now()))
    };
    if unproven(console, id).is_none_or(rests) {
        return;
    }
    let one = ONE.lock().await;
    // Another may have been taken while this waited.
    let Some(base) = unproven(console, id) else {
        return;
    };
    let started = Instant::now();
    let proven = console.prove(id).await;
    // Pruning may have to wait for a restore, which must not delay other services.
    drop(one);
    let is_proven = proven.is_ok();
    let outcome = proven.as_ref().map(|()| now_ms()).map_err(Error::to_string);
    // If another backup was taken meanwhile, the outcome may be of either.
    if unproven(console, id).as_ref() == Some(&base)
        && let Err(error) = console.record_verification(id, &base, outcome)
    {
        tracing::error!(service = id, %error, "cannot record a backup verification");
    }
    // The base may be all that stays: only one that was proven takes the place of those before.
    let plan = console.catalog.plan(&service.plan);
    let pruned = if is_proven || plan.is_some_and(|p| p.history_days > 0) {
        console.prune(id).await
    } else {
        Ok(())
    };
    // One that was taken meanwhile is next.
    if is_proven && unproven(console, id).as_ref() == Some(&base) {
        console.ended(&format!("{UNPROVEN}/{id}"));
    }
    // Where neither was done the cause is the same.
    let (what, done) = match proven {
        Ok(()) => ("cannot delete expired backups", pruned),
        failed => ("cannot verify the newest full backup", failed),
    };
    let Err(error) = done else {
        return;
    };
    // The service was deleted meanwhile.
    if matches!(console.store.service(id), Ok(None)) {
        return;
    }

    let text = format!("{what}: {error}");
    let gist = gist(&text);
    // Of each base once, however often it is tried.
    let known = doubt.as_ref();
    if known.is_none_or(|told| told.base != base || told.gist != gist) {
        console.note(Some(id), "problem", &text);
    }
    let until = Instant::now() + verify_retry_delay(started.elapsed());
    *doubt = Some(Doubt { base, gist, until });
}

/// `due`: a node says that its log is to be archived now. `rests`: no base is taken, and what else fails is told after the rest.
async fn by_schedule(
    console: &Arc<Console>,
    service: &Service,
    (due, rests): (bool, bool),
) -> Result<(), Error> {
    let id = service.id.as_str();
    let archived = console.store.setting(&format!("archived/{id}"))?;
    let archived_ms: i64 = archived.and_then(|text| text.parse().ok()).unwrap_or(0);
    let now = now_ms();
    let base = console.is_base_due(service)?;
    // While others take theirs, its log is archived when that is due, and no sooner.
    let base = base && !rests && console.backing_up.bases.available_permits() > 0;
    if !base && !due && now - archived_ms < LOG_INTERVAL_MS.cast_signed() {
        return Ok(());
    }
    let wanted = match (base, rests) {
        (true, _) => Base::Due,
        (false, true) => Base::Never,
        (false, false) => Base::No,
    };
    let made = console.back_up(id, wanted).await?;
    if made.iter().any(|part| part.kind == "base") {
        console.store.set(&format!("base/{id}"), &now.to_string())?;
    }
    Ok(())
}

/// Removes the archives of services that are gone for long enough.
async fn bury(console: &Console) -> Result<(), Error> {
    // Of which region one was is not known any more.
    let stores = console.region_stores().map(|(url, _)| url);
    let mut stores: Vec<&String> = stores.chain([&console.archives.url]).collect();
    let mut done = Ok(());
    for id in console.store.graves(now_ms())? {
        if !console.forks_of(&id).is_empty() {
            // The service is being restored from these archives.
            continue;
        }
        for (cluster, _) in console.store.timelines(&id)? {
            // One that fails keeps nothing in the others. It is asked again at the next look, and until then nothing is forgotten.
            let mut answer = Vec::new();
            for url in stores {
                match Repository::remove(url, &cluster).await {
                    Ok(()) => answer.push(url),
                    Err(error) => done = Err(failed(error)),
                }
            }
            stores = answer;
            if done.is_ok() {
                console.store.forget_timeline(&id, &cluster)?;
                console.read.forget(&cluster);
            }
        }
        if done.is_ok() {
            console.store.forget_grave(&id)?;
            let text = format!("deleted the expired backups of {id}");
            console.note(None, "backup", &text);
        }
    }
    done
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::forks::tests::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_base_that_the_last_console_did_not_prove_is_and_a_proof_that_fails_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let store = &console.store;
        store.archived("s-1", "c-one", 1).unwrap();
        store.set("unproven/s-1", "c-one 1").unwrap();
        let mut changes = console.changes();
        // Its archive is gone, and this program is not the one that proves.
        tokio::spawn(keep(console.clone(), "s-1".into()));
        let told = async {
            loop {
                let events = store.events("o-1", Some("s-1"), 9).unwrap();
                if let Some(event) = events.into_iter().find(|e| e.kind == "problem") {
                    return event.text;
                }
                changes.changed().await.unwrap();
            }
        };
        let told = tokio::time::timeout(Duration::from_secs(60), told).await;
        let told = told.unwrap();
        assert!(told.starts_with("cannot verify the newest full backup: "));
        let base = unproven(&console, "s-1");
        assert_eq!(base.as_deref(), Some("c-one 1"), "it is tried again");
        assert!(crate::webhooks::KINDS.contains(&"problem"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pruning_waits_for_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let may_prune = || console.turn_to_prune("s-1").now_or_never().is_some();
        console.store.set_restore("s-1", "index=7").unwrap();
        assert!(!may_prune());
        console.store.end_restore("s-1", "index=7").unwrap();
        assert!(may_prune());
    }

    #[test]
    fn a_proof_that_failed_rests_and_that_of_a_newer_base_does_not() {
        let now = Instant::now();
        let doubt = Doubt {
            base: "c-one 1".into(),
            gist: String::new(),
            until: now + verify_retry_delay(Duration::ZERO),
        };
        assert!(doubt.rests("c-one 1", now));
        assert!(!doubt.rests("c-one 1", now + verify_retry_delay(Duration::ZERO)));
        assert!(!doubt.rests("c-one 5", now));
    }

    #[test]
    fn what_fails_at_each_look_is_told_once() {
        let mut troubles = Troubles::default();
        let full = |at: u32| Err(Error::Conflict(format!("no room at {at}")));
        let told = troubles.news("it cannot be kept", full(7)).unwrap();
        assert_eq!(told, "it cannot be kept: no room at 7");
        assert_eq!(troubles.news("it cannot be kept", full(8)), None);
        assert!(troubles.news("another cannot", full(8)).is_some());
        assert_eq!(troubles.news("it cannot be kept", Ok(())), None);
        assert!(troubles.news("it cannot be kept", full(9)).is_some());
    }

    #[tokio::test]
    async fn a_service_waits_for_itself_and_a_base_for_others() {
        let turns = Turns::default();
        let one = turns.of("a").await;
        assert!(turns.of("a").now_or_never().is_none());
        assert!(turns.of("b").now_or_never().is_some());
        drop(one);
        assert!(turns.of("a").now_or_never().is_some());
        assert!(turns.base(Base::No).await.is_none());
        let mut taken = Vec::new();
        for _ in 0..limits::BASES_TAKEN_MAX {
            taken.push(turns.base(Base::Due).await.unwrap());
        }
        assert!(turns.base(Base::Due).await.is_none());
        assert!(turns.base(Base::Now).now_or_never().is_none());
        assert!(turns.logs.try_acquire().is_ok(), "logs go on");
        drop(taken.pop());
        assert!(turns.base(Base::Now).now_or_never().flatten().is_some());
    }
}
