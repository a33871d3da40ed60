//! One database, as the search crate reads it. Reads have no side effects, and show expired keys.

use pontoon_keyspace::types::Hash;
use pontoon_keyspace::{Entry, KeyRef, Keyspace, indexing};
use pontoon_module::ValueType;
use pontoon_search::{Content, Document, HashFields, Scan, Source};

pub(super) struct Database<'a> {
    pub keyspace: &'a Keyspace,
    pub db: u32,
}

impl<'a> Database<'a> {
    pub(super) fn in_slot(keyspace: &'a Keyspace, slot: u32) -> Self {
        let db = indexing::database_in(keyspace, slot);
        Database { keyspace, db }
    }
}

/// Calls `visit` if the key is a hash or a JSON document.
pub(super) fn visit_document(stored: KeyRef<'_>, visit: &mut dyn FnMut(Document<'_>)) {
    if !is_document(stored) {
        return;
    }

    stored.with_entry(|entry| {
        let expire_at = entry.expire_at;
        match (entry.value().as_hash(), entry.value().module_value()) {
            (Some(hash), _) => visit(Document {
                content: Content::Hash(&Fields(hash)),
                expire_at: indexing::hash_expiry(hash, expire_at),
            }),
            (_, Some((_, value))) => visit(Document {
                content: Content::Json(value),
                expire_at,
            }),
            _ => {}
        }
    });
}

/// Whether the key is a hash or a JSON document. A cold value is not read for that.
fn is_document(stored: KeyRef<'_>) -> bool {
    ["hash", ValueType::Json.name()].contains(&stored.type_name())
}

/// A copy of one document, if it exists, which can be read without the engine's lock.
pub(super) struct Copied(Option<Entry>);

impl Copied {
    pub(super) fn of(stored: Option<KeyRef<'_>>) -> Copied {
        Copied(stored.filter(|key| is_document(*key)).map(KeyRef::to_entry))
    }
}

impl Source for Copied {
    fn read(&self, key: &[u8], visit: &mut dyn FnMut(Document<'_>)) {
        if let Some(entry) = self.0.as_ref().filter(|entry| *entry.key == *key) {
            visit_document(KeyRef::Entry(entry), visit);
        }
    }
}

impl Source for Database<'_> {
    fn read(&self, key: &[u8], visit: &mut dyn FnMut(Document<'_>)) {
        if let Some(stored) = self.keyspace.key(self.db, key) {
            visit_document(stored, visit);
        }
    }
}

impl Scan for Database<'_> {
    fn scan_while(&self, cursor: u64, visit: &mut dyn FnMut(&[u8]) -> bool) -> u64 {
        self.keyspace
            .scan_while(self.db, cursor, |key| visit(key.name()))
    }

    fn key_count(&self) -> usize {
        self.keyspace.db_size(self.db).keys
    }
}

struct Fields<'a>(&'a Hash);

impl HashFields for Fields<'_> {
    fn get(&self, name: &[u8]) -> Option<(&[u8], u64)> {
        self.0.get_with_expiry(name)
    }

    fn each(&self, visit: &mut dyn FnMut(&[u8], &[u8], u64)) {
        for (name, value, expire_at) in self.0.iter_with_expiry() {
            visit(name, value, expire_at);
        }
    }
}
