//! The requests with which a controller manages a pair of regions. Each goes to the primary of the
//! service, or of its shard 0, and can be repeated.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tonic::{Code, Response, Status};

use pontoon_net::tls::peer::Credentials;
use pontoon_proto::{Empty, RegionPromotion, RegionStatus};

use crate::grpc::{self, RegionClient};

/// How long a node may take to connect, and to report whether it is the primary.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the primary may take for a request that waits for nothing but a commit or a call.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No request was sent.
    #[error("the service has no primary")]
    NoPrimary,
    /// The request may have taken effect. Repeat it.
    #[error("{0}")]
    Interrupted(String),
    /// Repeating the request would not help. The text has the cause and the fix.
    #[error("{0}")]
    Refused(String),
}

/// Whether the service was restored, and refuses writes until the other region has reported its role.
/// Unlike any other standby, it has never had its source's data up to some time.
pub fn is_unconfirmed(status: &RegionStatus) -> bool {
    status.role == "standby" && !status.needs_copy && status.index == 0 && status.current_ms == 0
}

/// A connection to the primary.
pub struct Client(RegionClient);

impl Client {
    /// Connects to the first of the nodes at these peer addresses that serves as the primary. A
    /// node that hangs does not delay this.
    pub async fn connect(
        credentials: &Arc<Credentials>,
        addrs: &[String],
    ) -> Result<Client, Error> {
        let attempts = addrs
            .iter()
            .map(|addr| connect_if_primary(credentials, addr));
        let mut attempts: FuturesUnordered<_> = attempts.collect();

        while let Some(attempt) = attempts.next().await {
            if let Some(client) = attempt {
                return Ok(Client(client));
            }
        }
        Err(Error::NoPrimary)
    }

    pub async fn status(&mut self) -> Result<RegionStatus, Error> {
        await_reply(REQUEST_TIMEOUT, self.0.status(Empty {})).await
    }

    /// Makes the standby the source, and returns the status just before that. Without `force`, this
    /// waits up to `timeout` for the source to hand over.
    pub async fn promote(&mut self, force: bool, timeout: Duration) -> Result<RegionStatus, Error> {
        let request = RegionPromotion {
            force,
            timeout_ms: timeout.as_millis() as u64,
        };
        await_reply(timeout + REQUEST_TIMEOUT, self.0.promote(request)).await
    }

    /// Stops following, so that the status asks for a new copy.
    pub async fn resync(&mut self) -> Result<RegionStatus, Error> {
        await_reply(REQUEST_TIMEOUT, self.0.resync(Empty {})).await
    }

    /// Makes the source forget its standby, and returns the status just before that. The caller
    /// must then delete the link file.
    pub async fn detach(&mut self) -> Result<RegionStatus, Error> {
        await_reply(REQUEST_TIMEOUT, self.0.detach(Empty {})).await
    }
}

async fn connect_if_primary(credentials: &Arc<Credentials>, addr: &str) -> Option<RegionClient> {
    let mut admin = grpc::connect(credentials, addr, None, CONNECT_TIMEOUT)
        .await
        .ok()?;
    let reply = tokio::time::timeout(CONNECT_TIMEOUT, admin.status(Empty {})).await;
    let status = Some(reply.ok()?.ok()?.into_inner()).filter(|status| status.serving)?;

    let connected = grpc::connect_to_regions(credentials, addr, status.id, CONNECT_TIMEOUT).await;
    connected.ok()
}

async fn await_reply(
    timeout: Duration,
    request: impl Future<Output = Result<Response<RegionStatus>, Status>>,
) -> Result<RegionStatus, Error> {
    let reply = tokio::time::timeout(timeout, request).await;
    let late = |_| Error::Interrupted("the primary has not answered in time".into());

    let reply = reply.map_err(late)?.map(Response::into_inner);
    reply.map_err(|status| match status.code() {
        Code::FailedPrecondition => Error::Refused(status.message().into()),
        Code::Unimplemented => {
            Error::Refused("the nodes run a release without regions; upgrade them".into())
        }
        _ => Error::Interrupted(status.message().into()),
    })
}
