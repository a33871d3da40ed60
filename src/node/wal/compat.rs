//! Items that exist only because a past release exported them. Product code must not use them.

use pontoon_common::disk_space::Space;

use crate::Log;

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Log {
    pub fn note_others_space(&self, space: Space) {
        self.set_follower_space(space)
    }

    pub async fn room(&self) {
        self.wait_for_room().await
    }

    pub fn spare(&self) -> u64 {
        self.spare_bytes()
    }
}
