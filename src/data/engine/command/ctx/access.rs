//! The methods of [`Ctx`] that other crates need, and that no release had. They are in a trait to
//! keep them out of the stable public API. This crate calls the inherent methods of the same names.

use pontoon_keyspace::mutation::Mutation;

use super::Ctx;
use crate::command::CommandError;

pub trait DataAccess {
    /// Applies a mutation, which is the only way to change data. A failed mutation changes nothing.
    fn mutate(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError>;
}

impl DataAccess for Ctx<'_> {
    fn mutate(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        Ctx::mutate(self, mutation)
    }
}
