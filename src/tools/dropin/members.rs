//! Makes the servers on a list of hosts one Raft group.
//!
//! Each server polls all hosts (`network`). A group starts as one node, which is the one that has
//! data or, if all are empty, the first on the list. Its primary adds the empty nodes (`plan`).
//!
//! Invariants: an empty node never votes before a primary has added it under its new id. It starts
//! a group only if every host answers that it is empty. Two histories are never merged.

pub(crate) mod hosts;
pub(crate) mod network;
mod plan;
pub(crate) mod recovery;

use std::collections::{BTreeMap, BTreeSet};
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

use self::hosts::Host;
use self::network::{Answer, Network};
use crate::config::Config;
use crate::directory::Directory;

/// The interval of polls while the group is changing, and while it is complete.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long all hosts must be empty. A node with data looks empty for a moment when it starts.
const BOOTSTRAP_DELAY: Duration = Duration::from_millis(300);
/// How long a problem must last before it is logged, and how often it is logged again.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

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
fn has_primary(answers: &[Answer]) -> bool {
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

/// Fails if another host has data. Call it before a node starts that has its own history.
pub(crate) fn require_empty(answers: &[Answer]) -> anyhow::Result<()> {
    let has_data = |answer: &&Answer| answer.status.as_ref().is_ok_and(|s| !is_empty(s));
    match answers.iter().find(has_data) {
        Some(answer) => Err(conflict(&answer.host)),
        None => Ok(()),
    }
}

fn conflict(host: &Host) -> anyhow::Error {
    anyhow::anyhow!(
        "this server and {host} both have data, and are not members of one group. Nothing was \
         merged or deleted. Move all files out of the `dir` of the server whose data you do not \
         need, and start it again: it then receives the other's data"
    )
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
    /// For each current problem, when it started and when it was last logged.
    problems: BTreeMap<String, (Instant, Option<Instant>)>,
    reported: BTreeSet<String>,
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
            problems: BTreeMap::new(),
            reported: BTreeSet::new(),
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

            self.check_hosts(&own, &answers)?;
            self.check_histories(&own, &answers)?;
            if is_empty(&own) {
                self.bootstrap_if_first(&own, &answers).await?;
            } else if own.serving {
                self.change_membership(&own, &answers).await?;
            }

            let reported = std::mem::take(&mut self.reported);
            self.problems
                .retain(|subject, _| reported.contains(subject));
            let is_complete = has_primary(&answers) && voters(&own).count() == self.hosts.len();
            tokio::time::sleep(if is_complete {
                IDLE_INTERVAL
            } else {
                BUSY_INTERVAL
            })
            .await;
        }
    }

    /// Notes that a problem exists now, and logs it if it persists. Returns whether it does.
    fn report(&mut self, subject: &str, text: impl FnOnce() -> String) -> bool {
        self.reported.insert(subject.into());
        let entry = self.problems.entry(subject.into());
        let (since, logged) = entry.or_insert((Instant::now(), None));

        let persists = since.elapsed() >= WARNING_DELAY;
        if persists && logged.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!("{}", text());
            *logged = Some(Instant::now());
        }
        persists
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
                self.report("file", || {
                    format!("{}: {error:#}; keeping the old list", hosts::FILE)
                });
            }
        }
    }

    fn check_hosts(&mut self, own: &StatusReply, answers: &[Answer]) -> anyhow::Result<()> {
        let mut own_hosts = Vec::new();
        for Answer { host, status } in answers {
            match status {
                Ok(status) if status.id == own.id => own_hosts.push(host),
                Ok(_) => {}
                Err(error) => {
                    self.report(&host.peer_addr, || {
                        format!(
                            "the member {host} is unreachable ({error:#}); check that it runs, \
                             with the same pontoon-secret-file"
                        )
                    });
                }
            }
        }

        if let [first, second, ..] = own_hosts[..] {
            // Two new members can also have drawn the same id.
            if is_empty(own) && self.group.awaits_admission() {
                self.directory.discard_empty_node()?;
                bail!("{first} and {second} answer as the same member; list each member once");
            }
            self.report("twice", || {
                format!("{first} and {second} are the same member")
            });
        }
        if own_hosts.is_empty() && answers.iter().all(|answer| answer.status.is_ok()) {
            self.report("unlisted", || {
                "this server is not on its list of members".into()
            });
        }
        if !has_primary(answers) && voters(own).any(|id| id == own.id) {
            self.report("majority", || {
                let advice = recovery::advice(own.id, voters(own));
                format!("there is no primary until most members are back with their data. {advice}")
            });
        }
        Ok(())
    }

    /// Fails if this node must give way to another history.
    fn check_histories(&mut self, own: &StatusReply, answers: &[Answer]) -> anyhow::Result<()> {
        for Answer { host, status } in answers {
            let Some(other) = status.as_ref().ok().filter(|other| other.id != own.id) else {
                continue;
            };
            if is_empty(own) || is_empty(other) || lists(own, other.id) && lists(other, own.id) {
                continue;
            }

            // A node can briefly lag behind a change of the membership.
            let persists = self.report(&host.client_addr, || {
                format!("{host} has data, but it and this server are not members of one group")
            });
            let is_alone = own.members.len() == 1 && !lists(other, own.id);
            let is_replaced = persists && !own.serving && !lists(other, own.id);
            if other.serving && (is_alone || is_replaced) {
                return Err(conflict(host));
            }
        }
        Ok(())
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
            self.report("waiting", || {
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
                self.report("change", || {
                    format!("the group is incomplete: {}", refusal.message())
                });
            }
            // `own` may be older than the change.
            return Ok(());
        }
        self.reported.insert("change".into());
        if self.change.is_some() {
            return Ok(());
        }

        let Some(change) = plan::next_change(own, answers) else {
            self.reported.remove("change");
            let is_sole_member = own.members.len() == 1;
            return self
                .directory
                .update(|state| state.is_sole_member = is_sole_member);
        };
        if matches!(change, plan::Change::AddLearner(_)) {
            self.directory
                .update(|state| state.is_sole_member = false)?;
        }
        self.change = Some(tokio::spawn(change.apply(self.group.clone())));
        Ok(())
    }
}
