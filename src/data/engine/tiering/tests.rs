//! The limits of a tiered service, and requests that meet cold values, with a store in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;

use pontoon_common::write_batch::RowOp;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::tiering::{OnRow, ReadError, ValueStore};
use pontoon_keyspace::types::Seed;

use super::*;
use crate::command::{Settings, table};
use crate::{Engine, thread_waker};

const MIB: u64 = 1 << 20;
const MAXMEMORY: u64 = 4 * MIB;
const CLIENT: u64 = 7;

#[derive(Default)]
struct Store {
    rows: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    durable: AtomicU64,
    is_flush_requested: AtomicBool,
    /// The number of the next reads that fail.
    failures: AtomicU32,
}

impl ValueStore for Store {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        if self.failures.load(SeqCst) > 0 {
            self.failures.fetch_sub(1, SeqCst);
            return Err(ReadError::Io("the disk failed".into()));
        }
        Ok(self.rows.lock().get(row).cloned())
    }

    fn scan(&self, _: &[u8], _: &[u8], _: &mut OnRow<'_>) -> Result<(), ReadError> {
        panic!("these tests have only short strings")
    }

    fn durable_index(&self) -> u64 {
        self.durable.load(SeqCst)
    }

    fn request_flush(&self) {
        self.is_flush_requested.store(true, SeqCst);
    }

    fn fail(&self, error: &ReadError) -> ! {
        panic!("the node stops: {error}")
    }
}

/// A tiered primary whose store writes only on request.
struct Primary {
    engine: Arc<Engine>,
    store: Arc<Store>,
    unwritten: WriteBatch,
    index: u64,
}

impl Primary {
    fn new(policy: Policy) -> Primary {
        let new_keyspace = || pontoon_keyspace::Keyspace::new(1, Seed::new(1, 2));
        let mut primary = Primary {
            engine: Engine::new(new_keyspace(), Settings::default()),
            store: Arc::default(),
            unwritten: WriteBatch::new(),
            index: 1,
        };

        let mut keyspace = new_keyspace();
        keyspace.set_cluster_version(version::TIERING);
        tiers::attach(&mut keyspace, primary.store.clone());
        {
            let mut state = primary.engine.lock();
            state.reset(keyspace, Default::default(), (0, 0));
            let open = state.open_epoch(1);
            state.apply(1, 1, &open).unwrap();

            state.settings.maxmemory = MAXMEMORY;
            state.settings.eviction.policy = policy;
            options_mut(&mut state).is_enabled = true;
            options_mut(&mut state).maxdata = 4 * MAXMEMORY;
            adopt(&mut state);
        }
        primary.commit();
        primary
    }

    fn commit(&mut self) {
        let mut state = self.engine.lock();
        for payload in state.take_proposal().iter().flat_map(|p| &p.payloads) {
            self.index += 1;
            let applied = state.apply(self.index, 1, payload).unwrap();
            self.unwritten.append(&applied.rows);
        }
    }

    fn flush(&mut self) {
        let mut rows = self.store.rows.lock();
        for op in std::mem::take(&mut self.unwritten).iter() {
            match op {
                RowOp::Put { key, value } => drop(rows.insert(key.to_vec(), value.to_vec())),
                RowOp::Delete { key } => drop(rows.remove(key)),
                RowOp::DeleteRange { .. } => panic!("these tests flush no database"),
            }
        }
        self.store.durable.store(self.index, SeqCst);
    }

    /// Sets the key `n` unless the service is full. Returns whether it did.
    fn set(&mut self, n: u32, len: usize) -> bool {
        let fits = {
            let mut state = self.engine.lock();
            let value = vec![n as u8; len];
            state.make_room() && state.ctx(0).set_string(&name(n), &value, 0).is_ok()
        };
        self.commit();
        fits
    }

    /// Sets up to `count` keys, with a store that keeps up. Returns how many it has set.
    fn fill(&mut self, count: u32, len: usize) -> u32 {
        let set = |n: &u32| {
            if self.store.is_flush_requested.swap(false, SeqCst) {
                self.flush();
            }
            self.set(*n, len)
        };
        (0..count).take_while(set).count() as u32
    }

    fn cold_name(&self) -> Vec<u8> {
        let state = self.engine.lock();
        let cold = state.ks.keys(0).find(|key| key.cold_key().is_some());
        cold.unwrap().name().to_vec()
    }

    fn prepare(&self, state: &mut EngineState, args: &[&[u8]]) -> Readiness {
        let spec = table::resolve(args).unwrap();
        let keys: Vec<_> = named_keys(0, spec, args).collect();
        prepare_request(state, CLIENT, &keys, spec.flags, thread_waker).unwrap()
    }

