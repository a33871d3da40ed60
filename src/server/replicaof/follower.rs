//! The replication thread, which runs while its node is the primary. It connects to the source,
//! resumes from the saved offset or does a full sync, and applies each change. After a failure it
//! waits and retries.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use smallvec::SmallVec;

use pontoon_common::limits::{BATCH_LEN_MAX, FOLLOW_BATCH_LEN, QUEUED_BYTES_MAX};
use pontoon_common::{backoff, memory};
use pontoon_engine::EngineState;
use pontoon_engine::command::CommandError;
use pontoon_engine::command::table::{self, Flags, Spec};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_psync::{Change, Conn, ReplEvent, ReplOffset, Source, SyncReply, Uri, unparsed_len};
use pontoon_resp::{Proto, ReplyBuffer};

use super::guard::{Hold, NO_MEMORY, TICK, failed};
use super::{COPYING, PLACE, State, UNAPPLIED, Unapplied, dropped, has_no_effect, rewrite};
use crate::limits::{FOLLOW_BATCH_CHANGES, FOLLOW_PAUSE, FOLLOW_PAUSE_MAX, SCRIPT_RUN_MAX};
use crate::{Session, dispatch};

/// Bytes of the source's history without a change after which the place in it is kept anew.
const KEEP_EVERY: u64 = 4096;
/// Characters of an unapplied change's name, key and error that are recorded, each.
const SHOWN_LEN_MAX: usize = 120;
/// Bytes of changes that are received or applied without asking the memory budget, so that the
/// source's deletes still arrive when memory is short.
const UNCHECKED_LEN: usize = 4 * memory::STEP;

/// What the source told, and the place behind it: offset and database.
type Step = (ReplEvent, (u64, u32));

/// Follows one source.
pub(super) struct Follower {
    pub hold: Hold,
    /// Where there is room for its copy until that is whole.
    pub folder: PathBuf,
    /// Whose commands the source's changes are.
    session: Session,
    /// How long the source may be silent.
    patience: Duration,
    /// A copy was asked for since a connection held: that costs the source something.
    copied: bool,
    /// The kinds of dropped state that were logged.
    logged: Vec<&'static str>,
}

impl Follower {
    pub fn new(hold: Hold, folder: PathBuf) -> Follower {
        Follower {
            session: session(&hold),
            hold,
            folder,
            patience: TICK,
            copied: false,
            logged: Vec::new(),
        }
    }

    /// Follows until it is halted.
    pub fn run(mut self) {
        let mut failed_syncs = 0u32;
        let mut told = String::new();
        while !self.hold.halted() {
            let Err(error) = self.follow();
            let error = format!("{error:#}");
            self.hold.note(|link| {
                if link.state == State::Connected {
                    link.down = Some(Instant::now());
                }
                link.state = State::Connect;
                link.error = error.replace(['\r', '\n'], " ");
            });
            if self.hold.halted() {
                break;
            }
            if told != error {
                tracing::warn!(error, "replication from the source failed; retrying");
                told = error;
            }
            // Only a full sync is costly for the source, so only repeated full syncs back off.
            let synced = std::mem::take(&mut self.copied);
            failed_syncs = if synced {
                failed_syncs.saturating_add(1)
            } else {
                0
            };
            let pause = backoff::doubling(FOLLOW_PAUSE, FOLLOW_PAUSE_MAX, failed_syncs);
            let until = Instant::now() + pause;
            while !self.hold.halted() && Instant::now() < until {
                thread::park_timeout(until.saturating_duration_since(Instant::now()));
            }
        }
    }

    /// Follows until something fails.
    fn follow(&mut self) -> anyhow::Result<Infallible> {
        let (uri, ca, place) = self.prepare()?;
        self.hold.note(|link| link.state = State::Connecting);
        let conn = Conn::open_until(&uri, ca.as_deref(), TICK, self.hold.halt.clone())?;
        self.hold.note(|link| link.state = State::Handshake);
        let mut source = Source::open(conn, Some(self.hold.server.options.port))?;
        let begun = source.begin(place.as_ref())?;
        if begun == SyncReply::Copies {
            self.copied = true;
            self.copy(&mut source)?;
        }
        tracing::info!(
            source = uri.shown(),
            offset = source.place().offset,
            whole = begun == SyncReply::Copies,
            "replicating from the source"
        );
        self.copied = false;
        self.hold.note(|link| {
            link.state = State::Connected;
            link.heard = Some(Instant::now());
            link.offset = Some(source.place().offset);
            link.replication_id.clone_from(&source.place().id);
            link.error.clear();
        });
        self.stream(&mut source)
    }

