//! Reads keys from a source as a client: with DUMP where that works, else with `plain` commands.
//!
//! **Invariants.** Every requested key is passed on exactly once. A key that cannot be read is
//! passed on with the reason. A value and its expiry time are not read atomically, so the caller
//! must find out by other means whether the key was being written.

use anyhow::bail;

use pontoon_common::secret::without_arguments;
use pontoon_keyspace::rdb::{Item, Unsupported, Value, file::Key, payload};
use pontoon_keyspace::types::Limits;

use super::plain;
use crate::cli::import::control::{Control, field, optional, optional_reply, text};
use crate::cli::import::large;
use crate::cli::import::loader::Loader;
use crate::cli::import::report::Report;
use crate::cli::import::verify::{Found, Samples, now_ms};
use crate::cli::redis::Conn;

/// Keys that are requested in one round trip. The source may have to buffer all of their values.
const FETCH_KEYS: usize = 256;

/// The earliest and the latest time at which a key may expire, if it does.
type Expiry = Option<(u64, u64)>;

/// A key for plain commands: its name, whether it is known to be large, and its expiry time.
type Undumped<'k> = ((&'k [u8], bool), Expiry);

/// What the source holds under a name.
pub enum Fetched {
    Absent,
    /// Why the key cannot be imported.
    Unreadable(String),
    Present {
        value: Value,
        expiry: Expiry,
        /// What was attached to the key and is not kept.
        dropped: Option<&'static str>,
    },
}

/// Receives a key's name and what was read.
pub type Sink<'a> = &'a mut dyn FnMut(&[u8], Fetched) -> anyhow::Result<()>;

impl Fetched {
    /// The key as a snapshot would hold it.
    pub fn into_item(self, db: u32, key: &[u8]) -> Option<Item> {
        let key = key.to_vec();
        match self {
            Fetched::Absent => None,
            Fetched::Unreadable(why) => Some(Item::Unsupported(Unsupported {
                db,
                key,
                expire_at: 0,
                type_name: String::new(),
                why,
            })),
            Fetched::Present { value, expiry, .. } => Some(Item::Key(Key {
                db,
                key,
                value,
                expire_at: expiry.map_or(0, |(earliest, _)| earliest),
                idle: None,
                freq: None,
            })),
        }
    }

    /// Reports what the key loses on its way into the service, if anything.
    pub fn report_dropped(&self, db: u32, key: &[u8], report: &mut Report) {
        if let Fetched::Present {
            dropped: Some(what),
            ..
        } = *self
        {
            report.dropped(db, key, what);
        }
    }

    /// Replaces or deletes the key in the service.
    pub fn install(
        self,
        db: u32,
        key: &[u8],
        loader: &mut Loader,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        self.report_dropped(db, key, report);
        match self.into_item(db, key) {
            Some(Item::Key(key)) => loader.put(&key, report),
            Some(unsupported) => loader.item(unsupported, 0, &mut Samples::new(0), report),
            None => loader.delete(db, key, report),
        }
    }

    /// What a comparison expects to find in the service.
    pub fn expected(&self) -> Option<Found> {
        match self {
            Fetched::Absent => None,
            Fetched::Unreadable(_) => Some(Found::of(None, None)),
            Fetched::Present { value, expiry, .. } => Some(Found::of(Some(value), *expiry)),
        }
    }
}

/// What has been learned about the commands that a source allows.
#[derive(Default)]
pub struct Fetcher {
    /// The error with which DUMP is refused.
    pub dump_refusal: Option<String>,
    /// The source has enough data for a key to be too large for DUMP.
    pub checks_sizes: bool,
    /// Servers before Redis 7 lack PEXPIRETIME.
    has_expiretime: Option<bool>,
    lacks_field_expiry: bool,
}

impl Fetcher {
    /// Reads keys of one database, and passes them to `sink` in any order.
    pub fn fetch(
        &mut self,
        conn: &mut Conn,
        db: u32,
        keys: &[Vec<u8>],
        sink: Sink<'_>,
    ) -> anyhow::Result<()> {
        if !keys.is_empty() {
            conn.ask(&[b"SELECT", db.to_string().as_bytes()])?;
        }
        for keys in keys.chunks(FETCH_KEYS) {
            let (names, expiries): (Vec<_>, Vec<_>) =
                self.dump(conn, keys, sink)?.into_iter().unzip();
            let lacks_field_expiry = &mut self.lacks_field_expiry;
            plain::read(conn, &names, lacks_field_expiry, &mut |at, mut fetched| {
                if let Fetched::Present { expiry, .. } = &mut fetched {
                    *expiry = expiries[at];
                }
                sink(names[at].0, fetched)
            })?;
        }
        Ok(())
    }

