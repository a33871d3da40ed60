//! Tests that the released forms show the data as the last release did, in both layouts.

// These tests are the callers of the released API.
#![allow(clippy::disallowed_methods)]

use super::mutation::{Mutation, Reader};
use super::value::Value;
use super::{rdb, rows, value};
use crate::mutation::codec::Writer;
use crate::mutation::version;
use crate::types::{Limits, Seed};
use crate::{Effects, Keys, Keyspace, Layout};

fn set_document(stored: &[u8]) -> Mutation<'_> {
    Mutation::StrRange {
        db: 0,
        key: b"doc",
        offset: u64::MAX,
        bytes: stored,
    }
}

fn add_member(member: &[u8]) -> Mutation<'_> {
    Mutation::SetAdd {
        db: 0,
        key: b"set",
        member,
    }
}

fn document(len: usize) -> Vec<u8> {
    pontoon_json::encode(format!(r#""{}""#, "x".repeat(len)).as_bytes()).unwrap()
}

#[test]
fn the_released_constructor_lends_its_entries_without_copying() {
    let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
    keyspace
        .apply(&add_member(b"a"), &mut Effects::default())
        .unwrap();
    keyspace.entry_mut(0, b"set").unwrap().access = 7;

    let stored = keyspace.db(0).table.iter().next().unwrap();
    assert!(std::ptr::eq(&**stored, keyspace.entry(0, b"set").unwrap()));
    assert!(matches!(&stored.value, Value::Set(set) if set.data.len() == 1));
    assert_eq!(keyspace.key(0, b"set").unwrap().access(), 7);
    assert_eq!(keyspace.db(0).digest, value::digest(stored));
    assert_eq!(keyspace.bytes(), stored.bytes());
}

#[test]
fn a_copy_from_the_compact_layout_is_never_stale() {
    let mut keyspace = crate::new_keyspace(1, Seed::new(1, 2));
    for count in 1..300 {
        let member = format!("member {count}");
        let mutation = add_member(member.as_bytes());
        keyspace.apply(&mutation, &mut Effects::default()).unwrap();
        assert_eq!(keyspace.entry(0, b"set").unwrap().value.elements(), count);
    }
}

#[test]
fn a_document_is_a_string_that_as_str_hides() {
    for layout in [Layout::Classic, Layout::Compact] {
        for (len, is_long) in [(10, false), (40_000, true)] {
            let stored = document(len);
            let mut keyspace = layout.keyspace(1, Seed::new(1, 2));
            keyspace.set_cluster_version(version::MODULES);
            keyspace
                .apply(&set_document(&stored), &mut Effects::default())
                .unwrap();

            let entry = keyspace.entry(0, b"doc").unwrap();
            assert_eq!(matches!(entry.value, Value::Long(_)), is_long);
            assert_eq!(entry.value.type_name(), "ReJSON-RL");
            assert!(entry.value.as_str().is_none());
            assert!(
                matches!(rdb::view(&entry.value), rdb::ValueRef::Str(s) if *s.as_bytes() == *stored)
            );

            let mut copy = entry.clone();
            value::resum(&mut copy.value);
            assert_eq!(value::digest(&copy), keyspace.db(0).digest);

            let dump = rdb::encode(rdb::view(&entry.value), &Limits::default());
            let restored = rdb::read(&dump, &Limits::default()).unwrap().value;
            assert!(matches!(&restored, rdb::Value::Str(s) if *s.as_bytes() == *stored));
            assert_eq!(restored.view().type_name(), "ReJSON-RL");
        }
    }
}

#[test]
fn the_row_of_a_document_is_read_as_a_string() {
    assert_eq!(
        rows::read_key(b"\x07\x05ab"),
        Some((5, rows::Kind::Str(b"ab")))
    );
    let long = rows::Kind::Long {
        generation: 2,
        len: 3,
    };
    assert_eq!(rows::read_key(b"\x08\x00\x02\x03"), Some((0, long)));
}

#[test]
fn setting_a_document_is_a_range_at_the_highest_offset() {
    let mutation = set_document(b"\x01j");
    let mut writer = Writer::default();
    writer.push(&mutation);

    assert_eq!(writer.bytes(), b"\x20\x00\x03doc\x02\x01j");
    assert_eq!(Reader::new(writer.bytes()).next(), Some(Ok(mutation)));
    assert_eq!(mutation.since(), version::MODULES);
}
