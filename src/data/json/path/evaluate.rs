//! Evaluates a path depth first. Every visited value is charged to the command's budget.

use std::cmp::Ordering;

use pontoon_module::Error;

use super::{
    Comparison, Filter, Operand, Pattern, Place, Segment, Selection, Selector, clamp_index,
};
use crate::budget::{BYTES_PER_STEP, Budget, check_growth};
use crate::compare::{Numbers, equal, order};
use crate::format::Kind;
use crate::limits::{EVALUATION_DEPTH_MAX, MATCHES_MAX};
use crate::node::{Node, View};

/// The most steps charged for finding a position in an array, which scans a few pages.
const SEEK_STEPS_MAX: usize = 64;

/// The steps charged for keeping a place, which pay for its memory and for an edit there.
const TRAIL_STEPS: usize = 4;

pub(super) fn select<'a>(
    segments: &[Segment],
    root: Node<'a>,
    budget: &mut Budget,
) -> Result<Selection<'a>, Error> {
    let mut evaluator = Evaluator {
        selection: Selection::new(root),
        budget,
        depth: 0,
        last_pattern: None,
    };
    evaluator.visit(root, Place::ROOT, segments)?;
    Ok(evaluator.selection)
}

struct Evaluator<'a, 'b> {
    selection: Selection<'a>,
    budget: &'b mut Budget,
    depth: usize,
    /// The regular expression that was last read from the document.
    last_pattern: Option<Pattern>,
}

