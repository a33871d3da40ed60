//! Translates what newer servers write to their replication stream for plain Redis 7.2 commands.
//!
//! **Invariant**: a change is rewritten only if Redis 7.2 can express all of its effect. Anything
//! else is left as it is, so that it fails and is counted as unapplied.

use pontoon_engine::command::args::is;
use pontoon_keyspace::rdb::{self, kind, payload};

/// Rewrites one change of a source's replication stream in place.
pub fn rewrite(words: &mut Vec<Vec<u8>>) {
    match &mut words[..] {
        // Redis 8 replicates HINCRBYFLOAT as `HSETEX key KEEPTTL FIELDS 1 field value`.
        [name, ..] if is(name, "hsetex") => hsetex_to_hset(words),
        [name, _, _, dump, ..] if is(name, "restore") || is(name, "restore-asking") => {
            downgrade(dump, |kind| kind <= kind::STREAM_3);
        }
        [name, verb, dump, ..] if is(name, "function") && is(verb, "restore") => {
            downgrade(dump, |kind| kind == kind::FUNCTION);
        }
        _ => {}
    }
}

/// Without an expiry time or a condition, HSETEX is HSET.
fn hsetex_to_hset(words: &mut Vec<Vec<u8>>) {
    let keeps_ttl = words.get(2).is_some_and(|word| is(word, "keepttl"));
    let at = 2 + usize::from(keeps_ttl);
    if words.len() > at + 2 && is(&words[at], "fields") {
        words[0] = b"HSET".to_vec();
        words.drain(2..at + 2);
    }
}

/// Every server stamps DUMP payloads with its own RDB version, even if the encoding is an old one.
/// Restamps an intact payload whose type byte is `known`.
fn downgrade(dump: &mut Vec<u8>, known: impl Fn(u8) -> bool) {
    if let Some((version, body)) = payload::open_any(dump)
        && version > rdb::VERSION
        && body.first().is_none_or(|kind| known(*kind))
    {
        *dump = payload::seal(body.to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hsetex_becomes_hset_unless_it_sets_an_expiry_time() {
        for (sent, applied) in [
            ("HSETEX h KEEPTTL FIELDS 1 f 2.5", "HSET h f 2.5"),
            ("hsetex h fields 2 a 1 b 2", "HSET h a 1 b 2"),
            (
                "HSETEX h PXAT 9 FIELDS 1 f v",
                "HSETEX h PXAT 9 FIELDS 1 f v",
            ),
            ("HSETEX h KEEPTTL", "HSETEX h KEEPTTL"),
        ] {
            let mut words = sent.split(' ').map(Vec::from).collect();
            rewrite(&mut words);
            assert_eq!(words.join(&b' '), applied.as_bytes());
        }
    }

    #[test]
    fn only_an_intact_payload_is_restamped() {
        let restored = |dump: &[u8]| {
            let mut words = vec!["RESTORE".into(), "k".into(), "0".into(), dump.to_vec()];
            rewrite(&mut words);
            payload::open(&words[3]).map(<[u8]>::to_vec)
        };
        // The string "1" in RDB version 12.
        let mut dump = *b"\x00\xc0\x01\x0c\x00\xed\x0e\xd3v++\x8f\xb5";
        assert_eq!(restored(&dump), Some(b"\x00\xc0\x01".to_vec()));
        dump[2] = 2;
        assert_eq!(restored(&dump), None);
    }
}
