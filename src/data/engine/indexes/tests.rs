//! Searches on a primary and a standby whose clock, commits and restarts the tests control.

mod model;
mod rows;
mod slow;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use pontoon_common::clock::{Clock, Manual};
use pontoon_common::write_batch::RowOp;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::types::Seed;
use pontoon_module::testing::{render, reply_of};
use pontoon_resp::{Proto, ReplyBuffer, Value};

use super::{Caller, Query, Step, execute, handles, must_wait, status, stop_waiting};
use crate::Engine;
use crate::command::blocking::{BlockedReply, ReplySlot};
use crate::command::modules::to_module_error;
use crate::command::{Settings, handler_of, table};

struct Service {
    primary: Arc<Engine>,
    standby: Arc<Engine>,
    clock: Arc<Manual>,
    term: u64,
    /// The store's rows.
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Service {
    fn new() -> Service {
        Service::at_version(version::supported())
    }

    fn at_version(cluster_version: u32) -> Service {
        let clock = Manual::new(0, 1_000_000);
        let keyspace = || pontoon_keyspace::Keyspace::new(2, Seed::new(1, 2));
        let engine = || {
            let clock = Clock::new(clock.clone());
            let engine = Engine::with_clock(keyspace(), Settings::default(), clock);
            engine.lock().reset(keyspace(), Default::default(), (0, 0));
            engine.lock().activate_indexes();
            engine
        };

        let mut service = Service {
            primary: engine(),
            standby: engine(),
            clock,
            term: 0,
            rows: BTreeMap::new(),
        };
        service.fail_over();

        let entry = version::entry(cluster_version);
        let raise = Mutation::SystemPut {
            table: Table::ClusterVersion as u8,
            name: version::NAME,
            value: entry.as_bytes(),
        };
        service.primary.lock().ctx(0).mutate(raise).unwrap();
        service.commit();
        service
    }

    /// Promotes the standby. The old primary undoes what it has not committed.
    fn fail_over(&mut self) {
        self.primary.lock().end_epoch();
        std::mem::swap(&mut self.primary, &mut self.standby);
        self.term += 1;

        let open = self.primary.lock().open_epoch(self.term);
        self.apply(&open);
    }

    fn commit(&mut self) {
        self.primary.lock().force_proposal();
        let proposal = self.primary.lock().take_proposal().expect("a batch");
        proposal.payloads.iter().for_each(|part| self.apply(part));
    }

    fn apply(&mut self, payload: &Bytes) {
        let index = self.primary.lock().applied.0 + 1;
        let [applied, _] = [&self.primary, &self.standby]
            .map(|engine| engine.lock().apply(index, self.term, payload).unwrap());

        for row in applied.rows.iter() {
            match row {
                RowOp::Put { key, value } => drop(self.rows.insert(key.into(), value.into())),
                RowOp::Delete { key } => drop(self.rows.remove(key)),
                RowOp::DeleteRange { from, to } => {
                    self.rows.retain(|key, _| !(from..to).contains(&&key[..]));
                }
            }
        }
    }

    fn restart_standby(&self) {
        let mut state = self.standby.lock();
        let old = state.begin_loading();
        let loaded = rows::load(&self.rows, &old);
        let sequence = state.sequence;
        let applied = state.applied;
        state.reset(loaded, sequence, applied);
    }

    fn run(&self, line: &str) -> String {
        render(&call(&self.primary, 0, line).0)
    }

    /// Whether the reply to `line` waits for a commit.
    fn waits(&self, line: &str) -> bool {
        call(&self.primary, 0, line).1 != 0
    }
}

/// Tries a search command once. Returns its reply if it is done.
fn attempt(
    engine: &Engine,
    client: u64,
    db: u32,
    is_slow: bool,
    line: &str,
) -> (Step, ReplyBuffer) {
    let words = pontoon_resp::words(line.as_bytes()).expect(line);
    let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let caller = Caller {
        client,
        identify: &|ctx| ctx.db = db,
        waker: &|| Waker::noop().clone(),
        is_atomic: false,
        is_slow,
        is_continued: false,
        is_round: false,
    };

    let mut out = ReplyBuffer::new(Proto::Resp2);
    let mut state = engine.lock();
    state.tick();
    let step = execute(
        &mut state,
        &caller,
        table::resolve(&args).expect(line),
        &args,
        &mut out,
    );
    (step, out)
}

#[track_caller]
fn start(engine: &Engine, client: u64, db: u32, line: &str) -> Box<Query> {
    match attempt(engine, client, db, true, line).0 {
        Step::Started(query) => query,
        _ => panic!("{line} did not start"),
    }
}

fn finish(engine: &Engine, query: Box<Query>) -> BlockedReply {
    let slot = ReplySlot::default();
    query.run(engine, &slot);
    slot.take(Waker::noop()).expect("a reply")
}

fn parse(reply: &BlockedReply) -> Value {
    reply_of(Proto::Resp2, |out| {
        out.raw(&reply.reply);
        Ok(())
    })
}

/// Runs a command to its end, and returns its reply and the batch that the reply waits for.
fn call(engine: &Engine, db: u32, line: &str) -> (Value, u64) {
    const CLIENT: u64 = 100;
    let words = pontoon_resp::words(line.as_bytes()).expect(line);
    let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let spec = table::resolve(&args).expect(line);

    let mut batch = 0;
    let reply = reply_of(Proto::Resp2, |out| {
        if !handles(spec) {
            let mut state = engine.lock();
            state.tick();
            let mut ctx = state.ctx(db);
            let result = handler_of(spec).expect(line)(&mut ctx, &args, out);
            batch = ctx.wait;
            return result.map_err(to_module_error);
        }

        loop {
            while must_wait(&mut engine.lock(), CLIENT) {}
            let (step, reply) = attempt(engine, CLIENT, db, false, line);
            match step {
                Step::Done { wait, result } => {
                    stop_waiting(&mut engine.lock(), CLIENT);
                    batch = wait;
                    out.raw(reply.as_slice());
                    return result.map_err(to_module_error);
                }
                Step::Started(query) => {
                    let reply = finish(engine, query);
                    batch = reply.wait;
                    out.raw(&reply.reply);
                    return Ok(());
                }
                Step::Wait | Step::Slow | Step::Unfinished => {}
            }
        }
    });
    (reply, batch)
}

const CREATE: &str = "ft.create index prefix 1 doc: schema color tag note text";
const SEARCH: &str = "ft.search index @color:{red} nocontent";

#[test]
fn a_search_waits_for_uncommitted_changes_to_its_index_only() {
    let mut service = Service::new();
    service.run(CREATE);
    service.run("hset doc:1 color red");
    assert!(service.waits(SEARCH));

    service.commit();
    service.run("hset other color red");
    assert!(!service.waits(SEARCH));

    service.run("del doc:1");
    assert_eq!(service.run(SEARCH), "[0]");
    assert!(service.waits(SEARCH), "the deletion may still be undone");

    service.fail_over();
    assert_eq!(service.run(SEARCH), r#"[1, "doc:1"]"#);
    service.run("swapdb 0 1");
    assert_ne!(call(&service.primary, 1, SEARCH).1, 0);
}

#[test]
fn a_search_that_hides_an_expired_key_waits_for_the_time_to_commit() {
    let mut service = Service::new();
    service.run(CREATE);
    service.run("hset doc:1 color red");
    service.run("pexpire doc:1 10");
    service.commit();
    assert!(!service.waits(SEARCH));

    service.clock.advance(20);
    assert!(service.waits(SEARCH));
    assert_eq!(service.run(SEARCH), "[0]");
}

#[test]
fn indexes_count_toward_maxmemory_and_shrink_with_eviction() {
    let service = Service::new();
    let empty = service.primary.lock().memory();
    for n in 0..200 {
        service.run(&format!("hset doc:{n} color c{n} note 'a{n} b{n} c{n}'"));
    }

    let without_index = service.primary.lock().memory();
    service.primary.lock().settings.maxmemory = without_index + 100;
    assert!(service.run(CREATE).starts_with("-OOM the index needs"));

    service.primary.lock().settings.maxmemory = 0;
    assert_eq!(service.run(CREATE), "OK");
    service.run(SEARCH);
    let mut state = service.primary.lock();
    assert!(state.memory() > without_index + 200 * 20);

    // If the index did not shrink with each key, this would evict far more than a quarter.
    state.settings.eviction.policy = Policy::AllKeysRandom;
    state.settings.maxmemory = state.memory() - (state.memory() - empty) / 4;
    assert!(state.make_room());
    while state.evict_more() {}
    assert!((110..200).contains(&state.ks.len()), "{}", state.ks.len());
    assert_eq!(status(&state).documents, state.ks.len() as u64);
}

#[test]
fn a_flush_drops_the_indexes_of_its_database() {
    let service = Service::new();
    service.run(CREATE);
    call(&service.primary, 1, CREATE);

    service.run("flushdb");
    assert_eq!(service.run(SEARCH), "-Unknown index name");
    assert_eq!(status(&service.primary.lock()).indexes, 1);

    service.run("flushall");
    assert_eq!(status(&service.primary.lock()).bytes, 0);
}

#[test]
fn the_commands_are_refused_until_every_node_is_upgraded() {
    let service = Service::at_version(version::MODULES - 1);
    for line in [CREATE, SEARCH, "json.set a $ 1", "json.get a", "bf.add a b"] {
        let reply = service.run(line);
        assert!(reply.contains("needs a newer cluster version"), "{reply}");
    }
    assert_eq!(service.primary.lock().last_uncommitted_batch(), None);
}

#[test]
fn a_standby_knows_that_a_short_entry_has_much_to_index() {
    let mut service = Service::new();
    service.run(CREATE);
    service.run(&format!("hset a note '{}'", "word ".repeat(10_000)));
    service.commit();

    for (line, is_indexed) in [("rename a b", false), ("rename b doc:1", true)] {
        service.run(line);
        service.primary.lock().force_proposal();
        let entry = service
            .primary
            .lock()
            .take_proposal()
            .unwrap()
            .payloads
            .remove(0);

        let mut standby = service.standby.lock();
        assert_eq!(standby.is_expensive(100_000, &entry), is_indexed);
        let index = standby.applied.0 + 1;
        standby.apply(index, service.term, &entry).unwrap();
        assert_eq!(status(&standby).backlog, u64::from(is_indexed));
        service
            .primary
            .lock()
            .apply(index, service.term, &entry)
            .unwrap();
    }
}
