//! Combines the parts of a command into the reply that one server would give.
//!
//! Invariant: the parts are in the order of their shards, and include that of the client's shard.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pontoon_resp::Value;

use super::part::{Part, entries_wanted};
use super::{Kind, Missing, Request, info};
use crate::acllog::{MERGE_SEARCH_DEPTH, MERGE_WINDOW_MS};
use crate::limits::LATENCY_SAMPLES_MAX;

/// The shard's number is above these bits of an `entry-id` in ACL LOG.
const ENTRY_ID_BITS: u32 = 40;

pub(super) fn apply(request: &Request, mut parts: Vec<Part>, missing: &[Missing]) -> Value {
    let kind = request.kind;
    if let Some(reply) = decisive_reply(kind, &parts, missing) {
        return reply;
    }

    let wanted = entries_wanted(request.args.get(2).map(|count| &count[..]));
    let numbers = parts.iter().filter_map(|part| part.reply.as_int());
    match kind {
        Kind::Info => verbatim(info::merge(request, &parts)),
        Kind::ClientList => verbatim(parts.iter().map(|part| text(&part.reply)).collect()),
        Kind::ClientKill => Value::Int(numbers.sum()),
        Kind::Highest => Value::Int(numbers.max().unwrap_or(0)),
        Kind::LogLen => {
            let len_max = i64::try_from(len_max(&parts)).unwrap_or(i64::MAX);
            Value::Int(numbers.sum::<i64>().min(len_max))
        }
        Kind::LogEntries => log_entries(&parts, wanted),
        Kind::AclLog => denials(&parts, wanted),
        Kind::LatestLatencies => latest_latencies(&parts),
        Kind::LatencyHistory => latency_history(&parts),
        Kind::LatencyHistogram => latency_histograms(&parts),
        Kind::MemoryStats => memory_stats(&parts),
        Kind::Report => report(&parts),
        Kind::Digest => {
            let parse = |part: &Part| u128::from_str_radix(&text(&part.reply), 16).ok();
            let digest = parts.iter().filter_map(parse).fold(0, u128::wrapping_add);
            Value::Simple(format!("{digest:040x}"))
        }
        Kind::ByOwner => by_owner(&request.owners, &parts),
        Kind::FunctionStats => {
            let runs = |part: &Part| *get(&part.reply, "running_script") != Value::Null;
            let at = parts.iter().position(runs);
            parts.swap_remove(at.unwrap_or(0)).reply
        }
        Kind::ScriptKill | Kind::FunctionKill => {
            let is_idle = |error: &str| error.starts_with("NOTBUSY");
            let runs = |part: &Part| !part.reply.as_error().is_some_and(is_idle);
            let at = parts.iter().position(runs);
            parts.swap_remove(at.unwrap_or(0)).reply
        }
        Kind::Effect | Kind::OneClient | Kind::Unblock | Kind::Monitor | Kind::Debug => {
            parts.swap_remove(0).reply
        }
    }
}

/// Returns the reply if one shard decides it: by finding the target, failing, or being absent.
fn decisive_reply(kind: Kind, parts: &[Part], missing: &[Missing]) -> Option<Value> {
    let mut replies = parts.iter().map(|part| &part.reply);
    let has_found = |reply: &&Value| matches!(reply, Value::Simple(_) | Value::Int(1..));
    let found = replies.clone().find(has_found).filter(|_| kind.is_search());
    if kind == Kind::Info || found.is_some() {
        return found.cloned();
    }

    if let Some(reason) = missing.first() {
        let error = format!("CLUSTERDOWN {reason}; the command has run on the other shards");
        return Some(Value::Error(error));
    }
    let is_fatal = |error: &str| !kind.tolerates_errors() || error.starts_with("BUSY");
    let failure = replies.find(|reply| reply.as_error().is_some_and(is_fatal));
    failure.cloned()
}

fn verbatim(text: String) -> Value {
    Value::Verbatim(*b"txt", text.into_bytes())
}

pub(super) fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into_owned()
}

fn int(value: &Value) -> i64 {
    value.as_int().unwrap_or(0)
}

fn elements(value: &Value) -> &[Value] {
    value.as_slice().unwrap_or_default()
}

