//! Gives a service in a pair of regions a new copy of the other region when its nodes ask for one.
//!
//! The nodes replicate and change their roles by themselves, and keep the roles in their own log,
//! so a controller records nothing for this job.
//!
//! Invariants:
//! - Data that may hold writes of its own is replaced only after those are saved.
//! - A copy never replaces the data of a service that was promoted while the copy was loading.

use pontoon_proto::RegionStatus;

use crate::has_bug;

/// What a new copy needs from a controller. Every call can be repeated.
pub trait Platform {
    /// A copy that is ready to replace the service's data. Until it is dropped, the platform starts
    /// no promotion.
    type Copy;

    /// Archives the service's data, or has a user agree to its loss. Returns whether that is done.
    async fn save_own_writes(&mut self) -> anyhow::Result<bool>;

    /// Loads as much of the copy as the platform can while the current nodes keep serving.
    async fn load_copy(&mut self, status: &RegionStatus) -> anyhow::Result<Self::Copy>;

    /// Asks the primary for the status of the pair.
    async fn status(&mut self) -> anyhow::Result<RegionStatus>;
}

/// Returns the copy to which the caller must now switch, if the service with this `status` needs one.
pub async fn prepare_copy<P: Platform>(
    platform: &mut P,
    status: &RegionStatus,
) -> anyhow::Result<Option<P::Copy>> {
    if !status.needs_copy || status.superseded && !platform.save_own_writes().await? {
        return Ok(None);
    }
    let copy = platform.load_copy(status).await?;

    // A forced promotion during the copy has made the current data the one to keep.
    let now = platform.status().await?;
    let is_unchanged = now.needs_copy
        && now.generation == status.generation
        && now.superseded == status.superseded;
    Ok((is_unchanged || has_bug("ignores-promotion")).then_some(copy))
}
