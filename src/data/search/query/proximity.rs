//! Conditions on the positions of words: phrases, SLOP and INORDER.
//!
//! As in Redis, positions skip stop words and continue from one TEXT field to the next.

use pontoon_module::Error;
use roaring::RoaringBitmap;

use super::{Clause, Context, Kind};
use crate::arguments;

#[derive(Clone, Copy, Default)]
pub(super) struct Proximity {
    /// The maximum total number of other words between the operands.
    slop: Option<usize>,
    pub(super) in_order: bool,
}

impl Proximity {
    pub(super) const PHRASE: Proximity = Proximity {
        slop: Some(0),
        in_order: true,
    };

    /// The name of an intersection with this condition, for FT.EXPLAIN.
    pub(super) fn describe(self) -> String {
        let order = if self.in_order { " INORDER" } else { "" };
        match self.slop {
            Some(0) if self.in_order => "EXACT".into(),
            Some(slop) => format!("INTERSECT SLOP {slop}{order}"),
            None => format!("INTERSECT{order}"),
        }
    }

    pub(super) fn set_slop(&mut self, text: &[u8]) -> Result<(), Error> {
        self.slop = match text {
            b"-1" => None,
            _ => Some(arguments::integer("SLOP", text, 0..=i32::MAX as usize)?),
        };
        Ok(())
    }

    /// Keeps the documents in which the operands are close enough and in the right order.
    pub(super) fn filter(
        self,
        documents: RoaringBitmap,
        operands: &[Clause],
        context: &Context<'_>,
    ) -> Result<RoaringBitmap, Error> {
        if self.slop.is_none() && !self.in_order {
            return Ok(documents);
        }
        if context.index.schema.no_offsets {
            return Err(Error::new(
                "ERR phrases, SLOP and INORDER need an index without NOOFFSETS",
            ));
        }

        let mut found = RoaringBitmap::new();
        for id in documents {
            let lists = positions(operands, id, context)?;
            let span_max = self.slop.map_or(usize::MAX, |slop| slop + lists.len());
            if lists.len() < 2
                || shortest_span(&lists, self.in_order, context)?
                    .is_some_and(|span| span < span_max)
            {
                found.insert(id);
            }
        }
        Ok(found)
    }
}

/// The sorted positions of each operand that has words in a document.
pub(super) fn positions(
    operands: &[Clause],
    id: u32,
    context: &Context<'_>,
) -> Result<Vec<Vec<usize>>, Error> {
    context.budget.scoped(|| {
        let mut lists = Vec::new();
        for operand in operands {
            let mut list = Vec::new();
            collect_positions(operand, id, context, &mut list)?;
            if !list.is_empty() {
                list.sort();
                lists.push(list);
            }
        }
        Ok(lists)
    })
}

fn collect_positions(
    clause: &Clause,
    id: u32,
    context: &Context<'_>,
    list: &mut Vec<usize>,
) -> Result<(), Error> {
    context.budget.spend(1)?;
    if !clause.matches.contains(id) {
        return Ok(());
    }
    let Kind::Words(terms) = &clause.kind else {
        return clause
            .children()
            .iter()
            .try_for_each(|child| collect_positions(child, id, context, list));
    };

    terms.each_hit(id, context, |field, _, tokens| {
        let earlier = context
            .index
            .texts()
            .take_while(|(other, _)| *other < field);
        let start: usize = earlier
            .filter(|(other, _)| !context.is_field_expired(*other, id))
            .filter_map(|(_, text)| text.passages.get(id))
            .map(|passage| passage.end as usize)
            .sum();

        context.budget.spend(field)?;
        context.budget.reserve(tokens.len() * size_of::<usize>())?;
        list.extend(tokens.iter().map(|token| start + token.position as usize));
        Ok(())
    })
}

/// The least distance from the first to the last of one position from each list.
pub(super) fn shortest_span(
    lists: &[Vec<usize>],
    in_order: bool,
    context: &Context<'_>,
) -> Result<Option<usize>, Error> {
    let next_from = |list: &[usize], least| {
        list.get(list.partition_point(|&other| other < least))
            .copied()
    };
    let starts = if in_order { &lists[..1] } else { lists };
    let mut shortest: Option<usize> = None;

    for &start in starts.iter().flatten() {
        context.budget.spend(lists.len())?;
        let end = if in_order {
            lists[1..]
                .iter()
                .try_fold(start, |end, list| next_from(list, end + 1))
        } else {
            lists
                .iter()
                .try_fold(start, |end, list| Some(end.max(next_from(list, start)?)))
        };
        shortest = shortest.into_iter().chain(end.map(|end| end - start)).min();
    }
    Ok(shortest)
}
