//! The stored format and the two dump formats.

use pontoon_resp::Value;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{host_with, value};
use crate::Part::{Bytes, Double, Unsigned};
use crate::{from_parts, fuzz, to_parts};

/// Creates the filter whose two chunks Redis's BF.SCANDUMP documentation shows.
const EXAMPLE: &str = "bf.insert k error 0.1 capacity 10 items item1";
const HEADER: &[u8] = b"\x01\0\0\0\0\0\0\0\x01\0\0\0\x05\0\0\0\x02\0\0\0\
    \x08\0\0\0\0\0\0\0\x40\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\
    \x9a\x99\x99\x99\x99\x99\xa9\x3f\x4a\xf7\xd4\x9e\xde\xf0\x18\x40\
    \x05\0\0\0\x0a\0\0\0\0\0\0\0\0";
const BITMAP: &[u8] = b"\x01\x08\0\x80\0\x04\x20\0";

#[test]
fn chunks_equal_those_of_redis() {
    let mut host = host_with(EXAMPLE);
    for (iterator, next, chunk) in [(0, 1, HEADER), (1, 9, BITMAP), (9, 0, &[])] {
        let expected = Value::Array(vec![Value::Int(next), Value::Bulk(chunk.to_vec())]);
        assert_eq!(host.run(&format!("bf.scandump k {iterator}")), expected);
    }

    host.run("bf.add copy overwritten");
    host.assert_round_trips("k");
}

#[test]
fn the_stored_format_is_fixed() {
    let host = host_with("bf.insert k error 0.1 capacity 1 expansion 20 items a a-longer-item");
    let words: Vec<_> = value(&host)
        .as_chunks()
        .0
        .iter()
        .map(|word| u64::from_le_bytes(*word))
        .collect();

    assert_eq!(value(&host).len(), 192);
    assert_eq!(words[..4], [0x14_01_01_01_02, 0, 0, 0]);

    assert_eq!(
        words[4..12],
        [1, 1, 64, 5, 0x3fa999999999999a, 0x4018f0de9ed4f74a, 0, 0]
    );
    assert_eq!(words[12..13], [0x2000100008004400]);

    assert_eq!(
        words[13..21],
        [1, 20, 192, 6, 0x3f9999999999999a, 0x401eb630781fd80b, 0, 0]
    );
    assert_eq!(
        words[21..24],
        [0x40400000000000, 0x4000000000400000, 0x4040000000]
    );
}

#[test]
fn parts_are_in_rdb_order_and_each_is_validated() {
    let parts = [
        Unsigned(1),
        Unsigned(1),
        Unsigned(5),
        Unsigned(2),
        Unsigned(10),
        Double(0.05),
        Unsigned(5),
        Double(6.2352242295726885),
        Unsigned(64),
        Unsigned(0),
        Bytes(BITMAP),
        Unsigned(1),
    ];
    assert_eq!(to_parts(value(&host_with(EXAMPLE))), parts);

    for index in 0..parts.len() {
        assert!(from_parts(&parts[..index]).is_err());
        for wrong in [
            Unsigned(0),
            Unsigned(u64::MAX),
            Double(f64::NAN),
            Double(0.0),
            Bytes(b""),
        ] {
            let mut changed = parts;
            changed[index] = wrong;
            assert_eq!(from_parts(&changed).is_ok(), changed == parts);
        }
    }
}

#[test]
fn truncated_headers_and_misplaced_chunks_are_refused() {
    let mut host = host_with("bf.insert k capacity 1 items a b");
    let truncated = (0..HEADER.len()).map(|len| ("1", &HEADER[..len]));
    let misplaced = ["0", "8", "10", "18", "25"].map(|iterator| (iterator, BITMAP));

    for (iterator, chunk) in truncated.chain(misplaced) {
        let reply = host.call(&[b"bf.loadchunk", b"k", iterator.as_bytes(), chunk]);
        assert!(reply.as_error().unwrap().contains("received bad data"));
    }
}

#[test]
fn an_unknown_version_or_hash_scheme_is_refused() {
    for offset in [1, 2] {
        let mut host = host_with(EXAMPLE);
        host.memory.values.get_mut(b"k".as_slice()).unwrap()[offset] = 2;
        assert!(
            host.run("bf.add k a")
                .as_error()
                .unwrap()
                .contains("newer format")
        );
    }
}

#[test]
fn mutated_chunks_are_refused_or_give_a_working_filter() {
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..10_000 {
        let mut input = [&[1, 0, 73], HEADER, &[9, 0, 8], BITMAP].concat();
        for _ in 0..random.random_range(1..3) {
            let index = random.random_range(0..input.len());
            input[index] = random.random();
        }
        fuzz::chunks(&input);
    }
}
