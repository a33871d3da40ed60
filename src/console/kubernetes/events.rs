//! Copies the Kubernetes events about a `Cache` into the console's event log.
//!
//! The database records which events were copied for as long as Kubernetes keeps them, so a restart
//! of the console neither repeats an event nor skips one.

use std::collections::BTreeSet;

use serde_json::Value;

use pontoon_common::time::millis;
use pontoon_kube::names::reason;

use crate::db::NewEvent;
use crate::{Console, auth, now_ms};

/// The setting, of each service, that lists the events that were copied.
const COPIED: &str = "kubernetes-events";

/// An event about a `Cache`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheEvent {
    pub uid: String,
    /// How often it has occurred.
    count: u64,
    at_ms: i64,
    /// Orders events of the same millisecond.
    version: u64,
    kind: &'static str,
    text: String,
}

impl CacheEvent {
    pub fn order(&self) -> (i64, u64) {
        (self.at_ms, self.version)
    }

    fn key(&self) -> String {
        format!("{}:{}", self.uid, self.count)
    }
}

/// An event of the core API, and the name of the `Cache` that it is about.
pub fn parse(object: &Value) -> Option<(String, CacheEvent)> {
    let text = |pointer: &str| object.pointer(pointer)?.as_str();
    let times = [
        "/series/lastObservedTime",
        "/lastTimestamp",
        "/eventTime",
        "/metadata/creationTimestamp",
    ];
    let at_ms = times.into_iter().find_map(|time| millis(text(time)?).ok());
    let count = object["series"]["count"].as_u64();
    let version = text("/metadata/resourceVersion").and_then(|version| version.parse().ok());
    let event = CacheEvent {
        uid: text("/metadata/uid")?.into(),
        count: count.or(object["count"].as_u64()).unwrap_or(1),
        at_ms: at_ms.map_or_else(now_ms, u64::cast_signed),
        version: version.unwrap_or(0),
        kind: kind_of(text("/reason")?, text("/type") == Some("Warning")),
        text: text("/message")?.into(),
    };
    Some((text("/involvedObject/name")?.into(), event))
}

/// The kind that the same event has for a local service.
fn kind_of(reason: &str, is_warning: bool) -> &'static str {
    match reason {
        reason::SERVING => "serving",
        reason::FAILOVER => "failover",
        reason::SWITCHOVER => "hand-over",
        reason::REPLACEMENT => "replacement",
        reason::NODES_CHANGED => "plan",
        reason::STARTED => "start",
        reason::STOPPED => "stop",
        reason::SETTINGS => "setting",
        reason::PASSWORD => "password",
        reason::CERTIFICATES => "certificate",
        reason::BACKUP => "backup",
        reason::VERIFIED => "proof",
        reason::RESTORING | reason::RESTORED => "restore",
        reason::BACKUP_FAILED | reason::PROBLEM => "problem",
        _ if is_warning => "problem",
        _ => "kubernetes",
    }
}

/// Records those of a service's `events` that are new. Returns whether there were any.
pub fn copy(console: &Console, id: &str, events: &[CacheEvent]) -> anyhow::Result<bool> {
    let setting = format!("{COPIED}/{id}");
    let copied = console.store.setting(&setting)?.unwrap_or_default();
    let copied: BTreeSet<&str> = copied.split(' ').collect();
    let is_copied = |event: &&CacheEvent| copied.contains(event.key().as_str());
    let (old, new): (Vec<_>, Vec<_>) = events.iter().partition(is_copied);
    let mut keys: Vec<String> = old.into_iter().map(CacheEvent::key).collect();
    for event in &new {
        let note = NewEvent {
            service: Some(id),
            org: auth::MAIN,
            by: "",
            kind: event.kind,
            text: &event.text,
        };
        console.noted_at(event.at_ms, note);
        keys.push(event.key());
        console.store.set(&setting, &keys.join(" "))?;
    }
    Ok(!new.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::forks::tests::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_occurrence_is_copied_once_with_its_own_time() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let event = |uid: &str, reason: &str, series: Value| {
            let object = json!({
                "metadata": { "uid": uid },
                "involvedObject": { "name": "s-1" },
                "reason": reason,
                "message": uid,
                "eventTime": "1970-01-01T00:00:01.000000Z",
                "series": series,
            });
            parse(&object).unwrap().1
        };
        let failover = event("a", reason::FAILOVER, Value::Null);
        let failed = event("b", reason::BACKUP_FAILED, Value::Null);
        let series = json!({ "count": 2, "lastObservedTime": "1970-01-01T00:00:02.000000Z" });
        let again = event("a", reason::FAILOVER, series);
        for (events, has_news) in [
            (vec![failover.clone()], true),
            (vec![failover.clone(), failed.clone()], true),
            (vec![failover, failed.clone()], false),
            (vec![failed, again], true),
        ] {
            assert_eq!(copy(&console, "s-1", &events).unwrap(), has_news);
        }
        let log = console.store.events("o-1", Some("s-1"), 9).unwrap();
        let log: Vec<_> = log.iter().map(|e| (e.kind.as_str(), e.at_ms)).collect();
        assert_eq!(
            log,
            [("failover", 2000), ("problem", 1000), ("failover", 1000)]
        );
    }
}