fn pairs(value: &Value) -> &[(Value, Value)] {
    match value {
        Value::Map(pairs) => pairs,
        _ => &[],
    }
}

fn get<'a>(map: &'a Value, name: &str) -> &'a Value {
    static ABSENT: Value = Value::Null;
    let mut pairs = pairs(map).iter();
    let found = pairs.find(|(key, _)| key.as_bytes() == Some(name.as_bytes()));
    found.map_or(&ABSENT, |(_, value)| value)
}

fn set(map: &mut Value, name: &str, number: i64) {
    if let Value::Map(pairs) = map
        && let Some(pair) = pairs.iter_mut().find(|pair| text(&pair.0) == name)
    {
        pair.1 = Value::Int(number);
    }
}

/// The length of a merged log. A lowered setting shortens a shard's log only with its next entry.
fn len_max(parts: &[Part]) -> usize {
    let of_part = |part: &Part| part.notes.len_max.max(elements(&part.reply).len());
    parts.iter().map(of_part).max().unwrap_or(0)
}

/// Orders the entries of SLOWLOG or COMMANDLOG by time, and numbers them as one log would have.
fn log_entries(parts: &[Part], wanted: usize) -> Value {
    let mut entries = Vec::new();
    let mut logged = 0;
    for part in parts {
        let mut next_id = part.notes.logged as i64;
        for (at, entry) in elements(&part.reply).iter().enumerate() {
            if let [id, seconds, ..] = elements(entry) {
                let time = part.notes.times.get(at).map(|time| *time as i64);
                entries.push((time.unwrap_or(int(seconds) * 1_000_000), elements(entry)));
                next_id = next_id.max(int(id) + 1);
            }
        }
        logged += next_id;
    }
    entries.sort_by_key(|(time, _)| Reverse(*time));
    entries.truncate(wanted.min(len_max(parts)));

    let mut numbered = Vec::new();
    for (id, (_, fields)) in (0..logged).rev().zip(entries) {
        let mut fields = fields.to_vec();
        fields[0] = Value::Int(id);
        numbered.push(Value::Array(fields));
    }
    Value::Array(numbered)
}

/// Orders the entries of ACL LOG by time, and joins the identical denials of different shards.
fn denials(parts: &[Part], wanted: usize) -> Value {
    let created = |entry: &Value| int(get(entry, "timestamp-created"));
    let updated = |entry: &Value| int(get(entry, "timestamp-last-updated"));
    let mut entries = Vec::new();
    for part in parts {
        for entry in elements(&part.reply) {
            let id = (i64::from(part.shard) << ENTRY_ID_BITS) | int(get(entry, "entry-id"));
            let mut entry = entry.clone();
            set(&mut entry, "entry-id", id);
            entries.push(entry);
        }
    }
    entries.sort_by_key(|entry| Reverse(updated(entry)));

    let mut merged: Vec<Value> = Vec::new();
    for entry in entries {
        let is_identical = |newer: &Value| {
            let mut names = ["reason", "context", "object", "username"].into_iter();
            names.all(|name| get(newer, name) == get(&entry, name))
                && created(newer) - updated(&entry) <= MERGE_WINDOW_MS as i64
        };
        let from = merged.len().saturating_sub(MERGE_SEARCH_DEPTH);
        let Some(at) = merged[from..].iter().position(is_identical) else {
            merged.push(entry);
            continue;
        };

        let newer = &mut merged[from + at];
        let count = int(get(newer, "count")) + int(get(&entry, "count"));
        set(newer, "count", count);
        if created(&entry) < created(newer) {
            set(newer, "timestamp-created", created(&entry));
            set(newer, "entry-id", int(get(&entry, "entry-id")));
        }
    }
    merged.truncate(wanted.min(len_max(parts)));
    Value::Array(merged)
}

fn latest_latencies(parts: &[Part]) -> Value {
    let mut events: BTreeMap<String, ((i64, i64), i64)> = BTreeMap::new();
    for event in parts.iter().flat_map(|part| elements(&part.reply)) {
        if let [name, at, ms, worst] = elements(event) {
            let known = events.entry(text(name)).or_default();
            known.0 = known.0.max((int(at), int(ms)));
            known.1 = known.1.max(int(worst));
        }
    }

    let rows = events.into_iter().map(|(name, ((at, ms), worst))| {
        let mut row = vec![Value::Bulk(name.into_bytes())];
        row.extend([at, ms, worst].map(Value::Int));
        Value::Array(row)
    });
    Value::Array(rows.collect())
}

