//! Connects to the Admin service of a node, and limits how long its requests may take.

use std::time::Duration;

use pontoon_admin_client::grpc;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_net::tls::peer::Credentials;

/// How long a node may take to accept a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for an admin request to the primary.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn connect(deployment: &Deployment, peer: &str, id: u64) -> anyhow::Result<grpc::Client> {
    let credentials = Credentials::open(&deployment.cluster, deployment.operator.clone())?;
    Ok(grpc::connect(&credentials, peer, Some(id), CONNECT_TIMEOUT).await?)
}

/// Limits an admin request to [`REQUEST_TIMEOUT`], because a membership change would wait forever
/// if the cluster has no majority.
pub(crate) async fn with_timeout<T>(
    request: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    let late = |_| tonic::Status::deadline_exceeded("timed out waiting for a reply");
    tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .map_err(late)?
}
