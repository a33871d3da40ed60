//! Translates executed commands into Redis's replication stream: the commands that a Redis replica
//! runs to get the same data. They are recorded on the primary, only while a replica is connected,
//! and sent at commit.
//!
//! Invariants: a command that depends on time, randomness or blocking is recorded by its outcome,
//! with the times, members and IDs that were chosen. A transaction or script is one [`Unit`].
//! Nothing here changes data, and rolling back a command also removes its record. The stream's
//! offset counts a unit's bytes when it is executed, so it covers every write that can still be
//! acknowledged.

mod changes;

use std::collections::VecDeque;

use bytes::Bytes;

use pontoon_keyspace::mutation::Mutation;
use pontoon_resp::{Value, parse_value};

use super::Args;
use super::args::is;
use super::table::{Flags, Spec};

/// Members of one SREM, as in Redis.
const SREM_MEMBERS: usize = 1024;

/// A command of the stream, to be run in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    pub db: u32,
    pub args: Vec<Bytes>,
}

/// Commands that take effect together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unit {
    /// Counts the units of an engine: who began to read at one is not told of those before.
    pub number: u64,
    pub ops: Vec<Op>,
    /// They stand between MULTI and EXEC.
    pub together: bool,
}

impl Unit {
    /// Passes each request of the unit to `send`, in the order of the stream.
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

/// The encoded length of a request.
fn request_len(words: &[Bytes]) -> u64 {
    let header = |n: usize| 4 + u64::from(n.checked_ilog10().unwrap_or(0));
    let word = |word: &Bytes| header(word.len()) + word.len() as u64 + 2;
    header(words.len()) + words.iter().map(word).sum::<u64>()
}

/// The record of the unit that is being executed.
#[derive(Debug, Default)]
pub struct Record {
    /// Somebody reads the stream.
    pub on: bool,
    ops: Vec<Op>,
    /// The keys and hash fields that expired during the command, in order. Their deletion is
    /// already recorded.
    expired: VecDeque<(u32, Bytes, Option<Bytes>)>,
    /// The command is replaced by its mutations.
    by_changes: bool,
    /// The command is replaced by these.
    replacement: Said,
    /// Hash fields that have expired, for INFO. `Stats` is public and cannot gain a field.
    pub(crate) expired_fields: u64,
    /// The command counts as one that changed something, though the data stayed as they were.
    touched: bool,
    number: u64,
    /// The stream's offset after the last unit, in bytes.
    pub offset: u64,
    /// The database that the stream has selected; `None` makes the next unit select one.
    pub db: Option<u32>,
}

impl Record {
    /// Where the record stands, for [`Record::truncate`].
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether nothing was recorded since the last unit.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Takes back what was recorded since then.
    pub fn truncate(&mut self, len: usize) {
        self.ops.truncate(len);
    }

    /// The number of the last unit.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// A key was deleted by the engine itself. `expired`: within a command, which found it so.
    pub fn deleted(&mut self, db: u32, key: &[u8], unlink: bool, expired: bool) {
        let key = Bytes::copy_from_slice(key);
        let args = vec![Bytes::from_static(removal(unlink)), key.clone()];
        self.ops.push(Op { db, args });
        if expired {
            self.expired.push_back((db, key, None));
        }
    }

    /// Fields of a hash were deleted because they had expired.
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

    /// A command begins: what it finds expired is noted from here on.
    pub fn begin(&mut self) {
        self.expired.clear();
        self.touched = false;
        self.by_changes = false;
        self.replacement.clear();
    }

    /// The command counts as one that changed something.
    pub fn touched(&mut self) {
        self.touched = true;
    }

    /// A command ended: records what it changed.
    pub fn add(&mut self, done: &Done<'_>) {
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
        let said = if done.reply.first() == Some(&b'-') && changes.is_empty() {
            Said::new()
        } else if by_changes {
            let mut said = done.commands_for(&changes);
            said.extend(replacement);
            said
        } else if replacement.is_empty() {
            done.said(&changes, touched)
        } else {
            replacement
        };
        self.ops
            .extend(said.into_iter().map(|(db, args)| Op { db, args }));
    }

    /// The unit is over; `None`: it changed nothing.
    pub fn end(&mut self, together: bool) -> Option<Unit> {
        if self.ops.is_empty() {
            return None;
        }
        // Background expiry runs outside any command, so `begin` does not clear its entries.
        self.expired.clear();
        self.number += 1;
        let mut unit = Unit {
            number: self.number,
            together: together && self.ops.len() > 1,
            ops: Vec::with_capacity(self.ops.len()),
        };
        for op in std::mem::take(&mut self.ops) {
            if self.db.replace(op.db) != Some(op.db) {
                let args = command(&[b"SELECT", &number(op.db)]);
                unit.ops.push(Op { db: op.db, args });
            }
            unit.ops.push(op);
        }
        unit.requests(|words| self.offset += request_len(words));
        Some(unit)
    }

