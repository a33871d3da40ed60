//! Runs the search commands without an engine, for tests and fuzzing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use pontoon_module::testing::{MemoryHost, reply_of};
use pontoon_module::{Args, Error, ScratchCheck, find_handler};
use pontoon_resp::{Proto, ReplyBuffer, Value};
use xxhash_rust::xxh3::xxh3_64;

use crate::host::{NOT_READY, TIMED_OUT, Timer, UNFINISHED};
use crate::{
    COMMANDS, Catalog, Checkpoint, Content, Cursors, Document, HashFields, Host, Scan, Source,
    Writer,
};

/// The name, value and expiry time of each field.
#[derive(Default)]
pub struct Hash(pub Vec<(Vec<u8>, Vec<u8>, u64)>);

impl HashFields for Hash {
    fn get(&self, name: &[u8]) -> Option<(&[u8], u64)> {
        let (_, value, expire_at) = self.0.iter().find(|(other, ..)| other == name)?;
        Some((value, *expire_at))
    }

    fn each(&self, visit: &mut dyn FnMut(&[u8], &[u8], u64)) {
        for (name, value, expire_at) in &self.0 {
            visit(name, value, *expire_at);
        }
    }
}

/// A JSON document if `json` is set, or else a hash.
#[derive(Default)]
pub struct Entry {
    pub hash: Hash,
    pub json: Option<Vec<u8>>,
    pub expire_at: u64,
}

#[derive(Default)]
pub struct Database {
    /// Keys are ordered by their hashes, which serve as cursors.
    entries: BTreeMap<(u64, Vec<u8>), Entry>,
    deleted: Vec<Vec<u8>>,
    pub definitions: BTreeMap<Vec<u8>, Vec<u8>>,
    pub now_ms: u64,
    pub observed_expiry: bool,
    pub time_limit: Option<Duration>,
    pub room: Option<usize>,
    pub cursors: Cursors,
    /// Each vector search gets the last one's checkpoint, and must decide whether it applies.
    checkpoint: RefCell<Option<Checkpoint>>,
    /// Simulates a rolling upgrade, in which some node lacks the newer search features.
    pub is_upgrading: bool,
    /// The user may access only the keys with this prefix.
    pub allowed_prefix: Vec<u8>,
    pub is_read_only: bool,
    /// The keys that the last command used.
    pub used: Vec<Vec<u8>>,
}

fn place(key: &[u8]) -> (u64, Vec<u8>) {
    (xxh3_64(key), key.to_vec())
}

impl Source for Database {
    fn read(&self, key: &[u8], visit: &mut dyn FnMut(Document<'_>)) {
        if let Some(entry) = self.entries.get(&place(key)) {
            let content = entry
                .json
                .as_deref()
                .map_or(Content::Hash(&entry.hash), Content::Json);
            visit(Document {
                content,
                expire_at: entry.expire_at,
            });
        }
    }
}

impl Scan for Database {
    fn scan_while(&self, cursor: u64, visit: &mut dyn FnMut(&[u8]) -> bool) -> u64 {
        let mut places = self
            .entries
            .range((cursor, Vec::new())..)
            .map(|(place, _)| place);
        for (_, key) in places.by_ref() {
            if !visit(key) {
                break;
            }
        }
        places.next().map_or(0, |(hash, _)| *hash)
    }

    fn key_count(&self) -> usize {
        self.entries.len()
    }
}

impl Host for Database {
    fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn observed_expiry(&mut self) {
        self.observed_expiry = true;
    }

    fn start_timer(&self, _: Option<Duration>) -> Timer {
        let started = Instant::now();
        let limit = self.time_limit.unwrap_or(Duration::MAX);
        Box::new(move || (started.elapsed() < limit).then_some(()).ok_or(TIMED_OUT))
    }

    fn save_checkpoint(&self, checkpoint: Checkpoint) {
        self.checkpoint.replace(Some(checkpoint));
    }

    fn take_checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.take()
    }

    fn cursors(&self) -> &Cursors {
        &self.cursors
    }

    fn cursor_bytes_max(&self) -> usize {
        self.room.unwrap_or(usize::MAX)
    }

    fn scratch_check(&self) -> ScratchCheck {
        pontoon_module::Host::scratch_check(&MemoryHost::default())
    }

    fn check_access(&mut self, prefix: &[u8], write: bool) -> Result<(), Error> {
        if !prefix.starts_with(&self.allowed_prefix) || (write && self.is_read_only) {
            return Err(Error::new("NOPERM no access to the keys of this index"));
        }
        Ok(())
    }

    fn record_uses(&mut self, keys: &[&[u8]]) {
        self.used.extend(keys.iter().map(|key| key.to_vec()));
    }

    fn writer(&mut self) -> Option<&mut dyn Writer> {
        Some(self)
    }
}

impl Writer for Database {
    fn is_atomic(&self) -> bool {
        false
    }

    fn check_upgraded(&mut self) -> Result<(), Error> {
        if self.is_upgrading {
            return Err(Error::new("ERR this needs a newer cluster version"));
        }
        Ok(())
    }

    fn supports_quantization(&self) -> bool {
        !self.is_upgrading
    }

    fn check_room(&self, bytes: usize) -> Result<(), Error> {
        if self.room.is_some_and(|room| bytes > room) {
            return Err(Error::new("OOM no room for this index"));
        }
        Ok(())
    }

