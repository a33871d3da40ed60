//! MIGRATE: moves keys to a Redis or Valkey server over plain TCP.
//!
//! The engine lock is held to read the keys and again to delete them. In between, a task talks to
//! the target while the client waits like a blocked client. A hash with expiring fields is sent in
//! Valkey's format, and once more in Redis's if the target rejects that.
//!
//! Invariants: no uncommitted data is sent. A key is deleted only if the target acknowledged it and
//! it has not changed since it was sent. The number of tasks is limited, and each is bounded by the
//! timeout. A task connects only to an address that the outbound policy allows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use pontoon_common::limits::BATCH_LEN_MAX;
use pontoon_engine::command::args as arg;
use pontoon_engine::command::blocking::{self, BlockedReply, Ran, ReplySlot};
use pontoon_engine::command::hash::LiveHash;
use pontoon_engine::command::settings::notify;
use pontoon_engine::command::{Args, CommandError, Cursor};
use pontoon_engine::{Engine, durability};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::rdb::{Dialect, ValueRef, module, payload};
use pontoon_keyspace::types::{Hash, Limits};
use pontoon_net::outbound::{Policy, Refusal};
use pontoon_resp::{ReplyBuffer, put_request};
use pontoon_resp_client::AsyncClient;

use super::super::dispatch::{Exec, Handler};
use crate::limits::MIGRATIONS_MAX;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[("migrate", migrate)];

static PERMITS: Semaphore = Semaphore::const_new(MIGRATIONS_MAX);

/// Maximum bytes per write to the target's socket. The timeout applies to each write separately.
const WRITE_LEN: usize = 64 * 1024;
/// The longest reply line that is accepted, in bytes.
const LINE_MAX: usize = 1024;
/// The timeout if the request gives zero or a negative one.
const DEFAULT_TIMEOUT_MS: u64 = 1000;
/// A server's reply to a payload in a format that it does not support.
const WRONG_VERSION: &str = "ERR DUMP payload version or checksum are wrong";

const KEYS_AND_KEY: CommandError = CommandError::new(
    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
);
const NOT_IN_MULTI: CommandError =
    CommandError::new("ERR MIGRATE is not supported inside a transaction");
const TOO_MANY: CommandError =
    CommandError::new("ERR too many MIGRATE commands are running; try again");
const TOO_LARGE: CommandError = CommandError::new(
    "ERR the keys exceed the size limit of one MIGRATE; migrate fewer keys at a time",
);
const CONNECT_FAILED: CommandError =
    CommandError::new("IOERR error or timeout connecting to the client");
const WRITE_FAILED: CommandError =
    CommandError::new("IOERR error or timeout writing to target instance");
const READ_FAILED: CommandError =
    CommandError::new("IOERR error or timeout reading to target instance");
const CHANGED: CommandError = CommandError::new(
    "ERR a key was modified during MIGRATE and the target has its earlier value; migrate it again with REPLACE",
);

/// The parsed arguments of MIGRATE.
struct Request<'a> {
    keys: Args<'a>,
    copy: bool,
    replace: bool,
    auth: Args<'a>,
    db: i64,
    timeout: Duration,
}

impl<'a> Request<'a> {
    fn parse(args: Args<'a>) -> Result<Request<'a>, CommandError> {
        let mut copy = false;
        let mut replace = false;
        let mut keys = &args[3..4];
        let mut auth: Args<'_> = &[];

        let mut options = Cursor::from(args, 6);
        while !options.is_empty() {
            if options.keyword("copy") {
                copy = true;
            } else if options.keyword("replace") {
                replace = true;
            } else if options.left() >= 2 && options.keyword("auth") {
                auth = &options.rest()[..1];
                options.next()?;
            } else if options.left() >= 3 && options.keyword("auth2") {
                auth = &options.rest()[..2];
                options.next()?;
                options.next()?;
            } else if options.keyword("keys") {
                if !args[3].is_empty() {
                    return Err(KEYS_AND_KEY);
                }
                keys = options.rest();
                break;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }

        let timeout_ms = u64::try_from(arg::int(args[5])?).ok().filter(|&ms| ms > 0);
        Ok(Request {
            keys,
            copy,
            replace,
            auth,
            db: arg::int(args[4])?,
            timeout: Duration::from_millis(timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS)),
        })
    }
}

/// A key that is being migrated, and its state when it was read.
struct Item {
    key: Bytes,
    fingerprint: [u8; 32],
    expire_at: u64,
    /// The remaining time to live in milliseconds, as RESTORE takes it.
    ttl: String,
    /// The value, if it is a hash with expiring fields.
    expiring: Option<Hash>,
    offset: ClockOffset,
}

impl Item {
    fn put_restore(&self, out: &mut Vec<u8>, payload: &[u8], replace: bool) {
        let mut words = vec![b"RESTORE", &self.key[..], self.ttl.as_bytes(), payload];
        if replace {
            words.push(b"REPLACE");
        }
        put_request(out, &words);
    }

