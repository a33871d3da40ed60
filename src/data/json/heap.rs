//! Lays out new values and pages, for a fresh document or at the end of an existing one.
//!
//! Values are built bottom-up on a stack: a caller pushes the entries of a container, and closing
//! the container replaces them with its cell. The sizes here are policy and not part of the format.
//!
//! Invariant: the existing document is only read. Changes to it are collected in a [`Patch`].

use std::ops::Range;

use pontoon_module::{Error, ScratchCheck, ValueType};

use crate::budget::Meter;
use crate::change::Patch;
use crate::format::{
    Branch, HEADER_LEN, Kind, LongString, PAGE_HEADER_LEN, Page, ROOT_OFFSET, VERSION, cell_end,
    entry_offsets, name_bits, put_cell, read_bytes, tag, u32_bytes,
};
use crate::limits::{DEPTH_MAX, DOCUMENT_LEN_MAX, ENCODED_LEN_MAX};
use crate::node::{Node, View};

/// The longest string or run of entries that stays in its cell.
const INLINE_LEN_MAX: usize = tag::SHORT_STRING_LAST as usize;

/// The usual length of a page of entries, which is about the most that a small edit writes.
const LEAF_LEN: usize = 256;

/// The usual length of a page of branches.
const BRANCHES_LEN: usize = 1024;

/// The most members in a fresh page. More would make its filter match too many names.
const LEAF_MEMBERS_MAX: usize = 16;

/// The spare bytes in a fresh page, so that a slightly longer value does not move the page.
const FRESH_SPARE_LEN: usize = 12;

/// The spare bytes in a page that has changed its size, and so is likely to do so again.
const EDITED_SPARE_LEN: usize = 64;

/// The spare bytes in each page of entries after a small document is compacted. There, the garbage
/// of one moved page causes a compaction, so with [`FRESH_SPARE_LEN`] one edit in seven would.
const COMPACTED_SPARE_LEN: usize = 32;

/// The longest document that gets [`COMPACTED_SPARE_LEN`].
const SMALL_DOCUMENT_LEN_MAX: usize = 16 * LEAF_LEN;

/// A page with more spare bytes than this gives some up.
pub(crate) const SPARE_LEN_MAX: usize = EDITED_SPARE_LEN * 3 / 2;

/// Whether a copy keeps the members whose value is null. A merge patch drops them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nulls {
    Keep,
    Drop,
}

pub(crate) struct Heap<'a> {
    /// The existing document, which is empty when a fresh one is built.
    base: &'a [u8],
    /// The bytes that follow `base`.
    pub(crate) tail: Vec<u8>,
    /// The cells and branches that belong to no page yet.
    pub(crate) stack: Vec<u8>,
    pub(crate) patch: Patch,
    /// The number of bytes of `base` that have become garbage.
    pub(crate) freed: usize,
    /// The spare bytes in a new page of entries.
    leaf_spare: usize,
    meter: Meter,
}

impl<'a> Heap<'a> {
    pub(crate) fn for_edit(base: &'a [u8], check: ScratchCheck) -> Heap<'a> {
        Heap {
            base,
            tail: Vec::new(),
            stack: Vec::with_capacity(2 * LEAF_LEN),
            patch: Patch::default(),
            freed: 0,
            leaf_spare: FRESH_SPARE_LEN,
            meter: Meter::new(ENCODED_LEN_MAX, too_large, check),
        }
    }

    /// Starts a document of about `len` bytes.
    pub(crate) fn for_new_document(len: usize, check: ScratchCheck) -> Result<Heap<'a>, Error> {
        let capacity = len.min(DOCUMENT_LEN_MAX) + 2 * HEADER_LEN;
        check(capacity)?;

        let mut heap = Heap::for_edit(&[], check);
        heap.tail.reserve(capacity);
        heap.tail
            .extend_from_slice(&[ValueType::Json as u8, VERSION]);
        heap.tail.resize(HEADER_LEN, 0);
        Ok(heap)
    }

    /// Completes a fresh document, whose root is the one cell on the stack.
    pub(crate) fn into_document(mut self) -> Vec<u8> {
        let root = u32_bytes(self.end());
        self.tail[ROOT_OFFSET..HEADER_LEN].copy_from_slice(&root);
        self.tail.extend_from_slice(&self.stack);
        self.tail
    }

    /// The offset of the next allocation.
    pub(crate) fn end(&self) -> usize {
        self.base.len() + self.tail.len()
    }

    /// Fails if the bytes produced so far, and `additional` more, would be too many.
    #[inline]
    pub(crate) fn reserve(&mut self, additional: usize) -> Result<(), Error> {
        self.meter
            .check_len(self.tail.len() + self.stack.len() + self.patch.len() + additional)
    }

