//! Selects the events that webhooks receive, and builds the request bodies in the JSON and Slack
//! formats.
//!
//! Invariants:
//! - The JSON fields `at_ms`, `service`, `organization`, `kind`, `text` and `by` must keep their
//!   meaning across releases, because existing receivers depend on them.
//! - In a Slack message, users' text cannot mention anyone or disguise a link.

use serde::Serialize;
use serde_json::json;

use pontoon_console_db::{ALERT, NewEvent};
use pontoon_console_provisioning::limits::EVENT_LEN_MAX;
use pontoon_control::events::{Details, FAILOVER, OUTAGE};
use pontoon_control::model::Principal;

use super::{Format, KINDS};
use crate::pairs::STANDBY;

/// Maximum length in bytes of an event's text in a Slack message. Longer texts are truncated.
const SLACK_TEXT_LEN_MAX: usize = 2000;
pub(super) const TEST_TEXT: &str = "this is a test event from the Pontoon console";
const ZERO_WIDTH_SPACE: char = '\u{200b}';

#[derive(Debug, Serialize)]
pub(super) struct Payload {
    at_ms: i64,
    service: Option<String>,
    organization: String,
    kind: String,
    text: String,
    by: String,
    /// A random event ID that stays the same across retries, so that a receiver can drop
    /// duplicates.
    pub id: String,
    service_name: Option<String>,
    /// The service's page in the console.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The rule and the measured value of a threshold alert.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alert: Option<serde_json::Value>,
    #[serde(flatten)]
    details: Details,
}

impl Payload {
    /// The payload for an event, or `None` if webhooks do not receive it.
    pub(super) fn of(
        at_ms: i64,
        event: &NewEvent<'_>,
        details: &Details,
        service_name: Option<&str>,
    ) -> Option<Payload> {
        let kind = match event.kind {
            _ if details.is_primary_change() => FAILOVER,
            kind if [OUTAGE, ALERT, STANDBY].contains(&kind) || KINDS.contains(&kind) => kind,
            _ => return None,
        };

        Some(Payload {
            at_ms,
            service: event.service.map(str::to_string),
            organization: event.org.into(),
            kind: kind.into(),
            text: truncated(event.text, EVENT_LEN_MAX).into(),
            by: event.by.into(),
            id: new_id(),
            service_name: service_name.map(str::to_string),
            url: None,
            alert: None,
            details: details.clone(),
        })
    }

    pub(super) fn test(at_ms: i64, who: &Principal) -> Payload {
        Payload {
            at_ms,
            service: None,
            organization: who.org.clone(),
            kind: "test".into(),
            text: TEST_TEXT.into(),
            by: who.name.clone(),
            id: new_id(),
            service_name: None,
            url: None,
            alert: None,
            details: Details::of("test"),
        }
    }

    /// The request's JSON body.
    pub(super) fn body(&self, format: Format) -> String {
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
        let severity: &str = self.details.severity.into();
        let event = &self.details.event;

        let message = format!("[{severity}] {subject}: {event}\n{text}{by}");
        match &self.url {
            Some(url) => format!("{message}\n{url}"),
            None => message,
        }
    }
}

fn new_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn truncated(text: &str, len_max: usize) -> &str {
    &text[..text.floor_char_boundary(len_max)]
}

/// Escapes Slack's control characters. Compatible receivers such as Mattermost also act on a bare
/// `@channel` and on Markdown links, so a zero-width space breaks those up.
fn slack_escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut previous = ' ';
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
    fn only_events_that_may_need_action_are_sent() {
        for (kind, event, expected) in [
            ("hand-over", "switchover", Some("failover")),
            ("hand-over", "hand-over", None),
            ("problem", "resolved", Some("problem")),
            ("outage", "interruption", Some("outage")),
            ("sign-in", "sign-in", None),
        ] {
            let payload = Payload::of(7, &note(kind, ""), &Details::of(event), None);
            assert_eq!(payload.map(|p| p.kind).as_deref(), expected);
        }
    }

    #[test]
    fn a_hostile_name_stays_text() {
        let name = "<!channel> @here [a](b) & \"a@b\"";
        let details = Details::of("delete");
        let payload = Payload::of(7, &note("delete", "<b>"), &details, Some(name)).unwrap();
        let body = |format| serde_json::from_str::<serde_json::Value>(&payload.body(format));
        assert_eq!(body(Format::Json).unwrap()["service_name"], name);
        assert_eq!(
            body(Format::Slack).unwrap()["text"],
            "[warning] &lt;!channel&gt; @\u{200b}here [a]\u{200b}(b) &amp; \"a@b\" (s-1): delete\n\
             &lt;b&gt;"
        );
    }
}