    /// What was recorded will not be committed.
    pub fn clear(&mut self) {
        self.ops.clear();
        self.expired.clear();
    }
}

fn removal(unlink: bool) -> &'static [u8] {
    if unlink { b"UNLINK" } else { b"DEL" }
}

/// A command that was executed.
pub struct Done<'a> {
    pub spec: &'static Spec,
    pub args: Args<'a>,
    pub db: u32,
    pub changes: Vec<Mutation<'a>>,
    /// Its reply, as it was encoded.
    pub reply: &'a [u8],
    /// lazyfree-lazy-expire and lazyfree-lazy-server-del: whether UNLINK is said for what they are about.
    pub unlink_expired: bool,
    pub unlink_replaced: bool,
    /// How many entries the stream has that is the command's first key.
    pub stream_len: usize,
    /// When that key expires.
    pub expire_at: u64,
}

type Said = Vec<(u32, Vec<Bytes>)>;

fn command(parts: &[&[u8]]) -> Vec<Bytes> {
    parts.iter().map(|p| Bytes::copy_from_slice(p)).collect()
}

fn number(n: impl std::fmt::Display) -> Vec<u8> {
    n.to_string().into_bytes()
}

fn id_text(id: u128) -> Vec<u8> {
    format!("{}-{}", (id >> 64) as u64, id as u64).into_bytes()
}

