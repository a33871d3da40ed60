//! Reads a key's value in pages: elements of a collection, or bytes of one large value.
//!
//! Invariant: a value is returned as an [`Excerpt`], which records its byte range and a `version`
//! hash of exactly those bytes. An edit therefore cannot mistake a truncated value for the whole
//! value.

use serde::Serialize;
use utoipa::ToSchema;
use xxhash_rust::xxh3::Xxh3;

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::limits::{BROWSED_LEN, BROWSED_MAX};
use pontoon_resp::Value;
use pontoon_resp::number::{format_double, parse_f64};

use super::blob::{Blob, quoted, whole_characters};
use super::bloom::BloomFilter;
use super::database::{Database, bytes, checked_glob, items, position};
use super::json::{self, JsonOutline};
use super::keys::{DataType, KeySummary, PAGE_LEN};
use crate::browser::Browser;

/// Number of bytes of a value that are returned by default. An edit form with this many bytes fits
/// in a request body even at six characters per byte, the worst case of its encoding.
pub const PART_LEN: usize = 8 * 1024;
/// Maximum number of bytes of a value that one request can read. A larger request is refused.
const PART_LEN_MAX: usize = 1024 * 1024;
/// The target size of one page of a collection, in bytes. Pages of large elements have fewer rows.
const PAGE_BYTES: u64 = 1024 * 1024;

/// All of a value, or a part of it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Excerpt {
    /// The bytes.
    pub data: Blob,
    /// The position of the first byte within the value.
    pub offset: u64,
    /// The number of bytes in `data`.
    pub length: u64,
    /// The number of bytes in the whole value.
    pub total: u64,
    /// Identifies these bytes. Send it with an edit to detect a concurrent change.
    pub version: String,
}

impl Excerpt {
    /// Creates an excerpt from `part`, which starts at `offset` in a value of `total` bytes.
    fn new(part: &[u8], offset: u64, total: u64) -> Excerpt {
        let is_last = offset + part.len() as u64 >= total;
        let part = if is_last {
            part
        } else {
            whole_characters(part)
        };
        Excerpt {
            data: Blob(part.to_vec()),
            offset,
            length: part.len() as u64,
            total,
            version: version(part, offset, total),
        }
    }

    /// Takes up to `length` bytes of `value`, starting at `offset`. An offset beyond the end gives
    /// an empty excerpt.
    fn of(value: &[u8], offset: u64, length: usize) -> Excerpt {
        let total = value.len() as u64;
        let rest = &value[offset.min(total) as usize..];
        Excerpt::new(&rest[..length.min(rest.len())], offset.min(total), total)
    }

    /// Whether this is the whole value.
    pub fn is_whole(&self) -> bool {
        self.length == self.total
    }
}

/// Hashes the bytes `part`, their `offset` and the value's `total` length into a version string,
/// with which an edit detects concurrent changes.
pub fn version(part: &[u8], offset: u64, total: u64) -> String {
    let mut hash = Xxh3::new();
    hash.update(&offset.to_le_bytes());
    hash.update(&total.to_le_bytes());
    hash.update(part);
    format!("{:032x}", hash.digest128())
}

/// A field of a stream entry.
#[derive(Debug, Serialize, ToSchema)]
pub struct EntryField {
    /// The field's name, up to 4,096 bytes.
    pub name: Blob,
    /// Whether the name is longer than that.
    pub name_truncated: bool,
    /// The field's value.
    pub value: Excerpt,
}

/// A hash field, list element, set member or stream entry. A string has one element. So has a JSON
/// document: the selected path with its value as indented text, or with null above 8 MiB.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Element {
    /// The field, list index, member or entry ID, up to 4,096 bytes. Empty for a string.
    pub name: Blob,
    /// Whether the name is longer than that.
    pub name_truncated: bool,
    /// The value, or the score in a sorted set. Null for sets and streams.
    pub value: Option<Excerpt>,
    /// Milliseconds until a hash field expires, or null if it has no expiry of its own.
    pub ttl_ms: Option<u64>,
    /// The first 200 fields of a stream entry, or the one that was requested.
    pub fields: Vec<EntryField>,
    /// The number of fields that a stream entry has.
    pub field_count: usize,
}

impl Element {
    fn new(name: &[u8], value: Option<Excerpt>) -> Element {
        let (name, name_truncated) = Blob::name(name);
        Element {
            name,
            name_truncated,
            value,
            ..Element::default()
        }
    }