    /// Looks where the source is, how it is entered, and at which place in its history the data are.
    fn prepare(&mut self) -> anyhow::Result<(Uri, Option<PathBuf>, Option<ReplOffset>)> {
        self.hold.server.clients.remove(self.session.client.id);
        self.session = session(&self.hold);
        self.hold.begin();
        let mut core = self.hold.engine()?;
        if super::copying(&core) {
            // Another node, or this one before it was started anew, did not come to its end.
            super::empty(&mut core.ctx(0)).map_err(failed)?;
        }
        let shown = |name: &str| core.settings.shown.get(name).cloned().unwrap_or_default();
        let (host, port) = self
            .hold
            .aim
            .source
            .clone()
            .context("no source is configured")?;
        let uri = Uri {
            tls: core.settings.is_on("tls-replication"),
            user: shown("masteruser"),
            password: shown("masterauth"),
            host,
            port,
        };
        let ca = Some(shown("tls-ca-cert-file")).filter(|path| !path.is_empty());
        let place = core.ks.system.get(Table::Source, PLACE);
        let place = place.and_then(|text| ReplOffset::parse(text).ok());
        let patience = shown("repl-timeout").parse().unwrap_or(60);
        drop(core);
        self.patience = Duration::from_secs(patience);
        Ok((uri, ca.map(PathBuf::from), place))
    }

    /// Applies what the source tells.
    fn stream(&mut self, source: &mut Source) -> anyhow::Result<Infallible> {
        let mut told = Vec::new();
        let mut len = 0;
        let mut kept = 0;
        let mut heard = Instant::now();
        let mut counted = source.place().offset;
        let mut received = 0;
        loop {
            ensure!(
                !self.session.client.killed(),
                "the connection to the source was closed by CLIENT KILL"
            );
            if source.wait()? {
                heard = Instant::now();
            }
            ensure!(heard.elapsed() < self.patience, "the source timed out");

            // A change is copied into the keyspace, the log and the store's rows.
            let before = std::mem::replace(&mut received, len + unparsed_len(source));
            if received > UNCHECKED_LEN && memory::crosses_step(before, received) {
                self.hold.wait_for_memory(3 * received)?;
            }

            loop {
                let mut next = source.next_told()?;
                let over = next.is_none();
                if let Some(ReplEvent::Change(change)) = &mut next {
                    self.translate(change);
                    len += change.words.iter().map(|w| w.len() + 32).sum::<usize>();
                }
                let behind = (source.place().offset, source.place().db);
                told.extend(next.map(|next| (next, behind)));
                ensure!(
                    len <= QUEUED_BYTES_MAX,
                    "a transaction from the source is larger than {QUEUED_BYTES_MAX} bytes"
                );
                let full = told.len() >= FOLLOW_BATCH_CHANGES || len >= FOLLOW_BATCH_LEN;
                if (over || full) && !source.within() {
                    let offset = source.place().offset;
                    if !told.is_empty() || offset >= kept + KEEP_EVERY {
                        self.apply(&told, source.place())?;
                        (kept, len) = (offset, 0);
                        told.clear();
                    }
                    source.applied()?;
                    let more = offset - std::mem::replace(&mut counted, offset);
                    let counters = &self.hold.server.counters;
                    counters.source_bytes.fetch_add(more, Relaxed);
                    self.hold
                        .note(|link| (link.heard, link.offset) = (Some(heard), Some(offset)));
                }
                if over {
                    break;
                }
            }
        }
    }

    /// Rewrites a change for Pontoon. One without an effect loses its words, and keeps its place in
    /// its transaction.
    fn translate(&mut self, change: &mut Change) {
        if let Some(what) = dropped(&change.words) {
            self.log_dropped(what);
        }
        if has_no_effect(&change.words) {
            change.words.clear();
        }
        rewrite(&mut change.words);
    }

    /// Warns, once for each kind, that the source has state that Pontoon does not keep.
    pub fn log_dropped(&mut self, what: &'static str) {
        if !self.logged.contains(&what) {
            self.logged.push(what);
            tracing::warn!("the source has {what}, which is not replicated");
        }
    }