    /// Whether the key still has the value that was sent. Hash fields that expire at or before
    /// `until` are ignored, because they expire at the target too.
    fn is_unchanged(&self, value: ValueRef<'_>, until: u64, limits: &Limits) -> bool {
        let ValueRef::Hash(hash) = value else {
            return value.fingerprint() == self.fingerprint;
        };
        let live =
            |hash: &Hash| ValueRef::Hash(&LiveHash::new(hash, until).to_hash(limits)).fingerprint();
        live(hash) == self.expiring.as_ref().map_or(self.fingerprint, live)
    }
}

/// The target's replies so far.
#[derive(Default)]
struct Replies<'a> {
    accepted: Vec<&'a Item>,
    /// The first error that the target replied with.
    first_error: Option<CommandError>,
}

impl Replies<'_> {
    fn record_error(&mut self, error: &str) {
        // Strip the arguments from the error: a target that does not support AUTH echoes the
        // password in it.
        let error = pontoon_common::secret::without_arguments(error);
        let text = format!("ERR Target instance replied with error: {error}");
        self.first_error
            .get_or_insert_with(|| CommandError::text(text));
    }
}

/// The state of one migration task.
struct Job {
    engine: Arc<Engine>,
    address: (String, u16),
    timeout: Duration,
    /// The encoded requests.
    requests: Vec<u8>,
    /// The number of replies to AUTH and SELECT, which precede those to RESTORE.
    setup_replies: usize,
    items: Vec<Item>,
    copy: bool,
    replace: bool,
    limits: Limits,
    db: u32,
    /// The engine's era (see [`Engine::era`]) and the batch number, which together identify the
    /// batch that must commit before any key is sent.
    era: u64,
    batch: u64,
}

