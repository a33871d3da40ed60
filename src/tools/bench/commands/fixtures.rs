//! Generates the requests that build the large values on which the commands are measured.

use std::ops::Range;

use anyhow::bail;
use rand::distr::{Alphanumeric, SampleString};
use rand::{SeedableRng, rngs::StdRng};

/// Maximum number of elements that one request adds to a collection.
const REQUEST_ELEMENTS: usize = 1000;
/// The length of the large string, in bytes, is `--elements` times this factor.
const STRING_BYTES_PER_ELEMENT: usize = 100;

/// Returns the name of the element with this number. Names sort in the order of their numbers.
pub(super) fn member(number: usize) -> String {
    format!("member:{number:013}")
}

/// Generates `len` bytes of random text, which does not compress well.
pub(super) fn text(seed: usize, len: usize) -> String {
    Alphanumeric.sample_string(&mut StdRng::seed_from_u64(seed as u64), len)
}

/// Returns the requests that build the fixture `name` at `key`, with the elements numbered in
/// `elements`. Each request is a line of space-separated arguments.
pub(super) fn requests(
    name: &str,
    key: &str,
    elements: Range<usize>,
) -> anyhow::Result<Vec<String>> {
    let text = |len| text(elements.start, len);
    let string_len = elements.len() * STRING_BYTES_PER_ELEMENT;
    let add = |head: &str, element: fn(usize) -> String| -> Vec<String> {
        let elements: Vec<_> = elements.clone().map(element).collect();
        let request = |part: &[String]| {
            let head = head
                .replace("{key}", key)
                .replace("{count}", &part.len().to_string());
            format!("{head} {}", part.join(" "))
        };
        elements.chunks(REQUEST_ELEMENTS).map(request).collect()
    };
    let pair = |n| format!("{} {n}", member(n));

    Ok(match name {
        "number" => vec![format!("SET {key} 0")],
        "text" => vec![format!("SET {key} {}", text(1000))],
        "page" => vec![format!("SET {key} {} EX 100000", text(12_000))],
        "string" => vec![format!("SET {key} {}", text(string_len))],
        "bitmap" => vec![format!("SETBIT {key} {} 1", 8 * string_len)],
        "keys" => add("MSET", pair),
        "hll" => add("PFADD {key}", member),
        "list" => add("RPUSH {key}", member),
        "repeats" => add("RPUSH {key}", |n| (n % 10).to_string()),
        "hash" => add("HSET {key}", pair),
        "expiring" => add("HSETEX {key} EX 100000 FIELDS {count}", pair),
        "set" => add("SADD {key}", member),
        "zset" => add("ZADD {key}", |n| format!("{n} {}", member(n))),
        "lex" => add("ZADD {key}", |n| format!("0 {}", member(n))),
        "geo" => add("GEOADD {key}", |n| {
            format!("10.{:03} 50.{:03} {}", n % 997, n * 31 % 991, member(n))
        }),
        "stream" | "pending" => {
            let entry = |n| format!("XADD {key} {n}-1 field {}", member(n));
            let mut requests: Vec<_> = elements.clone().map(entry).collect();
            requests.push(format!("XGROUP CREATE {key} g 0"));
            if name == "pending" {
                requests.push(format!("XREADGROUP GROUP g c STREAMS {key} >"));
            }
            requests
        }
        _ => bail!("there is no value named {name:?}"),
    })
}
