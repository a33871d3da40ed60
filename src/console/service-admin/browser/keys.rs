//! Searches for keys and reads their metadata: type, expiry, length and memory use.
//!
//! Invariant: reading a key's metadata uses only constant-time commands, whatever the key's size.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;

use pontoon_console_provisioning::Error;
use pontoon_resp::glob;

use super::blob::{Blob, quoted};
use super::database::{Command, Database, bytes, checked_glob, command, count, position};
use super::shards::Position;
use crate::browser::Browser;

/// The target number of keys or elements on a page. A page can be about twice as long, because all
/// matches of the last scan step are included.
pub(crate) const PAGE_LEN: usize = 100;
/// How long a page of keys waits for the sizes of the databases of one shard.
const SIZES_TIMEOUT: Duration = Duration::from_secs(2);

/// The data type of a key, as TYPE reports it. `json` is `ReJSON-RL`, and `bloom` is `MBbloom--`.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    ToSchema,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum DataType {
    String,
    Hash,
    List,
    Set,
    Zset,
    Stream,
    Json,
    Bloom,
}

impl DataType {
    pub const ALL: [DataType; 8] = [
        DataType::String,
        DataType::Hash,
        DataType::List,
        DataType::Set,
        DataType::Zset,
        DataType::Stream,
        DataType::Json,
        DataType::Bloom,
    ];

    /// The name in the API.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the noun that messages use for a key of this type.
    pub fn noun(self) -> &'static str {
        match self {
            DataType::Json => "JSON document",
            DataType::Bloom => "Bloom filter",
            _ => self.name(),
        }
    }

    /// Returns the noun that messages use for one element of this type, such as `field` for a hash.
    pub fn element(self) -> &'static str {
        match self {
            DataType::String | DataType::Json => "value",
            DataType::Hash => "field",
            DataType::List => "element",
            DataType::Set | DataType::Zset => "member",
            DataType::Stream => "entry",
            DataType::Bloom => "item",
        }
    }

    /// The type in a reply to TYPE, or `None` if the key does not exist.
    pub(crate) fn of(reply: &[u8]) -> Option<DataType> {
        let mut all = DataType::ALL.into_iter();
        all.find(|kind| kind.redis_name() == reply)
    }

    /// The name in TYPE's reply and in SCAN's TYPE option.
    fn redis_name(self) -> &'static [u8] {
        match self {
            DataType::Json => b"ReJSON-RL",
            DataType::Bloom => b"MBbloom--",
            _ => self.name().as_bytes(),
        }
    }

    fn length_command(self, key: &[u8]) -> Command {
        let verb: &[u8] = match self {
            DataType::String => b"STRLEN",
            DataType::Hash => b"HLEN",
            DataType::List => b"LLEN",
            DataType::Set => b"SCARD",
            DataType::Zset => b"ZCARD",
            DataType::Stream => b"XLEN",
            DataType::Bloom => b"BF.CARD",
            DataType::Json => return command(&[b"JSON.DEBUG", b"MEMORY", key]),
        };
        command(&[verb, key])
    }
}

/// A key without its value.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct KeySummary {
    /// The key's name, up to 4,096 bytes.
    pub name: Blob,
    /// Whether the name is longer than that.
    pub name_truncated: bool,
    /// The key's data type.
    pub kind: DataType,
    /// Milliseconds until the key expires, or null if it has no expiry.
    pub ttl_ms: Option<u64>,
    /// The stored bytes of a string or JSON document, or the number of elements of any other type.
    pub length: u64,
    /// The memory that the key and its value use, in bytes.
    pub memory_bytes: u64,
}

/// A database that has keys.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DatabaseSize {
    /// The database number.
    pub db: u32,
    /// The number of keys in it.
    pub keys: u64,
}

/// A page of search results.
#[derive(Debug, Serialize, ToSchema)]
pub struct KeyPage {
    /// The matching keys. A page can be empty although later pages are not.
    pub keys: Vec<KeySummary>,
    /// The cursor of the next page, or null on the last page.
    pub cursor: Option<String>,
    /// The databases that have keys.
    pub databases: Vec<DatabaseSize>,
}

impl Browser {
    /// A page of the keys that match a pattern and a type, sorted by name within the page.
    pub async fn search_keys(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
        kind: Option<DataType>,
        cursor: &str,
    ) -> Result<KeyPage, Error> {
        let glob = checked_glob(pattern)?;
        let ids = self.services.store.shard_ids(id)?;
        let mut next = Some(Position::parse(cursor, ids.len())?);
        let mut filter: Vec<&[u8]> = vec![b"MATCH", &glob];
        if let Some(kind) = kind {
            filter.extend([&b"TYPE"[..], kind.redis_name()]);
        }

        let mut keys = Vec::new();
        if glob::is_literal(&glob) {
            let mut database = Database::open_for_key(&self.services, id, db, &glob).await?;
            keys = database.describe(std::slice::from_ref(&glob)).await?;
            next = None;
        }
        while let Some(at) = next {
            let mut database = Database::open(&self.services, &ids[at.shard], db).await?;
            let scan = database.scan(&[b"SCAN"], at.cursor, &filter, (PAGE_LEN, 1));
            let (found, cursor) = scan.await?;
            let names: Vec<_> = found.iter().map(|name| bytes(name).to_vec()).collect();
            keys.extend(database.describe(&names).await?);

            // A page continues in the next shard if it has room.
            next = at.after(position(cursor.as_deref().unwrap_or_default())?, ids.len());
            if cursor.is_some() || keys.len() >= PAGE_LEN {
                break;
            }
        }

        keys.retain(|key| kind.is_none_or(|kind| key.kind == kind));
        keys.sort_unstable_by(|a, b| a.name.0.cmp(&b.name.0));
        Ok(KeyPage {
            keys,
            cursor: next.map(Position::text),
            databases: self.database_sizes(&ids, db).await?,
        })
    }

