//! Compressed storage for the labels (sort keys) of a list's elements. It is needed only if the
//! labels are not consecutive integers.
//!
//! Evenly spaced labels form a *run*, which takes a few bytes however long it is. A *block* holds a
//! few encoded runs, and is encoded again whenever one of them changes.
//!
//! Invariants: no block or run is empty. `Labels::finger` is either `(0, 0)` or the index of an
//! existing block and of that block's first label. Only the sequence of labels is significant, so
//! different nodes may divide it into runs differently.

use std::collections::VecDeque;

use smallvec::SmallVec;

use crate::types::size::alloc_size;

/// The sort key of a list element, as a fixed-point number: an integer position in the upper 64
/// bits, and a fraction in the lower 64. The fraction allows insertions between adjacent positions.
pub(crate) type Label = i128;

/// The difference between the labels of two adjacent integer positions: 1.0 in fixed point.
pub(crate) const WHOLE: Label = 1 << 64;

const BLOCK_RUNS_MAX: usize = 16;
/// Two neighbouring blocks of at most this many bytes together are merged.
const MERGE_BYTES_MAX: usize = 48;

type Runs = SmallVec<Run, { BLOCK_RUNS_MAX + 4 }>;
type Encoded = SmallVec<u8, 256>;

#[derive(Debug, Clone, Copy)]
struct Run {
    first: Label,
    step: Label,
    len: usize,
}

impl Run {
    fn at(&self, i: usize) -> Label {
        self.first + self.step * i as Label
    }

    fn last(&self) -> Label {
        self.at(self.len - 1)
    }

    /// Appends `next` to this run if all their labels are evenly spaced. Returns whether it did.
    fn absorb(&mut self, next: &Run) -> bool {
        let gap = next.first - self.last();
        let fits = |run: &Run| run.len == 1 || run.step == gap;
        if !fits(self) || !fits(next) {
            return false;
        }

        self.step = gap;
        self.len += next.len;
        true
    }
}

#[derive(Debug, Clone)]
struct Block {
    /// The number of labels.
    len: usize,
    /// The encoded runs. Each is its number of labels, its distance from the previous run's last
    /// label, and the step between its labels.
    bytes: Box<[u8]>,
}

impl Block {
    fn new(runs: &[Run]) -> Block {
        let mut bytes = Encoded::new();
        let mut previous = 0;
        for run in runs {
            put_number(&mut bytes, run.len as u64);
            put_distance(&mut bytes, run.first - previous);
            put_distance(&mut bytes, run.step);
            previous = run.last();
        }

        Block {
            len: runs.iter().map(|run| run.len).sum(),
            bytes: bytes[..].into(),
        }
    }

    fn runs(&self) -> impl Iterator<Item = Run> {
        let mut rest = &self.bytes[..];
        let mut previous = 0;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }

            let run = Run {
                len: get_number(&mut rest) as usize,
                first: previous + get_distance(&mut rest),
                step: get_distance(&mut rest),
            };
            previous = run.last();
            Some(run)
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Labels {
    blocks: VecDeque<Block>,
    len: usize,
    /// Heap bytes of all blocks.
    bytes: usize,
    /// The index of the most recently changed block, and the index of that block's first label. A
    /// search starts there or at an end of the list, whichever is nearest.
    finger: (usize, usize),
}

impl Labels {
    /// Creates the labels of `len` consecutive integer positions, starting at `first`.
    pub(crate) fn contiguous(first: Label, len: usize) -> Labels {
        let mut labels = Labels::default();
        if len > 0 {
            let step = WHOLE;
            labels.put(0, Block::new(&[Run { first, step, len }]));
        }
        labels
    }

    /// Whether the labels are stored as one run of consecutive integer positions. This takes
    /// constant time, but returns false for consecutive positions that are split into several runs.
    pub(crate) fn is_one_whole_run(&self) -> bool {
        let first = self.blocks.front().and_then(|block| block.runs().next());
        first.is_none_or(|run| {
            run.len == self.len && run.first % WHOLE == 0 && (run.len == 1 || run.step == WHOLE)
        })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let deque = alloc_size(self.blocks.capacity() * size_of::<Block>());
        alloc_size(size_of::<Labels>()) + deque + self.bytes
    }

    /// The labels from index `i` on.
    pub(super) fn iter_from(&self, i: usize) -> impl Iterator<Item = Label> {
        let (b, start) = self.locate(i);
        let mut skip = i - start;

        let runs = self.blocks.range(b..).flat_map(Block::runs);
        runs.flat_map(move |run| {
            let from = skip.min(run.len);
            skip -= from;
            (from..run.len).map(move |k| run.at(k))
        })
    }

    pub(super) fn insert(&mut self, i: usize, label: Label) {
        let run = Run {
            first: label,
            step: 0,
            len: 1,
        };
        self.edit(i, |runs, k| {
            let at = split_run(runs, k);
            runs.insert(at, run);
        });
    }

    pub(super) fn remove(&mut self, i: usize) {
        self.edit(i, |runs, k| {
            let at = split_run(runs, k);
            split_run(runs, k + 1);
            runs.remove(at);
        });
    }

