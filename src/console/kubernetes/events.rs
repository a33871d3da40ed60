//! Copies the Kubernetes events about a `Cache` into the console's event log.
//!
//! The database records which events were copied for as long as Kubernetes keeps them, so a restart
//! of the console neither repeats an event nor skips one.

use std::collections::BTreeSet;

use serde_json::Value;

use pontoon_common::time::millis;
use pontoon_console_db::{Store, automatic};
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::EventLog;
use pontoon_control::events::{Cause, Details, OUTAGE, Outage, PROBLEM, RESOLVED, SWITCHOVER};
use pontoon_kube::names::{ASYNC_LOSS, reason};

/// The per-service setting that lists the Kubernetes events already copied to the event log.
const COPIED: &str = "kubernetes-events";
/// The per-service setting that holds the ongoing outage, until the operator reports its end.
const OPEN_OUTAGE: &str = "kubernetes-outage";

/// An event about a `Cache`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CacheEvent {
    pub uid: String,
    /// The number of occurrences.
    count: u64,
    at_ms: i64,
    /// The event's `resourceVersion`, which orders events of the same millisecond.
    version: u64,
    kind: &'static str,
    text: String,
    details: Details,
}

impl CacheEvent {
    pub(crate) fn order(&self) -> (i64, u64) {
        (self.at_ms, self.version)
    }

    fn key(&self) -> String {
        format!("{}:{}", self.uid, self.count)
    }
}

/// Parses a Kubernetes `Event`, and returns it with the name of the `Cache` that it is about.
pub(crate) fn parse(object: &Value) -> Option<(String, CacheEvent)> {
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
    let at_ms = at_ms.map_or_else(now_ms, u64::cast_signed);

    let reason = text("/reason")?;
    let message = text("/message")?;
    let kind = kind_of(reason, text("/type") == Some("Warning"));
    let details = match reason {
        _ if text("/action") == Some(ASYNC_LOSS) => Details::of_async_loss(kind),
        reason::OUTAGE => {
            let cause = text("/action").and_then(|action| action.parse().ok());
            let outage = Outage::since(at_ms, cause.unwrap_or(Cause::NoPrimary));
            Details::of(OUTAGE).with_outage(outage)
        }
        reason::OUTAGE_ENDED => Details::of(RESOLVED),
        reason::SWITCHOVER => Details::of(SWITCHOVER),
        reason::RESTORE_FAILED => Details::of_failed_restore(),
        // An operator of release 0.6.0 also reports a failed restore as `PROBLEM`, so the message
        // has to be inspected.
        reason::PROBLEM => Details {
            reason: Details::of_earlier_release(PROBLEM, "", message).reason,
            ..Details::of(PROBLEM)
        },
        _ => Details::of(kind),
    };

    let event = CacheEvent {
        uid: text("/metadata/uid")?.into(),
        count: count.or(object["count"].as_u64()).unwrap_or(1),
        at_ms,
        version: version.unwrap_or(0),
        kind,
        text: message.into(),
        details,
    };
    Some((text("/involvedObject/name")?.into(), event))
}

/// Maps a Kubernetes event's reason to the kind that the same event has for a local service.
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
        reason::OUTAGE | reason::OUTAGE_ENDED => OUTAGE,
        reason::BACKUP_FAILED | reason::RESTORE_FAILED | reason::PROBLEM => "problem",
        _ if is_warning => "problem",
        _ => "kubernetes",
    }
}

/// Adds those of a service's Kubernetes `events` that have not been copied yet to the console's
/// event log. Returns whether any were added.
pub(crate) fn copy(
    store: &Store,
    log: &EventLog,
    id: &str,
    events: &[CacheEvent],
) -> anyhow::Result<bool> {
    let setting = format!("{COPIED}/{id}");
    let copied = store.setting(&setting)?.unwrap_or_default();
    let copied: BTreeSet<&str> = copied.split(' ').collect();
    let is_copied = |event: &&CacheEvent| copied.contains(event.key().as_str());
    let (old, new): (Vec<_>, Vec<_>) = events.iter().partition(is_copied);

    let mut keys: Vec<String> = old.into_iter().map(CacheEvent::key).collect();
    for event in &new {
        let note = automatic(Some(id), event.kind, &event.text);
        log.record_event(event.at_ms, note, track_outage(store, id, event)?);
        keys.push(event.key());
        store.set(&setting, &keys.join(" "))?;
    }
    Ok(!new.is_empty())
}

/// Returns an event's details. The start time and cause of an outage are saved, and added to the
/// event that reports its end.
fn track_outage(store: &Store, id: &str, event: &CacheEvent) -> anyhow::Result<Details> {
    let mut details = event.details.clone();
    let setting = format!("{OPEN_OUTAGE}/{id}");

    if let Some(outage) = &details.outage {
        store.set_json(&setting, outage)?;
    } else if event.kind == OUTAGE {
        let open = store.json::<Outage>(&setting)?;
        details.outage = open.map(|outage| outage.until(event.at_ms));
        store.unset(&setting)?;
    }
    Ok(details)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use pontoon_console_service_state::testing::open_with_one;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_occurrence_is_copied_once_with_its_own_time() {
        let dir = tempfile::tempdir().unwrap();
        let (services, event_log) = open_with_one(dir.path());
        let store = &services.store;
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
            assert_eq!(copy(store, &event_log, "s-1", &events).unwrap(), has_news);
        }

        let log = store.events("o-1", Some("s-1"), 9).unwrap();
        let log: Vec<_> = log.iter().map(|e| (e.kind.as_str(), e.at_ms)).collect();
        assert_eq!(
            log,
            [("failover", 2000), ("problem", 1000), ("failover", 1000)]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn reasons_become_fields() {
        let dir = tempfile::tempdir().unwrap();
        let (services, event_log) = open_with_one(dir.path());
        let store = &services.store;
        let copied = |second: u32, reason: &str| {
            let object = json!({
                "metadata": { "uid": reason },
                "involvedObject": { "name": "s-1" },
                "reason": reason,
                "action": "no-majority",
                "message": "any text",
                "eventTime": format!("1970-01-01T00:00:0{second}.000000Z"),
            });
            copy(store, &event_log, "s-1", &[parse(&object).unwrap().1]).unwrap();
            let newest = store.detailed_events("o-1", None, None, 1);
            newest.unwrap().remove(0).details
        };

        let outage = Outage::since(1000, Cause::NoMajority);
        let ended = Details::of(RESOLVED).with_outage(outage.until(3000));
        assert_eq!(copied(1, reason::OUTAGE).outage, Some(outage));
        assert_eq!(
            copied(2, reason::RESTORE_FAILED),
            Details::of_failed_restore()
        );
        assert_eq!(copied(3, reason::OUTAGE_ENDED), ended);
        assert_eq!(copied(4, reason::SWITCHOVER).event, SWITCHOVER);
    }
}