    pub(crate) fn push_string(&mut self, string: &[u8]) -> Result<(), Error> {
        // A little spare capacity saves the first appends from moving a large string.
        self.push_joined(string, &[], string.len() / 64)
    }

    /// Pushes the concatenation of two strings. If it is long, it gets `spare` bytes to grow into.
    pub(crate) fn push_joined(
        &mut self,
        prefix: &[u8],
        suffix: &[u8],
        spare: usize,
    ) -> Result<(), Error> {
        let len = prefix.len() + suffix.len();
        if len <= INLINE_LEN_MAX {
            put_cell(&mut self.stack, len as u8, prefix);
            self.stack.extend_from_slice(suffix);
            return Ok(());
        }

        let string = LongString {
            offset: self.end(),
            len,
            capacity: len + spare,
        };
        self.reserve(string.capacity)?;
        self.tail.reserve(string.capacity);
        self.tail.extend_from_slice(prefix);
        self.tail.extend_from_slice(suffix);
        self.tail.resize(self.tail.len() + spare, 0);
        string.put(&mut self.stack);
        Ok(())
    }

    /// Returns the string whose cell is at an offset of the stack.
    pub(crate) fn string_at(&self, cell: usize) -> &[u8] {
        let Some(string) = LongString::read(&self.stack, cell) else {
            return &self.stack[cell + 1..cell_end(&self.stack, cell)];
        };
        match string.offset.checked_sub(self.base.len()) {
            Some(offset) => &self.tail[offset..][..string.len],
            None => &self.base[string.offset..][..string.len],
        }
    }

    /// Pushes a copy of a value from any document, for a place inside `depth` containers.
    pub(crate) fn push_copy(
        &mut self,
        node: Node<'_>,
        depth: usize,
        nulls: Nulls,
    ) -> Result<(), Error> {
        self.reserve(0)?;
        if let Some(string) = node.long_string() {
            // If compaction took the spare capacity, each append would cause another compaction.
            return self.push_joined(node.string(), &[], string.capacity - string.len);
        }
        let Some(kind) = node.kind() else {
            self.stack.extend_from_slice(node.cell());
            return Ok(());
        };

        check_depth(depth)?;
        let start = self.stack.len();
        if kind == Kind::Array {
            for element in node.children() {
                self.push_copy(element, depth + 1, Nulls::Keep)?;
            }
        } else {
            for (name, value) in node.members() {
                if nulls == Nulls::Keep || value.view() != View::Null {
                    self.push_string(name)?;
                    self.push_copy(value, depth + 1, nulls)?;
                }
            }
        }

        self.close_container(kind, start);
        Ok(())
    }

    /// Replaces the entries on the stack from `start` on with the cell of a new container.
    pub(crate) fn close_container(&mut self, kind: Kind, start: usize) {
        let len = self.stack.len() - start;
        if len > INLINE_LEN_MAX {
            self.store_pages(kind, 0, start, None);
            return self.close_tree(kind, 0, start);
        }

        self.stack.extend_from_slice(&[0, 0]);
        self.stack.copy_within(start..start + len, start + 2);
        self.stack[start] = match kind {
            Kind::Array => tag::INLINE_ARRAY,
            Kind::Object => tag::INLINE_OBJECT,
        };
        self.stack[start + 1] = len as u8;
    }

    /// Replaces the branches from `start` on, which lead to pages of `height`, with a cell.
    pub(crate) fn close_tree(&mut self, kind: Kind, mut height: u8, start: usize) {
        if self.stack.len() == start {
            return self.close_container(kind, start);
        }
        while self.stack.len() - start > kind.branch_len() {
            height += 1;
            self.store_pages(kind, height, start, None);
        }

        let top: [u8; 4] = read_bytes(&self.stack, start);
        let tag = match kind {
            Kind::Array => tag::PAGED_ARRAY,
            Kind::Object => tag::PAGED_OBJECT,
        };
        self.stack.truncate(start);
        put_cell(&mut self.stack, tag, &top);
    }

