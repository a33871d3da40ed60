//! The counts and sizes of an index, for FT.INFO and the metrics.

use super::{Failure, Index};

#[derive(Clone, Default)]
pub(crate) struct Figures {
    pub(crate) documents: usize,
    pub(crate) insertions: usize,
    pub(crate) failures: u64,
    pub(crate) last_failure: Option<Failure>,
    pub(crate) terms: usize,
    /// The total length of the posting lists of TEXT fields.
    pub(crate) records: usize,
    pub(crate) tokens: usize,
    pub(crate) unlinked_vectors: usize,

    pub(crate) bytes: usize,
    pub(crate) document_bytes: usize,
    pub(crate) lookup_bytes: usize,
    pub(crate) field_bytes: usize,
    pub(crate) term_bytes: usize,
    pub(crate) token_bytes: usize,
    pub(crate) vector_bytes: usize,
}

impl Index {
    pub(crate) fn figures(&self) -> Figures {
        let documents = self.documents.len();
        let mut figures = Figures {
            documents,
            insertions: self.documents.insertions,
            failures: self.failures,
            last_failure: self.last_failure.clone(),
            bytes: self.bytes,
            document_bytes: self.documents.bytes(),
            lookup_bytes: self.documents.lookup_bytes(),
            field_bytes: self.fields.iter().map(|field| field.bytes(documents)).sum(),
            ..Figures::default()
        };

        for (_, text) in self.texts() {
            figures.terms += text.dictionary.len();
            figures.records += text.record_count;
            figures.tokens += text.token_count;
            figures.term_bytes += text.dictionary.bytes();
            figures.token_bytes += text.token_bytes;
        }
        for vectors in self.vectors() {
            figures.unlinked_vectors += vectors.unlinked();
            figures.vector_bytes += vectors.bytes();
        }
        figures
    }
}