impl Done<'_> {
    fn one(&self, parts: &[&[u8]]) -> Said {
        vec![(self.db, command(parts))]
    }

    fn verbatim(&self) -> Said {
        self.one(self.args)
    }

    fn value(&self) -> Option<Value> {
        parse_value(self.reply)
            .ok()
            .flatten()
            .map(|(value, _)| value)
    }

    fn option(&self, from: usize, names: &[&str]) -> bool {
        let words = self.args.iter().skip(from);
        words.into_iter().any(|a| names.iter().any(|n| is(a, n)))
    }

    fn said(&self, changes: &[Mutation<'_>], touched: bool) -> Said {
        let name = self.spec.full_name;
        match name {
            // What they run speaks for itself.
            "exec" | "eval" | "evalsha" | "fcall" | "eval_ro" | "evalsha_ro" | "fcall_ro" => {
                return Vec::new();
            }
            "publish" | "spublish" | "flushall" | "flushdb" => return self.verbatim(),
            _ => {}
        }
        if changes.is_empty() && !touched {
            return Vec::new();
        }
        if !self.spec.has(Flags::WRITE.union(Flags::MAY_REPLICATE)) {
            return self.commands_for(changes);
        }
        self.rewritten(name, changes)
            .unwrap_or_else(|| self.verbatim())
    }

    /// What is said in place of the command; `None`: it is said as it was asked.
    fn rewritten(&self, name: &str, changes: &[Mutation<'_>]) -> Option<Said> {
        let args = self.args;
        let key = *args.get(1)?;
        let expire_at = changes.iter().find_map(|m| match *m {
            Mutation::StrSet { expire_at: at, .. } | Mutation::Expire { at, .. } => Some(at),
            _ => None,
        });
        let deleted = changes.iter().any(|m| matches!(m, Mutation::Del { .. }));
        Some(match name {
            "set" if self.option(3, &["ex", "px", "exat"]) => {
                self.one(&[b"SET", key, args[2], b"PXAT", &number(expire_at?)])
            }
            "set" if self.option(3, &["get"]) => {
                let without = args.iter().enumerate();
                let kept: Vec<&[u8]> = without
                    .filter(|(at, a)| *at < 3 || !is(a, "get"))
                    .map(|(_, a)| *a)
                    .collect();
                self.one(&kept)
            }
            "setex" | "psetex" => self.one(&[b"SET", key, args[3], b"PXAT", &number(expire_at?)]),
            "getset" => self.one(&[b"SET", key, args[2]]),
            "getdel" => self.one(&[b"DEL", key]),
            "getex" if deleted => self.one(&[removal(self.unlink_expired), key]),
            "getex" if expire_at? == 0 => self.one(&[b"PERSIST", key]),
            "getex" => self.one(&[b"PEXPIREAT", key, &number(expire_at?)]),
            "expire" | "pexpire" | "expireat" | "pexpireat" => {
                if deleted {
                    self.one(&[removal(self.unlink_expired), key])
                } else {
                    self.one(&[b"PEXPIREAT", key, &number(self.expire_at)])
                }
            }
            "incrbyfloat" => self.one(&[b"SET", key, self.value()?.as_bytes()?, b"KEEPTTL"]),
            "hincrbyfloat" => self.one(&[b"HSET", key, args[2], self.value()?.as_bytes()?]),
            "restore" | "restore-asking" => match expire_at {
                _ if args[2] == b"0" || self.option(4, &["absttl"]) && self.stays(changes) => {
                    return None;
                }
                Some(at) if self.stays(changes) => {
                    let at = number(at);
                    let mut parts = args.to_vec();
                    parts[2] = &at;
                    parts.push(b"ABSTTL");
                    self.one(&parts)
                }
                _ => self.one(&[removal(self.unlink_replaced), key]),
            },
            "spop" => return self.popped_members(key, changes),
            "lmpop" | "blmpop" | "zmpop" | "bzmpop" => return self.popped_several(name),
            "blpop" => self.one(&[b"LPOP", self.value()?.as_slice()?.first()?.as_bytes()?]),
            "brpop" => self.one(&[b"RPOP", self.value()?.as_slice()?.first()?.as_bytes()?]),
            "bzpopmin" => self.one(&[b"ZPOPMIN", self.value()?.as_slice()?.first()?.as_bytes()?]),
            "bzpopmax" => self.one(&[b"ZPOPMAX", self.value()?.as_slice()?.first()?.as_bytes()?]),
            "blmove" => self.one(&[b"LMOVE", key, args[2], args[3], args[4]]),
            "brpoplpush" => self.one(&[b"RPOPLPUSH", key, args[2]]),
            "xadd" => return self.added(changes),
            "xtrim" => self.trimmed(2),
            "geoadd" | "xreadgroup" | "xclaim" | "xautoclaim" | "migrate" => {
                self.commands_for(changes)
            }
            // Which of equal ones they store depends on how each server sorts.
            "geosearchstore" | "georadius" | "georadiusbymember" | "sort" => {
                self.commands_for(changes)
            }
            _ => return None,
        })
    }

    /// RESTORE made a key, and did not merely delete the one that it was to replace.
    fn stays(&self, changes: &[Mutation<'_>]) -> bool {
        changes.iter().any(|m| !matches!(m, Mutation::Del { .. }))
    }

    /// SPOP: the members that were chosen, or all of them.
    fn popped_members(&self, key: &[u8], changes: &[Mutation<'_>]) -> Option<Said> {
        let value = self.value()?;
        if self.args.len() == 2 {
            return Some(self.one(&[b"SREM", key, value.as_bytes()?]));
        }
        if matches!(changes, [Mutation::Del { .. }]) {
            return Some(self.one(&[removal(self.unlink_replaced), key]));
        }
        let members: Vec<&[u8]> = value
            .as_slice()?
            .iter()
            .filter_map(Value::as_bytes)
            .collect();
        let said = members.chunks(SREM_MEMBERS).map(|some| {
            let mut parts: Vec<&[u8]> = vec![b"SREM", key];
            parts.extend_from_slice(some);
            (self.db, command(&parts))
        });
        Some(said.collect())
    }

    /// LMPOP, ZMPOP and their waiting kin: from which key, and how many.
    fn popped_several(&self, name: &str) -> Option<Said> {
        let value = self.value()?;
        let [key, popped] = value.as_slice()? else {
            return None;
        };
        let count = number(popped.as_slice()?.len());
        // The number of keys stands behind the timeout, if there is one.
        let at = 1 + usize::from(name.starts_with('b'));
        let keys: usize = std::str::from_utf8(self.args.get(at)?).ok()?.parse().ok()?;
        let end = self.args.get(at.checked_add(keys)?.checked_add(1)?)?;
        let pop: &[u8] = match end {
            e if is(e, "left") => b"LPOP",
            e if is(e, "right") => b"RPOP",
            e if is(e, "min") => b"ZPOPMIN",
            _ => b"ZPOPMAX",
        };
        Some(self.one(&[pop, key.as_bytes()?, &count]))
    }

    /// XADD with the id that was made.
    fn added(&self, changes: &[Mutation<'_>]) -> Option<Said> {
        let id = changes.iter().find_map(|m| match *m {
            Mutation::StreamAdd { id, .. } => Some(id_text(id)),
            _ => None,
        })?;
        let mut at = 2;
        while let Some(word) = self.args.get(at) {
            at += match word {
                w if is(w, "nomkstream") => 1,
                w if is(w, "limit") => 2,
                w if is(w, "maxlen") || is(w, "minid") => {
                    let mark = self.args.get(at + 1)?;
                    2 + usize::from(*mark == b"~" || *mark == b"=")
                }
                _ => break,
            };
        }
        let (head, tail) = self.args.split_at_checked(at)?;
        let mut said = self.exactly(head, 2);
        said.push(Bytes::from(id));
        said.extend(command(tail.get(1..)?));
        Some(vec![(self.db, said)])
    }

    fn trimmed(&self, options: usize) -> Said {
        vec![(self.db, self.exactly(self.args, options))]
    }

    /// A trim that was approximate by the length that it left.
    fn exactly(&self, parts: &[&[u8]], options: usize) -> Vec<Bytes> {
        let Some(mark) = parts.iter().skip(options).position(|p| *p == b"~") else {
            return command(parts);
        };
        let mark = mark + options;
        let mut said = command(&parts[..mark - 1]);
        said.push(Bytes::from_static(b"MAXLEN"));
        said.push(Bytes::from_static(b"="));
        said.push(Bytes::from(number(self.stream_len)));
        let mut rest = parts.iter().skip(mark + 2);
        while let Some(part) = rest.next() {
            if is(part, "limit") {
                rest.next();
            } else {
                said.push(Bytes::copy_from_slice(part));
            }
        }
        said
    }
}
