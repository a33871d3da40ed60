//! The context in which the handler of a connection or server command runs.
//!
//! Invariant: a change to a system table is committed before its reply, whatever the durability.

use std::sync::Arc;

use pontoon_common::disk_space::Space;
use pontoon_common::memory::pressure;
use pontoon_engine::command::blocking::ReplySlot;
use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::{EngineState, Role, durability};
use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::ReplyBuffer;

use super::{Abort, DISK_FULL, Delay, DispatchResult, execute};
use crate::{Server, Session, wait};

/// Maximum size in bytes of a stored ACL user or setting that is still accepted while memory is
/// low.
const SMALL_ENTRY_LEN: usize = 4096;

/// The context of one call of a connection or server command. The handler returns its outcome in
/// the fields after `session`.
pub(crate) struct Exec<'a> {
    pub server: &'a Server,
    pub core: &'a mut EngineState,
    pub session: &'a mut Session,
    /// The number of the batch that must commit before the reply is sent, or 0 for none.
    pub wait: u64,
    /// See [`Exec::require_commit`].
    pub requires_commit: bool,
    pub abort: Option<Abort>,
    /// A handler sets this instead of writing a reply, if a background task will deliver the reply
    /// to this slot later.
    pub reply_slot: Option<Arc<ReplySlot>>,
    /// WAIT and WAITAOF set this instead of writing a reply, if they must block until more standbys
    /// have acknowledged the writes.
    pub acks: Option<wait::WaitTarget>,
}

impl<'a> Exec<'a> {
    pub(crate) fn new(
        server: &'a Server,
        core: &'a mut EngineState,
        session: &'a mut Session,
    ) -> Self {
        Exec {
            server,
            core,
            session,
            wait: 0,
            requires_commit: false,
            abort: None,
            reply_slot: None,
            acks: None,
        }
    }

    /// Runs a command of this transaction or script, and adds its outcome to this call's.
    pub(crate) fn execute_nested(
        &mut self,
        spec: &'static Spec,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) {
        match execute(self.server, self.core, self.session, spec, args, out) {
            DispatchResult::Replied {
                wait,
                requires_commit,
                is_out_of_memory,
            } => {
                self.wait = self.wait.max(wait);
                self.requires_commit |= requires_commit;
                if is_out_of_memory {
                    self.abort = Some(Abort::OutOfMemory);
                }
            }
            DispatchResult::NeedsWorker => self.abort = Some(Abort::SlowScript),
            DispatchResult::Postponed {
                cause: Delay::Search,
                ..
            } => self.abort = Some(Abort::IndexNotReady),
            DispatchResult::Postponed {
                cause: Delay::Lock, ..
            } => self.abort = Some(Abort::Locked),
            DispatchResult::Postponed {
                cause: Delay::ShardExchange,
                ..
            } => self.abort = Some(Abort::Strayed),
            // A nested command is not routed, and waits for nothing else.
            _ => {}
        }
    }

    /// Makes the reply, and that of the transaction or script around the command, wait for its
    /// commit even with `async` durability.
    pub(crate) fn require_commit(&mut self) {
        self.requires_commit = true;
        durability::propose_without_delay(self.core);
    }

    /// Changes a system table, and makes the reply wait for the commit.
    pub(crate) fn mutate_system(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        if self.server.disk.for_commands() == Space::Full {
            return Err(DISK_FULL);
        }
        // Refuse a large entry while memory is low: ACL users do not count toward maxmemory, and
        // each can have a megabyte of rules.
        if let Mutation::SystemPut { value, .. } = mutation
            && value.len() > SMALL_ENTRY_LEN
            && pressure::is_low()
        {
            return Err(CommandError::NO_MEMORY);
        }

        let mut ctx = self.core.ctx(0);
        ctx.mutate(mutation)?;
        self.wait = self.wait.max(ctx.wait);
        self.require_commit();
        Ok(())
    }

    /// Whether this node is the primary and is ready to execute writes.
    pub(crate) fn leading(&self) -> bool {
        matches!(self.core.role, Role::Leading { .. })
    }
}

/// The handler of a connection or server command; see the `commands` module.
pub(crate) type Handler = fn(&mut Exec<'_>, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;