    /// The databases that have keys in the shards `ids`.
    async fn database_sizes(&self, ids: &[String], db: u32) -> Result<Vec<DatabaseSize>, Error> {
        if let [id] = ids {
            return self.read_database_sizes(id, db).await;
        }

        let shards = ids.iter().map(|id| async move {
            let read = timeout(SIZES_TIMEOUT, self.read_database_sizes(id, db)).await;
            read.ok().and_then(Result::ok)
        });
        let mut totals = BTreeMap::<u32, u64>::new();
        for (id, sizes) in ids.iter().zip(join_all(shards).await) {
            // The keys of an unavailable shard were last counted without their databases.
            let sizes = sizes.unwrap_or_else(|| {
                let primaries = self
                    .services
                    .nodes(id)
                    .into_iter()
                    .filter(|node| node.role == "primary");
                let keys = primaries.map(|node| node.keys).sum();
                Vec::from_iter((keys > 0).then_some(DatabaseSize { db: 0, keys }))
            });
            for size in sizes {
                *totals.entry(size.db).or_default() += size.keys;
            }
        }
        Ok(Vec::from_iter(
            totals
                .into_iter()
                .map(|(db, keys)| DatabaseSize { db, keys }),
        ))
    }

    async fn read_database_sizes(&self, id: &str, db: u32) -> Result<Vec<DatabaseSize>, Error> {
        let mut database = Database::open(&self.services, id, db).await?;
        let info = database.ask(&[b"INFO", b"keyspace"]).await?;
        Ok(database_sizes(&String::from_utf8_lossy(bytes(&info))))
    }

    /// Returns one key's type, expiry, length and memory use.
    pub async fn key_summary(&self, id: &str, db: u32, key: &[u8]) -> Result<KeySummary, Error> {
        Database::open_for_key(&self.services, id, db, key)
            .await?
            .summary(key)
            .await
    }
}

impl Database {
    /// Returns a summary of each key in `names`, in the same order. Missing keys are skipped.
    pub(super) async fn describe(&mut self, names: &[Vec<u8>]) -> Result<Vec<KeySummary>, Error> {
        let mut commands = Vec::new();
        for name in names {
            commands.push(command(&[b"TYPE", name]));
            commands.push(command(&[b"PTTL", name]));
            commands.push(command(&[b"MEMORY", b"USAGE", name]));
        }
        let replies = self.pipeline(&commands).await?;
        if let Some(error) = replies.iter().find_map(|reply| reply.as_error()) {
            return Err(Error::Conflict(format!("cannot read the keys: {error}")));
        }

        let mut keys = Vec::new();
        let mut lengths = Vec::new();
        for (name, replies) in names.iter().zip(replies.as_chunks::<3>().0) {
            let Some(kind) = DataType::of(bytes(&replies[0])) else {
                continue;
            };
            lengths.push(kind.length_command(name));
            let (name, name_truncated) = Blob::name(name);
            keys.push(KeySummary {
                name,
                name_truncated,
                kind,
                ttl_ms: replies[1].as_int().and_then(|ms| u64::try_from(ms).ok()),
                length: 0,
                memory_bytes: count(&replies[2]),
            });
        }

        let lengths = self.pipeline(&lengths).await?;
        for (key, length) in keys.iter_mut().zip(&lengths) {
            key.length = count(length);
        }
        Ok(keys)
    }

    /// Returns the summary of one key. Fails if the key does not exist.
    pub(super) async fn summary(&mut self, key: &[u8]) -> Result<KeySummary, Error> {
        let found = self.describe(&[key.to_vec()]).await?.pop();
        found.ok_or_else(|| self.no_key(key))
    }

    /// The error for a key that does not exist.
    pub(super) fn no_key(&self, key: &[u8]) -> Error {
        Error::Missing(format!(
            "key {} does not exist in database {}; it may have expired or been deleted",
            quoted(key),
            self.number
        ))
    }
}

/// Parses the lines of `INFO keyspace`, such as `db0:keys=2,expires=0,avg_ttl=0`.
fn database_sizes(info: &str) -> Vec<DatabaseSize> {
    let size = |line: &str| {
        let (db, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
        Some(DatabaseSize {
            db: db.parse().ok()?,
            keys: rest.split(',').next()?.parse().ok()?,
        })
    };
    info.lines().filter_map(size).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_are_read_from_info() {
        let info = "# Keyspace\r\ndb0:keys=2,expires=0\r\ndb11:keys=7,expires=1\r\n";
        let expected = [(0, 2), (11, 7)].map(|(db, keys)| DatabaseSize { db, keys });
        assert_eq!(database_sizes(info), expected);
    }
}
