//! A shard's side of transactions across shards. [`pontoon_engine::transactions`] has the protocol.
//!
//! A coordinator sends its requests (`wire`) in the client's routed session, where
//! `dispatch::parts` checks them. This module runs their operations, and `recovery` completes what
//! a coordinator leaves unfinished.
//!
//! Invariant: a session has at most one part, and abandons it when it ends.

pub(crate) mod custom;
mod recovery;
pub(crate) mod wire;

use pontoon_engine::EngineState;
use pontoon_engine::command::table::{self, Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::tiering::{self, NamedKey};
use pontoon_engine::transactions::{parts, queue, tentative};
use pontoon_keyspace::locks::{KeySet, Mode};
use pontoon_resp::{Proto, ReplyBuffer};

pub(super) use self::recovery::State;
use self::wire::{Op, OpKind, Request, Step};
use crate::commands::transaction;
use crate::dispatch::Exec;
use crate::{Server, Session, scripts};

/// Whether `args` is a [`Request`], and so is not a command.
#[inline]
pub(crate) fn is_request(session: &Session, args: Args<'_>) -> bool {
    args.first() == Some(&wire::PREFIX) && session.client.is_routed()
}

/// Returns the step that a session has sent, if `args` is one.
#[inline]
pub(crate) fn step_of<'a>(session: &Session, args: Args<'a>) -> Option<Step<'a>> {
    match is_request(session, args).then(|| Request::decode(args))? {
        Some(Request::Step(step)) => Some(step),
        _ => None,
    }
}

/// Gives up the session's part. If that is prepared, its decider is asked for the outcome.
pub(crate) fn abandon(server: &Server, core: &mut EngineState, session: &mut Session) {
    if let Some(ticket) = session.part.take()
        && parts::abandon(core, ticket)
        && let Some(shards) = server.live.shards.get()
    {
        shards.participant.wake();
    }
}

/// Gives up the part and the place in the queue of a session that has ended.
pub(crate) async fn release_session(server: &Server, session: &mut Session) {
    if session.part.is_some() || session.attempts.lock_wait_start.is_some() {
        let core = &mut *server.engine.locked().await;
        queue::leave(core, session.client.id);
        abandon(server, core, session);
    }
}

/// Makes Redis replicas start again if they have missed the changes of a part.
pub(crate) fn check_replicas(server: &Server, core: &mut EngineState) {
    if parts::take_stream_gap(core) {
        server.replicas.handle_gap(core);
    }
}

/// What the operations of a step have produced.
pub(crate) struct Output {
    /// The reply of each operation, as a bulk string.
    pub replies: ReplyBuffer,
    pub errors: u64,
    /// Some changes were not made by commands that a Redis replica could run.
    pub has_custom_changes: bool,
}

impl Default for Output {
    fn default() -> Output {
        Output {
            replies: ReplyBuffer::new(Proto::Resp2).budgeted(),
            errors: 0,
            has_custom_changes: false,
        }
    }
}

impl<'a> Op<'a> {
    /// The command that the operation runs, if it has a valid one.
    pub(crate) fn command(&self) -> Option<(&'static Spec, &[&'a [u8]])> {
        let args = match self.kind {
            OpKind::Command => &self.words[..],
            OpKind::Custom => custom::command(&self.words)?,
        };
        let spec = table::resolve(args).ok()?;
        spec.accepts(args.len()).then_some((spec, args))
    }
}

impl<'a> Step<'a> {
    /// The flags that the step is checked against.
    pub(crate) fn flags(&self, server: &Server, core: &EngineState) -> Flags {
        let flags = self.ops.iter().map(|op| match op.command() {
            Some((spec, args)) if spec.has(Flags::NO_MANDATORY_KEYS) => {
                scripts::flags_of(server, core, spec, args).union(Flags::NO_MANDATORY_KEYS)
            }
            Some((spec, _)) => spec.flags,
            None => custom::flags(&op.words),
        });
        flags.fold(Flags::default(), Flags::union)
    }

    fn local_commands(&self) -> impl Iterator<Item = (&'static Spec, &[&'a [u8]])> {
        let commands = self.ops.iter().filter(|op| op.kind == OpKind::Command);
        commands.filter_map(|op| op.command())
    }

    /// The keys that the step declares. Only its run shows which of them a command changes.
    pub(crate) fn keys(&self, session: &Session) -> KeySet {
        let mut keys = KeySet::default();
        keys.extend(self.locks.iter().copied());
        for (spec, args) in self.local_commands() {
            keys.extend(
                table::keys(spec, args)
                    .iter()
                    .map(|key| (args[key.at], Mode::Shared)),
            );
        }
        if self.checks_watch {
            keys.extend(
                session
                    .watch
                    .keys
                    .iter()
                    .map(|(_, key)| (&key[..], Mode::Shared)),
            );
        }
        keys
    }

    /// The keys whose values a tiered service reads before the step.
    pub(crate) fn named_keys(&self) -> Vec<NamedKey<'a>> {
        let mut keys = Vec::new();
        if self.ops.iter().any(|op| op.kind == OpKind::Custom) {
            keys.extend(self.locks.iter().map(|&(key, _)| NamedKey::with_value(key)));
        }
        for (spec, args) in self.local_commands() {
            keys.extend(tiering::named_keys(0, spec, args));
        }
        keys
    }

    /// Runs the operations, as EXEC runs its commands, until one sets `exec.abort`.
    pub(crate) fn run(
        &self,
        exec: &mut Exec<'_>,
        proto: Proto,
        output: &mut Output,
    ) -> Result<(), CommandError> {
        for op in &self.ops {
            let mut reply = ReplyBuffer::new(proto).budgeted();
            if op.kind == OpKind::Custom {
                let before = tentative::position(exec.core);
                custom::run(exec, &op.words, &mut reply)?;
                output.has_custom_changes |= tentative::position(exec.core) != before;
            } else {
                let (spec, args) = op.command().ok_or(CommandError::SYNTAX)?;
                transaction::run_queued(exec, spec, args, &mut reply);
            }
            if exec.abort.is_some() {
                break;
            }

            output.errors += reply.error_count();
            output.replies.bulk(reply.as_slice());
            if let Some(error) = CommandError::of_overflow(&mut output.replies) {
                return Err(error);
            }
        }
        Ok(())
    }
}
