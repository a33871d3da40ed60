//! The values that a path matched, with the places that an edit passes on its way to them.

use smallvec::SmallVec;

use crate::node::Node;

/// A position within a container.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    container: u32,
    index: u32,
}

impl Place {
    /// No cell has the offset 0, so the root's place is unique and sorts first.
    pub(crate) const ROOT: Place = Place {
        container: 0,
        index: 0,
    };

    pub(crate) fn new(container: Node<'_>, index: usize) -> Place {
        Place {
            container: container.offset as u32,
            index: index as u32,
        }
    }

    /// The offset of the container's cell.
    pub(crate) fn container(self) -> usize {
        self.container as usize
    }

    pub(crate) fn index(self) -> usize {
        self.index as usize
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Match<'a> {
    pub(crate) node: Node<'a>,
    pub(crate) place: Place,
}

pub(crate) struct Selection<'a> {
    pub(crate) root: Node<'a>,
    /// The offset and place of each match.
    pub(super) found: SmallVec<(u32, Place), 2>,
    pub(super) trail: SmallVec<Place, 6>,
}

impl<'a> Selection<'a> {
    pub(super) fn new(root: Node<'a>) -> Selection<'a> {
        Selection {
            root,
            found: SmallVec::new(),
            trail: SmallVec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.found.len()
    }

    pub(crate) fn matches(&self) -> impl Iterator<Item = Match<'a>> {
        self.found.iter().map(|&(offset, place)| Match {
            node: self.root.at(offset as usize),
            place,
        })
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = Node<'a>> {
        self.matches().map(|found| found.node)
    }

    pub(crate) fn first(&self) -> Option<Node<'a>> {
        self.nodes().next()
    }

    /// The match, if there is exactly one.
    pub(crate) fn only(&self) -> Option<Match<'a>> {
        self.matches().next().filter(|_| self.len() == 1)
    }

    /// The places of the containers that are or contain a match, in any order and with repeats.
    pub(crate) fn trail(&self) -> &[Place] {
        &self.trail
    }
}
