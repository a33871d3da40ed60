//! The limits on documents, paths and replies.

/// The deepest nesting of arrays and objects.
pub(crate) const DEPTH_MAX: usize = 128;

/// The stored size, without garbage, beyond which no command grows a document.
pub(crate) const DOCUMENT_LEN_MAX: usize = 64 << 20;

/// The most bytes that one encoding or edit produces. It exceeds [`DOCUMENT_LEN_MAX`] so that the
/// largest document can always be compacted and restored, which lays it out differently.
pub(crate) const ENCODED_LEN_MAX: usize = 96 << 20;

/// The most bytes of documents and changes that JSON.MSET holds before it writes.
pub(crate) const STAGED_LEN_MAX: usize = 512 << 20;

/// The most bytes of values in one reply.
pub(crate) const REPLY_LEN_MAX: usize = 256 << 20;

/// The longest path, in bytes.
pub(crate) const PATH_LEN_MAX: usize = 16 << 10;

/// The deepest nesting of filters, parentheses and negations in a path.
pub(crate) const FILTER_DEPTH_MAX: usize = 16;

/// The deepest recursion of an evaluation. A filter may start again at the root, so the depth of
/// the document alone does not bound the stack.
pub(crate) const EVALUATION_DEPTH_MAX: usize = 3 * DEPTH_MAX;

/// The most values that one path matches.
pub(crate) const MATCHES_MAX: usize = 1_000_000;

/// The most steps that one command spends on its paths. A step is about one visited value.
pub(crate) const STEPS_MAX: usize = 20_000_000;

/// The longest regular expression, in bytes.
pub(crate) const PATTERN_LEN_MAX: usize = 512;

/// The most memory for a compiled regular expression, and for its cache.
pub(crate) const PATTERN_MEMORY_MAX: usize = 1 << 20;
