//! The filters of CLIENT LIST and CLIENT KILL, which are those of Valkey 9.1.
//!
//! Invariants: a client must match every filter. A repeated filter replaces the earlier one, except
//! that IDs accumulate. Syntax that Redis 7.2 also supports gets Redis 7.2's error messages and
//! order of results.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::command::args::is;
use pontoon_engine::command::{Args, CommandError, Cursor, quoted};
use pontoon_resp::number::parse_i64;

use crate::clients::{Client, ClientInfo, flags};
use crate::dispatch::Exec;

/// The client flag letters that the FLAGS filter accepts. Pontoon never sets some of them.
const FLAG_LETTERS: &[u8] = b"bcdeirtuxABEIMNOPRSTU";

const ID_NOT_POSITIVE: CommandError = CommandError::new("ERR client-id should be greater than 0");
const INVALID_ID: CommandError = CommandError::new("ERR Invalid client ID");

/// The command that a filter is for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    List,
    Kill,
}

/// A client type, as the TYPE filter names it.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Normal,
    Pubsub,
    /// A Redis replica of this service.
    Replica,
    /// The Redis server that this service replicates with REPLICAOF.
    Master,
}

impl Kind {
    fn parse(name: &[u8]) -> Result<Kind, CommandError> {
        let kinds = [
            ("normal", Kind::Normal),
            ("pubsub", Kind::Pubsub),
            ("slave", Kind::Replica),
            ("replica", Kind::Replica),
            ("master", Kind::Master),
            ("primary", Kind::Master),
        ];
        let found = kinds.into_iter().find(|(word, _)| is(name, word));
        found.map(|(_, kind)| kind).ok_or_else(|| {
            CommandError::text(format!("ERR Unknown client type '{}'", quoted(name)))
        })
    }

    fn of(about: &ClientInfo) -> Kind {
        // A monitor is a normal client here, as in Redis.
        if about.source {
            Kind::Master
        } else if about.replica {
            Kind::Replica
        } else if about.all_subscriptions() > 0 {
            Kind::Pubsub
        } else {
            Kind::Normal
        }
    }
}

