//! Items that exist only because a past release exported them. Product code must not use them.

use crate::{Position, Store};

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Position {
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        Position::try_from(bytes).map_err(|error| error.to_string())
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Store {
    pub fn is_crowded(&self) -> bool {
        self.is_disk_nearly_full()
    }

    pub fn lacks_room(&self) -> bool {
        self.lacks_compaction_space()
    }

    pub fn over_limit(&self) -> bool {
        self.is_backlog_full()
    }

    pub async fn room(&self) {
        self.wait_for_room().await
    }
}