    fn listed(name: &[u8], value: &Value) -> Element {
        Element::new(name, Some(Excerpt::of(bytes(value), 0, BROWSED_LEN)))
    }

    /// Converts a sorted set's members and scores. A score is reformatted as ZSCORE prints it,
    /// because an edit checks its version against ZSCORE's reply, and ZSCAN can print more digits.
    fn scored(reply: &[Value]) -> Vec<Element> {
        let elements = reply.as_chunks().0.iter().map(|[member, score]| {
            let score = parse_f64(bytes(score)).map(format_double);
            let score = score.map(|score| Excerpt::of(score.as_str().as_bytes(), 0, BROWSED_LEN));
            Element::new(bytes(member), score)
        });
        elements.collect()
    }

    /// Converts a stream entry from XRANGE's reply. It includes only the field that `selection`
    /// names, or without a selection the first `BROWSED_MAX` fields.
    fn entry(entry: &Value, selection: Option<&Selection>) -> Option<Element> {
        let [id, pairs] = entry.as_slice()? else {
            return None;
        };
        let pairs = pairs.as_slice()?.as_chunks::<2>().0.iter();
        let (first, count, offset, length) = match selection {
            Some(selected) => (selected.field, 1, selected.offset, selected.length),
            None => (0, BROWSED_MAX, 0, BROWSED_LEN),
        };

        let field = |pair: &[Value; 2]| {
            let (name, name_truncated) = Blob::name(bytes(&pair[0]));
            EntryField {
                name,
                name_truncated,
                value: Excerpt::of(bytes(&pair[1]), offset, length),
            }
        };
        Some(Element {
            field_count: pairs.len(),
            fields: pairs.skip(first).take(count).map(field).collect(),
            ..Element::new(bytes(id), None)
        })
    }
}

/// A key with a page of its value.
#[derive(Debug, Serialize, ToSchema)]
pub struct KeyContents {
    /// The key.
    pub key: KeySummary,
    /// The elements on this page. Each value in a listing is limited to its first 4,096 bytes.
    pub elements: Vec<Element>,
    /// The cursor of the next page of elements, or null on the last page.
    pub cursor: Option<String>,
    /// The structure of the selected value, if the key is a JSON document.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub json: Option<JsonOutline>,
    /// The filter's properties, if the key is a Bloom filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bloom: Option<BloomFilter>,
}

/// The part of a key to read.
#[derive(Debug)]
pub struct Selection {
    /// A glob pattern for fields or members. Empty for all.
    pub pattern: String,
    /// The cursor of the page. Empty for the first.
    pub cursor: String,
    /// One element to read instead of a page, a JSON path, or an item to check in a Bloom filter.
    pub element: Option<Blob>,
    /// The index of the field to read, if `element` is a stream entry.
    pub field: usize,
    /// The offset of the first byte to read from a string or from the value of `element`.
    pub offset: u64,
    /// Maximum number of bytes to read, starting at `offset`.
    pub length: usize,
}

impl Browser {
    /// Reads a page of a key's elements, or a part of one element.
    pub async fn read_key(
        &self,
        id: &str,
        db: u32,
        name: &[u8],
        selection: &Selection,
    ) -> Result<KeyContents, Error> {
        if !(1..=PART_LEN_MAX).contains(&selection.length) {
            return Err(Error::Invalid(format!(
                "invalid length {}; use 1 to {PART_LEN_MAX} bytes",
                selection.length
            )));
        }

        let mut database = Database::open_for_key(&self.services, id, db, name).await?;
        let key = database.summary(name).await?;
        let mut json = None;
        let mut bloom = None;
        let (elements, cursor) = match (key.kind, &selection.element) {
            (DataType::Json | DataType::Bloom, _) if !selection.pattern.is_empty() => {
                return Err(not_searchable(key.kind));
            }
            (DataType::Json, path) => {
                let path = json::path::checked(path.as_ref())?;
                let text = database.json_text(name, path).await?;
                let part = text.map(|text| Excerpt::of(&text, selection.offset, selection.length));
                let (outline, cursor) =
                    database.json_outline(name, path, &selection.cursor).await?;
                json = Some(outline);
                (vec![Element::new(path.as_bytes(), part)], cursor)
            }
            (DataType::Bloom, item) => {
                bloom = Some(database.bloom_filter(name, item.as_ref()).await?);
                (Vec::new(), None)
            }
            (DataType::String, _) => {
                let part = database.string_part(name, key.length, selection).await?;
                (vec![Element::new(b"", Some(part))], None)
            }
            (kind, Some(element)) => {
                let element = database.element(kind, name, &element.0, selection).await?;
                (vec![element], None)
            }
            (_, None) => database.page(name, &key, selection).await?,
        };

        Ok(KeyContents {
            key,
            elements,
            cursor,
            json,
            bloom,
        })
    }
}

