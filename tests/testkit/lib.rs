//! What the test programs share, above all a sequential model of the data and the checkers that
//! compare recorded histories with it.

pub mod linearizability;
pub mod model;
pub mod order;
pub mod pace;
#[cfg(test)]
mod tests;

/// The commands that Pontoon has and Redis 7.2 lacks, by full name in lower case. The comparisons
/// with Redis leave them out.
pub const EXTENSIONS: &[&str] = &[];
