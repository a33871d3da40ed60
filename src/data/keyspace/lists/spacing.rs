//! Chooses the label (the sort key) of an element that is inserted into a list.
//!
//! A new label lies between the labels of the element's neighbours. If there is no unused label
//! between them, nearby elements first get new, evenly spaced labels, in the smallest range that
//! has enough room. That rewrites amortized O(log n) elements per insertion in the worst case, and
//! none for common patterns of insertion.
//!
//! Invariant: the new label depends only on the list's existing labels. All nodes must choose the
//! same label, so any change to this algorithm needs a new cluster version.

use std::ops::Range;

use crate::types::List;
use crate::types::list::{Label, WHOLE};

/// The distance between the labels of elements that are inserted consecutively at one place. It
/// leaves room for eight million such insertions, and each resulting gap can be halved forty times.
const STRIDE: Label = 1 << 40;
/// When [`spread`] relabels n elements, adjacent labels end up at least n times this value apart.
const SPREAD_MIN: Label = 1 << 16;

/// Returns the label for an element inserted at `index`, or `None` if there is no unused label
/// between those of its neighbours.
pub(super) fn label_for(list: &List, index: usize) -> Option<Label> {
    if index == 0 || index == list.len() {
        return Some(list.next_label(index == 0));
    }

    let mut labels = list.labels_from(index.saturating_sub(2));
    let before_lower = if index >= 2 { labels.next() } else { None };
    let lower = labels.next()?;
    let upper = labels.next()?;
    let half = 1 << ((upper - lower) / 2).checked_ilog2()?;

    // The side with the smaller gap probably received the last insertion. Place the new label close
    // to that side, to leave most of the room for the insertions that follow.
    let gap_below = before_lower.map_or(WHOLE, |label| (lower - label).min(WHOLE));
    let gap_above = labels
        .next()
        .map_or(WHOLE, |label| (label - upper).min(WHOLE));
    Some(match gap_below.cmp(&gap_above) {
        std::cmp::Ordering::Less => lower + STRIDE.min(half),
        std::cmp::Ordering::Greater => upper - STRIDE.min(half),
        std::cmp::Ordering::Equal => lower + half,
    })
}

/// Chooses a range of elements to relabel so that a new label fits at `index`. Returns the range
/// and its new, evenly spaced labels.
pub(super) fn spread(
    list: &List,
    index: usize,
) -> (Range<usize>, impl Iterator<Item = Label> + use<>) {
    let mut radius = 1;
    loop {
        let range = index.saturating_sub(radius)..list.len().min(index + radius);
        let count = range.len() as Label;

        // If the range reaches an end of the list, no neighbour limits the labels on that side.
        let lower = match range.start {
            0 => list.label(0) - count * WHOLE,
            start => list.label(start - 1),
        };
        let upper = list.labels_from(range.end).next();
        let upper = upper.unwrap_or_else(|| list.label(range.end - 1) + count * WHOLE);

        let step = (upper - lower) / (count + 1);
        if step >= count * SPREAD_MIN {
            return (range, (1..=count).map(move |n| lower + n * step));
        }
        radius *= 2;
    }
}
