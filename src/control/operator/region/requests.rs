//! Carries out the annotations that promote, resync or detach a cache.
//!
//! Invariants: a request stays pending until it has been answered, so none is lost. None takes
//! effect twice: it is recorded with the generation before it is sent, and is sent again only
//! within that generation, where the nodes ignore a repetition. A recent value is not accepted
//! again, and neither is one that is older than the cache's state.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use pontoon_admin_client::region::Error;
use pontoon_common::time::stamp;
use pontoon_kube::names::{reason, request};
use pontoon_kube::region::RegionRequestReport;
use pontoon_proto::RegionStatus;

use super::{Role, link};
use crate::advice::WORDING;
use crate::owned::OwnSecret;
use crate::reconcile::Pass;
use crate::shards::is_derived;

/// How long a planned promotion may wait for the standby to catch up and take over.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The value of an annotation is truncated to this many characters.
const VALUE_LEN_MAX: usize = 256;
/// The number of values that are remembered for each annotation. A GitOps tool may put an earlier
/// one back.
const REMEMBERED_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    ForcePromote,
    Promote,
    Resync,
    Detach,
}

impl Kind {
    /// In the order in which simultaneous requests are carried out.
    const ALL: [Kind; 4] = [
        Kind::ForcePromote,
        Kind::Promote,
        Kind::Resync,
        Kind::Detach,
    ];

    fn annotation(self) -> &'static str {
        match self {
            Kind::ForcePromote => request::FORCE_PROMOTE,
            Kind::Promote => request::PROMOTE,
            Kind::Resync => request::RESYNC,
            Kind::Detach => request::DETACH,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    kind: Kind,
    value: String,
}

/// A request that may have reached the primary, and the data for which it was meant.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Started {
    request: Request,
    cluster: String,
    generation: u64,
}

/// The requests that a cache has received. No I/O.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// The values that have been answered, oldest first.
    answered: BTreeMap<Kind, Vec<String>>,
    started: Option<Started>,
    pub last: Option<RegionRequestReport>,
}

/// What to do about a request, given what was recorded when it was first sent.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Send,
    /// A promotion has started the next generation, but its reply was lost.
    Succeeded,
    Outdated,
}

impl Ledger {
    fn pending(&self, annotations: &BTreeMap<String, String>) -> Option<Request> {
        let is_answered = |request: &Request| {
            let values = self.answered.get(&request.kind);
            values.is_some_and(|values| values.contains(&request.value))
        };
        let find = |kind: Kind| {
            let value = annotations.get(kind.annotation())?;
            let value = value.chars().take(VALUE_LEN_MAX).collect();
            Some(Request { kind, value }).filter(|request| !is_answered(request))
        };

        // A request that was sent needs its answer, even if its annotation is gone.
        let started = self.started.as_ref().map(|started| started.request.clone());
        started.or_else(|| Kind::ALL.into_iter().find_map(find))
    }

    /// Records that `request` is about to be sent, unless it has been before.
    fn start(&mut self, request: &Request, cluster: &str, generation: u64) -> Step {
        let started = self.started.get_or_insert_with(|| Started {
            request: request.clone(),
            cluster: cluster.into(),
            generation,
        });

        match request.kind {
            _ if started.cluster != cluster => Step::Outdated,
            _ if started.generation == generation => Step::Send,
            // A detachment resets the generation, and still has to remove the link.
            Kind::Detach if generation == 0 => Step::Send,
            Kind::Promote | Kind::ForcePromote => Step::Succeeded,
            Kind::Resync | Kind::Detach => Step::Outdated,
        }
    }

    pub(super) fn answer(&mut self, request: &Request, error: Option<String>) {
        let values = self.answered.entry(request.kind).or_default();
        values.push(request.value.clone());
        values.drain(..values.len().saturating_sub(REMEMBERED_MAX));

        self.started = None;
        self.last = Some(RegionRequestReport {
            annotation: request.kind.annotation().into(),
            value: request.value.clone(),
            error,
        });
    }
}

