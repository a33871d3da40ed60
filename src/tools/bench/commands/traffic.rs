//! Sends the calls of a row over its connections, and checks the replies.
//!
//! A row fails on an error reply, on a blank reply that it does not allow, and if a subscriber or a
//! worker does not receive all that it should.

use anyhow::ensure;
use futures_util::future::{try_join, try_join_all};

use super::cases::Case;
use super::server::{Connection, Endpoint, encode};

/// A pipeline ends at this many bytes, so that large requests and replies cannot block each other.
const PIPELINE_LEN_MAX: usize = 256 * 1024;

/// How the calls of a row reach the server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traffic {
    /// The number of connections that share the calls.
    pub clients: usize,
    /// The number of calls that a client sends before it reads their replies.
    pub pipeline: usize,
    /// Whether a client opens a new connection for each pipeline.
    pub reconnects: bool,
    pub audience: Audience,
}

impl Default for Traffic {
    /// Pipelines that are long enough for the command to cost more than the system calls.
    fn default() -> Traffic {
        Traffic {
            clients: 1,
            pipeline: 64,
            reconnects: false,
            audience: Audience::None,
        }
    }
}

/// Further connections, which wait for the effects of the calls.
#[derive(Debug, Clone, Copy)]
pub(super) enum Audience {
    None,
    /// Each of them sends `request` once, and receives one message for each call.
    Subscribers {
        count: usize,
        request: &'static str,
    },
    /// They repeat the blocking `request`, and each call wakes one of them.
    Workers {
        count: usize,
        request: &'static str,
    },
}

/// The open connections of a row.
pub(super) struct Connections<'a> {
    case: &'a Case,
    endpoint: Endpoint,
    clients: Vec<Connection>,
    audience: Vec<Connection>,
}

impl<'a> Connections<'a> {
    pub(super) async fn open(case: &'a Case, endpoint: Endpoint) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        for _ in 0..case.traffic.clients {
            clients.push(endpoint.connect_with("PING").await?);
        }

        let (count, greeting) = match case.traffic.audience {
            Audience::None => (0, ""),
            Audience::Subscribers { count, request } => (count, request),
            Audience::Workers { count, .. } => (count, "PING"),
        };
        let mut audience = Vec::new();
        for _ in 0..count {
            audience.push(endpoint.connect_with(greeting).await?);
        }

        Ok(Connections {
            case,
            endpoint,
            clients,
            audience,
        })
    }

    /// Sends all calls, with `reply` in place of `{reply}`, and waits for their effects.
    pub(super) async fn run(&mut self, reply: &[u8]) -> anyhow::Result<()> {
        let clients = self.clients.iter_mut().enumerate();
        let clients =
            clients.map(|(index, client)| send(self.case, &self.endpoint, index, client, reply));
        let audience = self.audience.iter_mut().enumerate();
        let audience = audience.map(|(index, client)| receive(self.case, index, client));
        let (received, sent) = try_join(try_join_all(audience), try_join_all(clients)).await?;

        let blanks: u64 = sent.iter().chain(&received).sum();
        ensure!(
            blanks == 0 || self.case.allows_blanks,
            "{blanks} replies were zero or empty, so the row does not do the work that it should"
        );
        Ok(())
    }
}

/// Sends the calls that belong to client `index`. Returns the number of blank replies.
async fn send(
    case: &Case,
    endpoint: &Endpoint,
    index: usize,
    client: &mut Connection,
    reply: &[u8],
) -> anyhow::Result<u64> {
    let mut calls = (index..case.calls).step_by(case.traffic.clients).peekable();
    let mut requests = Vec::new();
    let mut blanks = 0;
    while calls.peek().is_some() {
        requests.clear();
        let mut count = 0;
        for call in calls.by_ref().take(case.traffic.pipeline) {
            case.requests.encode(case.call(call, reply), &mut requests);
            count += case.requests.request_count() as u64;
            if requests.len() >= PIPELINE_LEN_MAX {
                break;
            }
        }

        if case.traffic.reconnects {
            *client = endpoint.connect().await?;
        }
        blanks += client.count_blanks(&requests, count).await?;
    }
    Ok(blanks)
}

/// Acts as member `index` of the audience. Returns the number of blank replies.
async fn receive(case: &Case, index: usize, client: &mut Connection) -> anyhow::Result<u64> {
    match case.traffic.audience {
        Audience::None => Ok(0),
        Audience::Subscribers { .. } => client.count_blanks(b"", case.calls as u64).await,
        Audience::Workers { count, request } => {
            let request = encode(&[request]);
            let mut blanks = 0;
            for _ in (index..case.calls).step_by(count) {
                blanks += client.count_blanks(&request, 1).await?;
            }
            Ok(blanks)
        }
    }
}
