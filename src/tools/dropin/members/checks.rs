//! Finds mistakes in a group, such as a copied or restored directory, and says how to correct them.
//!
//! Invariant: a check only logs or stops this server. It never changes any data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure};

use pontoon_proto::StatusReply;

use super::hosts::Host;
use super::network::Answer;
use super::{is_empty, lists, recovery, voters};
use crate::directory::State;

/// How long a problem must last before it is logged, and how often it is logged again.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

const REJOIN_ADVICE: &str = "To let it receive the group's data, move all files out of its `dir`, \
                             and start it again";

/// The problems that the polls have found, by subject.
#[derive(Default)]
pub(super) struct Problems {
    /// When each problem started, and when it was last logged.
    current: BTreeMap<String, (Instant, Option<Instant>)>,
    seen_in_this_poll: BTreeSet<String>,
}

impl Problems {
    /// Notes that a problem exists now, and logs it if it persists. Returns whether it does.
    pub(super) fn report(&mut self, subject: &str, text: impl FnOnce() -> String) -> bool {
        self.keep(subject);
        let entry = self.current.entry(subject.into());
        let (since, logged) = entry.or_insert((Instant::now(), None));

        let persists = since.elapsed() >= WARNING_DELAY;
        if persists && logged.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!("{}", text());
            *logged = Some(Instant::now());
        }
        persists
    }

    /// Notes that this poll cannot tell whether a problem still exists.
    pub(super) fn keep(&mut self, subject: &str) {
        self.seen_in_this_poll.insert(subject.into());
    }

    /// Ends a poll.
    pub(super) fn forget_resolved(&mut self) {
        let seen = std::mem::take(&mut self.seen_in_this_poll);
        self.current.retain(|subject, _| seen.contains(subject));
    }
}

fn statuses(answers: &[Answer]) -> impl Iterator<Item = (&Host, &StatusReply)> {
    let answers = answers.iter();
    answers.filter_map(|answer| Some((&answer.host, answer.status.as_ref().ok()?)))
}

fn conflict(host: &Host) -> anyhow::Error {
    anyhow!(
        "this server and {host} both have data, and are not members of one group. Nothing was \
         merged or deleted. Move all files out of the `dir` of the server whose data you do not \
         need, and start it again: it then receives the other's data"
    )
}

/// Checks the other hosts before the node starts. `state` is that of an earlier start, and
/// `has_files` says whether a new node would adopt Redis's files.
pub(crate) fn check_before_start(
    state: Option<&State>,
    has_files: bool,
    answers: &[Answer],
) -> anyhow::Result<()> {
    let has_own_history = state.map_or(has_files, |state| state.is_sole_member);
    for (host, other) in statuses(answers).filter(|(_, other)| !is_empty(other)) {
        if has_own_history {
            return Err(conflict(host));
        }
        let Some(state) = state.filter(|state| state.has_joined) else {
            continue;
        };

        ensure!(
            other.id != state.node_id,
            "this server's directory is a copy of that of {host}. {REJOIN_ADVICE}"
        );
        ensure!(
            !other.serving || lists(other, state.node_id),
            "the group of {host} has continued without this member, which was removed or left \
             behind by pontoon-recover. {REJOIN_ADVICE}"
        );
    }
    Ok(())
}

/// Reports unreachable hosts and an incomplete group. Fails if a second server has this node's id.
pub(super) fn check_hosts(
    problems: &mut Problems,
    own: &StatusReply,
    answers: &[Answer],
) -> anyhow::Result<()> {
    for Answer { host, status } in answers {
        if let Err(error) = status {
            problems.report(&host.peer_addr, || {
                format!(
                    "the member {host} is unreachable ({error:#}); check that it runs, with the \
                     same pontoon-secret-file"
                )
            });
        }
    }

    let own_hosts = statuses(answers).filter(|(_, status)| status.id == own.id);
    let own_hosts: Vec<_> = own_hosts.map(|(host, _)| host).collect();
    if let [first, second, ..] = own_hosts[..] {
        let text = format!(
            "{first} and {second} answer as the same member. List each member once, and if one \
             `dir` is a copy of another, move all files out of the copy"
        );
        // Each copy of a sole member would be a primary.
        ensure!(own.members.len() > 1, "{text}");
        problems.report("twice", || text);
    }
    if own_hosts.is_empty() && statuses(answers).count() == answers.len() {
        problems.report("unlisted", || {
            "this server is not on its list of members".into()
        });
    }

    let count = voters(own).count();
    if own.serving && count < answers.len() {
        problems.report("incomplete", || {
            format!(
                "the group has only {count} of its {} members. Until it is complete, a new group \
                 serves no clients, and a former single server keeps fewer copies of each write",
                answers.len()
            )
        });
    }
    Ok(())
}

/// Fails if this node must replace its history with another, or has lost a part of its own.
pub(super) fn check_histories(
    problems: &mut Problems,
    own: &StatusReply,
    answers: &[Answer],
) -> anyhow::Result<()> {
    let others = statuses(answers).filter(|(_, other)| other.id != own.id);
    for (host, other) in others.filter(|(_, other)| !is_empty(own) && !is_empty(other)) {
        // The answers are older than `own`, and a log is never shortened below what has matched.
        let mut members = other.members.iter();
        let is_ahead = members.any(|member| member.id == own.id && member.matched > own.last_log);
        let text =
            "this member lacks writes that it has confirmed, so its directory is an old copy";
        if other.serving && is_ahead && problems.report("restored", || text.into()) {
            bail!("{text}. {REJOIN_ADVICE}");
        }
        if lists(own, other.id) && lists(other, own.id) {
            continue;
        }

        // A node can briefly lag behind a change of the membership.
        let persists = problems.report(&host.client_addr, || {
            format!("{host} has data, but it and this server are not members of one group")
        });
        if !other.serving || lists(other, own.id) {
            continue;
        }
        if own.members.len() == 1 {
            return Err(conflict(host));
        }
        ensure!(
            !persists || own.serving,
            "the group of {host} has continued without this member. {REJOIN_ADVICE}"
        );
    }
    Ok(())
}

/// Reports that none of the listed hosts is the primary.
pub(super) fn report_missing_primary(
    problems: &mut Problems,
    own: &StatusReply,
    follows_primary: bool,
) {
    if follows_primary {
        problems.report("unlisted primary", || {
            "the primary is not on this server's list of members; stop it to remove it".into()
        });
    } else {
        problems.report("majority", || {
            let advice = recovery::advice(own.id, voters(own));
            format!("there is no primary until most members are back with their data. {advice}")
        });
    }
}