    /// Applies changes, and keeps the place behind them; returns when that is committed. One batch, where that may hold them all.
    fn apply(&mut self, told: &[Step], place: &ReplOffset) -> anyhow::Result<()> {
        let hold = self.hold.clone();
        let scripts = told.iter().any(|(told, _)| match told {
            ReplEvent::Change(change) => {
                spec_of(change).is_some_and(|spec| spec.has(Flags::NO_MANDATORY_KEYS))
            }
            ReplEvent::Exec => false,
        });
        let mut rest = told;
        loop {
            // Others are answered meanwhile. Only sources before Redis 5 send scripts.
            let long = scripts && hold.server.engine.long.begin();
            let applied = self.apply_now(&hold, rest, place, BATCH_LEN_MAX);
            if long {
                hold.server.engine.long.end();
            }
            let (batch, count) = applied?;
            hold.committed(batch)?;
            rest = &rest[count..];
            if rest.is_empty() {
                return Ok(());
            }
        }
    }

    /// Makes a batch of the first changes that are at most so many bytes together: its number, and how many steps they are.
    fn apply_now(
        &mut self,
        hold: &Hold,
        told: &[Step],
        place: &ReplOffset,
        most: usize,
    ) -> anyhow::Result<(u64, usize)> {
        let mut core = hold.engine()?;
        hold.room(&core)?;
        let databases = core.ks.selectable();
        for (one, _) in told {
            if let ReplEvent::Change(change) = one {
                ensure!(
                    change.db < databases,
                    "the source uses database {}, but the service has only {databases}; raise that with CONFIG SET databases",
                    change.db
                );
            }
        }
        let start = core.mark();
        self.session.patient = Some(Instant::now() + SCRIPT_RUN_MAX);
        // What stays, and where the transaction or single change behind it begins.
        let mut count = 0;
        let mut unit = start;
        for (at, (one, _)) in told.iter().enumerate() {
            let before = core.bytes_since(&start);
            let (applied, ends) = match one {
                ReplEvent::Change(change) => (self.change(&mut core, change), !change.within),
                ReplEvent::Exec => (Ok(()), true),
            };
            let applied = applied.and_then(|()| check_growth(before, core.bytes_since(&start)));
            if let Err(error) = applied {
                core.rollback(unit);
                ensure!(count > 0, error);
                break;
            }
            if !ends {
                continue;
            }
            if core.bytes_since(&start) > most {
                core.rollback(unit);
                ensure!(
                    count > 0,
                    "a transaction from the source exceeds the batch size limit"
                );
                break;
            }
            core.end_unit(true);
            // Not before: who waits would read what is then taken back.
            core.serve_blocked();
            (count, unit) = (at + 1, core.mark());
        }
        let behind = match told[..count].last() {
            Some((_, (offset, db))) if count < told.len() => ReplOffset {
                id: place.id.clone(),
                offset: *offset,
                db: *db,
            },
            _ => place.clone(),
        };
        keep(&mut core, &behind)?;
        core.settle_events();
        Ok((core.batch(), count))
    }

    /// Applies one change. One that can never be applied is counted and reported.
    ///
    /// # Errors
    /// When it needs a newer cluster version or more memory. It is not lost: replication stops
    /// before it, and tries again.
    pub fn change(&mut self, core: &mut EngineState, change: &Change) -> anyhow::Result<()> {
        if change.words.is_empty() {
            return Ok(());
        }
        let args: SmallVec<[&[u8]; 8]> = change.words.iter().map(Vec::as_slice).collect();
        let mut out = ReplyBuffer::new(Proto::Resp2);
        self.session.db = change.db;
        let fault = match spec_of(change) {
            Some(spec) => {
                let server = &self.hold.server;
                let session = &mut self.session;
                core.within_budget(|core| {
                    dispatch::execute(server, core, session, spec, &args, &mut out)
                });
                ensure!(!std::mem::take(&mut core.out_of_memory), NO_MEMORY);

                let error = out.as_slice().strip_prefix(b"-");
                error.map(|error| String::from_utf8_lossy(error).trim().to_string())
            }
            None => Some("not a write command that Pontoon supports".into()),
        };
        self.session.show();
        if let Some(fault) = fault {
            ensure!(
                !CommandError::text(fault.clone()).is_vocabulary(),
                "cannot apply {} from the source: {fault}",
                args[0].escape_ascii()
            );
            self.hold.server.follow.refused.fetch_add(1, Relaxed);
            record_unapplied(core, &args, &fault);
        }
        Ok(())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.hold.server.clients.remove(self.session.client.id);
    }
}

/// Fails if a batch of many changes, which has grown from `before` to `after` bytes, has used up the
/// free memory. The check of each single change would not notice.
fn check_growth(before: usize, after: usize) -> anyhow::Result<()> {
    let asks = before > UNCHECKED_LEN && memory::crosses_step(before, after);
    ensure!(!asks || memory::fits(UNCHECKED_LEN), NO_MEMORY);
    Ok(())
}