    /// Moves the stack from `start` on into as many pages as it needs, and leaves their branches.
    /// The page that held the previous contents, `old`, is reused or freed.
    pub(crate) fn store_pages(
        &mut self,
        kind: Kind,
        height: u8,
        start: usize,
        mut old: Option<Page>,
    ) {
        let end = self.stack.len();
        let old_capacity = old.map(|page| page.capacity);
        let spare = match (&old, height) {
            (Some(_), _) => EDITED_SPARE_LEN,
            (None, 0) => self.leaf_spare,
            (None, _) => FRESH_SPARE_LEN,
        };

        let mut next = start;
        while next < end {
            let contents = next..self.page_end(kind, height, next..end, old_capacity);
            debug_assert!(!contents.is_empty(), "no page is empty");
            let offset = match old.take_if(|page| contents.len() <= page.capacity) {
                Some(page) => self.overwrite_page(page, contents.clone()),
                None => self.append_page(height, contents.clone(), spare),
            };
            next = contents.end;
            self.push_branch(kind, height, offset, contents);
        }

        self.freed += old.map_or(0, Page::footprint);
        self.stack.drain(start..end);
    }

    /// Chooses where the first page of `rest` ends.
    fn page_end(
        &self,
        kind: Kind,
        height: u8,
        rest: Range<usize>,
        old_capacity: Option<usize>,
    ) -> usize {
        let usual_len = if height == 0 { LEAF_LEN } else { BRANCHES_LEN };

        // An edited page splits late, so that insertions do not split off a tiny page each.
        if old_capacity.is_some_and(|capacity| rest.len() <= capacity.max(usual_len * 3 / 2)) {
            return rest.end;
        }
        if height > 0 {
            return rest
                .end
                .min(rest.start + usual_len.next_multiple_of(kind.branch_len()));
        }

        let count_max = if kind == Kind::Object {
            LEAF_MEMBERS_MAX
        } else {
            usize::MAX
        };
        entry_offsets(&self.stack, kind, rest.clone())
            .enumerate()
            .find(|&(count, entry)| count == count_max || entry - rest.start >= usual_len)
            .map_or(rest.end, |(_, entry)| entry)
    }

    fn overwrite_page(&mut self, page: Page, contents: Range<usize>) -> usize {
        // Pages are never merged. Counting their lost contents as garbage leads to a compaction.
        let mut capacity = page.capacity;
        if capacity - contents.len() > SPARE_LEN_MAX {
            capacity = contents.len() + EDITED_SPARE_LEN / 2;
            self.freed += page.capacity - capacity;
        }

        let offset = page.start - PAGE_HEADER_LEN;
        let header = Page::header(page.height, capacity, contents.len());
        self.patch.overwrite(self.base, offset, &header);
        self.patch
            .overwrite_next(self.base, offset, page.start, &self.stack[contents]);
        offset
    }

    fn append_page(&mut self, height: u8, contents: Range<usize>, spare: usize) -> usize {
        let offset = self.end();
        let header = Page::header(height, contents.len() + spare, contents.len());
        self.tail.extend_from_slice(&header);
        self.tail.extend_from_slice(&self.stack[contents]);
        self.tail.resize(self.tail.len() + spare, 0);
        offset
    }

    fn push_branch(&mut self, kind: Kind, height: u8, offset: usize, contents: Range<usize>) {
        let mut count = 0;
        let mut filter = 0;
        if height == 0 {
            for entry in entry_offsets(&self.stack, kind, contents) {
                count += 1;
                if kind == Kind::Object {
                    filter |= name_bits(self.string_at(entry));
                }
            }
        } else {
            for branch in self.stack[contents]
                .chunks_exact(kind.branch_len())
                .map(Branch)
            {
                count += branch.count();
                if kind == Kind::Object {
                    filter |= branch.filter();
                }
            }
        }

        self.stack.extend_from_slice(&u32_bytes(offset));
        self.stack.extend_from_slice(&u32_bytes(count));
        if kind == Kind::Object {
            self.stack.extend_from_slice(&filter.to_le_bytes());
        }
    }
}

/// Returns a copy of a document without its garbage.
pub(crate) fn compact(document: &[u8], check: ScratchCheck) -> Result<Vec<u8>, Error> {
    let mut heap = Heap::for_new_document(document.len(), check)?;
    if document.len() <= SMALL_DOCUMENT_LEN_MAX {
        heap.leaf_spare = COMPACTED_SPARE_LEN;
    }

    heap.push_copy(Node::root(document), 0, Nulls::Keep)?;
    Ok(heap.into_document())
}

/// Checks that a container may be placed inside `depth` others.
pub(crate) fn check_depth(depth: usize) -> Result<(), Error> {
    if depth >= DEPTH_MAX {
        return Err(Error::text(format!(
            "ERR recursion limit exceeded: a JSON document can nest at most {DEPTH_MAX} levels"
        )));
    }
    Ok(())
}

pub(crate) fn too_large() -> Error {
    Error::text(format!(
        "ERR the JSON document would exceed {} MiB; split it across several keys",
        DOCUMENT_LEN_MAX >> 20
    ))
}
