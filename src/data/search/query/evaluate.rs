//! Computes the matches of a clause among a set of candidates.
//!
//! Invariant: a clause does not match an expired field. Expired keys are removed afterwards, once.

use pontoon_module::Error;
use roaring::RoaringBitmap;

use super::vector::VectorSearch;
use super::{Clause, Context, Kind};
use crate::index::Store;

/// The memory of a small bitmap beyond its serialized size.
const BITMAP_OVERHEAD: usize = 160;

impl Clause {
    /// The approximate number of matches, which orders the operands of an intersection.
    fn estimate(&self, context: &Context<'_>) -> Result<u64, Error> {
        context.budget.spend(1)?;
        let mut children = self.children().iter().map(|child| child.estimate(context));

        match &self.kind {
            Kind::Nothing => Ok(0),
            Kind::Words(terms) | Kind::Tags(terms) => terms.estimate(context),
            Kind::Range { field, cover, .. } => match &context.index.fields[*field].store {
                Store::Ranges(ranges) => context
                    .budget
                    .spend(cover.len())
                    .map(|()| ranges.estimate(cover)),
                _ => Ok(0),
            },
            Kind::And(..) => children.try_fold(u64::MAX, |least, count| Ok(least.min(count?))),
            Kind::Or(_) => children.try_fold(0, |sum: u64, count| Ok(sum.saturating_add(count?))),
            Kind::All | Kind::Not(_) | Kind::Missing(_) => Ok(context.index.documents.len() as u64),
            // Distances are expensive, and an optional clause excludes nothing.
            Kind::Vector(_) | Kind::Optional(_) => Ok(u64::MAX),
        }
    }

    pub(super) fn evaluate(
        &mut self,
        within: &RoaringBitmap,
        vectors: &mut [VectorSearch],
        context: &Context<'_>,
    ) -> Result<&RoaringBitmap, Error> {
        let fields = &context.index.fields;
        self.matches = match &mut self.kind {
            Kind::All => within.clone(),
            Kind::Nothing => RoaringBitmap::new(),
            Kind::Words(terms) | Kind::Tags(terms) => terms.select(within, context)?,
            Kind::Range {
                field,
                cover,
                circle,
            } => {
                let accepts = |key| match &circle {
                    Some(circle) => circle.contains(key),
                    None => cover[0].contains(&key),
                };
                let found = match &fields[*field].store {
                    Store::Ranges(ranges) => {
                        ranges.select(cover, accepts, within, context.budget)?
                    }
                    _ => RoaringBitmap::new(),
                };
                context.with_live_field(*field, found)?
            }
            Kind::Missing(field) => {
                within - context.with_live_field(*field, within & &fields[*field].present)?
            }
            Kind::Vector(search) => vectors[*search].run(within.clone(), context)?,

            Kind::And(children, proximity) => {
                let found = intersect(children, within, vectors, context)?;
                proximity.filter(found, children, context)?
            }
            Kind::Or(children) => {
                let mut found = RoaringBitmap::new();
                for child in children {
                    found |= child.evaluate(within, vectors, context)?;
                }
                found
            }
            Kind::Not(child) => within - child.evaluate(within, vectors, context)?,
            Kind::Optional(child) => {
                child.evaluate(within, vectors, context)?;
                within.clone()
            }
        };

        context
            .budget
            .reserve(BITMAP_OVERHEAD + self.matches.serialized_size())?;
        Ok(&self.matches)
    }
}

fn intersect(
    children: &mut [Clause],
    within: &RoaringBitmap,
    vectors: &mut [VectorSearch],
    context: &Context<'_>,
) -> Result<RoaringBitmap, Error> {
    let mut ordered = Vec::with_capacity(children.len());
    for child in children {
        ordered.push((child.estimate(context)?, child));
    }
    ordered.sort_by_key(|(estimate, _)| *estimate);

    let mut remaining = within;
    for (_, child) in ordered {
        if remaining.is_empty() {
            break;
        }
        remaining = child.evaluate(remaining, vectors, context)?;
    }
    Ok(remaining.clone())
}
