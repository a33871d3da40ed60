//! Deletes a cache that has backups, by the steps of [`pontoon_reconciler::deletion`]. A task of shard
//! 0 takes them for all shards.
//!
//! Invariants: a cache that is being deleted is not reconciled, so its nodes never start again. The
//! steps need only the `Cache`, its claims and its backup Secret, which `guard` keeps. Kubernetes may
//! have deleted everything else.

mod guard;
mod steps;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::ResourceExt;
use kube::runtime::controller::Action;
use tokio::task::JoinSet;

use pontoon_kube::Cache;
use pontoon_kube::names::deletion::{ACCEPT_LOSS, BLOCKED, FINALIZER};
use pontoon_kube::names::reason;
use pontoon_kube::status::condition;
use pontoon_reconciler::deletion::{Outcome, RETRY_DELAY, blocked_text};

pub(crate) use self::steps::is_overdue;
use crate::context::{Context, names};
use crate::{owned, status};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PHASE: &str = "Deleting";

/// The attempts to delete one cache. Dropping this aborts the current one.
#[derive(Default)]
pub(crate) struct Deletion {
    /// The attempt's result, and the time that it took.
    attempt: JoinSet<(anyhow::Result<Outcome>, Duration)>,
    accepts_loss: bool,
    retry_at: Option<Instant>,
    has_warned: bool,
}

fn has_finalizer(cache: &impl ResourceExt, name: &str) -> bool {
    cache.finalizers().iter().any(|other| other == name)
}

/// Whether `cache` is a shard that `first` has created.
fn is_shard_of(cache: &Cache, first: &Cache) -> bool {
    let mut owners = cache.owner_references().iter();
    cache.spec.shard_of.is_some()
        && owners.any(|owner| Some(&owner.uid) == first.metadata.uid.as_ref())
}

/// One pass over a cache that is being deleted.
pub(crate) async fn reconcile(ctx: &Arc<Context>, cache: &Arc<Cache>) -> Action {
    if !has_finalizer(&**cache, FINALIZER) {
        return Action::await_change();
    }

    let first = ctx.stores.caches.find(|first| is_shard_of(cache, first));
    let is_led = first.as_deref().is_some_and(|first| {
        first.metadata.deletion_timestamp.is_some() && has_finalizer(first, FINALIZER)
    });
    // Kubernetes removes the finalizer `orphan` once it has orphaned all objects.
    if !is_led && !has_finalizer(&**cache, "orphan") {
        let memory = ctx.memory(cache);
        let mut memory = memory.lock().await;
        memory.deletion.advance(ctx, cache).await;
    }
    Action::requeue(POLL_INTERVAL)
}

impl Deletion {
    async fn advance(&mut self, ctx: &Arc<Context>, cache: &Arc<Cache>) {
        let accepts_loss = cache
            .annotations()
            .get(ACCEPT_LOSS)
            .is_some_and(|value| value == "true");
        if accepts_loss != self.accepts_loss {
            *self = Deletion {
                accepts_loss,
                ..Deletion::default()
            };
        }

        if let Some(finished) = self.attempt.try_join_next() {
            let (result, took) =
                finished.unwrap_or_else(|panic| (Err(panic.into()), Duration::ZERO));
            self.retry_at = Some(Instant::now() + RETRY_DELAY + took);
            match result {
                Ok(Outcome::Deleted) => {}
                Ok(Outcome::Blocked(cause)) => self.report_block(ctx, cache, &cause).await,
                Err(error) if owned::is_conflict(&error) => self.retry_at = None,
                Err(error) => {
                    let text = format!("the deletion has failed, and is retried: {error:#}");
                    report(ctx, cache, &text, PHASE, &text).await;
                }
            }
        }
        if !self.attempt.is_empty() || self.retry_at > Some(Instant::now()) {
            return;
        }

        if self.retry_at.is_none() {
            let text = "archiving the last writes, then deleting the data";
            report(ctx, cache, text, PHASE, text).await;
        }
        let attempt = steps::attempt(ctx.clone(), cache.clone(), accepts_loss);
        let started = Instant::now();
        self.attempt
            .spawn(async move { (attempt.await, started.elapsed()) });
    }

    async fn report_block(&mut self, ctx: &Context, cache: &Cache, cause: &str) {
        let text = blocked_text(cause, &format!("set the annotation {ACCEPT_LOSS}=true"));
        report(ctx, cache, &text, BLOCKED, cause).await;
        if !std::mem::replace(&mut self.has_warned, true) {
            ctx.warn(cache, reason::PROBLEM, text).await;
        }
    }
}

/// Writes the status. `reason` and `detail` go into its only condition, `Ready`.
async fn report(ctx: &Context, cache: &Cache, message: &str, reason: &'static str, detail: &str) {
    let mut status = cache.status.clone().unwrap_or_default();
    let verdict = (false, reason, detail.into());
    status.conditions = vec![status::condition(cache, &status, condition::READY, verdict)];
    status.observed_generation = cache.metadata.generation;
    status.phase = PHASE.into();
    status.message = message.into();
    status.primary = None;
    status.ready_nodes.clear();
    status.nodes.clear();
    status.shards.clear();

    ctx.metrics.report(names(cache), Some(&status));
    if let Err(error) = status::write(ctx, cache, &status).await {
        tracing::warn!(cache = names(cache).cache, "{error:#}");
    }
}