impl Pass<'_> {
    pub(crate) fn pending_request(&self) -> Option<Request> {
        self.state.region.requests.pending(self.cache.annotations())
    }

    pub(super) fn pending_resync(&self) -> Option<Request> {
        let pending = self.pending_request();
        pending.filter(|request| request.kind == Kind::Resync)
    }

    pub(super) fn is_forced_promotion_pending(&self) -> bool {
        let pending = self.pending_request();
        pending.is_some_and(|request| request.kind == Kind::ForcePromote)
    }

    /// Refuses the annotations that a new or rebuilt state finds. They were meant for earlier data,
    /// as in a manifest from which a cache is created again.
    pub(crate) fn ignore_earlier_requests(&mut self) {
        while let Some(request) = self.pending_request() {
            let why = "it is older than the cache's state; set a new value to repeat it";
            let requests = &mut self.state.region.requests;
            requests.answer(&request, Some(why.into()));
        }
    }

    /// Carries out the next request, if there is one.
    pub(crate) async fn answer_request(&mut self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        let Some(request) = self.pending_request() else {
            return Ok(());
        };
        // The request waits until the copy has been undone.
        if self.is_copy_overruled() {
            return Ok(());
        }
        if let Some(why) = self.request_obstacle() {
            return self.refuse_request(&request, why.into()).await;
        }

        self.is_busy = true;
        let annotation = request.kind.annotation();
        let status = self.region.status.clone();
        let Some(status) = status.filter(|_| self.have_listed_shards_primaries()) else {
            self.doing = Some(format!("{annotation} is waiting for a primary"));
            return Ok(());
        };
        if self.has_outdated_list(&status) {
            self.doing = Some(format!("{annotation} is waiting for the list of shards"));
            return Ok(());
        }

        let ledger = &mut self.state.region.requests;
        let step = ledger.start(&request, &self.state.cluster, status.generation);
        self.save().await?;
        let before = match step {
            Step::Send => match self.send_request(request.kind).await {
                Ok(before) => Some(before),
                Err(Error::Refused(why)) => {
                    return self.refuse_request(&request, WORDING.explain(&why)).await;
                }
                Err(error) => {
                    self.doing = Some(format!("{annotation} is being repeated: {error}"));
                    return Ok(());
                }
            },
            Step::Succeeded => None,
            Step::Outdated => {
                let why = "the cache's data or role has changed meanwhile; check status.region";
                return self.refuse_request(&request, why.into()).await;
            }
        };

        let (reason, text) = self.complete_request(request.kind, before, keys).await?;
        self.state.region.requests.answer(&request, None);
        self.commit(reason, text).await?;
        self.observe_region().await
    }

    /// Why no request can be carried out. One that waited for these would act on other data than
    /// the user has seen, or much later.
    fn request_obstacle(&self) -> Option<&'static str> {
        if self.region.is_release_too_old {
            self.region_obstacle()
        } else if is_derived(self.cache) {
            Some("this Cache is one shard; set the annotation on the Cache in spec.shardOf")
        } else if self.is_copy() || self.cache.spec.stopped == Some(true) {
            Some("the cache is stopped; start it first")
        } else if !self.state.has_served || self.state.joint_restore.is_some() {
            Some("the cache is being created, restored or copied, and has no data yet")
        } else {
            None
        }
    }

    pub(super) async fn refuse_request(
        &mut self,
        request: &Request,
        why: String,
    ) -> anyhow::Result<()> {
        let text = format!("{} failed: {why}", request.kind.annotation());
        self.state.region.requests.answer(request, Some(why));
        self.save().await?;
        self.ctx
            .warn(self.cache, reason::REQUEST_FAILED, text)
            .await;
        Ok(())
    }

    /// Returns the status just before the change.
    async fn send_request(&self, kind: Kind) -> Result<RegionStatus, Error> {
        let mut client = self.region_client().await?;
        match kind {
            Kind::ForcePromote => client.promote(true, PROMOTION_TIMEOUT).await,
            Kind::Promote => client.promote(false, PROMOTION_TIMEOUT).await,
            Kind::Detach => client.detach().await,
            // If the source is unreachable, the request must not wait to replace the data later.
            Kind::Resync => client
                .resync()
                .await
                .map_err(|error| Error::Refused(error.to_string())),
        }
    }

    /// Does the operator's part of a request that the primary has carried out. Returns the reason
    /// and the text of its event.
    async fn complete_request(
        &mut self,
        kind: Kind,
        before: Option<RegionStatus>,
        keys: &mut OwnSecret,
    ) -> anyhow::Result<(&'static str, String)> {
        let was_source = before.as_ref().map(Role::of) == Some(Role::Source);
        Ok(match kind {
            Kind::ForcePromote if before.as_ref().is_some_and(|before| before.is_suspended) => {
                let text = "the cache is the source, and accepts writes again";
                (reason::PROMOTED, text.into())
            }
            Kind::Promote | Kind::ForcePromote if was_source => {
                (reason::PROMOTED, "the cache already is the source".into())
            }
            Kind::Promote => {
                let text = "promoted without loss; the other region is now the standby";
                (reason::PROMOTED, text.into())
            }
            Kind::ForcePromote => {
                let time_ms = before.map(|before| before.current_ms).filter(|ms| *ms > 0);
                let extent = time_ms.map(|ms| format!(", with the writes up to {}", stamp(ms)));
                let text = format!(
                    "promoted by force{}; the old source accepts writes until it reaches this \
                     cache, so keep clients away from it",
                    extent.unwrap_or_default()
                );
                (reason::PROMOTED, text)
            }
            Kind::Resync => {
                self.state.region.is_discard_confirmed = true;
                self.state.region.copy_failure = None;
                let text = "the cache has stopped following, and will take a new copy";
                (reason::COPYING, text.into())
            }
            Kind::Detach => {
                // A repeated request finds the generation reset, so use the first attempt's.
                let started = self.state.region.requests.started.as_ref();
                link::end_link(keys, started.map_or(0, |started| started.generation));
                keys.save(self.ctx, self.cache).await?;
                self.wake_shards();
                self.state.region.has_followed = false;
                let text = "the cache has no standby region, and the link is revoked";
                (reason::DETACHED, text.into())
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annotated(entries: &[(Kind, &str)]) -> BTreeMap<String, String> {
        let entry = |(kind, value): &(Kind, &str)| (kind.annotation().into(), value.to_string());
        entries.iter().map(entry).collect()
    }

    #[test]
    fn a_value_that_returns_is_not_a_new_request() {
        let mut ledger = Ledger::default();
        let mut is_new = |value| {
            let request = ledger.pending(&annotated(&[(Kind::Promote, value)]));
            request
                .map(|request| ledger.answer(&request, None))
                .is_some()
        };
        assert_eq!(
            ["a", "a", "b", "a"].map(&mut is_new),
            [true, false, true, false]
        );
    }

    #[test]
    fn a_forced_promotion_precedes_a_detachment() {
        let mut ledger = Ledger::default();
        let annotations = annotated(&[(Kind::Detach, "1"), (Kind::ForcePromote, "1")]);
        let mut kinds = Vec::new();
        while let Some(request) = ledger.pending(&annotations) {
            ledger.answer(&request, None);
            kinds.push(request.kind);
        }
        assert_eq!(kinds, [Kind::ForcePromote, Kind::Detach]);
    }

    #[test]
    fn an_interrupted_request_is_sent_again_only_for_the_same_data() {
        let resumed = |kind, cluster, generation| {
            let mut ledger = Ledger::default();
            let request = ledger.pending(&annotated(&[(kind, "1")])).unwrap();
            assert_eq!(ledger.start(&request, "c-1", 3), Step::Send);

            // The operator restarts, and the annotation is removed meanwhile.
            let stored = serde_json::to_string(&ledger).unwrap();
            let mut ledger: Ledger = serde_json::from_str(&stored).unwrap();
            assert_eq!(ledger.pending(&BTreeMap::new()).as_ref(), Some(&request));
            ledger.start(&request, cluster, generation)
        };

        assert_eq!(resumed(Kind::ForcePromote, "c-1", 3), Step::Send);
        assert_eq!(resumed(Kind::ForcePromote, "c-1", 4), Step::Succeeded);
        assert_eq!(resumed(Kind::Promote, "c-1", 5), Step::Succeeded);
        assert_eq!(resumed(Kind::Promote, "c-2", 3), Step::Outdated);
        assert_eq!(resumed(Kind::Resync, "c-1", 4), Step::Outdated);
        assert_eq!(resumed(Kind::Detach, "c-1", 0), Step::Send);
    }
}