fn latency_history(parts: &[Part]) -> Value {
    let mut seconds: BTreeMap<i64, i64> = BTreeMap::new();
    for sample in parts.iter().flat_map(|part| elements(&part.reply)) {
        if let [at, ms] = elements(sample) {
            let worst = seconds.entry(int(at)).or_default();
            *worst = int(ms).max(*worst);
        }
    }

    let surplus = seconds.len().saturating_sub(LATENCY_SAMPLES_MAX);
    let row = |(at, ms)| Value::Array(vec![Value::Int(at), Value::Int(ms)]);
    Value::Array(seconds.into_iter().skip(surplus).map(row).collect())
}

/// Adds up cumulative histograms, each of which leaves out its empty buckets.
fn latency_histograms(parts: &[Part]) -> Value {
    let mut commands: BTreeMap<String, BTreeMap<i64, i64>> = BTreeMap::new();
    for (name, details) in parts.iter().flat_map(|part| pairs(&part.reply)) {
        let buckets = commands.entry(text(name)).or_default();
        let mut below = 0;
        for (bound, calls) in pairs(get(details, "histogram_usec")) {
            *buckets.entry(int(bound)).or_default() += int(calls) - below;
            below = int(calls);
        }
    }

    let mut merged = Vec::new();
    for (name, buckets) in commands {
        let mut calls = 0;
        let mut rows = Vec::new();
        for (bound, count) in buckets {
            calls += count;
            rows.push((Value::Int(bound), Value::Int(calls)));
        }

        let details = vec![
            (Value::Bulk("calls".into()), Value::Int(calls)),
            (Value::Bulk("histogram_usec".into()), Value::Map(rows)),
        ];
        merged.push((Value::Bulk(name.into_bytes()), Value::Map(details)));
    }
    Value::Map(merged)
}

fn memory_stats(parts: &[Part]) -> Value {
    let mut total = parts[0].reply.clone();
    for (count, part) in (2_u32..).zip(&parts[1..]) {
        accumulate(&mut total, &part.reply, f64::from(count));
    }

    let per_key = int(get(&total, "dataset.bytes")).checked_div(int(get(&total, "keys.count")));
    set(&mut total, "keys.bytes-per-key", per_key.unwrap_or(0));
    total
}

/// Adds the integers of the last of `count` values to `total`, and averages the ratios.
fn accumulate(total: &mut Value, value: &Value, count: f64) {
    match (total, value) {
        (Value::Int(sum), Value::Int(number)) => *sum += number,
        (Value::Double(mean), Value::Double(ratio)) => *mean += (ratio - *mean) / count,
        (Value::Map(totals), Value::Map(pairs)) => {
            for pair in pairs {
                match totals.iter().position(|known| known.0 == pair.0) {
                    Some(at) => accumulate(&mut totals[at].1, &pair.1, count),
                    None => totals.push(pair.clone()),
                }
            }
        }
        _ => {}
    }
}

/// Joins the texts of the shards that have something to report.
fn report(parts: &[Part]) -> Value {
    let reporting = parts.iter().filter(|part| part.reply.as_error().is_none());
    let texts = reporting.map(|part| format!("Shard {}:\n{}", part.shard, text(&part.reply)));
    let texts: Vec<String> = texts.collect();
    if texts.is_empty() {
        return parts[0].reply.clone();
    }
    verbatim(texts.join("\n"))
}

fn by_owner(owners: &[u16], parts: &[Part]) -> Value {
    let reply_of = |key: usize| {
        let mut all = parts.iter();
        let part = all.find(|part| owners.get(key) == Some(&part.shard));
        &part.unwrap_or(&parts[0]).reply
    };
    if reply_of(0).as_slice().is_none() {
        return reply_of(0).clone();
    }

    let element = |key: usize| {
        let reply = reply_of(key);
        elements(reply).get(key).unwrap_or(reply).clone()
    };
    Value::Array((0..owners.len()).map(element).collect())
}
