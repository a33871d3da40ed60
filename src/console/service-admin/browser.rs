//! The data browser. This file reads the slow log and the client list, and serves the older key and
//! value endpoints, which replace invalid UTF-8. The submodules are binary-safe, and serve the Data
//! tab and its API.
//!
//! Invariant: only `edit` and `sweep` modify keys, and only `indexes` drops an index.

pub mod blob;
mod bloom;
pub(crate) mod database;
pub mod edit;
mod field_expiry;
pub mod indexes;
pub mod json;
pub mod keys;
pub mod memory;
pub(crate) mod shards;
pub(crate) mod sweep;
pub mod values;

use std::sync::Arc;

use serde::Serialize;
use tokio::sync::Semaphore;
use utoipa::ToSchema;

use pontoon_console_provisioning::{Error, limits};
use pontoon_console_service_state::Services;
use pontoon_resp::Value;

use self::database::position;
use self::shards::{Position, owner_of};
use crate::session::{execute, text, texts};

/// A slow log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Slow {
    /// When the command ran, in Unix seconds.
    pub at_s: i64,
    /// The execution time in microseconds.
    pub micros: i64,
    /// The command and its arguments, possibly truncated.
    pub command: String,
    /// The client's address.
    pub client: String,
}

/// A key in the data browser.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Key {
    /// The key's name. Bytes that are not valid UTF-8 are replaced.
    pub name: String,
    /// The key's data type.
    pub kind: String,
    /// Milliseconds until the key expires, or -1 if it has no expiry.
    pub ttl_ms: i64,
}

/// A page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Keys {
    /// The keys on this page.
    pub keys: Vec<Key>,
    /// The cursor for the next page, or "0" on the last page.
    pub cursor: String,
}

/// Reads and edits the data of services.
pub struct Browser {
    pub(crate) services: Arc<Services>,
    /// Limits concurrent queries of services, whose replies can be large.
    pub query_permits: Semaphore,
    /// Limits samples of hot keys, which last too long to share `query_permits`.
    pub hot_key_permits: Semaphore,
}

impl Browser {
    pub(crate) fn new(services: Arc<Services>) -> Browser {
        Browser {
            services,
            query_permits: Semaphore::new(limits::LOOKS_MAX),
            hot_key_permits: Semaphore::new(limits::HOT_KEY_SAMPLES_MAX),
        }
    }

    /// The primary's slow log, newest entry first.
    pub async fn slow_log(&self, id: &str) -> Result<Vec<Slow>, Error> {
        let mut session = self.services.admin_session(id).await?;
        let reply = execute(&mut session, &["SLOWLOG", "GET", "100"]).await?;

        let entries = reply.as_slice().unwrap_or_default();
        let slow = entries.iter().filter_map(|entry| {
            let [_, at, micros, command, client, ..] = entry.as_slice()? else {
                return None;
            };
            Some(Slow {
                at_s: at.as_int()?,
                micros: micros.as_int()?,
                command: texts(command).join(" "),
                client: text(client),
            })
        });
        Ok(slow.collect())
    }

    /// The connected clients, in the format of CLIENT LIST.
    pub async fn clients(&self, id: &str) -> Result<Vec<String>, Error> {
        let mut session = self.services.admin_session(id).await?;
        let reply = execute(&mut session, &["CLIENT", "LIST"]).await?;
        // Do not use the `text` helper here, because it would truncate a long client list.
        let lines = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
        // Hide admin sessions. They are recognized by an empty `laddr`, which a client cannot fake.
        let clients = lines.lines().filter(|l| !l.contains(" laddr= "));
        Ok(clients.map(str::to_string).collect())
    }

