//! Records executed commands for the replication stream: see [`crate::command::propagate`].

use pontoon_keyspace::KeyRef;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::codec::Reader;

use super::state::EngineState;
use crate::command::Args;
use crate::command::batch::{Event, Savepoint};
use crate::command::propagate::Done;
use crate::command::table::{Flags, Spec};
use crate::command_log;

impl EngineState {
    /// Starts recording a command for external Redis replicas, and returns the savepoint to pass to
    /// [`record_command`]. Returns `None` if no replica needs the stream or this node is not the
    /// primary.
    pub fn begin_record(&mut self) -> Option<Savepoint> {
        if !self.record.on || !self.is_primary() {
            return None;
        }
        self.pending.mutations.restart();
        self.record.begin();
        Some(self.savepoint())
    }

    /// Queues the commands recorded since the last call, to be sent to Redis replicas after the
    /// commit. If `atomic` is set, several commands are wrapped in MULTI and EXEC.
    pub fn propagate_recorded(&mut self, atomic: bool) {
        if self.record.is_empty() {
            return;
        }
        command_log::add_recorded(self, atomic);
        if let Some(unit) = self.record.end(atomic) {
            self.pending.events.push(Event::Propagate(unit));
        }
    }
}

/// Records a finished command and the mutations that it made since `mark`.
pub fn record_command(
    state: &mut EngineState,
    mark: &Savepoint,
    spec: &'static Spec,
    args: Args<'_>,
    db: u32,
    reply: &[u8],
) {
    let bytes = state.pending.mutations.bytes();
    let changes = bytes.get(mark.mutations..).unwrap_or_default();
    if changes.is_empty() && spec.has(Flags::READONLY) && state.record.is_untouched() {
        return;
    }

    let first = args.get(1).and_then(|key| state.ks.key(db, key));
    let stream_len = match first {
        Some(KeyRef::Entry(entry)) => entry.value().as_stream().map_or(0, |stream| stream.len()),
        _ => 0,
    };

    let offset = ClockOffset::of(&state.ks);
    let changes = Reader::new(changes).map_while(Result::ok);
    let done = Done {
        spec,
        args,
        db,
        changes: changes.map(|m| offset.mutation_to_cluster(m)).collect(),
        reply,
        unlink_expired: state.settings.is_on("lazyfree-lazy-expire"),
        unlink_replaced: state.settings.is_on("lazyfree-lazy-server-del"),
        stream_len,
        expire_at: first.map_or(0, |entry| offset.to_cluster(entry.expire_at())),
    };
    state.record.add_command(&done);
}