impl Database {
    async fn string_part(
        &mut self,
        key: &[u8],
        total: u64,
        selection: &Selection,
    ) -> Result<Excerpt, Error> {
        let offset = selection.offset.min(total);
        let first = offset.to_string();
        let last = (offset + selection.length as u64 - 1).to_string();
        let words: [&[u8]; 4] = [b"GETRANGE", key, first.as_bytes(), last.as_bytes()];
        let part = self.ask(&words).await?;
        let (part, length) = (bytes(&part), bytes(&part).len());

        // The value may have changed since its length was read. If GETRANGE returned fewer bytes
        // than requested, the value now ends there.
        let end = offset + length as u64;
        let total = if length < selection.length {
            end
        } else {
            total.max(end)
        };
        Ok(Excerpt::new(part, offset, total))
    }

    async fn element(
        &mut self,
        kind: DataType,
        key: &[u8],
        name: &[u8],
        selection: &Selection,
    ) -> Result<Element, Error> {
        let found = self.lookup(kind, key, name).await?;
        let found = found.ok_or_else(|| no_element(kind, name))?;
        match kind {
            DataType::Set => Ok(Element::new(name, None)),
            DataType::Stream => {
                let entry = Element::entry(&found, Some(selection));
                entry.filter(|e| !e.fields.is_empty()).ok_or_else(|| {
                    let entry = quoted(name);
                    let field = selection.field;
                    Error::Missing(format!("entry {entry} has no field at position {field}"))
                })
            }
            _ => {
                let part = Excerpt::of(bytes(&found), selection.offset, selection.length);
                let mut element = Element::new(name, Some(part));
                if kind == DataType::Hash {
                    element.ttl_ms = self.field_expiry(key, name).await?.ttl_ms();
                }
                Ok(element)
            }
        }
    }

    /// The whole value, score or stream entry of an element, or `None` if it does not exist.
    pub(super) async fn lookup(
        &mut self,
        kind: DataType,
        key: &[u8],
        name: &[u8],
    ) -> Result<Option<Value>, Error> {
        let is_number = |digits: &[u8]| pontoon_resp::number::parse_u64(digits).is_some();
        let reply = match kind {
            DataType::String => self.ask(&[b"GET", key]).await?,
            DataType::Hash => self.ask(&[b"HGET", key, name]).await?,
            DataType::Set => self.ask(&[b"SISMEMBER", key, name]).await?,
            DataType::Zset => self.ask(&[b"ZSCORE", key, name]).await?,
            DataType::List if is_number(name) => self.ask(&[b"LINDEX", key, name]).await?,
            // Require a complete `MS-SEQ` ID. For an incomplete one, XRANGE matches a range of
            // entries while XDEL assumes sequence 0, so they could refer to different entries.
            DataType::Stream if name.split(|b| *b == b'-').map(is_number).eq([true; 2]) => {
                let mut entries = items(self.ask(&[b"XRANGE", key, name, name]).await?);
                entries.pop().unwrap_or(Value::Null)
            }
            DataType::List | DataType::Stream | DataType::Json | DataType::Bloom => Value::Null,
        };
        Ok(Some(reply).filter(|reply| !matches!(reply, Value::Null | Value::Int(0))))
    }

