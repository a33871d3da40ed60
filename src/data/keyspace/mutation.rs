//! Mutations: the single representation of a change in the log, on standbys and in the store.
//!
//! A mutation records a result, not a request: values are final, expiry times absolute, and random
//! members already chosen. Applying the same mutations in the same order to equal data gives equal
//! data, with no clock, randomness or script involved. A node stops if it meets an unknown kind.
//!
//! To add a kind of mutation: represent it without a new variant, because the enum is released (see
//! `modules::set`). Number it in `kind.rs`, encode it in `codec.rs`, apply it in `apply.rs`, undo
//! it in `undo.rs`, and assign its cluster version in `version.rs` (a new version if the newest has
//! been released). The mutation is refused until every member supports that version, so existing
//! features must work without it until then.

pub mod codec;
pub mod entry;
mod kind;
pub mod version;

pub use entry::{Entry, Header};

/// One change. `db` is a database number; an `expire_at` of 0 means that the key never expires,
/// any other value is an internal time in milliseconds; see `clock_offset.rs`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Mutation<'a> {
    /// Sets the key to a string, replacing a value of any type.
    StrSet {
        db: u32,
        key: &'a [u8],
        value: &'a [u8],
        expire_at: u64,
    },
    /// Overwrites the bytes of a string from `offset` on. A shorter or absent string is first
    /// padded with zeros. For an append, `offset` is the string's current length. The
    /// offset `u64::MAX` stands for another kind of mutation, which sets a module's value.
    StrRange {
        db: u32,
        key: &'a [u8],
        offset: u64,
        bytes: &'a [u8],
    },
    /// Deletes the key.
    Del { db: u32, key: &'a [u8] },
    /// Sets the key's expiry time, or clears it if `at` is 0.
    Expire { db: u32, key: &'a [u8], at: u64 },
    /// Moves the value and its expiry time to another key or database, replacing the destination.
    Rename {
        db: u32,
        key: &'a [u8],
        to_db: u32,
        to: &'a [u8],
    },
    /// Copies the value and its expiry time to another key, replacing the destination.
    Copy {
        db: u32,
        key: &'a [u8],
        to_db: u32,
        to: &'a [u8],
    },
    /// Deletes all keys of a database.
    FlushDb { db: u32 },
    /// Swaps two databases.
    SwapDb { a: u32, b: u32 },
    /// Sets a hash field and clears its expiry time.
    HashSet {
        db: u32,
        key: &'a [u8],
        field: &'a [u8],
        value: &'a [u8],
    },
    /// Deletes a hash field, and the key if the hash becomes empty.
    HashDel {
        db: u32,
        key: &'a [u8],
        field: &'a [u8],
    },
    /// Adds a member to a set.
    SetAdd {
        db: u32,
        key: &'a [u8],
        member: &'a [u8],
    },
    /// Removes a member from a set, and deletes the key if the set becomes empty.
    SetDel {
        db: u32,
        key: &'a [u8],
        member: &'a [u8],
    },
    /// Adds a member to a sorted set, or updates its score.
    ZSetAdd {
        db: u32,
        key: &'a [u8],
        member: &'a [u8],
        score: f64,
    },
    /// Removes a member from a sorted set, and deletes the key if the set becomes empty.
    ZSetDel {
        db: u32,
        key: &'a [u8],
        member: &'a [u8],
    },
    /// Adds an element at one end of a list.
    ListPush {
        db: u32,
        key: &'a [u8],
        front: bool,
        value: &'a [u8],
    },
    /// Removes `count` elements from one end of a list, and deletes the key if none remain.
    ListPop {
        db: u32,
        key: &'a [u8],
        front: bool,
        count: u64,
    },
    /// Replaces the list element at a zero-based index.
    ListSet {
        db: u32,
        key: &'a [u8],
        index: u64,
        value: &'a [u8],
    },
    /// Inserts a list element before the one at `index`.
    ListInsert {
        db: u32,
        key: &'a [u8],
        index: u64,
        value: &'a [u8],
    },
    /// Removes the list element at `index`, and deletes the key if the list becomes empty.
    ListRemove { db: u32, key: &'a [u8], index: u64 },
    /// Appends a stream entry, whose ID must exceed the last ID. `fields` holds alternating names
    /// and values, each prefixed with its length.
    StreamAdd {
        db: u32,
        key: &'a [u8],
        id: u128,
        fields: &'a [u8],
    },
    /// Deletes a stream entry. An empty stream keeps its key.
    StreamDel { db: u32, key: &'a [u8], id: u128 },
    /// Deletes the oldest `count` entries of a stream. An empty stream keeps its key.
    StreamTrim { db: u32, key: &'a [u8], count: u64 },
    /// Sets a stream's last ID, greatest deleted ID and count of entries ever added.
    StreamSet {
        db: u32,
        key: &'a [u8],
        last: u128,
        max_deleted: u128,
        added: u64,
    },
    /// Creates or updates a consumer group. `last` is its last delivered ID, and `read` its count
    /// of entries read, if known.
    StreamGroup {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
        last: u128,
        read: Option<u64>,
    },
    /// Deletes a consumer group with its consumers and pending entries.
    StreamGroupDel {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
    },
    /// Creates or updates a consumer, with the times when it was last seen and last active.
    StreamConsumer {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
        consumer: &'a [u8],
        seen: u64,
        active: Option<u64>,
    },
    /// Deletes a consumer and its pending entries.
    StreamConsumerDel {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
        consumer: &'a [u8],
    },
    /// Marks an entry as pending for a consumer, with its last delivery time and delivery count.
    StreamPending {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
        consumer: &'a [u8],
        id: u128,
        time: u64,
        count: u64,
    },
    /// Removes an entry from a group's pending entries.
    StreamAck {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
        id: u128,
    },
    /// Sets an entry of a system table; see [`crate::system`].
    SystemPut {
        table: u8,
        name: &'a [u8],
        value: &'a [u8],
    },
    /// Deletes an entry of a system table.
    SystemDel { table: u8, name: &'a [u8] },
    /// Sets the expiry time of an existing hash field, or clears it if `at` is 0. Requires cluster
    /// version 2.
    HashExpire {
        db: u32,
        key: &'a [u8],
        field: &'a [u8],
        at: u64,
    },
    /// Releases a stream entry (XNACK): it becomes pending without a consumer, and is queued after
    /// the group's other released entries. `count` is its delivery count. Requires cluster version
    /// 2.
    StreamNack {
        db: u32,
        key: &'a [u8],
        group: &'a [u8],
        id: u128,
        count: u64,
    },
}

impl<'a> Mutation<'a> {
    /// The cluster version that introduced this kind of mutation.
    #[inline]
    pub fn since(&self) -> u32 {
        version::since(codec::kind_of(self))
    }

    /// The database and key that the mutation applies to. `None` if it changes whole databases or a
    /// system table.
    pub fn key(&self) -> Option<(u32, &'a [u8])> {
        use Mutation::*;
        match *self {
            FlushDb { .. } | SwapDb { .. } | SystemPut { .. } | SystemDel { .. } => None,
            StrSet { db, key, .. }
            | StrRange { db, key, .. }
            | Del { db, key }
            | Expire { db, key, .. }
            | Rename { db, key, .. }
            | Copy { db, key, .. }
            | HashSet { db, key, .. }
            | HashDel { db, key, .. }
            | HashExpire { db, key, .. }
            | SetAdd { db, key, .. }
            | SetDel { db, key, .. }
            | ZSetAdd { db, key, .. }
            | ZSetDel { db, key, .. }
            | ListPush { db, key, .. }
            | ListPop { db, key, .. }
            | ListSet { db, key, .. }
            | ListInsert { db, key, .. }
            | ListRemove { db, key, .. }
            | StreamAdd { db, key, .. }
            | StreamDel { db, key, .. }
            | StreamTrim { db, key, .. }
            | StreamSet { db, key, .. }
            | StreamGroup { db, key, .. }
            | StreamGroupDel { db, key, .. }
            | StreamConsumer { db, key, .. }
            | StreamConsumerDel { db, key, .. }
            | StreamPending { db, key, .. }
            | StreamNack { db, key, .. }
            | StreamAck { db, key, .. } => Some((db, key)),
        }
    }
}
