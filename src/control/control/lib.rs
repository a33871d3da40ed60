//! The control plane's model: the desired and observed state of a service, the plans, and the
//! planner that decides the next step from one state to the other.
//!
//! This crate uses no database, web server or process, so any controller can share it.

pub mod clock;
pub mod colocation;
pub mod combinations;
pub mod deletion;
pub mod durability;
pub mod encryption;
pub mod events;
pub mod http;
pub mod invitation;
pub mod model;
pub mod pair;
pub mod plan;
pub mod planner;
pub mod shards;
pub mod tiering;
pub mod workload;
