//! What a service should be, what it is, and the planner that decides the next step between them.
//!
//! Always: no database, web server or process is used here, so any controller can share it.

pub mod colocation;
pub mod model;
pub mod plan;
pub mod planner;
