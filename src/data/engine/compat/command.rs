//! The released lists of handlers, and the released methods that take a [`Spec`].

use pontoon_keyspace::compat::mutation::{Mutation, to_current};

use super::table::{CommandId, Spec, current};
use crate::EngineState;
use crate::command::acl::{self, Denied, Selector, User};
use crate::command::batch::Savepoint;
use crate::command::propagate::{self, Record};
use crate::command::table::{Command, ReadCommand};
use crate::command::{self, Args, Handler, Tracking, handler_of, tracking};
use crate::propagate::record_command;

/// Defines the list of each family's names and handlers.
macro_rules! families {
    ($($list:ident $family:ident $reads:expr,)*) => {$(
        pub const $list: &[(&str, Handler)] = {
            const COMMANDS: &[Command] = command::$family::COMMANDS;
            &handlers::<{ count_handlers(COMMANDS) + count_handlers($reads) }>(COMMANDS, $reads)
        };
    )*};
}

const NO_READS: &[ReadCommand] = &[];

families! {
    BITMAP bitmap NO_READS,
    GENERIC generic command::generic::READS,
    GEO geo NO_READS,
    HASH hash command::hash::READS,
    HYPERLOGLOG hyperloglog NO_READS,
    LIST list command::list::READS,
    SET set command::set::READS,
    STREAM stream command::stream::READS,
    STRING string command::string::READS,
    ZSET zset command::zset::READS,
}

const fn count_handlers<H>(mut commands: &[pontoon_module::Command<H>]) -> usize {
    let mut count = 0;
    while let [command, rest @ ..] = commands {
        count += command.run.is_some() as usize;
        commands = rest;
    }
    count
}

const fn handlers<const N: usize>(
    mut commands: &[Command],
    mut reads: &[ReadCommand],
) -> [(&'static str, Handler); N] {
    let placeholder: Handler = |_, _, _| Ok(());
    let mut handlers = [("", placeholder); N];
    let mut count = 0;
    while let [command, rest @ ..] = commands {
        if let Some(handler) = command.run {
            handlers[count] = (command.declaration.name, handler);
            count += 1;
        }
        commands = rest;
    }
    while let [read, rest @ ..] = reads {
        if let Some((handler, _)) = read.run {
            handlers[count] = (read.declaration.name, handler);
            count += 1;
        }
        reads = rest;
    }
    handlers
}

/// Returns the handler of a data command.
pub fn handler(id: CommandId) -> Option<Handler> {
    handler_of(current(id.spec()))
}

#[cfg_attr(clippy, deprecated)]
impl Denied {
    /// The error message for the client, without the NOPERM prefix.
    #[doc(hidden)]
    pub fn message(self, user: &[u8], spec: &Spec) -> String {
        acl::denial_message(self, user, &spec.to_current())
    }

    /// The message for ACL DRYRUN, which names the key or channel.
    #[doc(hidden)]
    pub fn details(self, user: &[u8], spec: &Spec, args: &[&[u8]]) -> Vec<u8> {
        acl::denial_details(self, user, &spec.to_current(), args)
    }
}

#[cfg_attr(clippy, deprecated)]
impl Selector {
    /// Whether a command is allowed with these arguments, ignoring key and channel permissions.
    #[doc(hidden)]
    pub fn allows_command(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        self.permits(&spec.to_current(), args)
    }
}

#[cfg_attr(clippy, deprecated)]
impl User {
    /// Checks that at least one of the user's selectors allows the request.
    #[doc(hidden)]
    pub fn check(&self, spec: &Spec, args: &[&[u8]]) -> Result<(), Denied> {
        acl::check_request(self, &spec.to_current(), args)
    }

    /// Whether a selector both allows the request and can read every key.
    #[doc(hidden)]
    pub fn reads_all_keys(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        self.can_read_all_keys(&spec.to_current(), args)
    }
}

#[cfg_attr(clippy, deprecated)]
impl Tracking {
    /// Tracks the keys that a client's command has read.
    #[doc(hidden)]
    pub fn read(&mut self, client: u64, caching: bool, spec: &Spec, args: Args<'_>) {
        tracking::track_reads(self, client, caching, &spec.to_current(), args);
    }
}

#[cfg_attr(clippy, deprecated)]
impl EngineState {
    /// Records a finished command and the mutations that it made since `mark`.
    #[doc(hidden)]
    pub fn record_done(
        &mut self,
        mark: &Savepoint,
        spec: &'static Spec,
        args: Args<'_>,
        db: u32,
        reply: &[u8],
    ) {
        record_command(self, mark, current(spec), args, db, reply);
    }
}

/// An executed command with its mutations and reply, from which the commands for Redis replicas are
/// derived.
pub struct Done<'a> {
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

#[cfg_attr(clippy, deprecated)]
impl Record {
    /// Records a finished command, in a form that a replica can run deterministically.
    #[doc(hidden)]
    pub fn add(&mut self, done: &Done<'_>) {
        self.add_command(&propagate::Done {
            spec: current(done.spec),
            args: done.args,
            db: done.db,
            changes: done.changes.iter().copied().map(to_current).collect(),
            reply: done.reply,
            unlink_expired: done.unlink_expired,
            unlink_replaced: done.unlink_replaced,
            stream_len: done.stream_len,
            expire_at: done.expire_at,
        });
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;
    use crate::compat::table::{self, SPECS};

    #[test]
    fn the_families_list_the_data_commands() {
        let families = [
            BITMAP,
            GENERIC,
            GEO,
            HASH,
            HYPERLOGLOG,
            LIST,
            SET,
            STREAM,
            STRING,
            ZSET,
        ];
        let listed = table::handlers(&families);
        for spec in &SPECS {
            let is_listed = listed[spec.id as usize].is_some();
            assert_eq!(is_listed, handler(spec.id).is_some(), "{}", spec.full_name);
        }
        assert!(handler(CommandId::Get).is_some() && handler(CommandId::Module).is_none());
    }

    #[test]
    fn acl_rules_tell_apart_the_commands_that_share_an_id() {
        let mut user = User::new(b"u", false);
        for rule in ["~*", "+json.get"] {
            user.set(rule.as_bytes(), false).unwrap();
        }

        let check = |args: &[&[u8]]| user.check(table::resolve(args).unwrap(), args);
        assert_eq!(check(&[b"json.get", b"k"]), Ok(()));
        assert_eq!(check(&[b"json.del", b"k"]), Err(Denied::COMMAND));
    }
}
