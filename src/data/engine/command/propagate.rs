//! Translates executed commands into Redis's replication stream: the commands that a Redis replica
//! runs to get the same data. They are recorded on the primary while a replica is connected, and
//! sent at commit. A single server also appends them to its files (`append`).
//!
//! Invariants:
//! - A command that depends on time, randomness or blocking is recorded in a deterministic form,
//!   with the times, members and IDs that the primary chose.
//! - The commands of a transaction or script are sent together, as one [`Unit`].
//! - Recording changes no data, and rolling back a command also discards what was recorded for it.
//! - The replication offset advances when a command is executed, not when it commits, so it
//!   includes every write that may be acknowledged to a client.

pub mod append;
pub(crate) mod applied;
mod changes;
mod rewrite;

use std::collections::VecDeque;

use bytes::Bytes;

use pontoon_keyspace::mutation::Mutation;

use super::Args;
use super::table::Spec;

/// One command in the replication stream, and its database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    pub db: u32,
    pub args: Vec<Bytes>,
}

/// A group of commands in the replication stream that take effect together, such as those of one
/// transaction or script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unit {
    /// The unit's sequence number. It is used to skip the units that a replica's initial snapshot
    /// already includes.
    pub number: u64,
    pub ops: Vec<Op>,
    /// Whether the commands are wrapped in MULTI and EXEC.
    pub together: bool,
}

impl Unit {
    /// Calls `send` with each command in order, including MULTI and EXEC if `together` is set.
    pub fn requests(&self, mut send: impl FnMut(&[Bytes])) {
        if self.together {
            send(&[Bytes::from_static(b"MULTI")]);
        }
        self.ops.iter().for_each(|op| send(&op.args));
        if self.together {
            send(&[Bytes::from_static(b"EXEC")]);
        }
    }
}

/// Returns the length in bytes of a request's RESP encoding.
fn request_len(words: &[Bytes]) -> u64 {
    let header = |n: usize| 4 + u64::from(n.checked_ilog10().unwrap_or(0));
    let word = |word: &Bytes| header(word.len()) + word.len() as u64 + 2;
    header(words.len()) + words.iter().map(word).sum::<u64>()
}

/// Records the commands to send to Redis replicas as the next [`Unit`], and tracks the replication
/// stream's offset.
#[derive(Debug, Default)]
pub struct Record {
    /// Whether recording is enabled, for replicas or for a log.
    pub on: bool,
    has_replicas: bool,
    is_logged: bool,
    ops: Vec<Op>,
    /// The (database, key, hash field) of everything that expired during the current command, in
    /// order. A DEL or HDEL is already recorded for each, so their mutations are skipped.
    expired: VecDeque<(u32, Bytes, Option<Bytes>)>,
    /// Whether replicas receive the current command's mutations instead of the command itself.
    by_changes: bool,
    /// See [`Record::group_advanced`].
    pub(crate) keeps_read_counts: bool,
    /// Commands to send instead of the current one.
    replacement: Commands,
    /// The number of hash fields that have expired, for INFO.
    pub(crate) expired_fields: u64,
    /// Whether the current command counts as a write even if it made no mutation.
    touched: bool,
    number: u64,
    /// The replication offset: the length in bytes of the replication stream so far.
    pub offset: u64,
    /// The database of the last SELECT in the replication stream. `None` makes the next unit send a
    /// SELECT.
    pub db: Option<u32>,
    /// The original and the new name of each command that `rename-command` has renamed. A Redis
    /// replica with the same configuration knows only the new name.
    pub renames: Vec<(&'static str, Vec<u8>)>,
}

impl Record {
    /// Whether the recorded commands form a replication stream.
    pub fn has_replicas(&self) -> bool {
        self.has_replicas
    }

    pub fn set_replicas(&mut self, has_replicas: bool) {
        self.has_replicas = has_replicas;
        self.on = has_replicas || self.is_logged;
    }

    pub(crate) fn set_logged(&mut self, is_logged: bool) {
        self.is_logged = is_logged;
        self.on = is_logged || self.has_replicas;
    }

