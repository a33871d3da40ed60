//! The released enum of mutations, and the released functions that take or return one.
//!
//! Invariant: this list never changes. A later kind of mutation has no released form, and the
//! released reader reports it as unknown, as the release itself would.

use crate::mutation as current;
use crate::mutation::codec::{self, Error, Writer};
use crate::rules::{self, Rules};
use crate::{Diverged, Effects, Keyspace, Mutate};

/// The offset with which the released `StrRange` stands for `ModuleSet`. No string is that long.
const WHOLE_VALUE: u64 = u64::MAX;

/// Declares the enum, and the conversions of the variants that exist under the same name today.
macro_rules! released_mutations {
    ($($Variant:ident { $($field:ident: $Field:ty),* })*) => {
        /// One change. [`current::Mutation`] describes the variants.
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub enum Mutation<'a> {
            $($Variant { $($field: $Field),* },)*
        }

        pub fn to_current(mutation: Mutation<'_>) -> current::Mutation<'_> {
            match mutation {
                Mutation::StrRange { db, key, offset: WHOLE_VALUE, bytes } => {
                    current::Mutation::ModuleSet { db, key, value: bytes }
                }
                $(Mutation::$Variant { $($field),* } => {
                    current::Mutation::$Variant { $($field),* }
                })*
            }
        }

        /// Fails for a kind of mutation that no release had.
        pub fn to_released(mutation: current::Mutation<'_>) -> Result<Mutation<'_>, Error> {
            if let current::Mutation::ModuleSet { db, key, value } = mutation {
                return Ok(Mutation::StrRange { db, key, offset: WHOLE_VALUE, bytes: value });
            }

            match mutation {
                $(current::Mutation::$Variant { $($field),* } => {
                    Ok(Mutation::$Variant { $($field),* })
                })*
                _ => Err(Error::UnknownKind(mutation.kind() as u8)),
            }
        }
    };
}

released_mutations! {
    StrSet { db: u32, key: &'a [u8], value: &'a [u8], expire_at: u64 }
    StrRange { db: u32, key: &'a [u8], offset: u64, bytes: &'a [u8] }
    Del { db: u32, key: &'a [u8] }
    Expire { db: u32, key: &'a [u8], at: u64 }
    Rename { db: u32, key: &'a [u8], to_db: u32, to: &'a [u8] }
    Copy { db: u32, key: &'a [u8], to_db: u32, to: &'a [u8] }
    FlushDb { db: u32 }
    SwapDb { a: u32, b: u32 }
    HashSet { db: u32, key: &'a [u8], field: &'a [u8], value: &'a [u8] }
    HashDel { db: u32, key: &'a [u8], field: &'a [u8] }
    SetAdd { db: u32, key: &'a [u8], member: &'a [u8] }
    SetDel { db: u32, key: &'a [u8], member: &'a [u8] }
    ZSetAdd { db: u32, key: &'a [u8], member: &'a [u8], score: f64 }
    ZSetDel { db: u32, key: &'a [u8], member: &'a [u8] }
    ListPush { db: u32, key: &'a [u8], front: bool, value: &'a [u8] }
    ListPop { db: u32, key: &'a [u8], front: bool, count: u64 }
    ListSet { db: u32, key: &'a [u8], index: u64, value: &'a [u8] }
    ListInsert { db: u32, key: &'a [u8], index: u64, value: &'a [u8] }
    ListRemove { db: u32, key: &'a [u8], index: u64 }
    StreamAdd { db: u32, key: &'a [u8], id: u128, fields: &'a [u8] }
    StreamDel { db: u32, key: &'a [u8], id: u128 }
    StreamTrim { db: u32, key: &'a [u8], count: u64 }
    StreamSet { db: u32, key: &'a [u8], last: u128, max_deleted: u128, added: u64 }
    StreamGroup { db: u32, key: &'a [u8], group: &'a [u8], last: u128, read: Option<u64> }
    StreamGroupDel { db: u32, key: &'a [u8], group: &'a [u8] }
    StreamConsumer {
        db: u32, key: &'a [u8], group: &'a [u8], consumer: &'a [u8], seen: u64, active: Option<u64>
    }
    StreamConsumerDel { db: u32, key: &'a [u8], group: &'a [u8], consumer: &'a [u8] }
    StreamPending {
        db: u32, key: &'a [u8], group: &'a [u8], consumer: &'a [u8], id: u128, time: u64, count: u64
    }
    StreamAck { db: u32, key: &'a [u8], group: &'a [u8], id: u128 }
    SystemPut { table: u8, name: &'a [u8], value: &'a [u8] }
    SystemDel { table: u8, name: &'a [u8] }
    HashExpire { db: u32, key: &'a [u8], field: &'a [u8], at: u64 }
    StreamNack { db: u32, key: &'a [u8], group: &'a [u8], id: u128, count: u64 }
}

impl<'a> Mutation<'a> {
    /// The cluster version that introduced this kind of mutation.
    pub fn since(&self) -> u32 {
        to_current(*self).min_version()
    }

    /// The database and key that the mutation applies to, if any.
    pub fn key(&self) -> Option<(u32, &'a [u8])> {
        to_current(*self).key()
    }
}

/// Reads the mutations of a buffer in order, borrowing from it.
pub struct Reader<'a>(codec::Reader<'a>);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader(codec::Reader::new(bytes))
    }
}

impl<'a> Iterator for Reader<'a> {
    type Item = Result<Mutation<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.0.next()?.and_then(to_released))
    }
}

impl Writer {
    /// Appends one mutation.
    pub fn push(&mut self, mutation: &Mutation<'_>) {
        to_current(*mutation).append_to(self);
    }
}

impl Keyspace {
    /// See [`Mutate::mutate`].
    pub fn apply(
        &mut self,
        mutation: &Mutation<'_>,
        effects: &mut Effects,
    ) -> Result<(), Diverged> {
        self.mutate(&to_current(*mutation), effects)
    }
}

impl Rules {
    /// See [`rules::follow`].
    pub fn apply(&mut self, mutation: &Mutation<'_>) {
        rules::follow(self, &to_current(*mutation));
    }
}