    /// A page of the keys that match `pattern`, starting at `cursor`.
    pub async fn keys(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
        cursor: &str,
    ) -> Result<Keys, Error> {
        let ids = self.services.store.shard_ids(id)?;
        let start = Position::parse(cursor, ids.len())?;
        let mut session = self.services.admin_session(&ids[start.shard]).await?;
        execute(&mut session, &["SELECT", &db.to_string()]).await?;

        let pattern = if pattern.is_empty() { "*" } else { pattern };
        let mut cursor = start.cursor.to_string();
        let mut keys = Vec::new();
        let mut rounds = 0;
        // Limit the number of SCAN calls, in case the pattern rarely matches. The caller continues
        // from the cursor.
        while keys.len() < limits::BROWSED_MAX / 2 && rounds < 50 {
            let words = ["SCAN", &cursor, "MATCH", pattern, "COUNT", "100"];
            let reply = execute(&mut session, &words).await?;
            let Some([next, found]) = reply.as_slice() else {
                break;
            };

            cursor = text(next);
            for key in found.as_slice().unwrap_or_default() {
                let name = key.as_bytes().unwrap_or_default();
                let kind = text(&execute(&mut session, &[&b"TYPE"[..], name]).await?);
                let ttl = execute(&mut session, &[&b"PTTL"[..], name]).await?;
                keys.push(Key {
                    name: text(key),
                    kind,
                    ttl_ms: ttl.as_int().unwrap_or(-1),
                });
            }

            rounds += 1;
            if cursor == "0" {
                break;
            }
        }

        keys.truncate(limits::BROWSED_MAX);
        let next = start.after(position(&cursor)?, ids.len());
        let cursor = next.unwrap_or_default().text();
        Ok(Keys { keys, cursor })
    }

    /// The first elements of a key, as pairs of a field name or position and a value.
    pub async fn value(
        &self,
        id: &str,
        db: u32,
        key: &str,
    ) -> Result<Vec<(String, String)>, Error> {
        let owner = owner_of(&self.services, id, key.as_bytes())?;
        let mut session = self.services.admin_session(&owner).await?;
        execute(&mut session, &["SELECT", &db.to_string()]).await?;
        let last_index = (limits::BROWSED_MAX - 1).to_string();
        let count = limits::BROWSED_MAX.to_string();
        let kind = text(&execute(&mut session, &["TYPE", key]).await?);

        let indexed = |values: Vec<String>| -> Vec<(String, String)> {
            let numbered = values.into_iter().enumerate();
            numbered.map(|(i, v)| (i.to_string(), v)).collect()
        };
        let pairs = |values: Vec<String>| -> Vec<(String, String)> {
            let mut values = values.into_iter();
            std::iter::from_fn(|| Some((values.next()?, values.next().unwrap_or_default())))
                .collect()
        };

        let last_byte = (limits::BROWSED_LEN - 1).to_string();
        let words: &[&str] = match kind.as_str() {
            "none" => return Err(Error::Missing(format!("key {key:?} not found"))),
            "string" => &["GETRANGE", key, "0", &last_byte],
            "list" => &["LRANGE", key, "0", &last_index],
            "set" => &["SSCAN", key, "0", "COUNT", &count],
            "hash" => &["HSCAN", key, "0", "COUNT", &count],
            "zset" => &["ZRANGE", key, "0", &last_index, "WITHSCORES"],
            _ => &["XRANGE", key, "-", "+", "COUNT", &count],
        };
        let reply = execute(&mut session, words).await?;

        let items = reply.as_slice().unwrap_or_default();
        let scanned = || items.get(1).map(texts).unwrap_or_default();
        let entry = |entry: &Value| {
            let [id, fields] = entry.as_slice()? else {
                return None;
            };
            Some((text(id), texts(fields).join(" ")))
        };
        Ok(match kind.as_str() {
            "string" => vec![(String::new(), text(&reply))],
            "list" => indexed(texts(&reply)),
            "set" => indexed(scanned()),
            "hash" => pairs(scanned()),
            "zset" => pairs(texts(&reply)),
            _ => items.iter().filter_map(entry).collect(),
        })
    }
}
