//! Consensus: openraft, and the log, the network and the state machine that it asks for.
//!
//! Everything above sees `group::Group`; `node.rs` alone reads openraft's metrics besides.
//!
//! Reading order: `group` joins the parts and has their tasks; `log_storage`, `network` and `state_machine` are what openraft asks
//! for; `lease` and `reads` make reads linearizable; `peer_service` answers other nodes, `admin` operators.

pub mod admin;
pub mod background_runtime;
mod backup_source;
mod clock_sync;
mod cluster_version;
mod codec;
pub mod force_recover;
pub mod group;
mod join_guard;
pub mod leader_transfer;
pub mod lease;
pub mod limits;
pub mod listener;
pub mod log_retention;
pub mod log_storage;
pub mod network;
pub mod peer_service;
pub mod peers;
pub mod read_index;
pub mod reload;
pub mod snapshot_stream;
mod snapshots;
pub mod state_machine;
mod throttle;
pub mod types;
pub mod wire;
pub mod witness;