    /// Passes on the keys that DUMP can read, and returns the others with their expiry times.
    fn dump<'k>(
        &mut self,
        conn: &mut Conn,
        keys: &'k [Vec<u8>],
        sink: Sink<'_>,
    ) -> anyhow::Result<Vec<Undumped<'k>>> {
        let is_absolute = match self.has_expiretime {
            Some(known) => known,
            None => optional(conn, &[b"PEXPIRETIME", &keys[0]])?.is_ok(),
        };
        self.has_expiretime = Some(is_absolute);
        let has_dump = self.dump_refusal.is_none();
        let expiry_command: &[u8] = if is_absolute { b"PEXPIRETIME" } else { b"PTTL" };
        let oversized = if self.checks_sizes {
            large::oversized(conn, keys)?
        } else {
            vec![false; keys.len()]
        };

        for (key, is_large) in keys.iter().zip(&oversized) {
            if has_dump && !is_large {
                conn.queue(&[b"DUMP", key]);
            }
            conn.queue(&[expiry_command, key]);
        }
        let sent = now_ms();
        conn.send()?;

        let mut rest = Vec::new();
        for (key, mut is_large) in keys.iter().zip(oversized) {
            let dump = (has_dump && !is_large)
                .then(|| optional_reply(conn))
                .transpose()?;
            let expiry = match optional_reply(conn)?.map(|reply| reply.as_int()) {
                Ok(Some(-2)) => {
                    sink(key, Fetched::Absent)?;
                    continue;
                }
                Ok(Some(ms)) if is_absolute => u64::try_from(ms).ok().map(|at| (at, at)),
                Ok(Some(ms)) => u64::try_from(ms).ok().map(|ms| (sent + ms, now_ms() + ms)),
                Ok(None) => bail!("unexpected reply to a request for a key's expiry time"),
                // The user may not read this key.
                Err(error) => {
                    sink(key, Fetched::Unreadable(error))?;
                    continue;
                }
            };
            let fetched = match dump {
                Some(Ok(reply)) => reply
                    .as_bytes()
                    .map_or(Some(Fetched::Absent), |payload| decode(payload, expiry)),
                Some(Err(error)) if large::is_size_refusal(&error) => {
                    is_large = true;
                    None
                }
                Some(Err(error)) => {
                    self.dump_refusal = Some(error);
                    None
                }
                None => None,
            };
            match fetched {
                Some(fetched) => sink(key, fetched)?,
                None => rest.push(((&key[..], is_large), expiry)),
            }
        }
        Ok(rest)
    }
}

/// `None` if the payload is in a format that only plain commands can get around.
fn decode(dump: &[u8], expiry: Expiry) -> Option<Fetched> {
    match payload::read(dump, &Limits::default()) {
        Ok(payload::Decoded { value, dropped }) => Some(Fetched::Present {
            value,
            expiry,
            dropped,
        }),
        Err(error) => error
            .unsupported_type()
            .map(|name| plain::unsupported(&name)),
    }
}

/// A function library.
pub struct Library {
    pub name: String,
    pub code: Vec<u8>,
}

/// The source's function libraries. The inner error says why they could not be read.
pub fn libraries(control: &mut Control) -> anyhow::Result<Result<Vec<Library>, String>> {
    let reply = match optional(&mut control.conn, &[b"FUNCTION", b"LIST", b"WITHCODE"])? {
        Ok(reply) => reply,
        Err(error) => {
            let has_none = match control.info("memory")?.get("number_of_libraries") {
                Some(count) => count == "0",
                None => error.contains("unknown command"),
            };
            let error = without_arguments(&error);
            let why = format!("function libraries, because FUNCTION LIST is refused ({error})");
            return Ok(if has_none { Ok(Vec::new()) } else { Err(why) });
        }
    };
    let library = |library| {
        Some(Library {
            name: text(field(library, "library_name")?),
            code: field(library, "library_code")?.as_bytes()?.to_vec(),
        })
    };
    match reply
        .as_slice()
        .and_then(|all| all.iter().map(library).collect())
    {
        Some(libraries) => Ok(Ok(libraries)),
        None => bail!("unexpected reply to FUNCTION LIST at the source"),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_keyspace::types::Str;

    use super::*;

    #[test]
    fn a_payload_in_an_unknown_format_is_left_to_plain_commands() {
        let value = Value::Str(Str::new(b"text"));
        let mut dump = payload::encode(value.view(), &Limits::default());
        assert!(matches!(decode(&dump, None), Some(Fetched::Present { .. })));
        dump[2] ^= 1;
        assert!(decode(&dump, None).is_none());
        // An intact payload with a type byte that no known server uses.
        assert!(decode(&payload::seal(vec![200, 0]), None).is_none());
    }
}
