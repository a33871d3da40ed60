//! Makes the servers on a list of hosts one Raft group.
//!
//! Each server polls all hosts (`network`). A group starts as one node, which is the one that has
//! data or, if all are empty, the first on the list. Its primary adds the empty nodes (`plan`).
//! `checks` finds an operator's mistakes.
//!
//! Invariants: an empty node never votes before a primary has added it under its new id. It starts
//! a group only if every host answers that it is empty. Two histories are never merged.

pub(crate) mod checks;
pub(crate) mod hosts;
pub(crate) mod network;
mod plan;
pub(crate) mod recovery;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use pontoon_proto::admin_server::Admin;
use pontoon_proto::{Empty, NodeRequest, StatusReply};
use pontoon_raft::admin::Service;
use pontoon_raft::group::Group;
use pontoon_raft::types::Member;

use self::checks::Problems;
use self::hosts::Host;
use self::network::{Answer, Network};
use crate::config::Config;
use crate::directory::Directory;

/// The interval of polls while the group is changing, and while it is complete.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long all hosts must be empty. A node with data looks empty for a moment when it starts.
const BOOTSTRAP_DELAY: Duration = Duration::from_millis(300);
/// How long a member waits for a primary that is not on its list.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether a node has no log entries.
fn is_empty(status: &StatusReply) -> bool {
    status.members.is_empty()
}

fn voters(status: &StatusReply) -> impl Iterator<Item = u64> {
    let members = status.members.iter();
    members
        .filter(|member| member.voter)
        .map(|member| member.id)
}

fn lists(status: &StatusReply, id: u64) -> bool {
    status.members.iter().any(|member| member.id == id)
}

/// Whether a host answers as the primary. A node's own status still names a primary that is gone.
pub(crate) fn has_primary(answers: &[Answer]) -> bool {
    let mut statuses = answers.iter().flat_map(|answer| &answer.status);
    statuses.any(|status| status.serving)
}

async fn status_of(group: &Arc<Group>) -> anyhow::Result<StatusReply> {
    let service = Service(group.clone());
    Ok(service
        .status(tonic::Request::new(Empty {}))
        .await?
        .into_inner())
}

/// The ids of all nodes that the hosts know.
pub(crate) fn known_ids(answers: &[Answer]) -> Vec<u64> {
    let statuses = answers.iter().flat_map(|answer| &answer.status);
    let ids = statuses.flat_map(|s| s.members.iter().map(|member| member.id).chain([s.id]));
    ids.collect()
}

/// Checks that a node without `pontoon-members` can run alone, and removes its former learners.
pub(crate) async fn require_no_group(
    group: &Arc<Group>,
    directory: &Directory,
) -> anyhow::Result<()> {
    while !directory.state().is_sole_member {
        let own = status_of(group).await?;
        if voters(&own).any(|id| id != own.id) {
            bail!(
                "this directory belongs to a member of a group, but pontoon-members is not set. {}",
                recovery::advice(own.id, voters(&own))
            );
        }

        match own.members.iter().find(|member| member.id != own.id) {
            _ if !own.serving => tokio::time::sleep(BUSY_INTERVAL).await,
            Some(learner) => {
                let request = tonic::Request::new(NodeRequest { id: learner.id });
                Service(group.clone()).remove(request).await?;
            }
            None => directory.update(|state| state.is_sole_member = true)?,
        }
    }
    Ok(())
}

/// One server's part in its group.
pub(crate) struct Membership {
    config: Arc<Config>,
    group: Arc<Group>,
    network: Arc<Network>,
    directory: Arc<Directory>,
    hosts: Vec<Host>,
    /// The change of the membership that is in progress.
    change: Option<JoinHandle<Result<(), tonic::Status>>>,
    all_empty_since: Option<Instant>,
    problems: Problems,
}

impl Membership {
    pub(crate) fn new(
        config: Arc<Config>,
        group: Arc<Group>,
        network: Arc<Network>,
        directory: Arc<Directory>,
    ) -> Membership {
        Membership {
            hosts: config.members.clone(),
            config,
            group,
            network,
            directory,
            change: None,
            all_empty_since: None,
            problems: Problems::default(),
        }
    }