    /// Removes and returns `count` labels at one end.
    pub(crate) fn take_end(&mut self, front: bool, count: usize) -> Labels {
        let mut taken = Labels::default();
        while taken.len < count {
            let mut block = self.take(if front { 0 } else { self.blocks.len() - 1 });

            let wanted = count - taken.len;
            if block.len > wanted {
                let mut runs: Runs = block.runs().collect();
                let at = split_run(&mut runs, if front { wanted } else { block.len - wanted });
                let (lower, upper) = runs.split_at(at);
                self.put_at_end(front, Block::new(if front { upper } else { lower }));
                block = Block::new(if front { lower } else { upper });
            }
            taken.put_at_end(!front, block);
        }
        taken
    }

    /// Reverses [`Labels::take_end`].
    pub(super) fn put_back(&mut self, front: bool, mut taken: Labels) {
        while let Some(last) = taken.blocks.len().checked_sub(1) {
            self.put_at_end(front, taken.take(if front { last } else { 0 }));
        }
    }

    /// Returns the index of the block that holds label `i`, and the index of that block's first
    /// label. An `i` past the last label maps to the last block.
    fn locate(&self, i: usize) -> (usize, usize) {
        let Some(last) = self.blocks.back() else {
            return (0, 0);
        };

        let back = (self.blocks.len() - 1, self.len - last.len);
        let origins = [(0, 0), back, self.finger].into_iter();
        let nearest = origins.min_by_key(|(_, start)| start.abs_diff(i));
        let (mut b, mut start) = nearest.unwrap_or(back);

        while i < start {
            b -= 1;
            start -= self.blocks[b].len;
        }
        while b < back.0 && i >= start + self.blocks[b].len {
            start += self.blocks[b].len;
            b += 1;
        }
        (b, start)
    }

    /// Decodes the block that holds label `i`, applies `change`, and encodes the result. `change`
    /// receives the decoded runs and `i` relative to the start of the block.
    fn edit(&mut self, i: usize, change: impl FnOnce(&mut Runs, usize)) {
        let (b, start) = self.locate(i);
        let mut runs: Runs = SmallVec::new();
        let mut old = 0;
        let mut bytes = 0;
        for block in self.blocks.range(b..).take(2) {
            bytes += block.bytes.len();
            if old == 0 || bytes <= MERGE_BYTES_MAX {
                runs.extend(block.runs());
                old += 1;
            }
        }

        change(&mut runs, i - start);
        runs.dedup_by(|next, run| run.absorb(next));

        let new = runs.len().div_ceil(BLOCK_RUNS_MAX);
        let per_block = runs.len().div_ceil(new.max(1)).max(1);
        for (n, part) in runs.chunks(per_block).enumerate() {
            if n < old {
                self.replace(b + n, Block::new(part));
            } else {
                self.put(b + n, Block::new(part));
            }
        }
        for _ in new..old {
            self.take(b + new);
        }

        if b < self.blocks.len() {
            self.finger = (b, start);
        }
    }

    fn put_at_end(&mut self, front: bool, block: Block) {
        self.put(if front { 0 } else { self.blocks.len() }, block);
    }

    fn put(&mut self, b: usize, block: Block) {
        self.finger = (0, 0);
        self.len += block.len;
        self.bytes += alloc_size(block.bytes.len());
        self.blocks.insert(b, block);
    }

    fn replace(&mut self, b: usize, block: Block) {
        let old = &mut self.blocks[b];
        self.len = self.len + block.len - old.len;
        self.bytes = self.bytes + alloc_size(block.bytes.len()) - alloc_size(old.bytes.len());
        *old = block;
    }

    fn take(&mut self, b: usize) -> Block {
        let block = self.blocks.remove(b).expect("the block exists");
        self.finger = (0, 0);
        self.len -= block.len;
        self.bytes -= alloc_size(block.bytes.len());
        super::shrink_deque(&mut self.blocks);
        block
    }
}

/// Ensures that a run starts at the `k`th label, by splitting a run if necessary. Returns that
/// run's index in `runs`.
fn split_run(runs: &mut Runs, mut k: usize) -> usize {
    let mut at = 0;
    while k > 0 {
        let run = runs[at];
        if k < run.len {
            runs[at].len = k;
            let upper = Run {
                first: run.at(k),
                len: run.len - k,
                ..run
            };
            runs.insert(at + 1, upper);
        }
        k = k.saturating_sub(run.len);
        at += 1;
    }
    at
}

fn put_number(out: &mut Encoded, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn get_number(bytes: &mut &[u8]) -> u64 {
    let (number, len) = super::packed::get_len(bytes, 0);
    *bytes = &bytes[len..];
    number
}

/// Encodes the difference between two labels as two varints: its integer part and its fraction. A
/// fraction's low bits are mostly zero, so reversing its bits makes the varint short.
fn put_distance(out: &mut Encoded, distance: Label) {
    put_number(out, (distance >> 64) as u64);
    put_number(out, (distance as u64).reverse_bits());
}

fn get_distance(bytes: &mut &[u8]) -> Label {
    let whole = Label::from(get_number(bytes) as i64);
    whole << 64 | Label::from(get_number(bytes).reverse_bits())
}
