//! A client's request as the coordinator keeps it for all its attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use pontoon_engine::EngineState;
use pontoon_engine::command::table::{self, Control, Flags, Keys, Properties, Routing, Spec};
use pontoon_engine::command::{Args, CommandError, blocking};
use pontoon_keyspace::shard::{Ownership, SlotMap};
use pontoon_resp::{parse_value, slot};

use super::undeclared;
use crate::commands::connection::selected_database;
use crate::commands::transaction;
use crate::dispatch;
use crate::session::Watch;
use crate::shards::router::Caller;
use crate::shards::slots::{self, CROSS_SLOT};
use crate::{Server, Session};

pub(super) struct Command {
    pub spec: &'static Spec,
    pub args: Vec<Bytes>,
    pub positions: Keys,
    /// The reply, if the user has lost the permission since the command was queued.
    pub denial: Option<Bytes>,
    /// The database that the command selects. A SELECT that fails has a `denial` instead.
    pub selects: Option<u32>,
}

impl Command {
    /// Returns `None` for an unknown command, or a wrong number of arguments.
    pub(super) fn new(args: Vec<Bytes>) -> Option<Command> {
        let words = super::words(&args);
        let spec = table::resolve(&words)
            .ok()
            .filter(|spec| spec.accepts(words.len()))?;
        let positions = table::keys(spec, &words);
        Some(Command {
            spec,
            args,
            positions,
            denial: None,
            selects: None,
        })
    }

    /// The coordinator answers SELECT itself, because no routed session may change its database.
    fn check_select(&mut self, core: &EngineState) {
        if self.spec.control == Control::Select && self.denial.is_none() {
            match selected_database(core, &self.args[1]) {
                Ok(db) => self.selects = Some(db),
                Err(error) => self.denial = Some(Caller::error(error.as_str()).freeze()),
            }
        }
    }

    pub(super) fn words(&self) -> Vec<&[u8]> {
        super::words(&self.args)
    }

    /// The declared keys, with their flags.
    pub(super) fn keys(&self) -> impl Iterator<Item = (&Bytes, u16)> {
        self.positions
            .iter()
            .map(|key| (&self.args[key.at], key.flags))
    }

    /// Whether the command may change data or publish a message.
    pub(super) fn may_write(&self) -> bool {
        self.spec.has(Flags::WRITE.union(Flags::MAY_REPLICATE))
    }
}

pub(super) struct Request {
    /// EXEC, or the only command.
    pub spec: &'static Spec,
    pub commands: Vec<Command>,
    /// The argument of a preceding CLIENT CACHING.
    pub caching: Option<bool>,
    /// The keys that the client's own session watches, and the routed sessions that watch others.
    pub watch: Watch,
    pub watchers: BTreeMap<u16, u64>,
}

impl Request {
    fn new(spec: &'static Spec, commands: Vec<Command>) -> Request {
        Request {
            spec,
            commands,
            caching: None,
            watch: Watch::default(),
            watchers: BTreeMap::new(),
        }
    }

    pub(super) fn of_command(args: Vec<Bytes>) -> Option<Request> {
        let command = Command::new(args)?;
        Some(Request::new(command.spec, vec![command]))
    }

    /// Copies a request. For EXEC, takes the transaction and the watched keys from the session.
    pub(super) fn take(
        server: &Server,
        core: &mut EngineState,
        session: &mut Session,
        spec: &'static Spec,
        args: Args<'_>,
    ) -> Request {
        let queue = session
            .multi
            .take()
            .map_or_else(|| vec![blocking::own(args)], |multi| multi.queue);
        let mut request = Request::new(spec, queue.into_iter().filter_map(Command::new).collect());
        let options = session
            .tracking
            .options
            .as_ref()
            .filter(|_| session.tracking.caching);
        request.caching = options.map(|options| options.opt_in);
        if !request.is_multi() {
            return request;
        }

        request.watch = std::mem::take(&mut session.watch);
        if let Some(watchers) = session.watchers.take() {
            request.watchers = watchers.lock().clone();
        }

        // The shards check only their own parts, so they could run half of a denied MSET.
        session.execution.is_nested = true;
        for command in &mut request.commands {
            let denial = transaction::denial(server, core, session, command.spec, &command.words());
            command.denial = denial.map(|text| Caller::error(&text).freeze());
            command.check_select(core);
        }
        session.execution.is_nested = false;

        let own = Ownership::of(&core.ks.system);
        if own.is_some_and(|own| request.only_shard(&own.map).is_none()) {
            dispatch::record(server, core, session, spec, args, Duration::ZERO);
        }
        request
    }

