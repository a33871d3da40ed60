//! Lists, describes, queries and drops the search indexes of a database.
//!
//! Invariants:
//! - A query transfers only key names, so its reply is small whatever the documents' size.
//! - Dropping an index never deletes keys.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::Error;
use pontoon_resp::Value;

use super::blob::{Blob, quoted};
use super::database::{
    Database, bytes, command, count, items, missing_feature, position, property,
};
use super::edit::Refusal;
use super::keys::{DataType, KeySummary, PAGE_LEN};
use super::shards::owner_of;
use crate::browser::Browser;
use crate::session::{CommandError, text};

/// A search index, as FT.INFO describes it at the primary.
#[derive(Debug, Serialize, ToSchema)]
pub struct SearchIndex {
    /// The index's name.
    pub name: Blob,
    /// The type of the indexed keys: `hash` or `json`.
    pub kind: DataType,
    /// The prefixes of the indexed keys. An empty prefix covers all keys.
    pub prefixes: Vec<Blob>,
    /// The indexed fields.
    pub fields: Vec<IndexField>,
    /// The number of indexed keys.
    pub documents: u64,
    /// The memory that the index uses, in bytes, without the keys themselves.
    pub memory_bytes: u64,
    /// The progress of the build from 0 to 1, or null once the index is ready.
    pub build_progress: Option<f64>,
    /// How often a key could not be indexed, for example because a field has the wrong type.
    pub failures: u64,
    /// The most recent of these failures.
    pub last_failure: Option<IndexFailure>,
}

/// A field of a search index.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexField {
    /// The name in queries.
    pub name: Blob,
    /// The hash field or JSON path that is indexed.
    pub source: Blob,
    /// TEXT, TAG, NUMERIC, GEO or VECTOR.
    pub kind: String,
    /// The field's options, as FT.INFO lists them.
    pub options: Vec<String>,
}

/// A key that could not be indexed.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexFailure {
    /// The key's name, which FT.INFO may have shortened.
    pub key: Blob,
    /// Why the key was left out.
    pub reason: String,
}

/// A page of the keys that match a query.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexMatches {
    /// The number of matches on all pages.
    pub total: u64,
    /// The keys on this page, best match first.
    pub keys: Vec<KeySummary>,
    /// The cursor of the next page, or null on the last page.
    pub cursor: Option<String>,
}

impl SearchIndex {
    fn parse(info: &Value) -> SearchIndex {
        let number = |name: &str| text(property(info, name)).parse::<f64>().unwrap_or(0.0);
        let definition = property(info, "index_definition");
        let prefixes = property(definition, "prefixes")
            .as_slice()
            .unwrap_or_default();
        let fields = property(info, "attributes").as_slice().unwrap_or_default();
        let errors = property(info, "Index Errors");
        let failures = number("hash_indexing_failures") as u64;

        SearchIndex {
            name: Blob(bytes(property(info, "index_name")).to_vec()),
            kind: match bytes(property(definition, "key_type")) {
                b"JSON" => DataType::Json,
                _ => DataType::Hash,
            },
            prefixes: prefixes.iter().map(listed_name).collect(),
            fields: fields.iter().filter_map(IndexField::parse).collect(),
            documents: number("num_docs") as u64,
            memory_bytes: (number("total_index_memory_sz_mb") * 1024.0 * 1024.0) as u64,
            build_progress: (number("indexing") > 0.0).then(|| number("percent_indexed")),
            failures,
            last_failure: (failures > 0).then(|| IndexFailure {
                key: listed_name(property(errors, "last indexing error key")),
                reason: text(property(errors, "last indexing error")),
            }),
        }
    }
}

impl IndexField {
    fn parse(attribute: &Value) -> Option<IndexField> {
        let [_, source, _, name, _, kind, options @ ..] = attribute.as_slice()? else {
            return None;
        };
        Some(IndexField {
            name: listed_name(name),
            source: listed_name(source),
            kind: text(kind),
            options: options.iter().map(text).collect(),
        })
    }
}

fn listed_name(reply: &Value) -> Blob {
    Blob::name(bytes(reply)).0
}

impl Browser {
    /// Lists the indexes of a database, sorted by name.
    pub async fn indexes(&self, id: &str, db: u32) -> Result<Vec<SearchIndex>, Error> {
        let mut database = Database::open(&self.services, id, db).await?;
        let names = items(database.ask_search(&[b"FT._LIST"]).await?);
        let commands: Vec<_> = names
            .iter()
            .map(|name| command(&[b"FT.INFO", bytes(name)]))
            .collect();
        let replies = database.pipeline(&commands).await?;

        let mut indexes = Vec::new();
        for (name, reply) in names.iter().zip(replies) {
            match checked_reply(reply, bytes(name)) {
                Ok(info) => indexes.push(SearchIndex::parse(&info)),
                // Another client has just dropped the index.
                Err(Error::Missing(_)) => {}
                Err(error) => return Err(error),
            }
        }
        indexes.sort_unstable_by(|a, b| a.name.0.cmp(&b.name.0));
        Ok(indexes)
    }