/// One filter with a single value.
enum Condition<'a> {
    Kind(Kind),
    User(&'a [u8]),
    Addr(&'a [u8]),
    LocalAddr(&'a [u8]),
    Ip(&'a [u8]),
    Name(&'a [u8]),
    LibName(&'a [u8]),
    LibVersion(&'a [u8]),
    /// The client has all of these flags.
    Flags(&'a [u8]),
    /// The client has all of these capabilities.
    Capabilities(&'a [u8]),
    Db(u32),
    /// MAXAGE: the client is at least this many seconds old.
    Age(u64),
    /// The client has been idle for at least this many seconds.
    Idle(u64),
}

impl<'a> Condition<'a> {
    /// Parses the value of the filter `name`, which must be in lower case and without the prefix
    /// `not-`. Returns `None` if there is no such filter.
    fn parse(
        exec: &mut Exec<'_>,
        name: &[u8],
        negated: bool,
        value: &'a [u8],
    ) -> Result<Option<Condition<'a>>, CommandError> {
        let fail = |text: String| CommandError::text(format!("ERR {text}"));
        let letters = |what: &str, known: &[u8]| {
            if value.iter().all(|letter| known.contains(letter)) {
                return Ok(value);
            }
            let filter = if negated {
                format!("NOT-{}", what.to_ascii_uppercase())
            } else {
                "provided".into()
            };
            let value = quoted(value);
            Err(fail(format!(
                "Unknown {what} found in the {filter} filter: {value}"
            )))
        };
        let seconds = |what: &str| match parse_i64(value) {
            Some(seconds @ 1..) => Ok(seconds as u64),
            Some(_) => Err(fail(format!("{what} should be greater than 0"))),
            None => Err(fail(format!("{what} is not an integer or out of range"))),
        };

        Ok(Some(match name {
            b"type" => Condition::Kind(Kind::parse(value)?),
            b"user" => {
                exec.core.refresh_users();
                if exec.core.users.get(value).is_none() {
                    return Err(fail(format!("No such user '{}'", quoted(value))));
                }
                Condition::User(value)
            }
            b"addr" => Condition::Addr(value),
            b"laddr" => Condition::LocalAddr(value),
            b"ip" => Condition::Ip(value),
            b"name" => Condition::Name(value),
            b"lib-name" => Condition::LibName(value),
            b"lib-ver" => Condition::LibVersion(value),
            b"flags" => Condition::Flags(letters("flags", FLAG_LETTERS)?),
            b"capa" => Condition::Capabilities(letters("capa", b"r")?),
            b"db" => {
                let what = if negated { "NOT-DB" } else { "DB" };
                let number = parse_i64(value)
                    .and_then(|number| i32::try_from(number).ok())
                    .ok_or_else(|| fail(format!("{what} is not an integer or out of range")))?;
                let last = exec.core.ks.selectable() - 1;
                let db = u32::try_from(number).ok().filter(|db| *db <= last);
                Condition::Db(
                    db.ok_or_else(|| {
                        fail(format!("{what} number should be between 0 and {last}"))
                    })?,
                )
            }
            b"maxage" if !negated => Condition::Age(seconds("maxage")?),
            b"idle" if !negated => Condition::Idle(seconds("idle")?),
            _ => return Ok(None),
        }))
    }

    /// If the caller `sees_shard`, a client counts as blocked only where it waits.
    fn matches(&self, client: &Client, about: &ClientInfo, sees_shard: bool) -> bool {
        // A client without a name matches nothing, not even the empty string.
        let named = |name: &str, wanted: &[u8]| !name.is_empty() && name.as_bytes() == wanted;
        let age_ms = || client.since.elapsed().as_millis() as u64;

        match *self {
            Condition::Kind(kind) => Kind::of(about) == kind,
            Condition::User(user) => about.user == user,
            Condition::Addr(addr) => client.addr.as_bytes() == addr,
            Condition::LocalAddr(addr) => client.laddr.as_bytes() == addr,
            Condition::Ip(ip) => client.addr.rsplit_once(':').is_some_and(|(host, _)| {
                host.as_bytes() == ip || host.trim_matches(['[', ']']).as_bytes() == ip
            }),
            Condition::Name(name) => named(&about.name, name),
            Condition::LibName(name) => named(&about.lib_name, name),
            Condition::LibVersion(version) => named(&about.lib_ver, version),
            Condition::Flags(wanted) => {
                let mut flags = flags(client, about);
                if !sees_shard && client.is_blocked_elsewhere.load(Relaxed) {
                    flags = flags.replace('N', "") + "b";
                }
                wanted.iter().all(|flag| flags.as_bytes().contains(flag))
            }
            Condition::Capabilities(wanted) => {
                wanted.is_empty() || client.capa_redirect.load(Relaxed)
            }
            Condition::Db(db) => about.db == db,
            Condition::Age(seconds) => age_ms() / 1000 >= seconds,
            Condition::Idle(seconds) => age_ms().saturating_sub(about.last_ms) / 1000 >= seconds,
        }
    }
}

/// The parsed filters of one CLIENT LIST or CLIENT KILL request.
#[derive(Default)]
pub(super) struct Filter<'a> {
    /// The only clients to consider, in this order; empty means all.
    ids: Vec<u64>,
    excluded_ids: BTreeSet<u64>,
    /// The conditions, each with whether it is negated.
    conditions: Vec<(Condition<'a>, bool)>,
    skips_caller: bool,
}

impl<'a> Filter<'a> {
    /// Builds the filter for the old syntax `CLIENT KILL ip:port`.
    pub(super) fn address(addr: &'a [u8]) -> Filter<'a> {
        Filter {
            conditions: vec![(Condition::Addr(addr), false)],
            ..Filter::default()
        }
    }

    /// Parses the filter arguments that follow CLIENT LIST or CLIENT KILL.
    pub(super) fn parse(
        exec: &mut Exec<'_>,
        args: Args<'a>,
        purpose: Purpose,
    ) -> Result<Filter<'a>, CommandError> {
        let mut filter = Filter {
            skips_caller: purpose == Purpose::Kill,
            ..Filter::default()
        };

        let mut cursor = Cursor::from(args, 2);
        let mut follows_id = false;
        while !cursor.is_empty() {
            let option = cursor.next()?.to_ascii_lowercase();
            // In CLIENT LIST, Redis 7.2 parses any word after an ID as another ID, so an unknown
            // option there gets the error for an invalid ID.
            let unknown = if follows_id && purpose == Purpose::List {
                INVALID_ID
            } else {
                CommandError::SYNTAX
            };
            follows_id = option == b"id";
            let Ok(value) = cursor.next() else {
                return Err(unknown);
            };

            match (&option[..], purpose) {
                (b"id", Purpose::List) => {
                    filter
                        .ids
                        .extend(ids(value, &mut cursor, i64::MIN, INVALID_ID)?);
                }
                (b"id", Purpose::Kill) => {
                    filter
                        .ids
                        .extend(ids(value, &mut cursor, 1, ID_NOT_POSITIVE)?);
                }
                (b"not-id", _) => {
                    let excluded = ids(value, &mut cursor, 1, CommandError::SYNTAX)?;
                    filter.excluded_ids.extend(excluded);
                }
                (b"skipme", _) if is(value, "yes") || is(value, "no") => {
                    filter.skips_caller = is(value, "yes");
                }
                (option, _) => {
                    let stripped = option.strip_prefix(b"not-");
                    let name = stripped.unwrap_or(option);
                    let negated = stripped.is_some();
                    let condition = Condition::parse(exec, name, negated, value)?.ok_or(unknown)?;
                    filter.conditions.retain(|(old, was_negated)| {
                        discriminant(old) != discriminant(&condition) || *was_negated != negated
                    });
                    filter.conditions.push((condition, negated));
                }
            }
        }

        if purpose == Purpose::Kill {
            // Remove duplicate IDs, so that each client is disconnected and counted only once.
            filter.ids.sort_unstable();
            filter.ids.dedup();
        }
        Ok(filter)
    }

    /// Returns the clients that match.
    pub(super) fn select(&self, exec: &Exec<'_>) -> Vec<Arc<Client>> {
        let clients = &exec.server.clients;
        let mut selected = if self.ids.is_empty() {
            clients.list()
        } else {
            self.ids.iter().filter_map(|id| clients.get(*id)).collect()
        };

        // Only CLIENT CAPA SHARDS reveals the sessions of other shards.
        let sees_shard = exec.session.client.capa_shards.load(Relaxed);
        if !sees_shard {
            selected.retain(|client| !client.is_internal());
        }
        selected.retain(|client| {
            let is_skipped = self.skips_caller && client.id == exec.session.client.id;
            if is_skipped || self.excluded_ids.contains(&client.id) {
                return false;
            }
            let about = client.about.lock();
            let mut conditions = self.conditions.iter();
            conditions.all(|(condition, negated)| {
                condition.matches(client, &about, sees_shard) != *negated
            })
        });
        selected
    }
}

/// Reads `first` and the integers that follow it as client IDs of at least `min`. `invalid` is the
/// error if `first` is not an integer.
fn ids(
    first: &[u8],
    cursor: &mut Cursor<'_>,
    min: i64,
    invalid: CommandError,
) -> Result<Vec<u64>, CommandError> {
    let mut ids = vec![parse_i64(first).ok_or(invalid)?];
    while cursor.peek().and_then(parse_i64).is_some() {
        ids.push(cursor.int()?);
    }
    if ids.iter().any(|id| *id < min) {
        return Err(ID_NOT_POSITIVE);
    }
    Ok(ids.into_iter().map(|id| id as u64).collect())
}