fn migrate(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let request = Request::parse(args)?;
    let db = exec.session.db;
    let limits = exec.core.ks.limits;

    let mut requests = Vec::new();
    if !request.auth.is_empty() {
        put_request(&mut requests, &[&[&b"AUTH"[..]], request.auth].concat());
    }
    put_request(
        &mut requests,
        &[b"SELECT", request.db.to_string().as_bytes()],
    );

    let mut ctx = exec.core.ctx(db);
    let offset = ClockOffset::of(ctx.ks);
    let mut items = Vec::new();
    for &key in request.keys {
        let now = ctx.now;
        let until = ctx.expired_until();
        let Some(entry) = ctx.entry(key) else {
            continue;
        };

        let ttl = match entry.expire_at {
            0 => 0,
            at => at.saturating_sub(now).max(1),
        };
        let stored = entry.value();
        let copy_len = usize::from(offset.changes(stored)) * entry.bytes() as usize;
        if !pontoon_common::memory::fits_scratch(module::scratch_len(stored) + copy_len) {
            return Err(CommandError::NO_MEMORY);
        }

        let live = match stored {
            ValueRef::Hash(hash) if hash.expiring() > 0 => {
                Some(LiveHash::new(hash, until).to_hash(&limits).into_owned())
            }
            _ => None,
        };
        let value = live.as_ref().map_or(stored, ValueRef::Hash);
        let fingerprint = value.fingerprint();
        let converted = offset.value_to_cluster(value);
        let payload = payload::encode(converted.as_ref().map_or(value, |v| v.view()), &limits);

        let item = Item {
            key: Bytes::copy_from_slice(key),
            fingerprint,
            expire_at: entry.expire_at,
            ttl: ttl.to_string(),
            expiring: live.filter(|hash| hash.expiring() > 0),
            offset,
        };
        item.put_restore(&mut requests, &payload, request.replace);
        items.push(item);
        if requests.len() > BATCH_LEN_MAX {
            return Err(TOO_LARGE);
        }
    }
    exec.wait = ctx.wait;

    if items.is_empty() {
        out.simple("NOKEY");
        return Ok(());
    }
    if exec.session.execution.is_nested {
        return Err(NOT_IN_MULTI);
    }

    let port = arg::int(args[2]).ok().and_then(|p| u16::try_from(p).ok());
    let port = port.ok_or(CONNECT_FAILED)?;
    let permit = PERMITS.try_acquire().map_err(|_| TOO_MANY)?;
    let job = Job {
        engine: exec.server.engine.clone(),
        address: (String::from_utf8_lossy(args[1]).into_owned(), port),
        timeout: request.timeout,
        requests,
        setup_replies: 1 + usize::from(!request.auth.is_empty()),
        items,
        copy: request.copy,
        replace: request.replace,
        limits,
        db,
        era: exec.core.era(),
        // The commit of a new batch also proves that this node was the primary when it read the
        // keys.
        batch: exec.core.force_proposal(),
    };

    let reply_slot = Arc::<ReplySlot>::default();
    let mut reply = ReplyBuffer::new(out.proto());
    exec.reply_slot = Some(reply_slot.clone());
    let args = blocking::own(args);

    tokio::spawn(async move {
        let started = Instant::now();
        let era = job.era;
        let (era, wait) = match job.run().await {
            Ok(batch) => {
                reply.ok();
                batch
            }
            Err(error) => {
                reply.error(error.as_str());
                // After a failover, make the reply wait for a batch number that can never commit.
                // The connection is then closed without a reply, as it is for any other write with
                // an unknown outcome.
                if error == CommandError::UNKNOWN_OUTCOME {
                    (era, u64::MAX)
                } else {
                    (0, 0)
                }
            }
        };

        drop(permit);
        reply_slot.deliver(BlockedReply {
            reply: reply.take(),
            era,
            wait,
            ran: Some(Ran {
                args,
                took: started.elapsed(),
                denied: None,
            }),
            unserved: None,
        });
    });
    Ok(())
}

impl Job {
    /// Migrates the keys. Returns the batch that must commit before the client gets OK, as an
    /// [`Engine::era`] and a batch number.
    async fn run(self) -> Result<(u64, u64), CommandError> {
        if !durability::committed(&self.engine, self.era, self.batch).await {
            return Err(CommandError::UNKNOWN_OUTCOME);
        }

        let mut replies = Replies::default();
        let sent = self.send(&mut replies).await;
        let accepted = replies.accepted;
        let result = replies.first_error.map_or(sent, Err);
        if self.copy || accepted.is_empty() {
            return result.map(|()| (0, 0));
        }

        let deleted = self.delete(&accepted).await;
        result.and(deleted)
    }

    /// Sends all requests and records the replies in `replies`. Returns an error only if the
    /// connection fails or times out.
    async fn send<'a>(&'a self, replies: &mut Replies<'a>) -> Result<(), CommandError> {
        let connected = timeout(self.timeout, self.connect()).await;
        let stream = connected.map_err(|_| CONNECT_FAILED)??;

        let mut client = AsyncClient::new(stream, LINE_MAX, None);
        self.write(&mut client, &self.requests).await?;
        for _ in 0..self.setup_replies {
            if let Some(error) = self.read_error(&mut client).await? {
                replies.record_error(&error);
            }
        }

