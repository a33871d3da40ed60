//! The released names under `pontoon::node`.

pub use pontoon_node::check;
pub use pontoon_node::compat::env::run_on;
pub use pontoon_node::compat::run;
pub mod corruption {
    pub use pontoon_node::compat::scrub;
    pub use pontoon_node::corruption::{damage_in, note, refuse};
}
pub mod damage {
    pub use pontoon_common::data_dir::CORRUPT_MARKER as MARK;
    pub use pontoon_node::compat::scrub;
    pub use pontoon_node::corruption::{damage_in, note, refuse};
}
pub mod env {
    pub use pontoon_node::compat::env::Env;
    pub use pontoon_node::env::SystemEnv;
}
pub mod ground {
    pub use pontoon_node::compat::env::{Env, Env as Ground};
    pub use pontoon_node::env::{SystemEnv as Machine, SystemEnv};
}
pub mod limits {
    pub use pontoon_node::limits::RELAYS_QUEUED_MAX;
}
pub mod preflight {
    pub use pontoon_node::preflight::{Findings, Purpose, inspect};
}
pub mod process {
    pub use pontoon_node::process::prepare;
}
pub mod restore {
    pub use pontoon_node::compat::Target;
    pub use pontoon_node::compat::{restore, restore_with};
    pub use pontoon_node::restore::Restored;
}
pub mod verify {
    pub use pontoon_node::verify::verify;
}
