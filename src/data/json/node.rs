//! Reads the values of a stored document in place, without allocating.

use std::ops::Range;

use pontoon_module::Error;

use crate::budget::{BYTES_PER_STEP, Budget};
use crate::format::{
    Branch, DECIMAL_SCALES, Kind, LongString, Page, ROOT_OFFSET, cell_end, entry_offsets,
    name_bits, read_bytes, read_u32, tag,
};

/// A value in a stored document.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    pub(crate) document: &'a [u8],
    /// The offset of the value's cell, which identifies the value within the document.
    pub(crate) offset: usize,
}

/// The type of a value, with its contents if it is a scalar.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum View<'a> {
    Null,
    Bool(bool),
    Int(i64),
    /// A finite float, or the nearest float to an integer beyond `i64`.
    Float(f64),
    /// UTF-8 without escapes.
    String(&'a [u8]),
    Array,
    Object,
}

impl View<'_> {
    pub(crate) fn number(self) -> Option<f64> {
        match self {
            View::Int(value) => Some(value as f64),
            View::Float(value) => Some(value),
            _ => None,
        }
    }
}

impl<'a> Node<'a> {
    /// Returns the root of a value that [`encode`](crate::encode) or a JSON command produced.
    /// Reading any other bytes may panic.
    #[inline]
    pub fn root(value: &'a [u8]) -> Node<'a> {
        Node {
            document: value,
            offset: read_u32(value, ROOT_OFFSET),
        }
    }

    #[inline]
    pub fn view(self) -> View<'a> {
        match self.document[self.offset] {
            0..=tag::SHORT_STRING_LAST | tag::LONG_STRING => View::String(self.string()),
            first @ tag::SMALL_INT..=tag::SMALL_INT_LAST => {
                View::Int((first - tag::SMALL_INT).into())
            }
            tag::INT..=tag::INT_LAST => {
                // The arithmetic shift extends the sign.
                let payload = &self.cell()[1..];
                let missing = 8 - payload.len();
                let mut bytes = [0; 8];
                bytes[missing..].copy_from_slice(payload);
                View::Int(i64::from_le_bytes(bytes) >> (8 * missing))
            }
            tag::UNSIGNED => View::Float(u64::from_le_bytes(self.payload()) as f64),
            tag::F32 => View::Float(f32::from_le_bytes(self.payload()).into()),
            tag::F64 => View::Float(f64::from_le_bytes(self.payload())),
            first @ tag::DECIMAL..=tag::DECIMAL_LAST => {
                let scale = DECIMAL_SCALES[usize::from(first - tag::DECIMAL)];
                View::Float(f64::from(i32::from_le_bytes(self.payload())) / scale)
            }
            tag::NULL => View::Null,
            tag::FALSE => View::Bool(false),
            tag::TRUE => View::Bool(true),
            tag::INLINE_ARRAY | tag::PAGED_ARRAY => View::Array,
            tag::INLINE_OBJECT | tag::PAGED_OBJECT => View::Object,
            other => unreachable!("a document contains the unknown tag {other:#x}"),
        }
    }

