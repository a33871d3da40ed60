//! The released items whose signatures have a released enum of `pontoon_keyspace::compat`.

use pontoon_keyspace::compat::mutation::{Mutation, to_current, to_released};
use pontoon_keyspace::rdb;

use crate::command::propagate::{self, Record};
use crate::command::table::Spec;
use crate::command::testing::Shell;
use crate::command::{Args, CommandError, Ctx, generic};

impl Ctx<'_> {
    /// Applies a mutation. A failed mutation changes nothing.
    pub fn apply(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        self.mutate(to_current(mutation))
    }
}

impl Shell {
    /// Applies a mutation directly, without a command.
    pub fn apply(&mut self, mutation: Mutation<'_>) {
        self.mutate(to_current(mutation));
    }
}

/// See [`generic::build`].
///
/// # Panics
/// Panics if the value has a type that no release had, because no released mutation can create it.
pub fn build<E>(
    key: (u32, &[u8]),
    value: &rdb::Value,
    expire_at: u64,
    apply: &mut impl FnMut(Mutation<'_>) -> Result<(), E>,
) -> Result<(), E> {
    generic::build(key, value, expire_at, &mut |mutation| {
        apply(to_released(mutation).expect("the value has a released type"))
    })
}

/// An executed command with its mutations and reply.
pub struct Done<'a> {
    pub spec: &'static Spec,
    pub args: Args<'a>,
    pub db: u32,
    pub changes: Vec<Mutation<'a>>,
    pub reply: &'a [u8],
    pub unlink_expired: bool,
    pub unlink_replaced: bool,
    pub stream_len: usize,
    pub expire_at: u64,
}

impl Record {
    /// Records a finished command, in a form that a replica can run deterministically.
    pub fn add(&mut self, done: &Done<'_>) {
        self.add_command(&propagate::Done {
            spec: done.spec,
            args: done.args,
            db: done.db,
            changes: done.changes.iter().copied().map(to_current).collect(),
            reply: done.reply,
            unlink_expired: done.unlink_expired,
            unlink_replaced: done.unlink_replaced,
            stream_len: done.stream_len,
            expire_at: done.expire_at,
        });
    }
}