    fn put_definition(&mut self, name: &[u8], value: &[u8]) -> Result<(), Error> {
        self.definitions.insert(name.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete_definition(&mut self, name: &[u8]) -> Result<(), Error> {
        self.definitions.remove(name).expect("the row exists");
        Ok(())
    }

    fn delete_key(&mut self, key: &[u8]) -> Result<(), Error> {
        self.entries.remove(&place(key)).expect("the key exists");
        self.deleted.push(key.to_vec());
        Ok(())
    }
}

impl Database {
    pub fn rows(&self) -> Vec<(&[u8], &[u8])> {
        self.definitions
            .iter()
            .map(|(name, value)| (&name[..], &value[..]))
            .collect()
    }
}

/// A database and its catalog, which are kept in step as the engine does.
#[derive(Default)]
pub struct Harness {
    pub database: Database,
    pub catalog: Catalog,
}

impl Harness {
    /// Creates or changes a key.
    pub fn write(&mut self, key: &[u8], change: impl FnOnce(&mut Entry)) {
        change(self.database.entries.entry(place(key)).or_default());
        self.catalog.refresh(key, &self.database);
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.database.entries.remove(&place(key));
        self.catalog.refresh(key, &self.database);
    }

    /// Replaces a key with a hash. The line has the key, then names and values.
    pub fn set_hash(&mut self, line: &str) {
        let words = split_line(line.as_bytes());
        let fields = words[1..]
            .chunks(2)
            .map(|pair| (pair[0].clone(), pair[1].clone(), 0));
        self.write(&words[0], |entry| {
            *entry = Entry {
                hash: Hash(fields.collect()),
                ..Entry::default()
            }
        });
    }

    pub fn set_json(&mut self, key: &str, text: &str) {
        let value = pontoon_json::encode(text.as_bytes()).expect("the text is JSON");
        self.write(key.as_bytes(), |entry| entry.json = Some(value));
    }

    /// Does all pending work, and returns whether there was any.
    pub fn finish_building(&mut self) -> bool {
        let step = || self.catalog.work_in_place(&self.database, Instant::now());
        std::iter::repeat_with(step)
            .take_while(|worked| *worked)
            .count()
            > 0
    }

    /// Runs a command to its end, and indexes whatever it has to wait for.
    pub fn execute(&mut self, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
        loop {
            match self.execute_once(args, out) {
                Err(error) if error == UNFINISHED => {}
                Err(error) if error == NOT_READY && self.finish_building() => {}
                result => return result,
            }
        }
    }

    pub fn execute_once(&mut self, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
        let name = args.first().copied().unwrap_or_default();
        let handler = find_handler(COMMANDS, name).ok_or(Error::new("ERR unknown command"))?;
        self.database.used.clear();
        self.database.observed_expiry = false;

        let result = handler(&mut self.catalog, &mut self.database, args, out);
        self.catalog.load(&self.database.rows());
        for key in mem::take(&mut self.database.deleted) {
            self.catalog.refresh(&key, &self.database);
        }
        result
    }

    /// Runs a command whose arguments are separated by spaces, or enclosed in backticks.
    pub fn call(&mut self, proto: Proto, line: &[u8]) -> Value {
        let words = split_line(line);
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        reply_of(proto, |out| self.execute(&args, out))
    }
}

/// Backticks are the quotes here, because queries use the other kinds and the backslash.
pub(crate) fn split_line(line: &[u8]) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    for (number, part) in line.split(|&byte| byte == b'`').enumerate() {
        if number % 2 == 1 {
            words.push(part.to_vec());
        } else {
            words.extend(
                part.split(u8::is_ascii_whitespace)
                    .filter(|word| !word.is_empty())
                    .map(<[u8]>::to_vec),
            );
        }
    }
    words
}

/// A small catalog with every type of field: `books` over hashes, and `people` over JSON. The
/// vectors have one byte for each element, so that they can be written as letters.
pub(crate) fn sample() -> Harness {
    let mut harness = Harness::default();
    for line in [
        "FT.CREATE books PREFIX 1 b SCHEMA title TEXT WEIGHT 2 SORTABLE body TEXT INDEXEMPTY
            tags TAG INDEXMISSING INDEXEMPTY price NUMERIC place GEO
            v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2",
        "FT.CREATE people ON JSON PREFIX 1 p SCHEMA $.name AS name TAG $.notes AS notes TEXT
            $.ages[*] AS age NUMERIC $.active AS active TAG
            $.v AS v VECTOR HNSW 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2",
    ] {
        assert_eq!(
            harness.call(Proto::Resp2, line.as_bytes()),
            Value::Simple("OK".into())
        );
    }
    harness.finish_building();

    harness.set_hash(
        "b1 title `Hello world` body `running in the rain` tags `Red, sci-fi` price 10 v aa",
    );
    harness
        .set_hash("b2 title `goodbye moon` body `she runs` tags red price 2.5 place 179.99,0 v ac");
    harness.set_hash("b3 title `World, hello moon` body `` tags `` price -1 place 13.4,52.5 v ad");
    harness.set_hash(r"b4 title hello body `Éclair a\.b world`");
    harness.set_json(
        "p1",
        r#"{"name":"Lee, Ann","notes":["red fox","blue sky"],"ages":[7,40],"v":[97,97]}"#,
    );
    harness.set_json(
        "p2",
        r#"{"name":"bo","notes":null,"ages":[20],"active":true,"v":[97,99.0]}"#,
    );
    harness
}
