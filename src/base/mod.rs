//! What all else stands on: limits, clocks, numbers, patterns, files, sockets. It uses no other module.

pub mod allow;
pub mod clock;
pub mod durable;
pub mod gently;
pub mod glob;
pub mod handover;
pub mod http;
pub mod limits;
pub mod lock;
pub(crate) mod memory;
pub mod near;
pub mod number;
pub mod planted;
pub mod program;
pub mod remains;
pub mod rows;
pub mod secret;
pub mod slot;
pub mod socket;
pub mod together;
pub mod work;
