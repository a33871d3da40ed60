//! Gives the master keys to a node in a container, and records which ones open its disk.
//!
//! Invariant: the keys never reach the Docker host's disk. The configuration is in a volume, so
//! they go through the standard input of a command into a file system in memory.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use bollard::exec::{CreateExecOptions, StartExecResults};
use futures_util::StreamExt;
use tokio::io::AsyncWriteExt;

use pontoon_admin_client::grpc;
use pontoon_disk_key::{Error as KeyError, KeyIds, Keys};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::Empty;

use super::{Container, POLL_TIMEOUT, UID};
use crate::cluster_dir::credentials;
use crate::encryption::{self, KEY_ERROR_FILE, KEY_ID_FILE, OTHER_KEY_IDS_FILE};
use crate::spec::replace;

const DIR: &str = "/run/pontoon";

/// The node's `disk_key_command`. It waits for the keys, because they can be delivered only after
/// the container has started.
pub(crate) fn read_command() -> String {
    format!("until [ -s {DIR}/disk-key ]; do sleep 0.1; done; cat {DIR}/disk-key")
}

/// The file system in memory that holds the keys.
pub(super) fn tmpfs() -> HashMap<String, String> {
    [(DIR.into(), format!("size=1m,mode=0700,uid={UID},gid={UID}"))].into()
}

impl Container {
    /// Reads the keys of an encrypted node. Keys that are not known to open its disk are read a
    /// second time, because the node gets only a copy and cannot notice that a command prints
    /// different keys each time.
    pub(super) async fn read_keys(&self) -> anyhow::Result<Option<Keys>> {
        let Some(key) = self.node.disk_key.clone() else {
            return Ok(None);
        };
        let ids = encryption::key_ids(&self.dir, &self.node);
        let read = move || {
            let source = key.source();
            let keys = source.read()?;
            if ids.is_some_and(|ids| ids.is_opened_by(&keys.ids())) {
                return Ok(keys);
            }
            source.confirm(keys)
        };
        Ok(Some(tokio::task::spawn_blocking(read).await??))
    }

    /// Records why the container has refused its keys, and returns the error to report.
    pub(super) fn key_refusal(&self, delivered: Option<&Keys>) -> anyhow::Error {
        let ids = encryption::key_ids(&self.dir, &self.node);
        let error = match ids.zip(delivered.map(Keys::ids)) {
            Some((ids, given)) if !ids.is_opened_by(&given) => {
                anyhow!(KeyError::Wrong {
                    dir: format!("volume {}", self.name).into(),
                    key_id: ids.alternatives(),
                    given,
                })
            }
            _ => anyhow!("the disk key is missing or wrong; see the node's log"),
        };

        let path = self.node_dir().join(KEY_ERROR_FILE);
        let recorded = replace(&path, error.to_string().as_bytes(), false);
        recorded.err().unwrap_or(error)
    }

    /// Delivers the latest keys, unless they are the `delivered` ones. A node keeps its keys while
    /// they cannot be read.
    pub(super) async fn update_keys(&self, delivered: &mut Option<Keys>) -> anyhow::Result<()> {
        let Some(latest) = self.node.disk_key.as_ref().and_then(|key| key.latest()) else {
            return Ok(());
        };
        let keys = latest.map_err(|error: Arc<KeyError>| anyhow!("{error}"))?;
        self.deliver_keys(&keys, delivered).await?;

        let ids = encryption::key_ids(&self.dir, &self.node);
        if !ids.is_some_and(|ids| ids.is_settled(&keys)) {
            // The node does not respond while it starts, and the next poll asks again.
            let _ = tokio::time::timeout(POLL_TIMEOUT, self.record_key_ids()).await;
        }
        Ok(())
    }

    pub(super) async fn deliver_keys(
        &self,
        keys: &Keys,
        delivered: &mut Option<Keys>,
    ) -> anyhow::Result<()> {
        if delivered.as_ref() != Some(keys) {
            let text = keys.to_secret_text();
            let written = tokio::time::timeout(super::START_TIMEOUT, self.write_keys(&text)).await;
            written.context("the Docker host did not respond")??;
            *delivered = Some(keys.clone());
        }
        Ok(())
    }

    async fn write_keys(&self, text: &str) -> anyhow::Result<()> {
        let len = text.len();
        let script = format!(
            "cd {DIR} && head -c {len} >new && [ $(wc -c <new) = {len} ] && mv new disk-key && \
             echo done"
        );
        let options = CreateExecOptions {
            cmd: Some(vec!["sh", "-c", &script]),
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..CreateExecOptions::default()
        };
        let exec = self.docker.create_exec(&self.name, options).await?;
        let started = self.docker.start_exec(&exec.id, None).await?;
        let StartExecResults::Attached {
            mut input,
            mut output,
        } = started
        else {
            anyhow::bail!("the Docker host did not attach to the command");
        };

        input.write_all(text.as_bytes()).await?;
        input.flush().await?;
        let reply = output.next().await.transpose()?;
        let reply = reply.map_or(String::new(), |line| line.to_string());
        ensure!(
            reply.trim() == "done",
            "the command failed: {}",
            reply.trim()
        );
        Ok(())
    }

    async fn record_key_ids(&self) -> anyhow::Result<()> {
        let credentials = Credentials::open(&self.spec.cluster_id, credentials(&self.dir))?;
        let addr = self.spec.peer_addr(&self.node);
        let mut client =
            grpc::connect(&credentials, &addr, Some(self.node.id), POLL_TIMEOUT).await?;
        let status = client.status(Empty {}).await?;

        let others = status.metadata().get(KeyIds::METADATA);
        let reported = KeyIds::reported(pontoon_proto::disk_key_id(&status), others);
        let recorded = encryption::key_ids(&self.dir, &self.node);
        let Some(ids) = reported.filter(|ids| recorded.as_ref() != Some(ids)) else {
            return Ok(());
        };

        let own = self.node_dir();
        replace(
            &own.join(OTHER_KEY_IDS_FILE),
            ids.others_text().as_bytes(),
            true,
        )?;
        replace(&own.join(KEY_ID_FILE), ids.current.as_bytes(), true)
    }
}
