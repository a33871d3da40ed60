//! The definitions that the operator, its pods and the console share: the `Cache` resource, the
//! names of the objects that belong to a `Cache`, and the instructions that a pod is started with.
//!
//! This crate sends no requests. Everything in it is stored in Kubernetes, so names and fields can
//! be added but not changed.

pub mod crd;
pub mod image;
pub mod launch;
pub mod names;
pub mod pruning;
pub mod quantity;
pub mod region;
pub mod settings;
pub mod shards;
pub mod spec;
pub mod status;

pub use spec::{Cache, CacheSpec};
pub use status::CacheStatus;
