//! Formats a RESP2 reply as redis-cli does, and as JSON.
//!
//! Invariant: the text is bounded and has no control character but the line feed, so it is safe to
//! print on a terminal.

use serde::Serialize;
use serde_json::json;
use utoipa::ToSchema;

use pontoon_resp::Value;

use crate::bounded_session::REPLY_LEN_MAX;
use crate::browser::blob::{Blob, escape};

/// Maximum length of a reply's text, in bytes. A longer text is truncated.
const TEXT_LEN_MAX: usize = 256 * 1024;
/// Maximum nesting of arrays, which JSON parsers limit too. The reply is truncated at a deeper one.
const DEPTH_MAX: usize = 32;
/// The commands whose reply is a report, which is shown without quotes.
const REPORTS: [&str; 10] = [
    "CLIENT INFO",
    "CLIENT LIST",
    "CLUSTER INFO",
    "CLUSTER NODES",
    "INFO",
    "LATENCY DOCTOR",
    "LATENCY GRAPH",
    "LOLWUT",
    "MEMORY DOCTOR",
    "MEMORY MALLOC-STATS",
];

/// The reply to a command.
#[derive(Serialize, ToSchema)]
pub struct CommandReply {
    /// The reply as redis-cli shows it.
    pub text: String,
    /// The reply as a string, integer, array or null. Bytes that are not UTF-8 are
    /// `{"hex": "ff00"}`, and an error is `{"error": "ERR ..."}`. Null if the reply is truncated.
    pub reply: serde_json::Value,
    /// Whether the service returned an error, such as WRONGTYPE or NOPERM.
    pub is_error: bool,
    /// Whether the reply is too large to show in full. The command has run nevertheless.
    pub truncated: bool,
}

impl CommandReply {
    /// Formats the reply to the command `name`.
    pub(super) fn new(name: &str, reply: &Value) -> CommandReply {
        let mut text = String::new();
        let is_complete = match reply {
            Value::Bulk(report) if REPORTS.contains(&name) => {
                let report = String::from_utf8_lossy(report).replace("\r\n", "\n");
                text = escape(report.trim_end().as_bytes(), true);
                text.len() <= TEXT_LEN_MAX
            }
            _ => write_value(&mut text, reply, 0, 0),
        };

        if !is_complete {
            text.truncate(text.floor_char_boundary(TEXT_LEN_MAX));
            text.push_str("\n(truncated; request a smaller range, or use a Redis client)");
        }
        CommandReply {
            text,
            reply: if is_complete {
                to_json(reply)
            } else {
                json!(null)
            },
            is_error: reply.as_error().is_some(),
            truncated: !is_complete,
        }
    }

    /// Stands in for a reply that was not read to its end.
    pub(super) fn too_large() -> CommandReply {
        CommandReply {
            text: format!(
                "(the command ran, but its reply exceeds {} MiB; request a smaller range, or use a \
                 Redis client)",
                REPLY_LEN_MAX >> 20
            ),
            reply: json!(null),
            is_error: false,
            truncated: true,
        }
    }
}

/// Appends a value whose further lines start at column `indent`. Returns false at a limit.
fn write_value(text: &mut String, value: &Value, indent: usize, depth: usize) -> bool {
    let items = value.as_slice().unwrap_or_default();
    if items.is_empty() {
        text.push_str(&single_line(value));
        return text.len() <= TEXT_LEN_MAX;
    }
    if depth == DEPTH_MAX {
        return false;
    }

    let width = items.len().to_string().len();
    for (i, item) in items.iter().enumerate() {
        if i > 0 {
            text.push('\n');
            text.push_str(&" ".repeat(indent));
        }
        let number = format!("{:width$}) ", i + 1);
        text.push_str(&number);
        if !write_value(text, item, indent + number.len(), depth + 1) {
            return false;
        }
    }
    true
}

fn single_line(value: &Value) -> String {
    match value {
        Value::Simple(status) => escape(status.as_bytes(), false),
        Value::Error(error) => format!("(error) {}", escape(error.as_bytes(), false)),
        Value::Int(number) => format!("(integer) {number}"),
        Value::Bulk(bytes) => format!("\"{}\"", escape(bytes, false).replace('"', "\\\"")),
        Value::Array(_) => "(empty array)".into(),
        // Only the nulls remain, because the prompt refuses HELLO and so never receives RESP3.
        _ => "(nil)".into(),
    }
}

fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Simple(status) => json!(status),
        Value::Error(error) => json!({ "error": error }),
        Value::Int(number) => json!(number),
        Value::Bulk(bytes) => json!(Blob(bytes.clone())),
        Value::Array(items) => items.iter().map(to_json).collect(),
        _ => json!(null),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_arrays_are_aligned() {
        let mut items = vec![Value::Null; 9];
        items.push(Value::Array(vec![Value::Int(1), Value::Array(Vec::new())]));
        let text = CommandReply::new("EVAL", &Value::Array(items)).text;
        assert!(text.starts_with(" 1) (nil)\n 2) (nil)\n"), "{text}");
        assert!(
            text.ends_with("\n10) 1) (integer) 1\n    2) (empty array)"),
            "{text}"
        );
    }

    #[test]
    fn long_and_deep_replies_are_truncated() {
        let long = Value::Bulk("é".repeat(TEXT_LEN_MAX).into_bytes());
        let deep = (0..=DEPTH_MAX).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
        for value in [long, deep] {
            let shown = CommandReply::new("EVAL", &value);
            assert!(shown.truncated && shown.reply.is_null());
            assert!(shown.text.len() < TEXT_LEN_MAX + 100);
        }
    }
}
