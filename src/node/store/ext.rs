//! The methods of released types that only Pontoon's other crates may call; see `extension_trait!`.

use pontoon_common::extension_trait;

use crate::Store;

extension_trait! {
    pub trait StoreExt for Store {
        fn is_backlog_full(self: &Self) -> bool;
        fn is_disk_nearly_full(self: &Self) -> bool;
        fn lacks_compaction_space(self: &Self) -> bool;
        fn wait_for_room(self: &Self) -> impl Future<Output = ()>;
    }
}
