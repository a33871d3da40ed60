//! Turns a sorted list of edits into a change, in one pass over the pages that they affect.
//!
//! Each such page is rebuilt and compared with its old contents, so only the difference is written.
//! Compaction rewrites the whole document, but only once a sixth of it is garbage, so its cost is
//! proportional to that of the edits before it.

use pontoon_module::{Error, ScratchCheck};

use crate::change::{Change, Patch};
use crate::format::{
    GARBAGE_OFFSET, Kind, LongString, Page, ROOT_OFFSET, entry_offsets, put_float, put_int,
    read_u32, tag, u32_bytes,
};
use crate::heap::{Heap, Nulls, SPARE_LEN_MAX, compact, too_large};
use crate::limits::DOCUMENT_LEN_MAX;
use crate::node::Node;
use crate::path::{Match, Place};
use crate::plan::{Action, Edit};

/// Returns the change and the number of edits that took effect. The first edit is the root's.
pub(crate) fn apply(
    root: Node<'_>,
    edits: &[Edit<'_>],
    check: ScratchCheck,
) -> Result<(Change, usize), Error> {
    let mut editor = Editor {
        heap: Heap::for_edit(root.document, check),
        edits,
        applied: 0,
    };
    editor.push_value(root, edits[0].action, 0)?;
    Ok((finish(editor.heap, root, check)?, editor.applied))
}

/// The shortcut for replacing a scalar with one that its page has room for. No branch changes.
pub(crate) fn replace_in_place(found: Match<'_>, new: Node<'_>) -> Option<Change> {
    let old = found.node;
    let is_plain = |node: Node<'_>| node.kind().is_none() && node.long_string().is_none();
    if !is_plain(old) || !is_plain(new) {
        return None;
    }

    let mut patch = Patch::default();
    if old.cell().len() == new.cell().len() {
        patch.write(old.offset, new.cell());
        return Some(Change::Patch(patch));
    }

    let container = (found.place != Place::ROOT).then(|| old.at(found.place.container()))?;
    let (page, _) = container.leaf(container.kind()?, found.place.index())?;
    let len = page.len - old.cell().len() + new.cell().len();
    if page.capacity.checked_sub(len)? > SPARE_LEN_MAX {
        return None;
    }

    // The four parts are adjacent, so they make one write, which is faster than two shorter ones.
    let header = Page::header(page.height, page.capacity, len);
    let before = &old.document[page.start..old.offset];
    let after = &old.document[old.offset + old.cell().len()..page.range().end];
    let contents = [&header, before, new.cell(), after].concat();
    patch.overwrite(old.document, page.start - header.len(), &contents);
    Some(Change::Patch(patch))
}

/// Stores the root's new cell and the header, and chooses between a patch and a compaction.
fn finish(mut heap: Heap<'_>, root: Node<'_>, check: ScratchCheck) -> Result<Change, Error> {
    let document = root.document;
    let mut root_offset = root.offset;
    heap.freed += root.cell().len();
    if heap.stack.len() <= root.cell().len() {
        heap.freed -= heap.stack.len();
        heap.patch.overwrite(document, root_offset, &heap.stack);
    } else {
        root_offset = heap.end();
        heap.tail.extend_from_slice(&heap.stack);
    }

    let len = heap.end();
    let garbage = read_u32(document, GARBAGE_OFFSET) + heap.freed;
    if heap.tail.len() > heap.freed && len - garbage > DOCUMENT_LEN_MAX {
        return Err(too_large());
    }

    let mut patch = heap.patch;
    let header = [garbage, root_offset].map(u32_bytes);
    check(heap.tail.len())?;
    patch.overwrite(document, GARBAGE_OFFSET, header.as_flattened());
    patch.write(document.len(), &heap.tail);
    drop(heap.tail);

    // Storing an equal value still counts as a write for WATCH and client tracking.
    if patch.len() == 0 {
        patch.write(ROOT_OFFSET, &u32_bytes(root_offset));
    }
    if garbage <= len / 6 && patch.cost() < len - garbage {
        return Ok(Change::Patch(patch));
    }

    check(len)?;
    let mut patched = Vec::with_capacity(len);
    patched.extend_from_slice(document);
    patch.apply(&mut patched);
    drop(patch);
    compact(&patched, check).map(Change::Whole)
}

struct Editor<'a> {
    heap: Heap<'a>,
    edits: &'a [Edit<'a>],
    applied: usize,
}

/// The progress through one container.
struct Cursor<'a> {
    container: Node<'a>,
    kind: Kind,
    /// The number of containers around each entry.
    depth: usize,
    /// The container's remaining edits.
    edits: &'a [Edit<'a>],
    /// The old position of the next entry.
    index: usize,
    /// The end of the range of positions that is being removed.
    removal_end: usize,
}

impl<'a> Cursor<'a> {
    /// Whether an edit affects the next `count` entries, or inserts directly after them.
    fn affects(&self, count: usize) -> bool {
        self.index < self.removal_end
            || self.edits.first().is_some_and(|edit| {
                edit.place.index() < self.index + count + usize::from(edit.action.is_insertion())
            })
    }

