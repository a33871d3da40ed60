//! Methods that exist only because a past release exported them.

use pontoon_keyspace::{Entry, Keys};

use crate::command::Ctx;

impl Ctx<'_> {
    /// Like [`Ctx::lookup`], without recording an access.
    #[doc(hidden)]
    pub fn lookup_untouched(&mut self, key: &[u8]) -> Option<&Entry> {
        let position = self.locate_untouched(key)?;
        Some(self.ks.unpack(self.db, position))
    }
}
