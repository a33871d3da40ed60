//! Describes a cache's pair in `status.region` and in the condition `Replicating`.
//!
//! Invariant: a link that is down only for a failover or a promotion causes no warning.

use std::time::{Duration, Instant};

use pontoon_backup::now_ms;
use pontoon_common::time::{millis, stamp};
use pontoon_control::pair::STANDBY_SMALLER;
use pontoon_kube::names::{reason, request};
use pontoon_kube::region::RegionReport;

use super::Role;
use crate::advice::WORDING;
use crate::context::names;
use crate::reconcile::Pass;
use crate::shards::is_derived;
use crate::status::Verdict;

/// The reason of the condition until a standby has followed for the first time.
pub(crate) const AWAITING_STANDBY: &str = "AwaitingStandby";
const LINK_DOWN: &str = "LinkDown";
const UNPAIRED: &str = "Unpaired";
const UNSUPPORTED: &str = "Unsupported";

/// How long the link may be down before that is a problem.
const LINK_DOWN_GRACE: Duration = Duration::from_secs(20);

impl Pass<'_> {
    /// The condition `Replicating`; `None` for a cache that has nothing to do with another region.
    pub(crate) fn replicating(&self) -> Option<Verdict> {
        let record = &self.state.region;
        let is_inviting = self.region_options().invite == Some(true);
        let is_new_standby =
            self.state.cluster.is_empty() && self.region_options().invitation_secret.is_some();
        let off = |reason, message: &str| Some((false, reason, message.into()));

        if !self.is_paired() && !is_inviting && !is_new_standby || is_derived(self.cache) {
            return None;
        }
        if let Some(obstacle) = self.region_obstacle() {
            return off(UNSUPPORTED, obstacle);
        }
        if self.state.is_copying() || self.state.joint_copy().is_some() || is_new_standby {
            return off("Copying", "the cache is taking a copy of its source");
        }
        if record.role != Role::Standby && !record.has_followed && record.generation <= 1 {
            let message = match record.role {
                Role::Source => "the standby has yet to complete its first copy",
                _ if self.region.has_invitation => "no standby has accepted the invitation",
                _ => "the invitation needs a running cache, and its load balancer's address",
            };
            return off(AWAITING_STANDBY, message);
        }

        let Some(status) = &self.region.status else {
            return off("NoPrimary", "the cache has no primary");
        };
        if record.role == Role::None {
            let message = format!(
                "the cache was restored, so it accepts writes and is no longer paired; set the \
                 annotation {} on the cache whose data is to be replaced, or {} here",
                request::RESYNC,
                request::DETACH
            );
            off(UNPAIRED, &message)
        } else if status.needs_copy && self.region.link_file.is_some() {
            let reason = if status.superseded {
                "Superseded"
            } else {
                "NeedsCopy"
            };
            off(
                reason,
                "the cache refuses writes, and needs a new copy of the other region",
            )
        } else if status.link_up {
            Some((true, "Following", "the standby is following".into()))
        } else if status.problem.is_empty() {
            off(LINK_DOWN, "the regions are connecting")
        } else {
            off(LINK_DOWN, &WORDING.explain(&status.problem))
        }
    }

    /// Adds a problem if the pair needs the user's attention.
    pub(crate) fn check_replication(&mut self) {
        let (_, reason, message) = self.replicating().unwrap_or_default();
        let down_since = &mut self.memory.region.link_down_since;
        if reason != LINK_DOWN {
            *down_since = None;
            if [UNPAIRED, UNSUPPORTED].contains(&reason) {
                self.problems.push(message);
            }
        } else if down_since.get_or_insert_with(Instant::now).elapsed() < LINK_DOWN_GRACE {
            self.is_busy = true;
        } else {
            let text = format!("the link to the other region is down: {message}");
            self.problems.push(text);
        }
    }

    /// Records an event when the standby is first seen to have less memory than its source.
    pub(super) async fn report_smaller_standby(&mut self) {
        let status = self.region.status.as_ref();
        let is_smaller = status.is_some_and(|status| status.is_standby_smaller);
        let was_smaller = std::mem::replace(&mut self.memory.region.is_standby_smaller, is_smaller);
        if is_smaller && !was_smaller && !is_derived(self.cache) {
            let text = WORDING.explain(STANDBY_SMALLER);
            self.ctx.warn(self.cache, reason::PROBLEM, text).await;
        }
    }

    pub(crate) fn region_report(&self) -> Option<RegionReport> {
        let record = &self.state.region;
        let is_involved = self.replicating().is_some() || record.requests.last.is_some();
        if !is_involved || is_derived(self.cache) {
            return None;
        }

        let status = self.region.status.as_ref();
        let status = status.filter(|_| !self.state.is_copying());
        let is_up = status.is_some_and(|status| status.link_up);
        let measured = status.filter(|status| status.current_ms > 0 && !status.needs_copy);
        let unreplicated = record.unreplicated.clone();
        let invitation = names(self.cache).invitation();

        Some(RegionReport {
            role: record.role.name().into(),
            generation: record.generation,
            peer: record.peer.clone(),
            link: if is_up { "up" } else { "down" }.into(),
            lag_seconds: measured.map(|status| status.lag_ms / 1000),
            lag_bytes: measured.map(|status| status.lag_bytes),
            replicated_until: measured.filter(|_| !is_up).map(|s| stamp(s.current_ms)),
            invitation_secret: self.region.has_invitation.then_some(invitation),
            request: record.requests.last.clone(),
            warning: self.plaintext_warning(),
            unreplicated: unreplicated
                .filter(|data| millis(&data.kept_until).is_ok_and(|until| now_ms() < until)),
        })
    }
}