    /// Takes the next action if it is at the current position and `wanted` accepts it.
    fn take(&mut self, wanted: impl Fn(&Action<'a>) -> bool) -> Option<Action<'a>> {
        let (edit, rest) = self.edits.split_first()?;
        (edit.place.index() == self.index && wanted(&edit.action)).then(|| {
            self.edits = rest;
            edit.action
        })
    }
}

impl<'a> Editor<'a> {
    /// Pushes the cell that `old` has after an action.
    fn push_value(&mut self, old: Node<'a>, action: Action<'a>, depth: usize) -> Result<(), Error> {
        self.applied += usize::from(!matches!(action, Action::Descend));
        match action {
            Action::Descend => return self.push_container(old, depth),
            Action::AppendString(suffix) => return self.push_appended(old, suffix),
            Action::Replace(new, nulls) => {
                if self.reuse_string(old, new)? {
                    return Ok(());
                }
                self.heap.push_copy(new, depth, nulls)?;
            }
            Action::SetInt(value) => put_int(&mut self.heap.stack, value),
            Action::SetFloat(value) => put_float(&mut self.heap.stack, value),
            Action::SetBool(value) => self.heap.stack.push(tag::FALSE + u8::from(value)),
            Action::SetEmpty(kind) => self.heap.close_container(kind, self.heap.stack.len()),
            Action::InsertMember(..) | Action::InsertElements(_) | Action::Remove(_) => {
                unreachable!("the container inserts and removes its entries")
            }
        }

        self.heap.freed += old.footprint();
        Ok(())
    }

    /// Overwrites one long string with another, if that fills most of its capacity.
    fn reuse_string(&mut self, old: Node<'_>, new: Node<'_>) -> Result<bool, Error> {
        let Some((string, LongString { len, .. })) = old.long_string().zip(new.long_string())
        else {
            return Ok(false);
        };
        if !(string.capacity * 3 / 4..=string.capacity).contains(&len) {
            return Ok(false);
        }

        self.heap.reserve(len)?;
        self.heap
            .patch
            .overwrite(old.document, string.offset, new.string());
        LongString { len, ..string }.put(&mut self.heap.stack);
        Ok(true)
    }

    fn push_appended(&mut self, old: Node<'_>, suffix: &[u8]) -> Result<(), Error> {
        let len = old.string().len() + suffix.len();
        if let Some(string) = old.long_string()
            && len <= string.capacity
        {
            self.heap.reserve(suffix.len())?;
            self.heap.patch.write(string.offset + string.len, suffix);
            LongString { len, ..string }.put(&mut self.heap.stack);
            return Ok(());
        }

        // Geometric growth keeps the amortized cost of an append constant.
        let spare = (len / 4).min(DOCUMENT_LEN_MAX.saturating_sub(len) / 2);
        self.heap.freed += old.footprint();
        self.heap.push_joined(old.string(), suffix, spare)
    }

    fn push_container(&mut self, container: Node<'a>, depth: usize) -> Result<(), Error> {
        let first = self
            .edits
            .partition_point(|edit| edit.place.container() < container.offset);
        let end = self
            .edits
            .partition_point(|edit| edit.place.container() <= container.offset);
        let Some(kind) = container.kind().filter(|_| first < end) else {
            self.heap.stack.extend_from_slice(container.cell());
            return Ok(());
        };

        let edits = &self.edits[first..end];
        let mut cursor = Cursor {
            container,
            kind,
            depth: depth + 1,
            edits,
            index: 0,
            removal_end: 0,
        };
        let page = container.top_page();
        let start = self.heap.stack.len();

        if page.is_inline() {
            self.push_entries(page, &mut cursor)?;
            self.heap.close_container(kind, start);
        } else {
            self.push_branches(page, &mut cursor)?;
            self.heap.close_tree(kind, page.height, start);
        }
        Ok(())
    }

    /// Edits the tree under `page`, and pushes a branch for each page that replaces it.
    fn push_branches(&mut self, page: Page, cursor: &mut Cursor<'a>) -> Result<(), Error> {
        let document = cursor.container.document;
        let start = self.heap.stack.len();
        if page.height == 0 {
            self.push_entries(page, cursor)?;
        } else {
            for branch in page.branches(document, cursor.kind) {
                if cursor.affects(branch.count()) {
                    self.push_branches(branch.page(document), cursor)?;
                } else {
                    self.heap.stack.extend_from_slice(branch.0);
                    cursor.index += branch.count();
                }
            }
        }

        self.heap
            .store_pages(cursor.kind, page.height, start, Some(page));
        self.heap.reserve(0)
    }

    fn push_entries(&mut self, page: Page, cursor: &mut Cursor<'a>) -> Result<(), Error> {
        let document = cursor.container.document;
        for entry in entry_offsets(document, cursor.kind, page.range()) {
            self.push_insertions(cursor)?;
            let action = cursor.take(|_| true);
            if let Some(Action::Remove(count)) = action {
                cursor.removal_end = cursor.index + count;
                self.applied += 1;
            }

            let value = cursor
                .container
                .at(cursor.kind.value_offset(document, entry));
            if cursor.index < cursor.removal_end {
                self.heap.freed += value.footprint();
                if cursor.kind == Kind::Object {
                    self.heap.freed += value.at(entry).footprint();
                }
            } else if let Some(action) = action {
                self.heap
                    .stack
                    .extend_from_slice(&document[entry..value.offset]);
                self.push_value(value, action, cursor.depth)?;
            } else {
                let end = value.offset + value.cell().len();
                self.heap.stack.extend_from_slice(&document[entry..end]);
            }
            cursor.index += 1;
        }

        self.push_insertions(cursor)
    }

    fn push_insertions(&mut self, cursor: &mut Cursor<'a>) -> Result<(), Error> {
        while let Some(action) = cursor.take(Action::is_insertion) {
            self.applied += 1;
            if let Action::InsertMember(name, value, nulls) = action {
                self.heap.push_string(name)?;
                self.heap.push_copy(value, cursor.depth, nulls)?;
            } else if let Action::InsertElements(documents) = action {
                for document in documents {
                    self.heap
                        .push_copy(Node::root(document), cursor.depth, Nulls::Keep)?;
                }
            }
        }
        Ok(())
    }
}
