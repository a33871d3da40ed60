//! What webhooks receive: which events, their severity, and the two formats.
//!
//! Invariants:
//! - The fields `at_ms`, `service`, `organization`, `kind`, `text` and `by` keep their meaning.
//! - In a Slack message, users' text cannot mention anyone or disguise a link.

use serde::Serialize;
use serde_json::json;

use pontoon_control::model::Principal;

use super::{Format, KINDS};
use crate::db::NewEvent;
use crate::limits::EVENT_LEN_MAX;
use crate::reconciler::PrimaryChange;

/// Bytes of an event's text in a Slack message. The rest is left out.
const SLACK_TEXT_LEN_MAX: usize = 2000;
const ZERO_WIDTH_SPACE: char = '\u{200b}';

#[derive(Debug, Serialize)]
pub struct Payload {
    at_ms: i64,
    service: Option<String>,
    organization: String,
    pub kind: String,
    text: String,
    by: String,
    /// The same in every attempt, so that a receiver can drop duplicates.
    id: String,
    service_name: Option<String>,
    /// The kind, except for switchovers and resolved problems.
    event: String,
    severity: &'static str,
}

impl Payload {
    /// None if webhooks do not receive this event. `is_down` is the state of its service.
    pub fn of(
        at_ms: i64,
        note: &NewEvent<'_>,
        service_name: Option<&str>,
        is_down: bool,
    ) -> Option<Payload> {
        let (kind, event) = match PrimaryChange::of(note.kind, note.by, note.text) {
            Some(change) => ("failover", change.name()),
            None if note.kind == "problem" && is_resolution(note.text) => (note.kind, "resolved"),
            None if KINDS.contains(&note.kind) => (note.kind, note.kind),
            None => return None,
        };
        let severity = match event {
            "problem" if is_down => "critical",
            "problem" | "failover" | "replacement" | "restore" | "delete" => "warning",
            _ => "info",
        };
        Some(Payload {
            at_ms,
            service: note.service.map(str::to_string),
            organization: note.org.into(),
            kind: kind.into(),
            text: truncated(note.text, EVENT_LEN_MAX).into(),
            by: note.by.into(),
            id: new_id(),
            service_name: service_name.map(str::to_string),
            event: event.into(),
            severity,
        })
    }

    pub fn test(at_ms: i64, who: &Principal) -> Payload {
        Payload {
            at_ms,
            service: None,
            organization: who.org.clone(),
            kind: "test".into(),
            text: "this is a test event from the Pontoon console".into(),
            by: who.name.clone(),
            id: new_id(),
            service_name: None,
            event: "test".into(),
            severity: "info",
        }
    }

    /// The request's JSON body.
    pub fn body(&self, format: Format) -> String {
        let body = match format {
            Format::Json => json!(self),
            Format::Slack => json!({
                "text": slack_escape(&self.message()),
                "mrkdwn": false,
                "unfurl_links": false,
                "unfurl_media": false,
            }),
        };
        body.to_string()
    }

    fn message(&self) -> String {
        let subject = match (&self.service_name, &self.service) {
            (Some(name), Some(id)) => format!("{name} ({id})"),
            (_, Some(id)) => id.clone(),
            (_, None) => "Pontoon".into(),
        };
        let by = match self.by.as_str() {
            "" => String::new(),
            by => format!(" (by {by})"),
        };
        let text = truncated(&self.text, SLACK_TEXT_LEN_MAX);
        format!("[{}] {subject}: {}\n{text}{by}", self.severity, self.event)
    }
}

fn new_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn truncated(text: &str, len_max: usize) -> &str {
    &text[..text.floor_char_boundary(len_max)]
}

/// Whether a problem event reports the end of a problem, of the service or of one node.
fn is_resolution(text: &str) -> bool {
    let of_node = text.strip_prefix("node ").and_then(|rest| {
        let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        rest.strip_prefix(": ")
    });
    of_node.unwrap_or(text).starts_with("resolved: ")
}

/// Escapes Slack's control characters. Compatible receivers such as Mattermost also act on a bare
/// `@channel` and on Markdown links, so a zero-width space breaks those up.
fn slack_escape(text: &str) -> String {
    let (mut escaped, mut previous) = (String::new(), ' ');
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '@' if !previous.is_ascii_alphanumeric() => escaped.extend([c, ZERO_WIDTH_SPACE]),
            '(' if previous == ']' => escaped.extend([ZERO_WIDTH_SPACE, c]),
            _ => escaped.push(c),
        }
        previous = c;
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note<'a>(kind: &'a str, text: &'a str) -> NewEvent<'a> {
        NewEvent {
            service: Some("s-1"),
            org: "main",
            by: "",
            kind,
            text,
        }
    }

    #[test]
    fn events_are_classified() {
        let classify = |kind, text, is_down| {
            let p = Payload::of(7, &note(kind, text), None, is_down)?;
            Some(format!("{} {} {}", p.kind, p.event, p.severity))
        };
        let failover = "node 2 was promoted to primary: node 1 restarted";
        let in_kubernetes = "switchover from node 1 to node 2";
        for (kind, text, is_down, expected) in [
            ("failover", failover, true, "failover failover warning"),
            (
                "hand-over",
                in_kubernetes,
                false,
                "failover switchover info",
            ),
            ("problem", "node 1: slow", false, "problem problem warning"),
            (
                "problem",
                "x: resolved: y",
                true,
                "problem problem critical",
            ),
            ("problem", "resolved: x", true, "problem resolved info"),
            (
                "problem",
                "node 12: resolved: x",
                false,
                "problem resolved info",
            ),
            ("setting", "resolved: x", false, "setting setting info"),
        ] {
            assert_eq!(classify(kind, text, is_down).as_deref(), Some(expected));
        }
        assert_eq!(classify("sign-in", "", false), None);
    }

    #[test]
    fn a_hostile_name_stays_text() {
        let name = "<!channel> @here [a](b) & \"a@b\"";
        let payload = Payload::of(7, &note("delete", "<b>"), Some(name), false).unwrap();
        let body = |format| serde_json::from_str::<serde_json::Value>(&payload.body(format));
        assert_eq!(body(Format::Json).unwrap()["service_name"], name);
        assert_eq!(
            body(Format::Slack).unwrap()["text"],
            "[warning] &lt;!channel&gt; @\u{200b}here [a]\u{200b}(b) &amp; \"a@b\" (s-1): delete\n\
             &lt;b&gt;"
        );
    }
}
