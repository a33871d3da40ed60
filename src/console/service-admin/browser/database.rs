//! A session in one database of a service's primary, with the scan loop that all searches share.
//!
//! Invariants:
//! - Browsing does not count as a use of a key, so it does not change what is evicted.
//! - A scan visits a bounded number of elements per command, and stops at its time limit.

use std::time::{Duration, Instant};

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::Services;
use pontoon_resp::Value;

use super::blob;
use super::shards::owner_of;
use crate::bounded_session::has_only_database_0;
use crate::session::{CommandError, execute, no_database};

/// Maximum `COUNT` argument of one scan command.
const SCAN_COUNT_MAX: usize = 1000;
/// How long a search runs before it returns what it has found, with a cursor to continue from.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of a search pattern, in bytes. A longer pattern is refused.
const PATTERN_LEN_MAX: usize = 1024;

/// A command and its arguments.
pub(super) type Command = Vec<Vec<u8>>;

/// Builds an owned `Command` from a command name and its arguments.
pub(super) fn command(words: &[&[u8]]) -> Command {
    words.iter().map(|word| word.to_vec()).collect()
}

/// Returns the contents of a string reply, or an empty slice for any other reply.
pub(super) fn bytes(reply: &Value) -> &[u8] {
    reply.as_bytes().unwrap_or_default()
}

/// Returns the value of a non-negative integer reply, or 0 for any other reply.
pub(super) fn count(reply: &Value) -> u64 {
    let number = reply.as_int().and_then(|n| u64::try_from(n).ok());
    number.unwrap_or(0)
}

/// Returns the items of an array reply, or an empty vector for any other reply.
pub(super) fn items(reply: Value) -> Vec<Value> {
    match reply {
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

/// Returns the value of `name` in a reply that alternates names and values, or null.
pub(crate) fn property<'a>(reply: &'a Value, name: &str) -> &'a Value {
    let (pairs, _) = reply.as_slice().unwrap_or_default().as_chunks::<2>();
    let found = pairs.iter().find(|pair| bytes(&pair[0]) == name.as_bytes());
    found.map_or(&Value::Null, |pair| &pair[1])
}

/// Returns the error for users if `reply` is from a primary that is too old to have `feature`.
pub(super) fn missing_feature(reply: &str, feature: &str) -> Option<Error> {
    reply.starts_with("ERR unknown command").then(|| {
        Error::Conflict(format!(
            "the service's release does not have {feature}; upgrade the service first"
        ))
    })
}

/// Parses a numeric page cursor. An empty string means the first page.
pub(super) fn position(cursor: &str) -> Result<u64, Error> {
    if cursor.is_empty() {
        return Ok(0);
    }
    cursor.parse().map_err(|_| {
        Error::Invalid(format!(
            "invalid cursor {cursor:?}; use the cursor of the previous page"
        ))
    })
}

/// Checks the length of the user's search pattern and decodes its byte escapes, such as `\xff`, to
/// produce a Redis glob. An empty pattern matches everything.
pub(super) fn checked_glob(pattern: &str) -> Result<Vec<u8>, Error> {
    match pattern.len() {
        0 => Ok(b"*".to_vec()),
        1..=PATTERN_LEN_MAX => Ok(blob::glob(pattern)),
        len => Err(Error::Invalid(format!(
            "the pattern has {len} bytes; the limit is {PATTERN_LEN_MAX}"
        ))),
    }
}

/// An admin session with one database selected.
pub(super) struct Database {
    pub session: AdminSession,
    pub number: u32,
}

impl Database {
    /// Opens database `number` at the primary of a service.
    pub(super) async fn open(
        services: &Services,
        id: &str,
        number: u32,
    ) -> Result<Database, Error> {
        let mut session = services.admin_session(id).await?;
        execute(&mut session, &["CLIENT", "NO-TOUCH", "ON"]).await?;
        match execute(&mut session, &["SELECT", &number.to_string()]).await {
            Ok(_) => Ok(Database { session, number }),
            Err(CommandError::Other(reason)) if reason.contains("out of range") => {
                Err(no_database(number))
            }
            Err(CommandError::Other(reason)) if has_only_database_0(&reason) => Err(
                Error::Invalid("this service has only database 0 until it is upgraded".into()),
            ),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Database::open`], at the shard that owns `key`.
    pub(super) async fn open_for_key(
        services: &Services,
        id: &str,
        number: u32,
        key: &[u8],
    ) -> Result<Database, Error> {
        Database::open(services, &owner_of(services, id, key)?, number).await
    }

    /// Runs a command. An error reply is returned as an error.
    pub(super) async fn ask(&mut self, words: &[&[u8]]) -> Result<Value, Error> {
        Ok(execute(&mut self.session, words).await?)
    }

    /// Runs commands in one round trip. An error reply is returned as a value, not as an `Err`.
    pub(super) async fn pipeline(&mut self, commands: &[Command]) -> Result<Vec<Value>, Error> {
        let replies = self.session.pipeline(commands).await;
        Ok(replies.map_err(CommandError::NoResponse)?)
    }

    /// Runs one scan command, and returns the next cursor and the items. `head` holds the words
    /// before the cursor, such as `SCAN` or `HSCAN key`, and `filter` the options after it.
    pub(super) async fn scan_step(
        &mut self,
        head: &[&[u8]],
        cursor: u64,
        filter: &[&[u8]],
        count: usize,
    ) -> Result<(u64, Vec<Value>), Error> {
        let cursor = cursor.to_string();
        let count = count.to_string();
        let tail: [&[u8]; 3] = [cursor.as_bytes(), b"COUNT", count.as_bytes()];

        let mut reply = items(self.ask(&[head, &tail[..], filter].concat()).await?);
        let found = reply.pop().map(items).unwrap_or_default();
        let next = reply.first().map(bytes).unwrap_or_default();
        Ok((position(&String::from_utf8_lossy(next))?, found))
    }

    /// Scans until about `wanted` matches are found or `SEARCH_TIMEOUT` has passed. `width` is the
    /// number of reply items per match, such as 2 for a field and its value. Returns the items, and
    /// the next cursor unless the scan is complete. No match is dropped between pages.
    pub(super) async fn scan(
        &mut self,
        head: &[&[u8]],
        mut cursor: u64,
        filter: &[&[u8]],
        (wanted, width): (usize, usize),
    ) -> Result<(Vec<Value>, Option<String>), Error> {
        let started = Instant::now();
        let mut found = Vec::new();
        let mut count = wanted;
        // `COUNT` doubles while matches are rare. If a larger step then returns more than a page,
        // its reply is discarded and the step is repeated with the initial `COUNT`. Cap `COUNT` at
        // ten pages, so that a discarded reply stays small even if values are large.
        let count_max = SCAN_COUNT_MAX.min(wanted * 10);

        loop {
            let (next, step) = self.scan_step(head, cursor, filter, count).await?;
            if count > wanted && step.len() > wanted * width {
                count = wanted;
                continue;
            }
            if step.len() < wanted * width / 4 {
                count = count_max.min(count * 2);
            }

            found.extend(step);
            if next == 0 {
                return Ok((found, None));
            }
            if found.len() >= wanted * width || started.elapsed() >= SEARCH_TIMEOUT {
                return Ok((found, Some(next.to_string())));
            }
            cursor = next;
        }
    }
}