    /// Returns the elements of an array or the member values of an object. A scalar has none.
    #[inline]
    pub fn children(self) -> impl Iterator<Item = Node<'a>> {
        self.entries_from(0).map(|(_, value)| value)
    }

    /// Returns the names and values of an object.
    pub(crate) fn members(self) -> impl Iterator<Item = (&'a [u8], Node<'a>)> {
        self.entries_from(0)
            .map(|(name, value)| (name.string(), value))
    }

    /// Returns the children from position `index` on.
    pub(crate) fn children_from(self, index: usize) -> impl Iterator<Item = Node<'a>> {
        self.entries_from(index).map(|(_, value)| value)
    }

    /// Returns the first and the last cell of each entry, which are the same in an array.
    #[inline]
    fn entries_from(self, mut index: usize) -> impl Iterator<Item = (Node<'a>, Node<'a>)> {
        let kind = self.kind();
        let is_tree = self.top_page().height > 0;
        let mut rest = kind.and_then(|kind| self.seek(kind, index)).unwrap_or(0..0);

        std::iter::from_fn(move || {
            let kind = kind?;
            if rest.is_empty() {
                rest = is_tree.then(|| self.seek(kind, index))??;
            }

            let first = self.at(rest.start);
            let value = self.at(kind.value_offset(self.document, rest.start));
            rest.start = cell_end(self.document, value.offset);
            index += 1;
            Some((first, value))
        })
    }

    /// Returns the range from the entry at `index` to the end of its page.
    fn seek(self, kind: Kind, index: usize) -> Option<Range<usize>> {
        let (page, index) = self.leaf(kind, index)?;
        let entry = entry_offsets(self.document, kind, page.range()).nth(index)?;
        Some(entry..page.range().end)
    }

    /// Returns the page that has the entry at `index`, and the entry's position in that page.
    pub(crate) fn leaf(self, kind: Kind, mut index: usize) -> Option<(Page, usize)> {
        let mut page = self.top_page();
        while page.height > 0 {
            let mut branches = page.branches(self.document, kind);
            let mut branch = branches.next()?;
            while index >= branch.count() {
                index -= branch.count();
                branch = branches.next()?;
            }
            page = branch.page(self.document);
        }
        Some((page, index))
    }

    /// Returns the position and value of a member, if this is an object that has it.
    pub(crate) fn member(
        self,
        name: &[u8],
        budget: &mut Budget,
    ) -> Result<Option<(usize, Node<'a>)>, Error> {
        if self.kind() != Some(Kind::Object) {
            return Ok(None);
        }

        let page = self.top_page();
        let bits = if page.height > 0 { name_bits(name) } else { 0 };
        let mut steps = 1 + name.len() / BYTES_PER_STEP;
        let found = self.find(page, name, bits, &mut steps);
        budget.spend(steps)?;
        Ok(found)
    }

    fn find(
        self,
        page: Page,
        name: &[u8],
        bits: u128,
        steps: &mut usize,
    ) -> Option<(usize, Node<'a>)> {
        if page.height == 0 {
            for (index, entry) in
                entry_offsets(self.document, Kind::Object, page.range()).enumerate()
            {
                let candidate = self.at(entry).string();
                *steps += 1 + candidate.len().min(name.len()) / BYTES_PER_STEP;
                if candidate.last() == name.last() && candidate == name {
                    return Some((index, self.at(cell_end(self.document, entry))));
                }
            }
            return None;
        }

        let mut skipped = 0;
        for branch in page.branches(self.document, Kind::Object) {
            *steps += 1;
            if branch.filter() & bits == bits
                && let Some((index, value)) =
                    self.find(branch.page(self.document), name, bits, steps)
            {
                return Some((skipped + index, value));
            }
            skipped += branch.count();
        }
        None
    }

    /// The number of children.
    pub(crate) fn len(self) -> usize {
        let Some(kind) = self.kind() else { return 0 };
        let page = self.top_page();
        if page.height == 0 {
            entry_offsets(self.document, kind, page.range()).count()
        } else {
            page.branches(self.document, kind).map(Branch::count).sum()
        }
    }

    /// The number of bytes that the value owns outside its cell.
    pub(crate) fn footprint(self) -> usize {
        match self.kind() {
            Some(kind) => self.tree_footprint(kind, self.top_page()),
            None => self.long_string().map_or(0, |string| string.capacity),
        }
    }

    fn tree_footprint(self, kind: Kind, page: Page) -> usize {
        let below: usize = if page.height == 0 {
            // Reading the page as an array visits the names too.
            entry_offsets(self.document, Kind::Array, page.range())
                .map(|cell| self.at(cell).footprint())
                .sum()
        } else {
            page.branches(self.document, kind)
                .map(|branch| self.tree_footprint(kind, branch.page(self.document)))
                .sum()
        };
        page.footprint() + below
    }

    /// The name that JSON.TYPE reports.
    pub(crate) fn type_name(self) -> &'static str {
        match self.view() {
            View::Null => "null",
            View::Bool(_) => "boolean",
            View::Int(_) => "integer",
            View::Float(_) => "number",
            View::String(_) => "string",
            View::Array => "array",
            View::Object => "object",
        }
    }

    #[inline]
    pub(crate) fn kind(self) -> Option<Kind> {
        match self.document[self.offset] {
            tag::INLINE_ARRAY | tag::PAGED_ARRAY => Some(Kind::Array),
            tag::INLINE_OBJECT | tag::PAGED_OBJECT => Some(Kind::Object),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn top_page(self) -> Page {
        match self.document[self.offset] {
            tag::PAGED_ARRAY | tag::PAGED_OBJECT => {
                Page::read(self.document, read_u32(self.document, self.offset + 1))
            }
            tag::INLINE_ARRAY | tag::INLINE_OBJECT => Page {
                start: self.offset + 2,
                len: self.document[self.offset + 1].into(),
                ..Page::default()
            },
            _ => Page::default(),
        }
    }

    /// The contents of a value that is known to be a string.
    #[inline]
    pub(crate) fn string(self) -> &'a [u8] {
        match self.long_string() {
            Some(string) => &self.document[string.offset..][..string.len],
            None => &self.document[self.offset + 1..][..self.document[self.offset].into()],
        }
    }

    #[inline]
    pub(crate) fn long_string(self) -> Option<LongString> {
        LongString::read(self.document, self.offset)
    }

    /// The exact value of an integer, including one that [`View`] shows as a float.
    pub(crate) fn integer(self) -> Option<i128> {
        match self.view() {
            View::Int(value) => Some(value.into()),
            _ => self.unsigned().map(i128::from),
        }
    }

    /// The value of an integer beyond `i64`.
    pub(crate) fn unsigned(self) -> Option<u64> {
        (self.document[self.offset] == tag::UNSIGNED).then(|| u64::from_le_bytes(self.payload()))
    }

    #[inline]
    pub(crate) fn cell(self) -> &'a [u8] {
        &self.document[self.offset..cell_end(self.document, self.offset)]
    }

    /// Returns another value of the same document.
    #[inline]
    pub(crate) fn at(self, offset: usize) -> Node<'a> {
        Node { offset, ..self }
    }

    #[inline]
    fn payload<const N: usize>(self) -> [u8; N] {
        read_bytes(self.document, self.offset + 1)
    }
}
