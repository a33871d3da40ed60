//! The requests of the document workload, and the meaning of their replies. A write's number
//! determines its key and its content.

use std::collections::BTreeSet;

use pontoon_resp::Value;

use crate::clients::{command, request};
use crate::invariants::mark;

/// A document gets few writes, because each write repairs its entries in a stale index.
const WRITES_PER_DOCUMENT: u64 = 6;
/// One write in this many makes its document long enough to be stored in several rows.
const LONG_NOTE_INTERVAL: u64 = 47;
const LONG_NOTE_LEN: u64 = 17_000;
const SHORT_NOTE_LEN_MAX: u64 = 300;

pub(super) const CREATE_INDEX: &str = "FT.CREATE documents ON JSON PREFIX 1 document: SCHEMA \
    $.writes[*] AS writes NUMERIC $.tags[*] AS tags TAG $.count AS count NUMERIC";

/// One write. The SET puts the write's mark into the log entry, however the edits are encoded. The
/// filter starts small, so that it adds layers during the run.
const SCRIPT: &str = r#"
local document, filter, marker = unpack(KEYS)
local write, mark, note = unpack(ARGV)
redis.call('SET', marker, mark)
redis.call('JSON.SET', document, '$', '{"note":"","writes":[],"tags":[],"count":0}', 'NX')
redis.call('JSON.SET', document, '$.note', note)
redis.call('JSON.ARRAPPEND', document, '$.writes', write)
redis.call('JSON.ARRAPPEND', document, '$.tags', '"t' .. write .. '"')
redis.call('JSON.NUMINCRBY', document, '$.count', 1)
return redis.call('BF.INSERT', filter, 'CAPACITY', 16, 'ERROR', '0.001', 'ITEMS', write)"#;

fn key(write: u64) -> String {
    format!("document:{}", write / WRITES_PER_DOCUMENT)
}

/// Returns a JSON string. Its length varies, so that edits both grow and shrink a document.
fn note(write: u64) -> String {
    let width = if write.is_multiple_of(LONG_NOTE_INTERVAL) {
        LONG_NOTE_LEN
    } else {
        write * 113 % SHORT_NOTE_LEN_MAX
    };
    format!("\"{}{write}\"", ".".repeat(width as usize))
}

pub(super) fn edit(write: u64) -> Vec<u8> {
    let key = key(write);
    let arguments = [write.to_string(), mark(write), note(write)];

    let words = ["EVAL", SCRIPT, "3", &key, "filter", "document-mark"];
    let mut words = words.map(str::as_bytes).to_vec();
    words.extend(arguments.iter().map(String::as_bytes));
    request(&words)
}

/// A way to find out whether a write has taken effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    Document,
    Filter,
    Search,
    /// A search that returns no key, so that only the index can make its reply wait for a commit.
    Count,
    /// An aggregation that returns a value from the index beside the document itself.
    Aggregate,
}

pub(super) const PROBES: [Probe; 5] = [
    Probe::Document,
    Probe::Filter,
    Probe::Search,
    Probe::Count,
    Probe::Aggregate,
];

impl Probe {
    pub(super) fn name(self) -> &'static str {
        match self {
            Probe::Document => "JSON.GET",
            Probe::Filter => "BF.EXISTS",
            Probe::Search => "FT.SEARCH by number",
            Probe::Count => "FT.SEARCH by tag",
            Probe::Aggregate => "FT.AGGREGATE",
        }
    }

    pub(super) fn request(self, write: u64) -> Vec<u8> {
        match self {
            Probe::Document => command(&format!("JSON.GET {}", key(write))),
            Probe::Filter => command(&format!("BF.EXISTS filter {write}")),
            Probe::Search => {
                let query = format!("@writes:[{write} {write}]");
                request(&[b"FT.SEARCH", b"documents", query.as_bytes(), b"NOCONTENT"])
            }
            Probe::Count => command(&format!("FT.SEARCH documents @tags:{{t{write}}} LIMIT 0 0")),
            Probe::Aggregate => {
                let first = write - write % WRITES_PER_DOCUMENT;
                let last = first + WRITES_PER_DOCUMENT - 1;
                command(&format!(
                    "FT.AGGREGATE documents @writes:[{first},{last}] LOAD 2 @count $"
                ))
            }
        }
    }

    /// Returns whether `reply` shows the write, or `None` if a correct server never sends it.
    pub(super) fn finds(self, write: u64, reply: &Value) -> Option<bool> {
        match (self, reply) {
            (Probe::Document, Value::Null) => Some(false),
            (Probe::Document, Value::Bulk(text)) => Some(writes_in(text)?.contains(&write)),
            (Probe::Filter, Value::Int(found @ (0 | 1))) => Some(*found == 1),
            (Probe::Search | Probe::Count, Value::Array(items)) => match &items[..] {
                [Value::Int(0)] => Some(false),
                [Value::Int(1)] if self == Probe::Count => Some(true),
                [Value::Int(1), Value::Bulk(name)] if self == Probe::Search => {
                    (name == key(write).as_bytes()).then_some(true)
                }
                _ => None,
            },
            (Probe::Aggregate, Value::Array(items)) => match &items[..] {
                [Value::Int(0)] => Some(false),
                [Value::Int(1), Value::Array(row)] => {
                    let writes = writes_in(row.get(3)?.as_bytes()?)?;
                    let is_whole = row[1].as_bytes()? == writes.len().to_string().as_bytes();
                    is_whole.then(|| writes.contains(&write))
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// Returns the writes that a document lists, if applying each of them once yields its exact text.
fn writes_in(document: &[u8]) -> Option<BTreeSet<u64>> {
    let text = std::str::from_utf8(document).ok()?;
    let list = text.split(['[', ']']).nth(1)?;
    let writes = list.split(',').map(|number| number.parse().ok());
    let writes: Vec<u64> = writes.collect::<Option<_>>()?;

    let note = note(*writes.last()?);
    let tags: Vec<_> = writes.iter().map(|write| format!("\"t{write}\"")).collect();
    let tags = tags.join(",");
    let distinct = BTreeSet::from_iter(writes);
    let count = distinct.len();

    let whole = format!(r#"{{"note":{note},"writes":[{list}],"tags":[{tags}],"count":{count}}}"#);
    (text == whole).then_some(distinct)
}
