//! Decides what a node does with its volume at startup, and notices when the data disappears.
//!
//! Invariant: a node that once had data never starts with an empty volume. Any of these shows that
//! it had data:
//!
//! - The operator launched it with [`Origin::Existing`].
//! - The `HAS_RUN` marker file, which survives container restarts, exists.
//! - The node is not joining, and the primary Service's EndpointSlice shows that its cluster has
//!   had a primary. This needs the API server, so it is checked only if the volume is empty.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use pontoon_common::{background, data_dir, fs};
use pontoon_disk_key::{Source, Unlocked};
use pontoon_kube::launch::{Origin, RegionCopy, Restore, Restored, path};
use pontoon_node::corruption;

use crate::pod::Pod;
use crate::termination::Failure;

/// A marker file in the scratch directory. It exists once the node's log has held a vote or an
/// entry during the life of this pod.
const HAS_RUN: &str = "has-run";
/// The file in the data directory that holds a [`Record`]. Writing it completes a recovery.
const RECORD: &str = "restored.json";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The work that a volume needs before the node can run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preparation<'a> {
    Nothing,
    Restore(&'a Restore),
    Recover { from: &'a str },
    Copy(&'a RegionCopy),
}

/// The restore or recovery that created a cluster.
#[derive(Serialize, Deserialize)]
struct Record {
    cluster: String,
    restored: Restored,
}

fn marker(pod: &Pod) -> PathBuf {
    pod.file(path::SCRATCH, HAS_RUN)
}

/// Whether an earlier container of this pod had data.
pub(crate) fn has_run(pod: &Pod) -> bool {
    pontoon_common::fs::may_exist(&marker(pod))
}

pub(crate) fn mark_as_run(pod: &Pod) -> io::Result<()> {
    std::fs::write(marker(pod), "")
}

/// Whether `dir` holds a node's data. An I/O error is returned instead of false, because it does
/// not prove that the data is gone.
pub(crate) fn has_data(dir: &Path) -> io::Result<bool> {
    Ok(dir.join(data_dir::CLUSTER).try_exists()? && dir.join("log").try_exists()?)
}

/// Decides whether the volume needs a restore or a recovery, and fails if its data is lost or
/// corrupt. `published_term` resolves to this cluster's term on the primary's EndpointSlice.
pub(crate) async fn inspect(
    pod: &Pod,
    published_term: impl Future<Output = u64>,
) -> anyhow::Result<Preparation<'_>> {
    let dir = pod.data_dir();
    if let Some(failure) = marked_corrupt(&dir) {
        return Err(failure.into());
    }

    let origin = &pod.launch.origin;
    if has_data(&dir).with_context(|| format!("cannot read {}", dir.display()))? {
        return Ok(match origin {
            Origin::Recover { from } if restored(pod)?.is_none() => Preparation::Recover { from },
            _ => Preparation::Nothing,
        });
    }

    let lost = |evidence: &str| {
        let reason = format!("{} is missing or incomplete, but {evidence}", dir.display());
        Err(Failure::VolumeEmpty(reason).into())
    };
    if *origin == Origin::Existing || has_run(pod) {
        return lost("this node has run before");
    }
    // A joining node is expected to be empty while its cluster has a primary. If it is really a
    // member that lost its log, it finds out when it asks the other members for admission.
    if *origin != Origin::Join && published_term.await > 0 {
        return lost("its cluster has already had a primary");
    }

    Ok(match origin {
        Origin::Restore(restore) => Preparation::Restore(restore),
        Origin::Recover { from } => Preparation::Recover { from },
        Origin::Standby(copy) => Preparation::Copy(copy),
        Origin::Bootstrap => {
            data_dir::make_new(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
            Preparation::Nothing
        }
        Origin::Join | Origin::Existing => Preparation::Nothing,
    })
}

/// Unlocks the data directory as it is. Fails if an encrypted node lacks its keys, so that a
/// restore or a recovery waits for them instead of failing.
pub(crate) fn unlock(pod: &Pod) -> Result<Unlocked, pontoon_disk_key::Error> {
    let keys = pod.disk_keys();
    keys.as_ref().map(Source::read).transpose()?;
    pontoon_disk_key::unlock_existing(&pod.data_dir(), keys.as_ref())
}

pub(crate) fn marked_corrupt(dir: &Path) -> Option<Failure> {
    let marker = dir.join(data_dir::CORRUPT_MARKER);
    let details = || match std::fs::read_to_string(&marker) {
        Ok(details) => details.trim().to_string(),
        Err(error) => format!("cannot read the details ({error})"),
    };
    marker.exists().then(|| Failure::VolumeCorrupt(details()))
}

fn deleted(dir: &Path) -> Option<Failure> {
    let reason = || format!("{} was deleted while the node ran", dir.display());
    matches!(has_data(dir), Ok(false)).then(|| Failure::VolumeEmpty(reason()))
}

/// Resolves when the data directory of a running node has been deleted. The node would otherwise
/// keep acknowledging writes to files that no longer exist.
pub(crate) async fn wait_for_loss(pod: &Pod) -> Failure {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let dir = pod.data_dir();
        if let Ok(Some(failure)) = background::blocking(move || deleted(&dir)).await {
            return failure;
        }
    }
}

/// Replaces the error that stopped the node with a [`Failure`] if the volume is the cause.
pub(crate) fn explain(pod: &Pod, error: anyhow::Error) -> anyhow::Error {
    let failure = if let Some(lost) = error.downcast_ref::<pontoon_raft::LogLost>() {
        let reason = format!(
            "the log is empty, but node {} knows it as a member",
            lost.by
        );
        Some(Failure::VolumeEmpty(reason))
    } else {
        let deleted = deleted(&pod.data_dir()).filter(|_| has_run(pod));
        deleted.or_else(|| corruption::damage_in(&error).map(Failure::VolumeCorrupt))
    };
    failure.map_or(error, Into::into)
}

/// The point at which this cluster was restored or recovered, if that happened on this volume.
pub(crate) fn restored(pod: &Pod) -> anyhow::Result<Option<Restored>> {
    let file = pod.data_dir().join(RECORD);
    let context = || format!("cannot read {}", file.display());
    let text = match std::fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.with_context(context)?,
    };
    let record: Record = serde_json::from_slice(&text).with_context(context)?;
    Ok((record.cluster == pod.launch.cluster).then_some(record.restored))
}

