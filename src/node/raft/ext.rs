//! The methods of released types that only Pontoon's other crates may call; see `extension_trait!`.

use std::sync::Arc;
use std::time::Duration;

use pontoon_common::extension_trait;

use crate::TransferError;
use crate::group::Group;
use crate::read_index::ReadIndexError;
use crate::types::NodeId;

extension_trait! {
    pub trait GroupExt for Group {
        fn apply_read_index(self: &Arc<Self>) -> impl Future<Output = Result<u64, ReadIndexError>>;
        fn start_reload(self: &Arc<Self>);
        fn transfer_leadership(
            self: &Arc<Self>,
            to: NodeId,
            timeout: Duration,
        ) -> impl Future<Output = Result<NodeId, TransferError>>;
    }
}
