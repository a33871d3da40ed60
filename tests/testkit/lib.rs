//! Code shared by the test programs: mainly a sequential model of the data, and the checkers that
//! compare recorded histories with it.

pub mod linearizability;
pub mod model;
pub mod order;
pub mod pace;
pub mod serializability;
#[cfg(test)]
mod tests;