    async fn page(
        &mut self,
        name: &[u8],
        key: &KeySummary,
        selection: &Selection,
    ) -> Result<(Vec<Element>, Option<String>), Error> {
        let kind = key.kind;
        let wanted = page_len(key);
        let is_filtered = !selection.pattern.is_empty();

        match kind {
            DataType::List | DataType::Stream if is_filtered => Err(not_searchable(kind)),
            DataType::Stream => self.stream_page(name, &selection.cursor, wanted).await,
            DataType::List | DataType::Zset if !is_filtered => {
                let start = position(&selection.cursor)?.min(key.length);
                let end = start + wanted as u64;
                let first = start.to_string();
                let last = (end - 1).to_string();
                let first = first.as_bytes();
                let last = last.as_bytes();

                let elements = if kind == DataType::Zset {
                    let words: [&[u8]; 5] = [b"ZRANGE", name, first, last, b"WITHSCORES"];
                    let found = items(self.ask(&words).await?);
                    Element::scored(&found)
                } else {
                    let found = items(self.ask(&[b"LRANGE", name, first, last]).await?);
                    let indexed = (start..).zip(&found);
                    indexed
                        .map(|(index, value)| Element::listed(index.to_string().as_bytes(), value))
                        .collect()
                };
                Ok((elements, (end < key.length).then(|| end.to_string())))
            }
            _ => {
                let (verb, width): (&[u8], usize) = match kind {
                    DataType::Set => (b"SSCAN", 1),
                    DataType::Zset => (b"ZSCAN", 2),
                    _ => (b"HSCAN", 2),
                };
                let glob = checked_glob(&selection.pattern)?;
                let cursor = position(&selection.cursor)?;
                let scan = self
                    .scan(&[verb, name], cursor, &[b"MATCH", &glob], (wanted, width))
                    .await;
                let (found, cursor) = scan?;

                let mut elements = match kind {
                    DataType::Set => found.iter().map(|m| Element::new(bytes(m), None)).collect(),
                    DataType::Zset => Element::scored(&found),
                    _ => self.hash_fields(name, &found).await?,
                };
                elements.sort_unstable_by(|a, b| a.name.0.cmp(&b.name.0));
                Ok((elements, cursor))
            }
        }
    }

    /// Converts the fields in HSCAN's reply to elements, and looks up each field's expiry.
    async fn hash_fields(&mut self, key: &[u8], found: &[Value]) -> Result<Vec<Element>, Error> {
        let names: Vec<_> = found.iter().step_by(2).map(bytes).collect();
        let expiries = self.field_expiries(key, &names).await?;

        let pairs = found.as_chunks::<2>().0.iter().zip(expiries);
        let fields = pairs.map(|(pair, expiry)| Element {
            ttl_ms: expiry.ttl_ms(),
            ..Element::listed(bytes(&pair[0]), &pair[1])
        });
        Ok(fields.collect())
    }

    /// Reads up to `wanted` stream entries, starting at the ID `cursor`. Also returns the next
    /// entry's ID, as the cursor of the next page.
    async fn stream_page(
        &mut self,
        key: &[u8],
        cursor: &str,
        wanted: usize,
    ) -> Result<(Vec<Element>, Option<String>), Error> {
        let start = if cursor.is_empty() { "-" } else { cursor }.as_bytes();
        let count = (wanted + 1).to_string();
        let words: [&[u8]; 6] = [b"XRANGE", key, start, b"+", b"COUNT", count.as_bytes()];
        let found = items(self.ask(&words).await?);

        let mut entries: Vec<_> = found
            .iter()
            .filter_map(|e| Element::entry(e, None))
            .collect();
        let next = entries.get(wanted);
        let next = next.map(|entry| String::from_utf8_lossy(&entry.name.0).into_owned());
        entries.truncate(wanted);
        Ok((entries, next))
    }
}

/// How many elements of a key to read at once, judging by their average size.
fn page_len(key: &KeySummary) -> usize {
    let average = (key.memory_bytes / key.length.max(1)).max(1);
    (PAGE_BYTES / average).clamp(1, PAGE_LEN as u64) as usize
}

fn not_searchable(kind: DataType) -> Error {
    let noun = kind.noun();
    Error::Invalid(format!("a {noun} cannot be searched; remove the pattern"))
}

/// The error for an element that does not exist.
pub(super) fn no_element(kind: DataType, name: &[u8]) -> Error {
    Error::Missing(format!(
        "{} {} does not exist; it may have been removed",
        kind.element(),
        quoted(name)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_a_value_without_splitting_characters() {
        let value = "a€\r\n".repeat(10);
        for length in 4..12 {
            let mut joined = String::new();
            while joined.len() < value.len() {
                let part = Excerpt::of(value.as_bytes(), joined.len() as u64, length);
                assert!(!part.is_whole());
                joined += std::str::from_utf8(&part.data.0).unwrap();
                assert!(!joined.ends_with('\r'));
            }
            assert_eq!(joined, value);
        }
    }

    #[test]
    fn an_offset_beyond_the_end_gives_an_empty_part() {
        let part = Excerpt::of(b"abc", u64::MAX, 10);
        assert_eq!((part.offset, part.length, part.total), (3, 0, 3));
    }

    #[test]
    fn the_version_of_a_part_is_not_that_of_an_equal_value() {
        let part = Excerpt::of(b"abcdef", 0, 3);
        let whole = Excerpt::of(b"abc", 0, 3);
        assert_eq!(part.data, whole.data);
        assert_ne!(part.version, whole.version);
    }
}
