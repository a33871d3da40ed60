//! The released names under `pontoon::telemetry`.

pub use pontoon_common::telemetry::{FILTER, Format, own_level, set_level, start};
pub mod file {
    pub use pontoon_common::telemetry::file::{Rotating, dropped_lines};
}
