//! Reads one value of a JSON document: its text, and a page of its members or elements.
//!
//! Invariant: a value's size is checked before its text is requested, so a huge document can be
//! browsed without being transferred.

mod format;
pub mod path;

use std::ops::Range;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::limits::{BROWSED_LEN, JSON_MEMBERS_LISTED_MAX};
use pontoon_resp::Value;

use super::blob::{Blob, quoted};
use super::database::{Database, bytes, command, count, items, position};
use super::edit::REWRITE_LEN_MAX;
use super::keys::{DataType, PAGE_LEN};
use super::values::no_element;
use crate::session::text;

/// The structure of one value in a JSON document.
#[derive(Debug, Serialize, ToSchema)]
pub struct JsonOutline {
    /// The value's type, as JSON.TYPE reports it.
    pub kind: String,
    /// The number of members or elements of an object or array, and otherwise 0.
    pub length: u64,
    /// A page of them, in document order. Empty for an object with more than 100,000 members.
    pub children: Vec<JsonChild>,
}

/// A member of a JSON object, or an element of an array.
#[derive(Debug, Serialize, ToSchema)]
pub struct JsonChild {
    /// The member's name, up to 4,096 bytes, or the element's index.
    pub name: Blob,
    /// The path, or null if it is longer than 4,096 bytes.
    pub path: Option<String>,
    /// The stored size in bytes, or null if it could not be read.
    pub memory_bytes: Option<u64>,
    /// The value as JSON text, or null if it is larger than 4,096 bytes.
    pub value: Option<String>,
}

impl JsonChild {
    fn new(name: &[u8], path: String) -> JsonChild {
        JsonChild {
            name: Blob::name(name).0,
            path: (path.len() <= BROWSED_LEN).then_some(path),
            memory_bytes: None,
            value: None,
        }
    }
}

impl Database {
    /// Runs a command whose last argument is `path`, and returns the reply for its only match.
    async fn ask_at(&mut self, head: &[&[u8]], path: &str) -> Result<Value, Error> {
        let path = path.as_bytes();
        let mut matches = items(self.ask(&[head, &[path][..]].concat()).await?);
        if matches.len() > 1 {
            return Err(Error::Invalid(format!(
                "the path {} matches {} values; use the path of one value",
                quoted(path),
                matches.len()
            )));
        }
        matches
            .pop()
            .ok_or_else(|| no_element(DataType::Json, path))
    }

    /// Returns the type of the value at `path`. Fails unless the path matches exactly one value.
    pub(super) async fn json_type(&mut self, key: &[u8], path: &str) -> Result<String, Error> {
        Ok(text(&self.ask_at(&[b"JSON.TYPE", key], path).await?))
    }

    /// Returns the value at `path` as indented text, or `None` if it is too large to edit.
    pub(super) async fn json_text(
        &mut self,
        key: &[u8],
        path: &str,
    ) -> Result<Option<Vec<u8>>, Error> {
        let size = self.ask_at(&[b"JSON.DEBUG", b"MEMORY", key], path).await?;
        if count(&size) > REWRITE_LEN_MAX {
            return Ok(None);
        }

        let reply = self.ask(&[b"JSON.GET", key, path.as_bytes()]).await?;
        let text =
            matched_text(&reply).ok_or_else(|| no_element(DataType::Json, path.as_bytes()))?;
        Ok(format::indented(text, REWRITE_LEN_MAX as usize).map(String::into_bytes))
    }

    /// Returns the structure of the value at `path`, and the cursor of the next page of children.
    pub(super) async fn json_outline(
        &mut self,
        key: &[u8],
        path: &str,
        cursor: &str,
    ) -> Result<(JsonOutline, Option<String>), Error> {
        let kind = self.json_type(key, path).await?;
        let length = match kind.as_str() {
            "object" => count(&self.ask_at(&[b"JSON.OBJLEN", key], path).await?),
            "array" => count(&self.ask_at(&[b"JSON.ARRLEN", key], path).await?),
            _ => 0,
        };

        let start = position(cursor)?.min(length);
        let end = length.min(start + PAGE_LEN as u64);
        let element =
            |index: u64| JsonChild::new(index.to_string().as_bytes(), format!("{path}[{index}]"));
        let mut children = match kind.as_str() {
            "object" if length > JSON_MEMBERS_LISTED_MAX => Vec::new(),
            "object" => self.json_members(key, path, start..end).await?,
            _ => (start..end).map(element).collect(),
        };
        self.read_small_values(key, &mut children).await?;

        let next = (end < length && !children.is_empty()).then(|| end.to_string());
        let outline = JsonOutline {
            kind,
            length,
            children,
        };
        Ok((outline, next))
    }

    async fn json_members(
        &mut self,
        key: &[u8],
        path: &str,
        page: Range<u64>,
    ) -> Result<Vec<JsonChild>, Error> {
        let names = items(self.ask_at(&[b"JSON.OBJKEYS", key], path).await?);
        let names = names
            .iter()
            .take(page.end as usize)
            .skip(page.start as usize);
        let member = |name: &Value| JsonChild::new(bytes(name), path::member(path, &text(name)));
        Ok(names.map(member).collect())
    }

    /// Fills in the size of each child, and the value of those that are small.
    async fn read_small_values(
        &mut self,
        key: &[u8],
        children: &mut [JsonChild],
    ) -> Result<(), Error> {
        let with_paths = children
            .iter_mut()
            .filter_map(|child| Some((child.path.clone()?, child)));
        let with_paths: Vec<_> = with_paths.collect();
        let mut commands = Vec::new();
        for (path, _) in &with_paths {
            commands.push(command(&[b"JSON.DEBUG", b"MEMORY", key, path.as_bytes()]));
        }
        let sizes = self.pipeline(&commands).await?;

        commands.clear();
        let mut small = Vec::new();
        for ((path, child), size) in with_paths.into_iter().zip(sizes) {
            child.memory_bytes = items(size).first().map(count);
            if child
                .memory_bytes
                .is_some_and(|size| size <= BROWSED_LEN as u64)
            {
                commands.push(command(&[b"JSON.GET", key, path.as_bytes()]));
                small.push(child);
            }
        }

        let values = self.pipeline(&commands).await?;
        for (child, value) in small.into_iter().zip(&values) {
            let text = matched_text(value).filter(|text| text.len() <= BROWSED_LEN);
            child.value = text.map(format::printable);
        }
        Ok(())
    }
}

/// Removes the array of matches that JSON.GET puts around a value. Returns `None` if it is empty.
fn matched_text(reply: &Value) -> Option<&str> {
    let matches = std::str::from_utf8(bytes(reply)).ok()?;
    let text = matches.strip_prefix('[')?.strip_suffix(']')?;
    (!text.is_empty()).then_some(text)
}