    pub async fn index(&self, id: &str, db: u32, name: &[u8]) -> Result<SearchIndex, Error> {
        Database::open(&self.services, id, db)
            .await?
            .index(name)
            .await
    }

    /// Runs a query in dialect 2. An empty query matches every document.
    pub async fn query_index(
        &self,
        id: &str,
        db: u32,
        name: &[u8],
        query: &str,
        cursor: &str,
    ) -> Result<IndexMatches, Error> {
        let start = position(cursor)?;
        let query = if query.trim().is_empty() { "*" } else { query };
        let mut database = Database::open(&self.services, id, db).await?;

        // The search would wait for the build until the admin session times out.
        if database.index(name).await?.build_progress.is_some() {
            let message = "the index is still being built; try again when it is ready";
            return Err(Error::Conflict(message.into()));
        }

        let options = format!("NOCONTENT LIMIT {start} {PAGE_LEN} DIALECT 2");
        let mut words: Vec<&[u8]> = vec![b"FT.SEARCH", name, query.as_bytes()];
        words.extend(options.split(' ').map(str::as_bytes));
        let reply = items(database.ask_search(&words).await?);

        let total = reply.first().map_or(0, count);
        let names: Vec<_> = reply
            .iter()
            .skip(1)
            .map(|key| bytes(key).to_vec())
            .collect();
        let end = start.saturating_add(PAGE_LEN as u64);
        Ok(IndexMatches {
            total,
            keys: self.describe_at_owners(id, database, &names).await?,
            cursor: (end < total).then(|| end.to_string()),
        })
    }

    /// Like [`Database::describe`], for keys of any shards. `database` is open at the shard `id`.
    async fn describe_at_owners(
        &self,
        id: &str,
        database: Database,
        mut names: &[Vec<u8>],
    ) -> Result<Vec<KeySummary>, Error> {
        let db = database.number;
        let mut open = BTreeMap::from([(id.to_owned(), database)]);
        let owners = names.iter().map(|name| owner_of(&self.services, id, name));
        let owners: Vec<String> = owners.collect::<anyhow::Result<_>>()?;

        let mut keys = Vec::new();
        for run in owners.chunk_by(String::eq) {
            let owner = &run[0];
            let database = match open.entry(owner.clone()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(Database::open(&self.services, owner, db).await?)
                }
            };
            let (described, rest) = names.split_at(run.len());
            names = rest;
            keys.extend(database.describe(described).await?);
        }
        Ok(keys)
    }

    pub async fn drop_index(&self, id: &str, db: u32, name: &[u8]) -> Result<(), Refusal> {
        let mut database = Database::open(&self.services, id, db).await?;
        let reply = database.session.ask(&[&b"FT.DROPINDEX"[..], name]).await;
        let reply = reply.map_err(|error| Refusal {
            field: "",
            error: Error::Conflict(format!(
                "the primary did not respond: {error}; the index may have been dropped"
            )),
            is_uncertain: true,
        })?;

        checked_reply(reply, name)?;
        Ok(())
    }
}

impl Database {
    async fn index(&mut self, name: &[u8]) -> Result<SearchIndex, Error> {
        let info = self.ask_search(&[b"FT.INFO", name]).await?;
        Ok(SearchIndex::parse(&info))
    }

    /// Runs a search command, whose first argument, if it has one, is an index.
    async fn ask_search(&mut self, words: &[&[u8]]) -> Result<Value, Error> {
        let reply = self.session.ask(words).await;
        let index = words.get(1).copied().unwrap_or_default();
        checked_reply(reply.map_err(CommandError::NoResponse)?, index)
    }
}

/// Converts the error reply of a command about `index` to an error for users.
fn checked_reply(reply: Value, index: &[u8]) -> Result<Value, Error> {
    let Some(error) = reply.as_error() else {
        return Ok(reply);
    };

    if error.starts_with("Unknown index name") {
        let name = quoted(index);
        let message = format!("index {name} does not exist; it may have been dropped");
        return Err(Error::Missing(message));
    }
    let too_old = missing_feature(error, "search indexes");
    Err(too_old.unwrap_or_else(|| CommandError::from_reply(error).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_of_an_older_release_needs_an_upgrade() {
        let reply = "ERR unknown command 'FT._LIST', with args beginning with: ";
        let error = checked_reply(Value::Error(reply.into()), b"").unwrap_err();
        assert!(matches!(error, Error::Conflict(text) if text.contains("upgrade the service")));
    }
}
