//! The work that Pontoon and Valkey each do in their own way: backups, copies and switchovers.

use std::path::Path;

use anyhow::{bail, ensure};

use pontoon_common::secret;
use pontoon_proto::{Empty, NodeRequest};

use super::scenario::wait_for_info;
use crate::backup::run_backup_command;
use crate::client::{Client, Target};
use crate::cluster::Pontoon;
use crate::fill::{self, DataArgs};
use crate::impact::OPERATION_TIMEOUT;
use crate::redis::Redis;
use crate::workdir::Scratch;
use crate::{join, poll_until};

/// The id of the first node that joins.
const FIRST_NEW_ID: u64 = 4;
/// The size of the values that are written to lengthen the log.
const PADDING_LEN: usize = 64 * 1024;

/// A running server.
pub(super) struct Side<'a> {
    server: Server<'a>,
    scratch: &'a Scratch,
    /// The number of nodes or replicas that have been added so far.
    copies: u64,
}

enum Server<'a> {
    Pontoon(Pontoon),
    /// The server and the path of its binary.
    Valkey(Redis, &'a Path),
}

impl<'a> Side<'a> {
    pub(super) fn pontoon(pontoon: Pontoon, scratch: &'a Scratch) -> Side<'a> {
        Side {
            server: Server::Pontoon(pontoon),
            scratch,
            copies: 0,
        }
    }

    pub(super) fn valkey(valkey: Redis, program: &'a Path, scratch: &'a Scratch) -> Side<'a> {
        Side {
            server: Server::Valkey(valkey, program),
            scratch,
            copies: 0,
        }
    }

    pub(super) fn name(&self) -> &'static str {
        match self.server {
            Server::Pontoon(_) => "pontoon",
            Server::Valkey(..) => "valkey",
        }
    }

    pub(super) fn target(&self) -> anyhow::Result<Target> {
        match &self.server {
            Server::Pontoon(pontoon) => Ok(pontoon.leader()?.1),
            Server::Valkey(valkey, _) => Ok(valkey.target().clone()),
        }
    }

    pub(super) async fn wait_settled(&mut self) -> anyhow::Result<()> {
        match &mut self.server {
            Server::Pontoon(pontoon) => pontoon.wait_settled().await,
            Server::Valkey(valkey, _) => valkey.wait_settled().await,
        }
    }

    /// Returns false for a Valkey that was built without support for defragmentation.
    pub(super) async fn enable_defrag(&self, client: &mut Client) -> anyhow::Result<bool> {
        if let Server::Pontoon(_) = self.server {
            return Ok(true);
        }
        client
            .config_set("active-defrag-ignore-bytes", "8mb")
            .await?;
        Ok(client.config_set("activedefrag", "yes").await.is_ok())
    }

    pub(super) async fn back_up(&self) -> anyhow::Result<()> {
        if let Server::Valkey(valkey, _) = &self.server {
            let mut client = Client::connect(valkey.target()).await?;
            client.ask(&[b"BGSAVE"]).await?;
            return wait_for_info(&mut client, "rdb_bgsave_in_progress", |busy| busy == 0).await;
        }

        // A new archive has none of the files yet, so all of them are copied.
        let archive = Scratch::within(&self.scratch.path)?;
        let key = archive.path.join("master.key");
        secret::write(&key, &hex::encode(rand::random::<[u8; 32]>()))?;
        let store = [
            format!("--store={}", archive.path.join("archive").display()),
            format!("--master-key={}", key.display()),
            "--output=json".to_string(),
        ];
        let cluster = format!("--dir={}", self.scratch.path.join("pontoon").display());
        run_backup_command("create", &store, &[cluster]).await?;
        Ok(())
    }

    /// Overwrites a key until the start of Pontoon's log is purged, so that a new node needs a
    /// snapshot.
    pub(super) async fn shorten_log(&self, data: DataArgs) -> anyhow::Result<()> {
        let Server::Pontoon(pontoon) = &self.server else {
            return Ok(());
        };
        let (leader, target) = pontoon.leader()?;
        let admin = pontoon.admin_client(leader).await?;
        let padding = DataArgs {
            keys: data.keys.min(100),
            value_size: PADDING_LEN as u32,
        };

        poll_until("the log to be purged", OPERATION_TIMEOUT, || async {
            let log = admin.clone().log_status(Empty {}).await?.into_inner();
            if log.purged == 0 {
                fill::fill(&target, "pontoon", padding).await?;
            }
            Ok((log.purged > 0).then_some(()))
        })
        .await?;
        pontoon.wait_settled().await
    }

    /// Adds a node or replica, waits until it has the data, and removes it again.
    pub(super) async fn copy_to_new_node(&mut self) -> anyhow::Result<()> {
        let id = FIRST_NEW_ID + self.copies;
        self.copies += 1;
        let pontoon = match &self.server {
            Server::Pontoon(pontoon) => pontoon,
            Server::Valkey(valkey, program) => {
                let dir = self.scratch.path.join(format!("replica-{id}"));
                return Redis::start(program, &dir, Some(valkey)).await.map(drop);
            }
        };

        let mut admin = pontoon.admin_client(pontoon.leader()?.0).await?;
        let dir = self.scratch.path.join("pontoon");
        let node = join::Node::start(&dir, &pontoon.status()?.cluster_id, id).await?;
        let added = admin.add_learner(node.member.clone()).await?.into_inner();

        let status = poll_until("the new node to catch up", OPERATION_TIMEOUT, || async {
            let Ok(mut client) = pontoon.admin_client_at(id, &node.member.peer_addr).await else {
                return Ok(None);
            };
            let status = client.status(Empty {}).await?.into_inner();
            Ok((status.applied >= added.log_index).then_some(status))
        });
        ensure!(status.await?.snapshot > 0, "node {id} received no snapshot");

        admin.remove(NodeRequest { id }).await?;
        Ok(())
    }

    pub(super) async fn switch_over(&self) -> anyhow::Result<()> {
        let Server::Pontoon(pontoon) = &self.server else {
            bail!("only Pontoon switches over");
        };
        let former = pontoon.switch_over().await?;
        pontoon.wait_for_primary_other_than(former).await
    }
}