    pub(crate) fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Whether the current command needs no record unless it has made a mutation.
    pub(crate) fn is_untouched(&self) -> bool {
        !self.touched && self.replacement.is_empty()
    }

    /// The number of recorded commands, for [`Record::truncate`].
    pub(crate) fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether no command was recorded since the last call of [`Record::end`].
    pub(crate) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Discards all but the first `len` recorded commands.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.ops.truncate(len);
    }

    /// Like [`Record::truncate`], but returns the commands, for [`Record::extend`].
    pub(crate) fn split_off(&mut self, len: usize) -> Vec<Op> {
        self.ops.split_off(len)
    }

    pub(crate) fn extend(&mut self, commands: Vec<Op>) {
        self.ops.extend(commands);
    }

    /// Returns the sequence number of the last finished [`Unit`].
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Records a DEL or UNLINK for an evicted or expired key. If `expired` is set, the deletion is
    /// left out of the current command's own mutations, so that it is not sent twice.
    pub fn deleted(&mut self, db: u32, key: &[u8], unlink: bool, expired: bool) {
        let key = Bytes::copy_from_slice(key);
        let args = vec![Bytes::from_static(delete_command(unlink)), key.clone()];
        self.ops.push(Op { db, args });
        if expired {
            self.expired.push_back((db, key, None));
        }
    }

    /// Records the deletion of expired hash fields.
    pub(crate) fn fields_deleted(&mut self, db: u32, key: &[u8], fields: &[Box<[u8]>]) {
        let mut args = command(&[b"HDEL", key]);
        for field in fields {
            let field = Bytes::copy_from_slice(field);
            self.expired
                .push_back((db, args[1].clone(), Some(field.clone())));
            args.push(field);
        }
        self.ops.push(Op { db, args });
    }

    /// Records that XREADGROUP has moved a group past `count` entries, as a read of those entries.
    /// Every Redis then updates the group's lag, whereas 6.2 refuses XGROUP SETID ENTRIESREAD.
    ///
    /// The XCLAIMs of a read without NOACK move the group too. They suffice, as in Redis 7.2,
    /// unless the commands must restore the lag after a restart.
    pub(crate) fn group_advanced(
        &mut self,
        (db, key): (u32, &[u8]),
        group: &[u8],
        consumer: &[u8],
        count: usize,
        no_ack: bool,
    ) {
        if self.on && (no_ack || self.keeps_read_counts) {
            let mut args = command(&[b"XREADGROUP", b"GROUP", group, consumer]);
            args.extend(command(&[b"COUNT", &number(count), b"NOACK"]));
            args.extend(command(&[b"STREAMS", key, b">"]));
            self.ops.push(Op { db, args });
        }
    }

    /// See [`super::Ctx::propagate_changes`].
    pub(crate) fn replace_by_changes(&mut self) {
        self.by_changes = self.on;
    }

    /// See [`super::Ctx::propagate_as`].
    pub(crate) fn replace_by(&mut self, db: u32, words: &[&[u8]]) {
        if self.on {
            self.replacement.push((db, command(words)));
        }
    }

    /// Resets the per-command state.
    pub(crate) fn begin(&mut self) {
        self.expired.clear();
        self.touched = false;
        self.by_changes = false;
        self.replacement.clear();
    }

    /// Marks the current command as a write, even if it makes no mutation.
    pub(crate) fn touched(&mut self) {
        self.touched = true;
    }

