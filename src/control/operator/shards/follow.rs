//! Gives a standby region as many shards as its source has. The slots move in the source's log.
//!
//! Invariants:
//! - A shard is listed only once it has its copy, and the list does not change while a request is
//!   pending. A forced promotion thus finds every listed shard, and misses none.
//! - A promoted cache keeps its shards until a user changes `spec.shards`.

use kube::ResourceExt;

use pontoon_control::shards::{SHARDS_MAX, id_of};
use pontoon_kube::launch::CopiedPart;
use pontoon_kube::names::{label, reason};
use pontoon_proto::RegionStatus;
use pontoon_reconciler::resharding::Occasion;

use super::{Memory, is_derived};
use crate::context::names;
use crate::reconcile::Pass;

impl Pass<'_> {
    /// `spec.shards`, with 0 for an omitted field, so that setting it to 1 is a change.
    fn written_shards(&self) -> u16 {
        self.spec_shards.unwrap_or(0)
    }

    /// The number of shards that the cache should have.
    pub(crate) fn wanted_shards(&self) -> u16 {
        let record = &self.state.region;
        let layout = &self.state.layout;
        if record.follows_shards || record.ignored_shards == Some(self.written_shards()) {
            layout.goal().unwrap_or(layout.count())
        } else {
            self.spec_shards.unwrap_or(1)
        }
    }

    /// Takes the shards of a paired cache whose state was lost from their claims, because its spec
    /// may name another number.
    pub(crate) fn adopt_paired_shards(&mut self) {
        if self.state.cluster.is_empty() || self.cache.spec.region.is_none() {
            return;
        }

        let claims = self.ctx.stores.claims.state();
        let has_claims = |number: &u16| {
            let name = id_of(names(self.cache).cache, *number);
            claims.iter().any(|claim| {
                claim.namespace() == self.cache.namespace()
                    && claim.labels().get(label::CACHE) == Some(&name)
            })
        };
        let count = (1..SHARDS_MAX).find(|number| !has_claims(number));

        self.state.layout.keep(count.unwrap_or(SHARDS_MAX));
        self.state.region.ignored_shards = Some(self.written_shards());
    }

    /// Hands the number of shards to the source, or takes it back. Shards that are still being added
    /// have no slots, and are dropped.
    pub(crate) fn set_following(&mut self, follows_shards: bool) {
        if self.state.region.follows_shards != follows_shards {
            self.state.region.follows_shards = follows_shards;
            self.state.region.ignored_shards = Some(self.written_shards());
            self.state.layout.keep(self.state.layout.established());
            self.memory.resharding = Memory::default();
            self.is_busy = true;
        }
    }

    /// At shard 0, takes the next step toward the source's number of shards. Returns whether the
    /// pass must leave the shards alone otherwise.
    pub(super) async fn follow_shards(&mut self) -> anyhow::Result<bool> {
        if is_derived(self.cache) || self.state.joint_restore.is_some() {
            return Ok(false);
        }
        let written = self.written_shards();

        if !self.is_standby() {
            let was_following = self.state.region.follows_shards;
            self.set_following(false);
            let record = &mut self.state.region;
            record.ignored_shards.take_if(|ignored| *ignored != written);
            self.save().await?;

            let count = self.state.layout.count();
            if was_following && count != written.max(1) {
                let text = format!("the number of shards stays {count} until spec.shards changes");
                self.ctx.note(self.cache, reason::RESHARDING, text).await;
            }
            return Ok(was_following);
        }

        // A restored cache is a standby until it has asked the other region, but follows nothing.
        if let Some(status) = self.region.status.clone().filter(|s| s.wanted_shards != 0) {
            self.set_following(true);
            if self.pending_request().is_none() && !self.has_outdated_layout() {
                self.follow_count(&status).await?;
            }
        }
        if self.state.region.follows_shards {
            self.state.region.ignored_shards = Some(written);
        }
        self.save().await.map(|()| true)
    }

    async fn follow_count(&mut self, status: &RegionStatus) -> anyhow::Result<()> {
        let wanted = u16::try_from(status.wanted_shards)?;
        let layout = &self.state.layout;
        let count = layout.count();
        let established = layout.established();
        let is_settled = wanted == count && status.settled_shards == status.wanted_shards;
        if is_settled && layout.goal().is_none() {
            return Ok(());
        }
        if wanted > count && !self.can_add_shards(wanted) {
            return Ok(());
        }

        self.doing
            .get_or_insert(format!("following the source's change to {wanted} shards"));
        self.is_busy = true;
        let has_leftovers = self.delete_caches_from(count).await?;

        // A fork of the standby needs the whole log of a removed shard, and the list of the new ones.
        let lacks_backups = self.cache.spec.backup.is_none();
        if wanted < count {
            if lacks_backups || established < count || self.is_archived(Occasion::Removal).await? {
                self.state.layout.follow(established.min(wanted), wanted);
            }
        } else if wanted > count && !has_leftovers {
            self.state.layout.follow(established, wanted);
        } else if established < count {
            if self.are_added_shards_ready() {
                self.state.layout.follow(count, count);
            }
        } else if is_settled && !has_leftovers {
            if lacks_backups || self.is_archived(Occasion::End).await? {
                self.state.layout.end_change();
                let text = format!("the number of shards is now {count}, as at the source");
                self.ctx.note(self.cache, reason::RESHARDING, text).await;
            }
        } else {
            self.state.layout.follow(count, count);
        }
        Ok(())
    }

    /// Whether the cache can have `wanted` shards. Reports why not.
    fn can_add_shards(&mut self, wanted: u16) -> bool {
        let primary = self.observed.primary();
        let is_old = primary.is_some_and(|primary| primary.version.starts_with("0.5."));
        if is_old || wanted > SHARDS_MAX {
            self.problems.push(format!(
                "the source has {wanted} shards, which the release of these nodes cannot copy; \
                 change spec.version"
            ));
            return false;
        }
        true
    }

    fn are_added_shards_ready(&self) -> bool {
        // A node that has not restarted since the conversion began cannot read the list of shards.
        let mut nodes = self.observed.objects.values();
        let is_restarting =
            self.state.layout.established() == 1 && nodes.any(|node| node.needs_restart);

        let mut states = self.other_states().into_iter();
        !is_restarting && states.all(|(_, state)| state.is_some_and(|state| state.has_served))
    }

    /// At a shard without nodes, starts its copy if shard 0 is adding it.
    pub(crate) async fn copy_added_shard(&mut self) -> anyhow::Result<()> {
        self.doing = Some("waiting for shard 0".into());
        self.is_busy = true;

        let number = self.own_number();
        let Some(first) = self.first_state().filter(|first| {
            let is_added = first.layout.is_added(number) && number < first.layout.count();
            is_added && first.region.follows_shards && first.joint_restore.is_none()
        }) else {
            return Ok(());
        };

        let generation = first.region.generation;
        self.add_copying_node(CopiedPart::Added { number, generation });
        let text = "copying the shard that the source has added".into();
        self.commit(reason::COPYING, text).await
    }

    /// Whether each shard that is not being added has reported a primary.
    pub(crate) fn have_listed_shards_primaries(&self) -> bool {
        let shards = self.ctx.shards_of(self.cache).into_iter();
        let mut others = shards.take(self.state.layout.established().into()).skip(1);
        others.all(|shard| shard.is_some_and(|s| s.status.iter().any(|s| s.primary.is_some())))
    }

    /// Whether the primary with this `status` has yet to read a standby's newest list of shards.
    pub(crate) fn has_outdated_list(&self, status: &RegionStatus) -> bool {
        let listed = u32::from(self.state.layout.established());
        self.state.region.follows_shards && status.listed_shards.max(1) != listed
    }
}