/// Durably records in the data directory `dir` how `cluster` was created.
pub(crate) fn record(dir: &Path, cluster: &str, restored: Restored) -> anyhow::Result<()> {
    let cluster = cluster.into();
    let text = serde_json::to_vec(&Record { cluster, restored })?;
    let file = dir.join(RECORD);
    fs::replace(&file, &text, 0o644).with_context(|| format!("cannot write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;
    use pontoon_kube::launch::{ArchiveSource, Target, exit};

    use super::*;
    use crate::pod::testing::example;
    use crate::termination::exit_code;

    fn restore() -> Origin {
        Origin::Restore(Restore {
            source: ArchiveSource {
                store: "s3://backups".into(),
                credentials_secret: "store".into(),
                master_key_secret: "key".into(),
                timeline: "c-0".into(),
                seen: 1,
            },
            target: Target::Newest,
            shift_expiry: false,
            rules_secret: None,
            pair: None,
        })
    }

    fn recover() -> Origin {
        Origin::Recover { from: "c-0".into() }
    }

    fn fill(pod: &Pod) {
        std::fs::create_dir_all(pod.data_dir().join("log")).unwrap();
        data_dir::mark(&pod.data_dir(), "c-1").unwrap();
    }

    /// Inspects the volume with the API server unreachable. Panics if the inspection waits for it.
    fn offline(pod: &Pod) -> Result<Preparation<'_>, Option<i32>> {
        let inspected = inspect(pod, pending()).now_or_never().unwrap();
        inspected.map_err(|error| exit_code(&error))
    }

    fn at_term(pod: &Pod, term: u64) -> Result<Preparation<'_>, Option<i32>> {
        let inspected = inspect(pod, ready(term)).now_or_never().unwrap();
        inspected.map_err(|error| exit_code(&error))
    }

    const EMPTY: Result<Preparation<'_>, Option<i32>> = Err(Some(exit::VOLUME_EMPTY));

    #[test]
    fn a_node_with_data_starts_without_the_api_server() {
        for origin in [Origin::Existing, Origin::Bootstrap, Origin::Join, restore()] {
            let (pod, _root) = example(origin);
            fill(&pod);
            assert_eq!(offline(&pod), Ok(Preparation::Nothing));
        }
    }

    #[test]
    fn a_node_that_has_run_does_not_start_empty() {
        assert_eq!(offline(&example(Origin::Existing).0), EMPTY);
        for origin in [Origin::Bootstrap, Origin::Join, restore(), recover()] {
            let (pod, _root) = example(origin);
            fill(&pod);
            mark_as_run(&pod).unwrap();
            std::fs::remove_dir(pod.data_dir().join("log")).unwrap();
            assert_eq!(offline(&pod), EMPTY);
        }
    }

    #[test]
    fn a_cluster_that_had_a_primary_is_not_created_again() {
        let standby = Origin::Standby(RegionCopy::default());
        for origin in [Origin::Bootstrap, restore(), recover(), standby] {
            let (pod, _root) = example(origin);
            assert!(inspect(&pod, pending()).now_or_never().is_none());
            assert_eq!(at_term(&pod, 1), EMPTY);
            at_term(&pod, 0).unwrap();
        }
        let (pod, _root) = example(Origin::Join);
        assert_eq!(offline(&pod), Ok(Preparation::Nothing));
    }

    #[test]
    fn a_recovery_is_repeated_until_it_is_recorded_for_this_cluster() {
        let (pod, _root) = example(recover());
        fill(&pod);
        let point = |index| Restored {
            index,
            time_ms: 0,
            damaged_files: 0,
            slots: None,
            source: None,
        };
        record(&pod.data_dir(), "c-0", point(5)).unwrap();
        assert_eq!(offline(&pod), Ok(Preparation::Recover { from: "c-0" }));
        record(&pod.data_dir(), "c-1", point(9)).unwrap();
        assert_eq!(offline(&pod), Ok(Preparation::Nothing));
        assert_eq!(restored(&pod).unwrap(), Some(point(9)));
    }

    #[test]
    fn a_corrupt_volume_is_reported() {
        let (pod, _root) = example(Origin::Existing);
        fill(&pod);
        std::fs::write(pod.data_dir().join(data_dir::CORRUPT_MARKER), "a bit").unwrap();
        assert_eq!(offline(&pod), Err(Some(exit::VOLUME_CORRUPT)));
    }

    #[test]
    fn a_missing_or_wrong_disk_key_has_its_own_exit_code() {
        let (mut pod, _root) = example(recover());
        pod.launch.is_encrypted = true;
        let code = || {
            unlock(&pod)
                .err()
                .map(|e| exit_code(&explain(&pod, e.into())))
        };
        let locked = Some(Some(pontoon_disk_key::EXIT_CODE.into()));
        assert_eq!(code(), locked);

        let file = pod.file(path::DISK_KEY, path::DISK_KEY_FILE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "1".repeat(64)).unwrap();
        drop(pontoon_disk_key::unlock(&pod.data_dir(), pod.disk_keys().as_ref()).unwrap());
        fill(&pod);
        assert_eq!(code(), None);

        std::fs::write(&file, "2".repeat(64)).unwrap();
        assert_eq!(code(), locked);
    }

    #[test]
    fn only_errors_of_the_volume_ask_for_a_replacement() {
        let (pod, _root) = example(Origin::Existing);
        fill(&pod);
        mark_as_run(&pod).unwrap();
        let code = |error| exit_code(&explain(&pod, error));
        assert_eq!(code(anyhow::anyhow!("cannot listen")), None);

        let lost = pontoon_raft::LogLost { own: 1, by: 2 };
        assert_eq!(code(lost.into()), Some(exit::VOLUME_EMPTY));

        let damage = pontoon_wal::Error::Damage {
            file: "7.log".into(),
            offset: 9,
            what: "a bit".into(),
        };
        assert_eq!(code(damage.into()), Some(exit::VOLUME_CORRUPT));

        std::fs::remove_dir_all(pod.data_dir()).unwrap();
        let stopped = anyhow::anyhow!("the log stopped");
        assert_eq!(code(stopped), Some(exit::VOLUME_EMPTY));
    }
}
