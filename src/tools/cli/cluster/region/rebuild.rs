//! Gives a paired service that has no primary a new copy of the other region, as after the loss of
//! its disks or of their key. The nodes are stopped meanwhile, and none of them is read.
//!
//! Invariants: a service whose last role was that of the source is replaced only by a later source.
//! Disks that may hold the only copy of a write are kept until they are archived.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, bail};

use pontoon_common::transfer::Meter;
use pontoon_control::pair::LastRole;
use pontoon_proto::{RegionHello, RegionRole, RegionStatus};
use pontoon_region::connector::LinkFile;
use pontoon_region::restored::ask;
use pontoon_supervisor::region::{self, last_role, resync};
use pontoon_supervisor::{Cluster, ClusterDir, replaced, shards};
use pontoon_term::progress::reported;

use super::copy::ServiceCopy;
use super::standby::{set_progress, with_progress};

/// A copy that has passed its checks.
pub(crate) struct Rebuild {
    /// What the copy reports to the source.
    status: RegionStatus,
    may_have_own_writes: bool,
}

impl Rebuild {
    /// Checks that the service in `root` can take a copy. `peer` is the other region's endpoint, or
    /// empty. No forced promotion can start until the returned lock is dropped.
    pub(super) async fn prepare(root: &Path, peer: &str) -> anyhow::Result<(Rebuild, File)> {
        let lock = region::try_lock(root)?;
        let lock = lock.context("the service is being promoted or copied; try again shortly")?;
        let last = last_role::read(root);

        let mut peers = [
            region::link(root)?.map(|link| link.peer),
            last.as_ref().map(|last| last.peer.clone()),
            Some(peer.into()),
        ]
        .into_iter()
        .flatten();
        let peer = peers.find(|peer| !peer.is_empty()).with_context(|| {
            format!(
                "the other region's endpoint is unknown; change the peer endpoint in {}",
                region::link_path(root).display()
            )
        })?;

        let theirs = ask(&LinkFile(region::link_path(root)), &peer).await;
        let theirs = theirs.with_context(|| {
            format!("the service has no primary, and the other region at {peer} does not answer")
        })?;
        check_roles(last.as_ref(), &theirs)?;

        if let Some(key) = Cluster::at(root).spec()?.disk_key {
            let read = tokio::task::spawn_blocking(move || key.source().read().map(drop));
            read.await?.context(
                "the copy needs a disk key; if the old one is lost, put a new one in its place",
            )?;
        }

        // A source that sees a later generation than its own would stop its writes.
        let generation = match theirs.generation {
            0 => last.as_ref().map_or(0, |last| last.generation),
            generation => generation,
        };
        let rebuild = Rebuild {
            status: RegionStatus {
                generation,
                peer,
                ..RegionStatus::default()
            },
            may_have_own_writes: last.is_none_or(|last| last.may_have_own_writes()),
        };
        Ok((rebuild, lock))
    }

    /// Accepts or refuses the request that awaits the supervisor of `root`, if there is one.
    pub(super) async fn answer(root: &Path) -> anyhow::Result<Option<(Rebuild, File)>> {
        let Some(peer) = resync::requested(root) else {
            return Ok(None);
        };

        match Rebuild::prepare(root, &peer).await {
            Ok(prepared) => Ok(resync::accept(root)?.then_some(prepared)),
            Err(error) => {
                let text = format!("nothing was changed: {error:#}");
                resync::end(root, Some(&text)).map(|()| None)
            }
        }
    }

    /// Switches the service, of which `first` is the stopped shard 0, to a new copy. After a failure
    /// it still has its nodes.
    pub(super) async fn run(&self, first: ClusterDir) -> anyhow::Result<()> {
        let root = &first.dir.clone();
        // The source gives no copy while any shard follows it.
        shards::stop_others(root).await?;

        let meter = Meter::default();
        let copying = with_progress(root, &meter, ServiceCopy::build(root, &self.status, &meter));
        let copy = reported("resync", || meter.describe(), copying).await?;

        if self.may_have_own_writes {
            for dir in shards::dirs(root)? {
                let kept = replaced::keep(&dir)?;
                tracing::warn!("{}", describe_kept(&kept));
            }
        }
        copy.install(first).await?;

        let standby = LastRole {
            generation: self.status.generation,
            peer: self.status.peer.clone(),
            ..LastRole::default()
        };
        last_role::write(root, standby)
    }

    /// Like [`Rebuild::run`], for an accepted request, whose sender gets the result.
    pub(super) async fn complete(self, first: ClusterDir) {
        let root = first.dir.clone();
        let failure = self.run(first).await.err();
        let failure = failure.map(|error| format!("the copy failed; resync again: {error:#}"));
        match &failure {
            Some(text) => tracing::warn!("{text}"),
            None => set_progress(&root, region::STARTING_COPY),
        }

        if let Err(error) = resync::end(&root, failure.as_deref()) {
            tracing::warn!("cannot record the end of the copy: {error:#}");
        }
    }
}

/// The warning about the old nodes in `kept`.
pub(super) fn describe_kept(kept: &Path) -> String {
    format!(
        "the old nodes may have writes that the other region lacks, so they are kept in {} until \
         they are archived, or you delete them",
        kept.display()
    )
}

/// Fails unless the other region, which has reported `theirs`, has the data to keep.
fn check_roles(last: Option<&LastRole>, theirs: &RegionHello) -> anyhow::Result<()> {
    if matches!(theirs.role(), RegionRole::Standby | RegionRole::HandedOver) {
        bail!(
            "the other region is a standby, so it gives no copy; repair or restore this service. To \
             keep that region's data instead, first force the promotion of that region"
        );
    }
    if last.is_some_and(|last| last.is_writable && last.generation >= theirs.generation) {
        bail!(
            "this service was the source when it last ran, so its disks may hold the only copy of \
             some writes; repair or restore it. To give up those writes, detach the other region, \
             and create a new standby of it"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_source_is_replaced_only_by_a_later_one() {
        use RegionRole::{Source, Standby, Unpaired};

        for (was_writable, role, generation, expected) in [
            (Some(false), Source, 2, None),
            (Some(false), Unpaired, 2, None),
            (Some(false), Standby, 2, Some("is a standby")),
            (Some(true), Source, 3, None),
            (Some(true), Source, 1, Some("only copy")),
            (Some(true), Unpaired, 0, Some("only copy")),
            (None, Source, 1, None),
        ] {
            let last = was_writable.map(|is_writable| LastRole {
                generation: 2,
                is_writable,
                ..LastRole::default()
            });
            let theirs = RegionHello {
                role: role.into(),
                generation,
                ..RegionHello::default()
            };

            let error = check_roles(last.as_ref(), &theirs).err();
            assert_eq!(error.is_some(), expected.is_some(), "{last:?}, {theirs:?}");
            if let Some((error, expected)) = error.zip(expected) {
                assert!(error.to_string().contains(expected), "{error}");
            }
        }
    }
}