impl<'a> Evaluator<'a, '_> {
    /// Applies the remaining segments to a value.
    fn visit(&mut self, node: Node<'a>, place: Place, segments: &[Segment]) -> Result<(), Error> {
        self.budget.spend(1)?;
        let found_before = self.selection.len();
        if segments.is_empty() {
            self.record(node, place)?;
        }
        if node.kind().is_none() {
            return Ok(());
        }

        if let Some((segment, rest)) = segments.split_first() {
            if self.depth == EVALUATION_DEPTH_MAX {
                return Err(Error::new(
                    "ERR the path recurses too deeply; nest fewer filters",
                ));
            }
            self.depth += 1;
            self.apply(node, &segment.selector, rest)?;
            if segment.is_recursive {
                self.apply(node, &Selector::Wildcard, segments)?;
            }
            self.depth -= 1;
        }

        if self.selection.len() > found_before {
            self.budget.spend(TRAIL_STEPS)?;
            check_growth(&self.selection.trail, self.budget.check)?;
            self.selection.trail.push(place);
        }
        Ok(())
    }

    fn record(&mut self, node: Node<'a>, place: Place) -> Result<(), Error> {
        if self.selection.len() == MATCHES_MAX {
            return Err(Error::text(format!(
                "ERR the path matches more than {MATCHES_MAX} values; use a more specific path"
            )));
        }

        check_growth(&self.selection.found, self.budget.check)?;
        self.selection.found.push((node.offset as u32, place));
        Ok(())
    }

    /// Visits the children of a container that a selector chooses.
    fn apply(
        &mut self,
        node: Node<'a>,
        selector: &Selector,
        rest: &[Segment],
    ) -> Result<(), Error> {
        match selector {
            Selector::Name(name) => {
                if let Some((index, child)) = node.member(name, self.budget)? {
                    self.visit(child, Place::new(node, index), rest)?;
                }
            }
            Selector::Wildcard => {
                for (index, child) in node.children().enumerate() {
                    self.visit(child, Place::new(node, index), rest)?;
                }
            }
            Selector::Filter(filter) => {
                for (index, child) in node.children().enumerate() {
                    if self.test(filter, child)? {
                        self.visit(child, Place::new(node, index), rest)?;
                    }
                }
            }
            Selector::Union(selectors) => {
                self.budget.spend(selectors.len())?;
                for selector in selectors {
                    self.apply(node, selector, rest)?;
                }
            }

            Selector::Index(_) | Selector::Slice { .. } if node.kind() != Some(Kind::Array) => {}
            &Selector::Index(index) => {
                let len = self.array_len(node)? as i64;
                let index = if index < 0 { index + len } else { index };
                if let Ok(index) = usize::try_from(index)
                    && let Some(child) = node.children_from(index).next()
                {
                    self.visit(child, Place::new(node, index), rest)?;
                }
            }
            &Selector::Slice { start, end, step } => {
                let len = self.array_len(node)?;
                let range = clamp_index(start, len)..clamp_index(end, len);
                self.budget.spend(range.len())?;
                let children = node.children_from(range.start);
                for (index, child) in range.zip(children).step_by(step) {
                    self.visit(child, Place::new(node, index), rest)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the length of an array, and pays for a seek in it.
    fn array_len(&mut self, array: Node<'a>) -> Result<usize, Error> {
        let len = array.len();
        self.budget.spend(len.min(SEEK_STEPS_MAX))?;
        Ok(len)
    }

    fn test(&mut self, filter: &Filter, current: Node<'a>) -> Result<bool, Error> {
        self.budget.spend(1)?;
        match filter {
            Filter::Any(filters) | Filter::All(filters) => {
                let decisive = matches!(filter, Filter::Any(_));
                for filter in filters {
                    if self.test(filter, current)? == decisive {
                        return Ok(decisive);
                    }
                }
                Ok(!decisive)
            }
            Filter::Not(filter) => Ok(!self.test(filter, current)?),
            Filter::Exists(Operand::Literal(value)) => {
                Ok(Node::root(value).view() != View::Bool(false))
            }
            Filter::Exists(operand) => Ok(self.resolve(operand, current)?.is_some()),
            Filter::Compare(left, comparison, right) => {
                match self.value(left, current)?.zip(self.value(right, current)?) {
                    Some((left, right)) => compare(left, *comparison, right, self.budget),
                    None => Ok(false),
                }
            }

            Filter::Matches(subject, pattern) => {
                match self.value(subject, current)?.map(Node::view) {
                    Some(View::String(subject)) => pattern.matches(subject, self.budget),
                    _ => Ok(false),
                }
            }
            Filter::MatchesValue(subject, source) => {
                let subject = self.value(subject, current)?.map(Node::view);
                match subject.zip(self.value(source, current)?.map(Node::view)) {
                    Some((View::String(subject), View::String(source))) => {
                        self.matches(subject, source)
                    }
                    _ => Ok(false),
                }
            }
        }
    }

    fn matches(&mut self, subject: &[u8], source: &[u8]) -> Result<bool, Error> {
        self.budget.spend(source.len() / BYTES_PER_STEP)?;
        let pattern = match self.last_pattern.take() {
            Some(pattern) if pattern.source() == source => pattern,
            _ => Pattern::compile(source, self.budget)?,
        };
        self.last_pattern
            .insert(pattern)
            .matches(subject, self.budget)
    }

    /// Returns an operand's value, if it has exactly one.
    fn value<'v>(
        &mut self,
        operand: &'v Operand,
        current: Node<'a>,
    ) -> Result<Option<Node<'v>>, Error>
    where
        'a: 'v,
    {
        Ok(self
            .resolve(operand, current)?
            .and_then(|(first, count)| (count == 1).then_some(first)))
    }

    /// Returns an operand's first value and the number of its values.
    fn resolve<'v>(
        &mut self,
        operand: &'v Operand,
        current: Node<'a>,
    ) -> Result<Option<(Node<'v>, usize)>, Error>
    where
        'a: 'v,
    {
        let (start, segments) = match operand {
            Operand::Literal(value) => return Ok(Some((Node::root(value), 1))),
            Operand::Relative(segments) => (current, segments),
            Operand::Absolute(segments) => (self.selection.root, segments),
        };

        // The operand's matches borrow the end of the selection's buffers.
        let found_len = self.selection.found.len();
        let trail_len = self.selection.trail.len();
        self.visit(start, Place::ROOT, segments)?;
        let found = &self.selection.found[found_len..];
        let result = found
            .first()
            .map(|&(offset, _)| (start.at(offset as usize), found.len()));

        self.selection.found.truncate(found_len);
        self.selection.trail.truncate(trail_len);
        Ok(result)
    }
}

fn compare(
    left: Node<'_>,
    comparison: Comparison,
    right: Node<'_>,
    budget: &mut Budget,
) -> Result<bool, Error> {
    let accepts = match comparison {
        Comparison::Equal => return equal(left, right, Numbers::ByValue, budget),
        Comparison::NotEqual => return Ok(!equal(left, right, Numbers::ByValue, budget)?),
        Comparison::Less => Ordering::is_lt,
        Comparison::LessOrEqual => Ordering::is_le,
        Comparison::Greater => Ordering::is_gt,
        Comparison::GreaterOrEqual => Ordering::is_ge,
    };
    Ok(order(left, right, budget)?.is_some_and(accepts))
}
