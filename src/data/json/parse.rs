//! Encodes JSON text as a stored document, in one pass and without an intermediate tree.

use jiter::{Jiter, JiterError, Peek};
use pontoon_module::{Error, ScratchCheck};

use crate::budget::{UNCHECKED, check_growth};
use crate::format::{Kind, entry_offsets, name_hash, put_cell, put_float, put_int, tag};
use crate::heap::{Heap, check_depth, compact, too_large};
use crate::limits::DOCUMENT_LEN_MAX;
use crate::node::Node;
use crate::precision::Precision;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Returns the stored value for a JSON text.
pub fn encode(text: &[u8]) -> Result<Vec<u8>, Error> {
    parse(text, None, UNCHECKED)
}

/// Encodes a command's argument.
pub(crate) fn encode_argument(
    text: &[u8],
    precision: Option<Precision>,
    check: ScratchCheck,
) -> Result<Vec<u8>, Error> {
    let document = parse(text, precision, check)?;
    if document.len() > DOCUMENT_LEN_MAX {
        return Err(too_large());
    }
    Ok(document)
}

fn parse(text: &[u8], precision: Option<Precision>, check: ScratchCheck) -> Result<Vec<u8>, Error> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let mut parser = Parser {
        input: Jiter::new(text),
        heap: Heap::for_new_document(text.len(), check)?,
        names: Vec::new(),
        has_garbage: false,
        precision,
        check,
    };

    match parser.document() {
        Ok(()) if parser.has_garbage => compact(&parser.heap.into_document(), check),
        Ok(()) => Ok(parser.heap.into_document()),
        Err(Failure::Refused(error)) => Err(error),
        Err(Failure::Syntax(error)) => {
            let position = error.get_position(&parser.input);
            Err(Error::text(format!(
                "ERR invalid JSON: {} at {position}",
                error.error_type
            )))
        }
    }
}

enum Failure {
    Syntax(JiterError),
    Refused(Error),
}

impl From<JiterError> for Failure {
    fn from(error: JiterError) -> Failure {
        Failure::Syntax(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Refused(error)
    }
}

struct Parser<'a> {
    input: Jiter<'a>,
    heap: Heap<'a>,
    /// A reused buffer for the hash and the stack offset of each name in an object.
    names: Vec<(u32, u32)>,
    /// Whether a repeated name has displaced a value.
    has_garbage: bool,
    precision: Option<Precision>,
    check: ScratchCheck,
}

impl Parser<'_> {
    fn document(&mut self) -> Result<(), Failure> {
        let first = self.input.peek()?;
        self.value(first, 0)?;
        Ok(self.input.finish()?)
    }

    fn value(&mut self, first: Peek, depth: usize) -> Result<(), Failure> {
        match first {
            Peek::Null => {
                self.input.known_null()?;
                self.heap.stack.push(tag::NULL);
            }
            Peek::True | Peek::False => {
                let value = self.input.known_bool(first)?;
                self.heap.stack.push(tag::FALSE + u8::from(value));
            }
            Peek::String => self.heap.push_string(self.input.known_str()?.as_bytes())?,
            Peek::Array => self.array(depth)?,
            Peek::Object => self.object(depth)?,
            _ => put_number(&mut self.heap.stack, self.input.known_number_bytes(first)?)?,
        }
        Ok(self.heap.reserve(0)?)
    }

    fn array(&mut self, depth: usize) -> Result<(), Failure> {
        check_depth(depth)?;
        let start = self.heap.stack.len();
        let mut is_numeric = true;

        let mut next = self.input.known_array()?;
        while let Some(first) = next {
            is_numeric &= first.is_num();
            self.value(first, depth + 1)?;
            next = self.input.array_step()?;
        }

        if is_numeric && let Some(precision) = self.precision {
            self.round_floats(start, precision)?;
        }
        self.heap.close_container(Kind::Array, start);
        Ok(())
    }

    fn round_floats(&mut self, start: usize, precision: Precision) -> Result<(), Error> {
        let cells = self.heap.stack.split_off(start);
        for offset in entry_offsets(&cells, Kind::Array, 0..cells.len()) {
            let node = Node {
                document: &cells,
                offset,
            };
            match node.view().number().filter(|_| node.integer().is_none()) {
                Some(value) => put_float(&mut self.heap.stack, precision.round(value)?),
                None => self.heap.stack.extend_from_slice(node.cell()),
            }
        }
        Ok(())
    }

    fn object(&mut self, depth: usize) -> Result<(), Failure> {
        check_depth(depth)?;
        let start = self.heap.stack.len();

        let mut next = self.input.known_object()?;
        while let Some(name) = next {
            self.heap.push_string(name.as_bytes())?;
            let first = self.input.peek()?;
            self.value(first, depth + 1)?;
            next = self.input.next_key()?;
        }

        self.has_garbage |= remove_duplicates(&mut self.heap, start, &mut self.names, self.check)?;
        self.heap.close_container(Kind::Object, start);
        Ok(())
    }
}

/// Gives a repeated name among the members on the stack from `start` on its first position and its
/// last value. Returns whether there was one. `names` is a reused buffer. Sorting finds the repeats
/// in O(n log n) even if the hashes collide.
pub(crate) fn remove_duplicates(
    heap: &mut Heap<'_>,
    start: usize,
    names: &mut Vec<(u32, u32)>,
    check: ScratchCheck,
) -> Result<bool, Error> {
    names.clear();
    for entry in entry_offsets(&heap.stack, Kind::Object, start..heap.stack.len()) {
        check_growth(names, check)?;
        names.push((name_hash(heap.string_at(entry)), entry as u32));
    }

    let name = |entry: u32| heap.string_at(entry as usize);
    let order =
        |a: &(u32, u32), b: &(u32, u32)| a.0.cmp(&b.0).then_with(|| name(a.1).cmp(name(b.1)));
    names.sort_unstable_by(|a, b| order(a, b).then(a.1.cmp(&b.1)));
    let groups = || names.chunk_by(|a, b| order(a, b).is_eq());
    if groups().all(|group| group.len() == 1) {
        return Ok(false);
    }

    check(size_of_val(names.as_slice()) + heap.stack.len() - start)?;
    let mut kept: Vec<_> = groups()
        .map(|group| (group[0].1, group[group.len() - 1].1))
        .collect();
    kept.sort_unstable();

    let entries = heap.stack.split_off(start);
    for (_, last) in kept {
        let entry = last as usize - start;
        let end = Kind::Object.entry_end(&entries, entry);
        heap.stack.extend_from_slice(&entries[entry..end]);
    }
    Ok(true)
}

/// Encodes a number whose syntax is valid. An integer beyond 64 bits becomes a float, and so does
/// `-0`, which would otherwise lose its sign.
fn put_number(out: &mut Vec<u8>, digits: &[u8]) -> Result<(), Error> {
    let text = str::from_utf8(digits).unwrap_or_default();
    if text != "-0"
        && let Ok(value) = text.parse::<i64>()
    {
        put_int(out, value);
    } else if let Ok(value) = text.parse::<u64>() {
        put_cell(out, tag::UNSIGNED, &value.to_le_bytes());
    } else if let Ok(value) = text.parse::<f64>()
        && value.is_finite()
    {
        put_float(out, value);
    } else {
        let number = Error::excerpt(digits);
        return Err(Error::text(format!(
            "ERR invalid JSON: number out of range: {number}"
        )));
    }
    Ok(())
}
