//! The connection to a node from which backups are read.

use tonic::transport::Channel;

use pontoon_proto::admin_client::AdminClient;

use crate::stall::STALL_TIMEOUT;

/// The client of a node's Admin service.
pub type Client = AdminClient<Channel>;

/// Maximum size in bytes of a gRPC message from a node. It fits the largest log entry plus framing.
pub(crate) const MESSAGE_LEN: usize = pontoon_common::limits::ENTRY_LEN_MAX * 2;

/// Waits up to [`STALL_TIMEOUT`] for a node's next message. The transfer as a whole has no timeout.
pub(crate) async fn receive<T>(
    message: impl Future<Output = tonic::Result<T>>,
) -> tonic::Result<T> {
    let received = tokio::time::timeout(STALL_TIMEOUT, message).await;
    received.unwrap_or_else(|_| {
        let minutes = STALL_TIMEOUT.as_secs() / 60;
        let text = format!("the node sent nothing for {minutes} minutes; check its disk");
        Err(tonic::Status::deadline_exceeded(text))
    })
}
