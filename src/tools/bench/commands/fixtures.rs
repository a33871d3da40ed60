//! Generates the requests that build the values on which the commands are measured.

use anyhow::bail;
use rand::distr::{Alphanumeric, SampleString};
use rand::{SeedableRng, rngs::StdRng};

/// Maximum number of elements that one request adds to a collection.
const REQUEST_ELEMENTS: usize = 1000;
const INDEX: &str = "FT.CREATE i PREFIX 1 doc: SCHEMA title TEXT color TAG price NUMERIC \
                     shape VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2";

/// The size of a row's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Size {
    /// Small enough for the compact encodings of both servers.
    Small,
    /// This many elements in a collection.
    Large(usize),
}

impl Size {
    /// Returns the size of the large fixture `name`. Those that are slow to build are shorter.
    pub(super) fn large(name: &str, elements: usize) -> Size {
        Size::Large(match name {
            "pending" => elements / 4,
            "documents" | "index" => elements / 10,
            _ => elements,
        })
    }

    pub(super) fn elements(self) -> usize {
        match self {
            Size::Small => 20,
            Size::Large(elements) => elements,
        }
    }

    pub(super) fn string_len(self) -> usize {
        self.pick(100, 100 * self.elements())
    }

    pub(super) fn pick<T>(self, small: T, large: T) -> T {
        if self == Size::Small { small } else { large }
    }
}

/// Returns the name of the element with this number. Names sort in the order of their numbers.
pub(super) fn member(number: usize) -> String {
    format!("member:{number:013}")
}

/// Generates `len` bytes of random text, which does not compress well.
pub(super) fn text(seed: usize, len: usize) -> String {
    Alphanumeric.sample_string(&mut StdRng::seed_from_u64(seed as u64), len)
}

/// Returns the requests that build the fixture `name` at `key`, with elements that are numbered
/// from `first`. Each request is a line of space-separated arguments.
pub(super) fn requests(
    name: &str,
    key: &str,
    size: Size,
    first: usize,
) -> anyhow::Result<Vec<String>> {
    let elements = first..first + size.elements();
    let text = |len| text(first, len);
    let string_len = size.string_len();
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
        "none" => Vec::new(),
        "number" => vec![format!("SET {key} 1000000")],
        "text" => vec![format!("SET {key} {}", text(size.pick(30, 1000)))],
        "page" => vec![format!(
            "SET {key} {} EX 100000",
            text(size.pick(100, 12_000))
        )],
        "string" => vec![format!("SET {key} {}", text(string_len))],
        "bitmap" => vec![format!("SETBIT {key} {} 1", 8 * string_len)],
        "keys" => add("MSET", pair),
        "hll" => add("PFADD {key}", member),
        "list" => add("RPUSH {key}", member),
        "repeats" => add("RPUSH {key}", |n| (n % 10).to_string()),
        "hash" => add("HSET {key}", pair),
        "expiring" => add("HSETEX {key} EX 100000 FIELDS {count}", pair),
        "set" => add("SADD {key}", member),
        "integers" => add("SADD {key}", |n| n.to_string()),
        "bloom" => add("BF.MADD {key}", member),
        "zset" => add("ZADD {key}", |n| format!("{n} {}", member(n))),
        "lex" => add("ZADD {key}", |n| format!("0 {}", member(n))),
        "geo" => add("GEOADD {key}", |n| {
            format!(
                "10.{:03} 50.{:03} {}",
                n * 53 % 997,
                n * 31 % 991,
                member(n)
            )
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
        "json" => vec![format!("JSON.SET {key} $ {}", json_document(size))],
        "documents" | "index" => {
            let index = (name == "index").then(|| INDEX.to_string());
            index
                .into_iter()
                .chain(elements.clone().map(hash_document))
                .collect()
        }
        _ => bail!("there is no value named {name:?}"),
    })
}

fn json_document(size: Size) -> serde_json::Value {
    let items: Vec<_> = (0..size.elements()).collect();
    let fields = items.iter().map(|n| (member(*n), (*n).into()));
    serde_json::json!({
        "count": 1,
        "ratio": 1.5,
        "flag": true,
        "name": "a",
        "items": items,
        "fields": serde_json::Map::from_iter(fields),
    })
}

fn hash_document(n: usize) -> String {
    let title = format!("word{},word{},word{n}", n % 7, n % 101);
    let color = ["red", "green", "blue"][n % 3];
    // Any 16 digits are the bytes of four finite floats.
    let shape = format!(
        "{:08}{:08}",
        n * 7919 % 100_000_000,
        n * 104_729 % 100_000_000
    );
    format!("HSET doc:{n} title {title} color {color} price {n} shape {shape}")
}