/// Counts a change or key that could not be applied, in the batch that moves the position past it.
pub(super) fn record_unapplied(core: &mut EngineState, args: &[&[u8]], fault: &str) {
    let shown = |bytes: &[u8]| -> String {
        let escaped = bytes.escape_ascii().take(SHOWN_LEN_MAX);
        escaped.map(char::from).collect()
    };
    let words: Vec<String> = args.iter().take(2).map(|word| shown(word)).collect();
    let last = format!("{}: {}", words.join(" "), shown(fault.as_bytes()));
    let count = Unapplied::read(core).count + 1;
    // This fails only if the batch is too large, and then the change is rolled back as well.
    let _ = put(core, UNAPPLIED, format!("{count} {last}").as_bytes());
    if count.is_power_of_two() {
        tracing::warn!(count, "a change from the source was not applied: {last}");
    }
}

/// The session of the source's commands: nothing is refused to it.
fn session(hold: &Hold) -> Session {
    let (host, port) = hold.aim.source.clone().unwrap_or_default();
    let client = hold.server.clients.add_source(format!("{host}:{port}"));
    client.about.lock().source = true;
    let mut session = Session::new(client);
    session.authenticated = true;
    session.operator = true;
    session.source = true;
    // What waits within a transaction does not wait, and units are ended here.
    session.in_exec = true;
    session
}

/// Keeps the place in the source's history that the data are at.
pub(super) fn keep(core: &mut EngineState, place: &ReplOffset) -> anyhow::Result<()> {
    put(core, PLACE, place.text().as_bytes())
}

/// Says that the data are a part of the source's copy from now on.
pub(super) fn keep_copying(core: &mut EngineState) -> anyhow::Result<()> {
    put(core, COPYING, b"1")
}

fn put(core: &mut EngineState, name: &[u8], value: &[u8]) -> anyhow::Result<()> {
    let table = Table::Source as u8;
    let row = Mutation::SystemPut { table, name, value };
    core.ctx(0).apply(row).map_err(failed)
}

/// The command of a change, where it is one that a Redis sends its replicas.
fn spec_of(change: &Change) -> Option<&'static Spec> {
    let args: SmallVec<[&[u8]; 8]> = change.words.iter().map(Vec::as_slice).collect();
    if args.is_empty() {
        return None;
    }
    let spec = table::resolve(&args).ok()?;
    let told =
        spec.has(Flags::WRITE.union(Flags::MAY_REPLICATE)) || spec.full_name == "script|load";
    (told && spec.accepts(args.len()) && spec.full_name != "migrate").then_some(spec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Shell;

    #[test]
    fn what_is_too_much_for_one_batch_is_taken_back_before_anybody_reads_it() {
        let mut reader = Shell::new();
        assert_eq!(reader.run("xread block 0 streams s 0"), "(blocked)");
        let server = reader.server.clone();
        let aim = server.follow.aim.borrow().clone();
        let mut hold = Hold::new(server.clone(), aim, Default::default());
        hold.begin();
        let mut follower = Follower::new(hold.clone(), PathBuf::new());
        let step = |line: &str, offset| {
            let words = line.split(' ').map(|word| word.into()).collect();
            let db = 0;
            let within = false;
            (
                ReplEvent::Change(Change { db, words, within }),
                (offset, db),
            )
        };
        let large = format!("xadd s 1-1 f {}", "v".repeat(1000));
        let steps = [step("set a 1", 1), step(&large, 2), step("incr a", 3)];
        let place = ReplOffset {
            id: "id".into(),
            offset: 3,
            db: 0,
        };
        let kept = || {
            let core = server.engine.lock();
            core.ks.system.get(Table::Source, PLACE).cloned()
        };
        let (_, count) = follower.apply_now(&hold, &steps, &place, 500).unwrap();
        assert_eq!((count, kept().as_deref()), (1, Some(&b"id 1 0"[..])));
        let alone = follower.apply_now(&hold, &steps[1..], &place, 500);
        assert!(alone.is_err());
        reader.commit();
        assert_eq!(reader.served(), "(waits)");
        let (_, count) = follower
            .apply_now(&hold, &steps[1..], &place, 5000)
            .unwrap();
        assert_eq!((count, kept().as_deref()), (2, Some(&b"id 3 0"[..])));
        reader.commit();
        assert!(reader.served().contains("1-1"));
        assert_eq!(reader.run("get a"), "\"2\"");
    }
}
