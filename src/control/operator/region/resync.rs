//! Carries out a resync of a standby that lacks a primary in any shard, as after the loss of its
//! disk key.
//!
//! Invariants: a cache that may have been the source is never replaced this way. A volume that may
//! hold the only copy of a write is kept until a user deletes it.

use std::time::{Duration, Instant};

use pontoon_backup::now_ms;
use pontoon_common::time::stamp;
use pontoon_kube::region::Unreplicated;

use super::{Record, Role};
use crate::backups::GRACE_MS;
use crate::reconcile::Pass;
use crate::shards::JointCopy;

/// How long a resync waits for an election, before it does without a primary.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The end of the year 9999 in Unix milliseconds, which is the latest time that a status can show.
const NEVER_MS: u64 = 253_402_300_799_000;

/// Why a cache without a primary cannot take a copy.
fn obstacle(record: &Record, has_link: bool, awaits_disk_key: bool) -> Option<&'static str> {
    if !has_link {
        Some("the cache has no primary, and no link to another region")
    } else if record.role != Role::Standby {
        Some(
            "the cache has no primary, and accepted writes when it last ran, so its volumes may \
             hold the only copy of some; repair it, or set spec.restoreInPlace. It then follows the \
             other region if that is the source",
        )
    } else if awaits_disk_key {
        Some(
            "the copy needs a disk key; if the old one is lost, put a new one into the Secret of \
             spec.diskEncryption",
        )
    } else {
        None
    }
}

impl Pass<'_> {
    /// Starts a new copy if a resync has waited for a primary in vain. Returns whether it has.
    pub(super) async fn rebuild_if_requested(&mut self) -> anyhow::Result<bool> {
        let has_primaries =
            self.observed.primary().is_some() && self.have_listed_shards_primaries();
        let is_down = !has_primaries && self.restore_request().is_none();
        let Some(request) = self.pending_resync().filter(|_| is_down) else {
            self.memory.region.resync_waiting_since = None;
            return Ok(false);
        };

        let has_lost_majority = self.observed.service.has_lost_majority();
        let since = &mut self.memory.region.resync_waiting_since;
        let waited = since.get_or_insert_with(Instant::now).elapsed();
        if waited < ELECTION_TIMEOUT && !has_lost_majority {
            return Ok(false);
        }
        *since = None;

        let has_link = self.region.link_file.is_some();
        if let Some(why) = obstacle(&self.state.region, has_link, self.awaits_disk_key()) {
            self.refuse_request(&request, why.into()).await?;
            return Ok(false);
        }

        let copy = JointCopy {
            can_return: !has_lost_majority || self.cache.shard().is_some(),
            kept_until_ms: Some(if self.state.region.is_superseded {
                NEVER_MS
            } else {
                now_ms() + GRACE_MS
            }),
            source: None,
        };
        let remark = copy.kept_until_ms.and_then(|ms| self.keep_volume_until(ms));
        if remark.is_some() && self.state.region.is_superseded {
            self.state.region.unreplicated = Some(Unreplicated {
                node: self.state.kept.last().map(|kept| kept.node.id),
                kept_until: stamp(NEVER_MS),
                ..Unreplicated::default()
            });
        }

        let remark = remark.unwrap_or_default();
        let cause = format!(", because the cache has no primary{remark}");
        self.state.region.requests.answer(&request, None);
        self.start_copy(copy, cause).await?;
        Ok(true)
    }

    /// Keeps a volume whose log may not be archived. Returns text to append to the copy's event.
    pub(crate) fn keep_volume_until(&mut self, until_ms: u64) -> Option<String> {
        let remark = self.keep_unarchived_volume()?;
        let kept = self.state.kept.last_mut()?;
        kept.until_ms = until_ms;
        if until_ms != NEVER_MS {
            return Some(remark);
        }

        Some(format!(
            "; the volume of node {} may hold writes that the new source lacks, and is kept for \
             spec.restoreInPlace.node until you delete its claim",
            kept.node.id
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(role: Role, generation: u64) -> Record {
        Record {
            role,
            generation,
            ..Record::default()
        }
    }

    #[test]
    fn only_a_standby_is_copied_without_a_primary() {
        let standby = record(Role::Standby, 1);
        assert_eq!(obstacle(&standby, true, false), None);
        assert!(obstacle(&standby, true, true).unwrap().contains("new one"));
        assert!(
            obstacle(&standby, false, false)
                .unwrap()
                .contains("no link")
        );

        for role in [Role::Source, Role::None] {
            let why = obstacle(&record(role, 2), true, false).unwrap();
            assert!(why.contains("spec.restoreInPlace"), "{why}");
        }
    }

    #[test]
    fn a_restore_learns_the_last_role_unless_the_link_is_unused() {
        let peer_generation = |record: Record| Some(record.last_role()?.peer_generation());
        assert_eq!(peer_generation(record(Role::Source, 3)), Some(2));
        assert_eq!(peer_generation(record(Role::Standby, 3)), Some(3));

        // A state that was rebuilt from the claims knows nothing about the pair.
        assert_eq!(peer_generation(Record::default()), Some(0));
        let inviting = Record {
            is_link_unused: true,
            ..Record::default()
        };
        assert_eq!(peer_generation(inviting), None);
    }
}
