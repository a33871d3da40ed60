//! Plans the edits at a path of a JSON document.
//!
//! Invariants:
//! - The path must match exactly one value.
//! - A version covers only that value, so a change elsewhere in the document is not a conflict.

use serde::de::IgnoredAny;

use pontoon_console_provisioning::Error;

use super::{EditAction, KeyEdit, Refusal, required};
use crate::browser::blob::quoted;
use crate::browser::database::{Command, Database, command, items};
use crate::browser::json::path;

/// Checks the syntax of JSON text, so that a mistake is reported at the field that contains it.
pub(super) fn checked(text: &[u8]) -> Result<&[u8], Refusal> {
    match serde_json::from_slice::<IgnoredAny>(text) {
        Ok(_) => Ok(text),
        Err(error) => Err(Refusal::invalid("value", format!("invalid JSON: {error}"))),
    }
}

impl Database {
    /// Builds the command that adds, updates or removes a value.
    pub(super) async fn plan_json(&mut self, edit: &KeyEdit) -> Result<Command, Refusal> {
        let key = edit.key.0.as_slice();
        let path = path::checked(edit.name.as_ref())?;
        let json_type = self.json_type(key, path).await?;
        if edit.action == EditAction::Add {
            return self.plan_json_insert(edit, path, &json_type).await;
        }

        // A value that has grown too large to read counts as empty text, which no version matches.
        let mut current = Vec::new();
        if edit.version.is_some() {
            current = self.json_text(key, path).await?.unwrap_or_default();
        }

        if edit.action == EditAction::Remove {
            // The default path would delete the whole key.
            required("name", &edit.name)?;
            edit.unchanged_range(&current)?;
            return Ok(command(&[b"JSON.DEL", key, path.as_bytes()]));
        }

        let value = edit.spliced(&current)?;
        let value = checked(&value)?;
        Ok(command(&[b"JSON.SET", key, path.as_bytes(), value, b"XX"]))
    }

    async fn plan_json_insert(
        &mut self,
        edit: &KeyEdit,
        parent: &str,
        json_type: &str,
    ) -> Result<Command, Refusal> {
        let key = edit.key.0.as_slice();
        let value = checked(required("value", &edit.value)?)?;
        let name = match (json_type, &edit.new_name) {
            ("array", None) => {
                return Ok(command(&[b"JSON.ARRAPPEND", key, parent.as_bytes(), value]));
            }
            ("object", Some(name)) => name.0.as_slice(),
            _ => {
                let message = format!(
                    "the value at {} has the type {json_type}; add to an object with new_name, \
                     or to an array without it",
                    quoted(parent.as_bytes())
                );
                return Err(Refusal::invalid("name", message));
            }
        };

        let Ok(text) = std::str::from_utf8(name) else {
            return Err(Refusal::invalid("new_name", "a member name must be UTF-8"));
        };
        let path = path::member(parent, text).into_bytes();
        if !items(self.ask(&[b"JSON.TYPE", key, &path]).await?).is_empty() {
            let message = format!("member {} already exists; edit it instead", quoted(name));
            return Err(Refusal::at("new_name", Error::Conflict(message)));
        }
        Ok(command(&[b"JSON.SET", key, &path, value, b"NX"]))
    }
}
