//! The fuzz target for filters that a client supplies.

use crate::testing::LimitedHost;

/// A short header can describe a huge filter, which the fuzzer must not allocate.
const VALUE_LEN_MAX: usize = 16 << 10;

/// Loads chunks, and checks that a resulting filter works. Each record of the input is a two-byte
/// little-endian iterator, a one-byte length and the chunk.
pub fn chunks(mut input: &[u8]) {
    let mut host = LimitedHost::new(VALUE_LEN_MAX);
    while let [low, high, len, ref rest @ ..] = *input {
        let iterator = i16::from_le_bytes([low, high]).to_string();
        let (chunk, rest) = rest.split_at(rest.len().min(len.into()));
        host.call(&[b"bf.loadchunk", b"key", iterator.as_bytes(), chunk]);
        host.call(&[b"bf.scandump", b"key", iterator.as_bytes()]);
        input = rest;
    }
    if host.memory.values.is_empty() {
        return;
    }

    let added = host.run("bf.add key item").as_error().is_none();
    host.run("bf.madd key a b c d e f g h");
    host.run("bf.insert key NOCREATE ITEMS a i j k l");
    assert!(!added || host.run("bf.exists key item").as_int() == Some(1));

    for line in [
        "bf.card key",
        "bf.info key",
        "bf.debug key",
        "bf.mexists key a z",
    ] {
        assert_eq!(host.run(line).as_error(), None);
    }
    host.assert_round_trips("key");
}