        // If AUTH or SELECT failed, the keys went to the wrong database or nowhere.
        let is_set_up = replies.first_error.is_none();
        let mut retried = Vec::new();
        let mut requests = Vec::new();
        for item in &self.items {
            match (self.read_error(&mut client).await?, &item.expiring) {
                _ if !is_set_up => {}
                (None, _) => replies.accepted.push(item),
                (Some(error), Some(hash)) if error == WRONG_VERSION => {
                    let value = ValueRef::Hash(hash);
                    let converted = item.offset.value_to_cluster(value);
                    let value = converted.as_ref().map_or(value, |v| v.view());
                    let payload = payload::encode_as(Dialect::Redis74, value, &self.limits);
                    item.put_restore(&mut requests, &payload, self.replace);
                    retried.push(item);
                }
                (Some(error), _) => replies.record_error(&error),
            }
        }

        self.write(&mut client, &requests).await?;
        for item in retried {
            match self.read_error(&mut client).await? {
                None => replies.accepted.push(item),
                Some(error) => replies.record_error(&error),
            }
        }
        Ok(())
    }

    async fn connect(&self) -> Result<TcpStream, CommandError> {
        let (host, port) = &self.address;
        let found = lookup_host((host.as_str(), *port)).await;
        let found = found.into_iter().flatten().collect();

        let allowed = match Policy::current().select(host, *port, found) {
            Ok(allowed) => allowed,
            Err(Refusal::Unresolved) => return Err(CONNECT_FAILED),
            Err(refusal) => {
                let text = format!("ERR cannot connect to the target instance: {refusal}");
                return Err(CommandError::text(text));
            }
        };
        let connected = TcpStream::connect(&allowed[..]).await;
        connected.map_err(|_| CONNECT_FAILED)
    }

    async fn write(
        &self,
        client: &mut AsyncClient<TcpStream>,
        bytes: &[u8],
    ) -> Result<(), CommandError> {
        for chunk in bytes.chunks(WRITE_LEN) {
            let written = timeout(self.timeout, client.send_bytes(chunk)).await;
            if !matches!(written, Ok(Ok(()))) {
                return Err(WRITE_FAILED);
            }
        }
        Ok(())
    }

    /// Reads one reply, and returns its text if it is an error.
    async fn read_error(
        &self,
        client: &mut AsyncClient<TcpStream>,
    ) -> Result<Option<String>, CommandError> {
        let Ok(Ok(line)) = timeout(self.timeout, client.read_line()).await else {
            return Err(READ_FAILED);
        };

        // Accept only a status or an error reply. Mistaking anything else for an acknowledgement
        // would delete a key that the target may not have.
        match line.split_at_checked(1) {
            Some(("+", _)) => Ok(None),
            Some(("-", error)) => Ok(Some(error.into())),
            _ => Err(READ_FAILED),
        }
    }

    /// Deletes the keys that the target accepted.
    async fn delete(&self, accepted: &[&Item]) -> Result<(u64, u64), CommandError> {
        let mut core = self.engine.locked().await;
        if !core.is_primary() {
            return Err(CommandError::UNKNOWN_OUTCOME);
        }
        if pontoon_engine::region::follows(&core) {
            // REPLICAOF was turned on during the migration, so the service is now a read-only
            // replica and must not delete keys itself.
            return Err(CommandError::READONLY);
        }

        core.tick();
        let mut changed = false;
        let mut ctx = core.ctx(self.db);
        let until = ctx.expired_until();
        for item in accepted {
            ctx.prepare(self.db, &item.key);
            let Some(entry) = ctx.peek_entry(self.db, &item.key) else {
                continue;
            };
            let same = entry.expire_at == item.expire_at
                && item.is_unchanged(entry.value(), until, &self.limits);
            if !same {
                changed = true;
                continue;
            }

            let db = self.db;
            let key = &item.key[..];
            ctx.mutate(Mutation::Del { db, key })?;
            if ctx.record.on {
                ctx.record.deleted(db, key, false, false);
            }
            ctx.notify(notify::GENERIC, "del", key);
        }

        let wait = ctx.wait;
        core.propagate_recorded(true);
        core.serve_blocked();
        let wait = wait.max(core.schedule_events());
        if changed {
            return Err(CHANGED);
        }
        Ok((core.era(), wait))
    }
}