    /// Runs a GET as a connection would.
    fn get(&self, name: &[u8]) -> Option<Vec<u8>> {
        loop {
            let mut state = self.engine.lock();
            if self.prepare(&mut state, &[b"get", name]) == Readiness::Ready {
                return Some(state.ctx(0).string(name).unwrap()?.as_bytes().to_vec());
            }
            drop(state);
            std::thread::park();
        }
    }

    fn status(&self) -> Status {
        status(&self.engine.lock())
    }
}

fn name(n: u32) -> Vec<u8> {
    format!("key:{n}").into_bytes()
}

#[test]
fn a_service_holds_maxdata_within_maxmemory() {
    let mut primary = Primary::new(Policy::NoEviction);
    let keys = primary.fill(100_000, 1024);

    let data_bytes = primary.status().data_bytes;
    assert!(data_bytes.abs_diff(4 * MAXMEMORY) < 4096, "{data_bytes}");
    assert!(primary.engine.lock().memory() <= MAXMEMORY);
    for n in (0..keys).step_by(13) {
        assert_eq!(primary.get(&name(n)), Some(vec![n as u8; 1024]));
    }
    assert!(primary.engine.lock().memory() <= MAXMEMORY);

    let counters = primary.status().counters;
    assert!(counters.disk_reads > counters.lookups / 2);
    assert_eq!(counters.blocking_reads, 0);
}

#[test]
fn the_policy_evicts_at_maxdata_without_reading() {
    let mut primary = Primary::new(Policy::AllKeysLru);
    assert_eq!(primary.fill(30_000, 1024), 30_000);

    let status = primary.status();
    assert!(status.data_bytes.abs_diff(4 * MAXMEMORY) < 4096);
    assert_eq!(status.counters.disk_reads, 0);

    primary.flush();
    let keys = primary.engine.lock().ks.len();
    let values = primary
        .store
        .rows
        .lock()
        .keys()
        .filter(|row| row[0] == b'V')
        .count();
    assert_eq!(values, keys);
}

#[test]
fn small_values_have_as_much_room_as_without_tiering() {
    let mut primary = Primary::new(Policy::NoEviction);
    primary.fill(100_000, 100);

    assert!(primary.engine.lock().memory().abs_diff(MAXMEMORY) < 64 * 1024);
    assert_eq!(primary.status().sizes.cold_keys, 0);
}

#[test]
fn writes_wait_while_the_store_is_behind() {
    let mut primary = Primary::new(Policy::NoEviction);
    let set: [&[u8]; 3] = [b"set", b"k", b"v"];
    let mut n = 0;
    while primary.prepare(&mut primary.engine.lock(), &set) == Readiness::Ready {
        assert!(primary.set(n, 1024));
        n += 1;
    }

    assert!(primary.engine.lock().memory() < MAXMEMORY + MAXMEMORY / 16);
    assert_eq!(primary.status().sizes.cold_keys, 0);
    assert_eq!(primary.get(&name(0)), Some(vec![0; 1024]));
    assert!(primary.store.is_flush_requested.load(SeqCst));

    primary.flush();
    drop(primary.engine.lock());
    assert_eq!(
        primary.prepare(&mut primary.engine.lock(), &set),
        Readiness::Ready
    );
}

#[test]
fn only_requests_that_need_a_value_wait_for_it() {
    let mut primary = Primary::new(Policy::NoEviction);
    primary.fill(8000, 1024);
    let name = primary.cold_name();
    let mut state = primary.engine.lock();

    for command in [
        "set K v", "del K", "exists K", "strlen K", "ttl K", "mset K v",
    ] {
        let word = |word: &'static str| if word == "K" { &name } else { word.as_bytes() };
        let args: Vec<&[u8]> = command.split(' ').map(word).collect();
        assert_eq!(
            primary.prepare(&mut state, &args),
            Readiness::Ready,
            "{command}"
        );
    }
    let conditional: [&[u8]; 5] = [b"set", &name, b"v", b"IFEQ", b"old"];
    assert_eq!(
        primary.prepare(&mut state, &conditional),
        Readiness::Started
    );
}

#[test]
fn a_failed_read_is_repeated() {
    let mut primary = Primary::new(Policy::NoEviction);
    primary.fill(8000, 1024);

    primary.store.failures.store(4, SeqCst);
    assert_eq!(primary.get(&primary.cold_name()).unwrap().len(), 1024);
    let counters = primary.status().counters;
    assert_eq!((counters.failed_reads, counters.blocking_reads), (3, 1));
}

#[test]
#[should_panic(expected = "the node stops")]
fn a_lost_value_stops_the_node_instead_of_being_a_miss() {
    let mut primary = Primary::new(Policy::NoEviction);
    primary.fill(8000, 1024);

    primary.store.rows.lock().clear();
    primary.get(&primary.cold_name());
}