    /// Maintains the group, and publishes the number of its hosts.
    ///
    /// # Errors
    /// Fails if this server cannot be a member.
    pub(crate) async fn run(mut self, size: &watch::Sender<usize>) -> anyhow::Result<Infallible> {
        loop {
            self.reread_hosts();
            size.send_replace(self.hosts.len());
            let answers = self.network.prober.probe(&self.hosts).await;
            let own = status_of(&self.group).await?;

            self.check(&own, &answers).await?;
            if is_empty(&own) {
                self.bootstrap_if_first(&own, &answers).await?;
            } else if own.serving {
                self.change_membership(&own, &answers).await?;
            }

            self.problems.forget_resolved();
            let is_complete = has_primary(&answers) && voters(&own).count() == self.hosts.len();
            tokio::time::sleep(if is_complete {
                IDLE_INTERVAL
            } else {
                BUSY_INTERVAL
            })
            .await;
        }
    }

    /// Logs what is wrong with the group, and fails if this server cannot stay in it.
    async fn check(&mut self, own: &StatusReply, answers: &[Answer]) -> anyhow::Result<()> {
        if !is_empty(own) {
            self.directory.update(|state| state.has_joined = true)?;
        }
        if let Err(error) = checks::check_hosts(&mut self.problems, own, answers) {
            // Two new members can have drawn the same id.
            if is_empty(own) && self.group.awaits_admission() {
                self.directory.discard_empty_node()?;
            }
            return Err(error);
        }
        checks::check_histories(&mut self.problems, own, answers)?;

        if !has_primary(answers) && voters(own).any(|id| id == own.id) {
            let read = tokio::time::timeout(READ_INDEX_TIMEOUT, self.group.apply_read_index());
            let follows_primary = read.await.is_ok_and(|result| result.is_ok());
            checks::report_missing_primary(&mut self.problems, own, follows_primary);
        }
        Ok(())
    }

    fn reread_hosts(&mut self) {
        let Some(path) = self.config.path(hosts::FILE) else {
            return;
        };
        match hosts::read(path, self.config.main_port()) {
            Ok(hosts) if hosts != self.hosts => {
                tracing::info!(hosts = hosts.len(), "the list of members has changed");
                self.hosts = hosts;
            }
            Ok(_) => {}
            Err(error) => {
                self.problems.report("file", || {
                    format!("{}: {error:#}; keeping the old list", hosts::FILE)
                });
            }
        }
    }

    async fn bootstrap_if_first(
        &mut self,
        own: &StatusReply,
        answers: &[Answer],
    ) -> anyhow::Result<()> {
        let statuses = || answers.iter().map(|answer| answer.status.as_ref().ok());
        let all_empty = statuses().all(|status| status.is_some_and(is_empty));
        let is_first = statuses().next().flatten().is_some_and(|s| s.id == own.id);
        if !all_empty || !is_first {
            self.all_empty_since = None;
            self.problems.report("waiting", || {
                "this member is empty, and waits for a primary to add it, or for all members of a \
                 new group to start"
                    .into()
            });
            return Ok(());
        }
        if self
            .all_empty_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            < BOOTSTRAP_DELAY
        {
            return Ok(());
        }

        tracing::info!("all members are empty; starting a new group");
        self.directory.update(|state| state.is_sole_member = true)?;
        let host = &answers[0].host;
        let member = Member {
            peer_addr: host.peer_addr.clone(),
            client_addr: host.client_addr.clone(),
            announced: host.client_addr.clone(),
            data: true,
        };
        let started = self.group.bootstrap([(own.id, member)].into()).await;
        started.context("cannot start the group")
    }

    async fn change_membership(
        &mut self,
        own: &StatusReply,
        answers: &[Answer],
    ) -> anyhow::Result<()> {
        if let Some(change) = self.change.take_if(|change| change.is_finished()) {
            if let Err(refusal) = change.await? {
                self.problems.report("change", || {
                    format!("the group is incomplete: {}", refusal.message())
                });
            }
            // `own` may be older than the change.
            return Ok(());
        }
        if self.change.is_some() {
            self.problems.keep("change");
            return Ok(());
        }

        let Some(change) = plan::next_change(own, answers) else {
            let is_sole_member = own.members.len() == 1;
            return self
                .directory
                .update(|state| state.is_sole_member = is_sole_member);
        };
        if matches!(change, plan::Change::AddLearner(_)) {
            self.directory
                .update(|state| state.is_sole_member = false)?;
        }
        self.problems.keep("change");
        self.change = Some(tokio::spawn(change.apply(self.group.clone())));
        Ok(())
    }
}