    /// Decodes what the router has sent for a request: an optional CLIENT CACHING, and then either
    /// one command, or UNWATCH, MULTI, the queued commands and EXEC.
    pub(super) fn decode(mut encoded: &[u8]) -> Option<Request> {
        let mut commands = Vec::new();
        while !encoded.is_empty() {
            let (value, len) = parse_value(encoded).ok()??;
            let words = value.as_slice()?.iter();
            let args = words.map(|word| word.as_bytes().map(Bytes::copy_from_slice));
            commands.push(Command::new(args.collect::<Option<Vec<Bytes>>>()?)?);
            encoded = &encoded[len..];
        }

        let has_caching = slots::changes_session(commands.first()?.spec);
        let caching = has_caching.then(|| commands.remove(0).args[2] == "YES");
        let spec = commands.last()?.spec;
        if spec.control == Control::Exec {
            commands.pop();
            commands.drain(..2);
        }
        Some(Request {
            caching,
            ..Request::new(spec, commands)
        })
    }

    pub(super) fn is_multi(&self) -> bool {
        self.spec.control == Control::Exec
    }

    pub(super) fn may_write(&self) -> bool {
        self.commands.iter().any(Command::may_write)
    }

    /// Whether the request has TIME, or a script that could call it.
    pub(super) fn may_read_time(&self) -> bool {
        let mut specs = self.commands.iter().map(|command| command.spec);
        specs.any(|spec| spec.has_property(Properties::READS_TIME) || undeclared::is_script(spec))
    }

    /// Leaves the client in the last database that a transaction has selected, if that has run.
    pub(super) fn keep_selection(&self, caller: &Caller, reply: &[u8]) {
        let selected = self
            .commands
            .iter()
            .rev()
            .find_map(|command| command.selects);
        if let (Some(db), [b'*', b'0'..=b'9', ..]) = (selected, reply) {
            caller.select(db);
        }
    }

    /// The shard that can run the request as an ordinary one: the only one that watches keys, or
    /// the only one that is left.
    pub(super) fn only_shard(&self, map: &SlotMap) -> Option<u16> {
        if !self.watch.keys.is_empty() || self.watchers.len() > 1 || self.spec.has(Flags::BLOCKING)
        {
            return None;
        }
        let Some(shard) = self.watchers.keys().next().copied() else {
            return (map.goal == 1 && map.members() == [0]).then_some(0);
        };

        let stays = |command: &Command| {
            command
                .keys()
                .all(|(key, _)| map.owner(slot::of(key)) == shard)
                && command.denial.is_none()
                && command.selects.is_none()
                && !command.spec.spans_all_shards()
                && !undeclared::has_wide_patterns(command.spec, &command.words())
        };
        self.commands.iter().all(stays).then_some(shard)
    }

    /// Refuses the commands that a transaction across shards could not undo.
    pub(super) fn check_can_cross(&self) -> Result<(), CommandError> {
        for command in &self.commands {
            if matches!(command.spec.routing, Routing::OneShard) {
                return Err(CROSS_SLOT);
            }
            if slots::changes_session(command.spec) {
                return Err(slots::CHANGES_SESSION);
            }
        }
        Ok(())
    }
}
