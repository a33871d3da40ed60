//! Whether a cluster's supervisor and gateways are running, as seen from another process.
//!
//! Invariant: a supervisor that stops cleanly sets `running` to false in `service.json` before it
//! releases the directory's lock. If the lock is free and `running` is still true, the supervisor
//! has therefore crashed. This also holds for the supervisors of earlier releases.

use std::net::SocketAddr;
use std::path::Path;

use crate::cluster_dir::{lock_holder, try_held};
use crate::process::Identity;
use crate::run::read_processes;
use crate::status_file::{self, StatusFile, gateway_name};
use crate::{Error, spec};

/// The state of a cluster's supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SupervisorState {
    /// The supervisor is running. `after_crash` is set if its predecessor did not stop cleanly.
    Running {
        process: Identity,
        after_crash: bool,
    },
    /// The supervisor was never started, or stopped the cluster cleanly.
    Stopped,
    /// The supervisor was killed, or its machine failed.
    Crashed,
    /// The supervisor is starting or stopping, or an offline operation has locked the directory.
    Changing,
}

/// The state of a cluster's supervisor and gateway processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Liveness {
    pub supervisor: SupervisorState,
    /// One entry per gateway; `None` if it is not running.
    pub gateways: Vec<Option<Identity>>,
    /// Where this machine reaches the service endpoint.
    pub endpoint: SocketAddr,
}

impl Liveness {
    /// Reads the state of the cluster in `dir`.
    ///
    /// # Errors
    /// Returns [`Error::NoCluster`] if `cluster.json` is missing. Also fails if it, the lock or the
    /// list of processes is unreadable.
    pub fn of(dir: &Path) -> Result<Liveness, Error> {
        let spec = spec::require(dir)?;
        let was_held = try_held(dir)?;
        let file = StatusFile::read(dir).unwrap_or_default();

        let processes = read_processes(dir)?;
        let gateway = |number| {
            processes
                .get(&gateway_name(number))
                .filter(|p| p.is_running())
                .cloned()
        };
        let gateways = (1..=file.gateways.len()).map(gateway).collect();

        let supervisor = if was_held {
            let holder = lock_holder(dir)
                .and_then(Identity::of)
                .filter(|_| file.running);
            holder.map_or(SupervisorState::Changing, |process| {
                SupervisorState::Running {
                    process,
                    after_crash: file.after_crash,
                }
            })
        } else if !exited_uncleanly(dir) {
            SupervisorState::Stopped
        } else if try_held(dir)? {
            // A new supervisor took the lock and wrote the status file after the first lock check.
            SupervisorState::Changing
        } else {
            SupervisorState::Crashed
        };

        Ok(Liveness {
            supervisor,
            gateways,
            endpoint: SocketAddr::new(spec.local(), spec.port),
        })
    }
}

/// Whether the last supervisor of `dir`, which no longer runs, did not stop cleanly.
pub(crate) fn exited_uncleanly(dir: &Path) -> bool {
    // An unreadable status file also counts as a crash. The file is not synced, so a power failure
    // may leave it truncated.
    StatusFile::read(dir).map_or_else(
        |_| dir.join(status_file::FILE).exists(),
        |file| file.running,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterDir, Plan, SpecOverrides, free_ports};

    #[test]
    fn a_crash_differs_from_a_stop() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path();
        let state = || Liveness::of(dir).unwrap().supervisor;
        let write = |running| {
            let file = StatusFile {
                running,
                ..StatusFile::default()
            };
            file.write(dir).unwrap();
        };
        let overrides = SpecOverrides {
            plan: Some(Plan::Startup),
            port: free_ports(1).unwrap().pop(),
            ..SpecOverrides::default()
        };
        drop(ClusterDir::open(dir, &overrides).unwrap());
        assert_eq!(state(), SupervisorState::Stopped, "never started");

        let lock = ClusterDir::open(dir, &overrides).unwrap();
        assert_eq!(state(), SupervisorState::Changing);
        write(true);
        assert!(matches!(state(), SupervisorState::Running { .. }));
        drop(lock);
        assert_eq!(state(), SupervisorState::Crashed);
        write(false);
        assert_eq!(state(), SupervisorState::Stopped);
        std::fs::write(dir.join(status_file::FILE), "").unwrap();
        assert_eq!(state(), SupervisorState::Crashed, "a power failure");
    }
}
