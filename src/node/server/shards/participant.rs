//! A shard's side of transactions across shards. [`pontoon_engine::transactions`] has the protocol.
//!
//! A coordinator sends its requests (`wire`) in the client's routed session, where
//! `shards::parts` checks them. This module runs their operations, and `recovery` completes what
//! a coordinator leaves unfinished.
//!
//! Invariant: a session has at most one part, and abandons it when it ends.

mod calls;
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
use self::wire::{Op, OpKind, Purpose, Request, Step};
use crate::dispatch::hooks::ScriptHooks;
use crate::dispatch::{Exec, locks};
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
        && let Some(shards) = server.sharding.get()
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

    /// The command, if the operation runs it on this shard's own keys.
    fn local_command(&self) -> Option<(&'static Spec, &[&'a [u8]])> {
        let runs = self.call.is_none_or(|call| call.purpose == Purpose::Run);
        self.command()
            .filter(|_| runs && self.kind == OpKind::Command)
    }

    /// Whether the operation uses no key but those that [`Step::keys`] returns.
    fn declares_all_keys(&self) -> bool {
        match self.local_command() {
            Some((spec, _)) => {
                locks::declares_all_keys(spec) && (spec.has_keys() || self.call.is_some())
            }
            None => self.kind == OpKind::Command,
        }
    }
}

impl<'a> Step<'a> {
    /// The flags that the step is checked against.
    pub(crate) fn flags(&self, server: &Server, core: &EngineState) -> Flags {
        let flags = self.ops.iter().map(|op| match (op.command(), op.call) {
            (Some((spec, _)), Some(call)) if !call.is_whole_script() => call.flags(spec),
            (Some((spec, args)), _) if spec.has(Flags::NO_MANDATORY_KEYS) => server
                .script_flags(core, spec, args)
                .union(Flags::NO_MANDATORY_KEYS),
            (Some((spec, _)), _) => spec.flags,
            (None, _) => custom::flags(&op.words),
        });
        flags.fold(Flags::default(), Flags::union)
    }

    fn local_commands(&self) -> impl Iterator<Item = (u32, (&'static Spec, &[&'a [u8]]))> {
        self.ops
            .iter()
            .filter_map(|op| Some((op.db, op.local_command()?)))
    }

    pub(crate) fn declares_all_keys(&self) -> bool {
        self.ops.iter().all(Op::declares_all_keys)
    }

    /// The keys that the step declares. Only its run shows which of them a command changes.
    pub(crate) fn keys(&self, session: &Session) -> KeySet {
        let mut keys = KeySet::default();
        keys.extend(self.locks.iter().copied());
        for (_, (spec, args)) in self.local_commands() {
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

    /// The same keys, each with the database in which it is most likely used.
    pub(crate) fn qualified_keys<'s>(&self, session: &'s Session) -> Vec<(u32, &'s [u8])>
    where
        'a: 's,
    {
        let db = self.ops.first().map_or(session.db, |op| op.db);
        let mut keys = Vec::from_iter(self.locks.iter().map(|(key, _)| (db, *key)));
        for (db, (spec, args)) in self.local_commands() {
            keys.extend(table::keys(spec, args).iter().map(|key| (db, args[key.at])));
        }
        if self.checks_watch {
            keys.extend(session.watch.keys.iter().map(|(db, key)| (*db, &key[..])));
        }
        keys
    }

    /// The keys whose values a tiered service reads before the step.
    pub(crate) fn named_keys(&self) -> Vec<NamedKey<'a>> {
        let mut keys = Vec::new();
        if let Some(op) = self.ops.iter().find(|op| op.local_command().is_none()) {
            keys.extend(
                self.locks
                    .iter()
                    .map(|&(key, _)| NamedKey::with_value(op.db, key)),
            );
        }
        for (db, (spec, args)) in self.local_commands() {
            keys.extend(tiering::named_keys(db, spec, args));
        }
        keys
    }

    /// Runs the operations, as EXEC runs its commands, until one sets `exec.abort`. The caller must
    /// restore the session's database.
    pub(crate) fn run(
        &self,
        exec: &mut Exec<'_>,
        proto: Proto,
        output: &mut Output,
    ) -> Result<(), CommandError> {
        for op in &self.ops {
            exec.session.db = op.db;
            let script_call = op.call.filter(|call| !call.is_whole_script());
            let proto = match script_call {
                Some(call) if call.is_resp3 => Proto::Resp3,
                Some(_) => Proto::Resp2,
                None => proto,
            };

            let mut reply = ReplyBuffer::new(proto).budgeted();
            if op.kind == OpKind::Custom {
                let before = tentative::position(exec.core);
                custom::run(exec, op, &mut reply)?;
                output.has_custom_changes |= tentative::position(exec.core) != before;
            } else if let Some(call) = script_call {
                // The script gets an error if the command is unknown.
                scripts::host::serve_remote_call(exec, call, &op.words, &mut reply);
            } else {
                let (spec, args) = op.command().ok_or(CommandError::SYNTAX)?;
                calls::run(exec, op.call, spec, args, &mut reply);
            }
            if exec.abort.is_some() {
                break;
            }

            if let Some(error) = CommandError::of_overflow(&mut reply) {
                return Err(error);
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
