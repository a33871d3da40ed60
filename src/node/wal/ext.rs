//! The methods of released types that only Pontoon's other crates may call; see `extension_trait!`.

use pontoon_common::disk_space::Space;
use pontoon_common::extension_trait;

use crate::Log;

extension_trait! {
    pub trait LogExt for Log {
        fn set_follower_space(self: &Self, space: Space);
        fn spare_bytes(self: &Self) -> u64;
        fn wait_for_room(self: &Self) -> impl Future<Output = ()>;
    }
}
