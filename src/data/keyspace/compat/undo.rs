//! The released enum of undo steps. No released function takes or returns one, so it needs no
//! conversion.

use std::collections::BTreeSet;

use super::value::Entry;
use crate::types::{Small, Str};
use crate::undo::Key;
use crate::{Db, streams};

/// The information needed to undo one change.
pub enum Undo {
    Entry {
        db: u32,
        key: Small,
        entry: Option<Box<Entry>>,
    },
    StrBytes {
        db: u32,
        key: Small,
        expire_at: u64,
        len: usize,
    },
    Str {
        db: u32,
        key: Small,
        expire_at: u64,
        was: Str,
    },
    Rename {
        db: u32,
        key: Small,
        to_db: u32,
        to: Small,
        replaced: Option<Box<Entry>>,
    },
    LongRange {
        db: u32,
        key: Small,
        offset: usize,
        was: Box<[u8]>,
        old_len: usize,
    },
    Expire {
        db: u32,
        key: Small,
        at: u64,
    },
    Db {
        db: u32,
        was: Box<Db>,
    },
    SwapDb {
        a: u32,
        b: u32,
    },
    HashField {
        db: u32,
        key: Key,
        field: Small,
        was: Option<Box<[u8]>>,
    },
    SetMember {
        db: u32,
        key: Key,
        member: Small,
        was: bool,
    },
    ZSetMember {
        db: u32,
        key: Key,
        member: Small,
        was: Option<f64>,
    },
    ListPushed {
        db: u32,
        key: Key,
        front: bool,
    },
    ListPopped {
        db: u32,
        key: Key,
        front: bool,
        values: Vec<Box<[u8]>>,
    },
    ListSet {
        db: u32,
        key: Key,
        index: usize,
        was: Box<[u8]>,
    },
    ListInserted {
        db: u32,
        key: Key,
        index: usize,
        first_pos: i64,
    },
    ListRemoved {
        db: u32,
        key: Key,
        index: usize,
        was: Box<[u8]>,
        first_pos: i64,
    },
    Stream {
        db: u32,
        key: Key,
        step: Box<streams::Step>,
    },
    System {
        table: u8,
        name: Box<[u8]>,
        was: Option<bytes::Bytes>,
    },
    FieldExpiry {
        db: u32,
        key: Key,
        field: Small,
        at: u64,
    },
    ExpiringHashes {
        db: u32,
        was: BTreeSet<(u64, Small)>,
    },
}
