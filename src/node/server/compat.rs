//! Items that exist only because a past release exported them. Product code must not use them.

pub mod commands;

use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_net::transport::Stream;

use crate::Server;
use crate::clients::Client;
use crate::forward::{After, Preamble, forward};

/// Like [`forward`], but returns only the state of the session.
pub async fn carry<C: AsyncRead + AsyncWrite + Unpin>(
    server: &Server,
    client: (&mut C, &Arc<Client>),
    node: u64,
    stream: Stream,
    session: (Preamble, BytesMut),
) -> After {
    forward(server, client, node, stream, session).await.0
}

impl Server {
    /// Returns the number of standbys that have the log up to `index`.
    pub fn standbys_with(&self, index: u64) -> usize {
        let followers = (self.facts)().followers;
        followers
            .iter()
            .filter(|(_, matched, _)| *matched >= index)
            .count()
    }
}

impl crate::dispatch::Exec<'_> {
    /// Changes a system table, and makes the reply wait for the commit.
    pub fn change_system(
        &mut self,
        mutation: pontoon_keyspace::compat::mutation::Mutation<'_>,
    ) -> Result<(), pontoon_engine::command::CommandError> {
        self.mutate_system(pontoon_keyspace::compat::mutation::to_current(mutation))
    }
}
