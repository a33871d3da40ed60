//! JSONPath in Redis's dialect, and the legacy paths that lack the leading `$`.
//!
//! Both kinds select the same values; only the replies of commands differ. A path of a few short
//! names and indexes is parsed and evaluated without allocating.

mod evaluate;
mod parser;
mod pattern;
mod selection;

use pontoon_module::Error;
use smallvec::SmallVec;

use crate::budget::{Budget, UNCHECKED};
use crate::node::Node;
use pattern::Pattern;
pub(crate) use selection::{Match, Place, Selection};

/// A parsed path.
#[derive(Debug, Clone)]
pub struct Path {
    segments: Segments,
}

type Segments = SmallVec<Segment, 4>;
type Name = SmallVec<u8, 32>;

#[derive(Debug, Clone)]
struct Segment {
    /// Whether the selector also applies to every descendant, as after `..`.
    is_recursive: bool,
    selector: Selector,
}

#[derive(Debug, Clone)]
enum Selector {
    Name(Name),
    Index(i64),
    Wildcard,
    Slice { start: i64, end: i64, step: usize },
    Union(Vec<Selector>),
    Filter(Box<Filter>),
}

#[derive(Debug, Clone)]
enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Operand),
    Compare(Operand, Comparison, Operand),
    Matches(Operand, Pattern),
    /// A match against a regular expression that the document contains.
    MatchesValue(Operand, Operand),
}

#[derive(Debug, Clone)]
enum Operand {
    /// An encoded document.
    Literal(Vec<u8>),
    /// A path that starts with `@`.
    Relative(Vec<Segment>),
    /// A path that starts with `$`.
    Absolute(Vec<Segment>),
}

#[derive(Debug, Clone, Copy)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// Whether a path has the legacy syntax, in which `$a` is the name of a member.
pub(crate) fn is_legacy(text: &[u8]) -> bool {
    !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
}

/// Converts an index that may count from the end to a position in `0..=len`.
pub(crate) fn clamp_index(index: i64, len: usize) -> usize {
    let len = len as i64;
    let position = if index < 0 { index + len } else { index };
    position.clamp(0, len) as usize
}

impl Path {
    pub fn parse(text: &[u8]) -> Result<Path, Error> {
        Path::parse_within(text, &mut Budget::new(UNCHECKED))
    }

    /// Whether the path consists of names and indexes, and so matches at most one value.
    pub fn is_singular(&self) -> bool {
        self.segments.iter().all(|segment| {
            !segment.is_recursive
                && matches!(segment.selector, Selector::Name(_) | Selector::Index(_))
        })
    }

    /// Returns the matching values. Fails if there are too many, or finding them takes too long.
    pub fn select<'a>(&self, root: Node<'a>) -> Result<Vec<Node<'a>>, Error> {
        Ok(self
            .locate(root, &mut Budget::new(UNCHECKED))?
            .nodes()
            .collect())
    }

    pub(crate) fn parse_within(text: &[u8], budget: &mut Budget) -> Result<Path, Error> {
        parser::parse(text, budget).map(|segments| Path { segments })
    }

    pub(crate) fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    pub(crate) fn locate<'a>(
        &self,
        root: Node<'a>,
        budget: &mut Budget,
    ) -> Result<Selection<'a>, Error> {
        evaluate::select(&self.segments, root, budget)
    }

    /// Evaluates the path without its last segment.
    pub(crate) fn locate_parent<'a>(
        &self,
        root: Node<'a>,
        budget: &mut Budget,
    ) -> Result<Selection<'a>, Error> {
        evaluate::select(
            &self.segments[..self.segments.len().saturating_sub(1)],
            root,
            budget,
        )
    }

    pub(crate) fn last_name(&self) -> Option<&[u8]> {
        match &self.segments.last()?.selector {
            Selector::Name(name) => Some(name),
            _ => None,
        }
    }
}