    /// Records a finished command, in a form that a replica can run deterministically.
    pub(crate) fn add_command(&mut self, done: &Done<'_>) {
        let mut expired = std::mem::take(&mut self.expired);
        let changes: Vec<Mutation<'_>> = done
            .changes
            .iter()
            .filter(|m| {
                let deleted = match **m {
                    Mutation::Del { db, key } => (db, key, None),
                    Mutation::HashDel { db, key, field } => (db, key, Some(field)),
                    _ => return true,
                };
                let next = expired.front();
                let is_expiry = next.is_some_and(|(d, k, f)| (*d, &k[..], f.as_deref()) == deleted);
                if is_expiry {
                    expired.pop_front();
                }
                !is_expiry
            })
            .copied()
            .collect();

        let touched = std::mem::take(&mut self.touched);
        let by_changes = std::mem::take(&mut self.by_changes);
        let replacement = std::mem::take(&mut self.replacement);
        let commands = if done.reply.first() == Some(&b'-') && changes.is_empty() {
            Commands::new()
        } else if by_changes {
            let mut commands = done.commands_for(&changes);
            commands.extend(replacement);
            commands
        } else if replacement.is_empty() {
            done.to_commands(&changes, touched)
        } else {
            replacement
        };

        self.ops
            .extend(commands.into_iter().map(|(db, args)| Op { db, args }));
    }

    /// Takes the commands recorded so far as one [`Unit`], and advances the stream's offset.
    /// Returns `None` if nothing was recorded.
    pub(crate) fn end(&mut self, together: bool) -> Option<Unit> {
        if self.ops.is_empty() {
            return None;
        }

        // Clear `expired` here too: background expiry adds to it outside any command, where `begin`
        // is not called.
        self.expired.clear();
        if self.is_logged && !self.has_replicas {
            self.ops.clear();
            return None;
        }
        self.number += 1;

        // A replica without the search module would discard a whole transaction that has a search
        // command, including its writes to keys.
        let has_search = self.ops.iter().any(is_search_command);
        let mut unit = Unit {
            number: self.number,
            together: together && self.ops.len() > 1 && !has_search,
            ops: Vec::with_capacity(self.ops.len()),
        };
        for mut op in std::mem::take(&mut self.ops) {
            let mut renames = self.renames.iter();
            if let Some((_, new)) = renames.find(|(name, _)| super::args::is(&op.args[0], name)) {
                op.args[0] = Bytes::copy_from_slice(new);
            }
            if self.db.replace(op.db) != Some(op.db) {
                let args = command(&[b"SELECT", &number(op.db)]);
                unit.ops.push(Op { db: op.db, args });
            }
            unit.ops.push(op);
        }

        unit.requests(|words| self.offset += request_len(words));
        Some(unit)
    }

    /// Discards the recorded commands, because they will not commit.
    pub fn clear(&mut self) {
        self.ops.clear();
        self.expired.clear();
    }
}

fn is_search_command(op: &Op) -> bool {
    let prefix = op.args.first().and_then(|name| name.get(..3));
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(b"ft."))
}

fn delete_command(unlink: bool) -> &'static [u8] {
    if unlink { b"UNLINK" } else { b"DEL" }
}

/// An executed command with its mutations and reply, from which the commands for Redis replicas are
/// derived.
pub(crate) struct Done<'a> {
    pub spec: &'static Spec,
    pub args: Args<'a>,
    pub db: u32,
    pub changes: Vec<Mutation<'a>>,
    /// The command's reply, encoded in RESP.
    pub reply: &'a [u8],
    /// lazyfree-lazy-expire: send UNLINK instead of DEL for an expired key.
    pub unlink_expired: bool,
    /// lazyfree-lazy-server-del: send UNLINK instead of DEL for an implicitly deleted key.
    pub unlink_replaced: bool,
    /// The number of entries in the command's first key if that is a stream, and otherwise 0.
    pub stream_len: usize,
    /// The expiry time of the command's first key.
    pub expire_at: u64,
}

/// A list of commands, each as a database index and its arguments.
type Commands = Vec<(u32, Vec<Bytes>)>;

fn command(parts: &[&[u8]]) -> Vec<Bytes> {
    parts.iter().map(|p| Bytes::copy_from_slice(p)).collect()
}

fn number(n: impl std::fmt::Display) -> Vec<u8> {
    n.to_string().into_bytes()
}

fn id_text(id: u128) -> Vec<u8> {
    format!("{}-{}", (id >> 64) as u64, id as u64).into_bytes()
}
