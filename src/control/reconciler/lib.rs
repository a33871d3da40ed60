//! The jobs that change a service, for all three controllers: the command line, the console and the
//! Kubernetes operator.
//!
//! Each module carries out one job, and defines the `Platform` trait that the job needs. A
//! controller implements that trait with processes, containers or Kubernetes objects, and keeps the
//! job's record in its own place. It also reports events as a [`Reporter`], and words advice for
//! its users with a [`Wording`]. `docs/internals/reconciler.md` explains the design.
//!
//! Invariant: a controller can be killed before or after any call to its platform. The job then
//! finishes or rolls back from the stored records alone, which `tests` checks.

// The traits are internal, and only the controllers know whether their futures must be `Send`.
#![allow(async_fn_in_trait)]

mod advice;
pub mod backups;
pub mod deletion;
pub mod pair;
pub mod repair;
pub mod resharding;
pub mod restore;
#[cfg(test)]
mod tests;

pub use advice::{Wording, needs_user};

/// What an event is about. Each controller maps this to the kinds or reasons that it has released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// Something needs a user's attention.
    Problem,
    /// A node has joined or left because of a change of the plan or the release.
    Resize,
    /// A node has taken the place of one that failed or shared its host.
    Replacement,
    /// A node has taken the place of one whose disk had the wrong encryption.
    Encryption,
    /// A node that was not a member has been deleted.
    Cleanup,
}

/// Shows events to a controller's users.
pub trait Reporter {
    async fn report(&mut self, kind: EventKind, text: String);
}

/// Whether a test has injected the bug with this name, to show that it is caught.
#[cfg(not(test))]
fn has_bug(_name: &str) -> bool {
    false
}

#[cfg(test)]
use tests::has_bug;
