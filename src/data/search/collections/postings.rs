//! The documents that contain one term. Most terms are rare, so short lists avoid a bitmap.

use roaring::RoaringBitmap;

use super::allocation;

const ARRAY_LEN_MAX: usize = 64;

pub(crate) enum Postings {
    One(u32),
    Array(Box<[u32]>),
    Bitmap {
        documents: Box<RoaringBitmap>,
        len: u32,
        /// The highest id so far, from which the size of the bitmap is estimated.
        highest: u32,
    },
}

impl Postings {
    fn new(documents: Vec<u32>) -> Postings {
        match documents[..] {
            [document] => Postings::One(document),
            [.., highest] if documents.len() > ARRAY_LEN_MAX => Postings::Bitmap {
                len: documents.len() as u32,
                documents: Box::new(documents.into_iter().collect()),
                highest,
            },
            _ => Postings::Array(documents.into()),
        }
    }

    /// The sorted documents of a list that is not a bitmap.
    fn array(&self) -> &[u32] {
        match self {
            Postings::One(document) => std::slice::from_ref(document),
            Postings::Array(documents) => documents,
            Postings::Bitmap { .. } => &[],
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Postings::Bitmap { len, .. } => *len as usize,
            _ => self.array().len(),
        }
    }

    pub(super) fn insert(&mut self, document: u32) {
        if let Postings::Bitmap {
            documents,
            len,
            highest,
        } = self
        {
            *len += u32::from(documents.insert(document));
            *highest = document.max(*highest);
        } else if let Err(offset) = self.array().binary_search(&document) {
            let (before, after) = self.array().split_at(offset);
            *self = Postings::new([before, &[document], after].concat());
        }
    }

    pub(super) fn remove(&mut self, document: u32) {
        if let Postings::Bitmap { documents, len, .. } = self {
            *len -= u32::from(documents.remove(document));
            if *len as usize <= ARRAY_LEN_MAX / 2 {
                *self = Postings::new(documents.iter().collect());
            }
        } else if let Ok(offset) = self.array().binary_search(&document) {
            let (before, after) = self.array().split_at(offset);
            *self = Postings::new([before, &after[1..]].concat());
        }
    }

    /// Adds the documents that are also in `within` to `found`.
    pub(crate) fn collect(&self, within: &RoaringBitmap, found: &mut RoaringBitmap) {
        match self {
            Postings::Bitmap { documents, .. } => *found |= &**documents & within,
            _ => found.extend(self.array().iter().filter(|id| within.contains(**id))),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Postings::One(_) => 0,
            Postings::Array(documents) => allocation(documents),
            Postings::Bitmap { highest, .. } => {
                // A container covers 65,536 ids, with a growing array of 16-bit values or 8 KiB of
                // bits. The list of containers starts with room for four.
                let containers = self.len().min((*highest as usize >> 16) + 1);
                32 + containers.max(4) * 40 + (self.len() * 3).min(containers * 8192)
            }
        }
    }
}
