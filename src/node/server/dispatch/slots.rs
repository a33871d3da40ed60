//! Decides whether a request belongs to this shard. It also has the rules of Redis Cluster, which
//! apply in redirect mode and with shards: a request stays within one hash slot and in database 0.
//!
//! A request for another shard is redirected if the client speaks the cluster protocol. Otherwise
//! it is left to the connection's router.
//!
//! Invariant: a node runs a data command only for slots that its confirmed map gives to it. Keys
//! are thus never stored where clients would not look for them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use pontoon_common::fault_injection;
use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{self, Control, Flags, Properties, Routing, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::ext::EngineStateExt;
use pontoon_engine::shard::MOVING;
use pontoon_engine::{EngineState, indexes};
use pontoon_keyspace::shard::{Ownership, Phase};
use pontoon_resp::slot;

use super::{Delay, DispatchResult, Request, Stop, postpone};
use crate::shards::{self, Shards, guests, survey};
use crate::{Server, Session};

/// How long a request waits for its slot, and how often it is tried meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// How long a plain client's flush waits for a move, before it makes that start again.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(3);

pub const CROSS_SLOT: CommandError =
    CommandError::new("CROSSSLOT Keys in request don't hash to the same slot");
const NO_SEARCH: CommandError = CommandError::new(
    "ERR search is not supported on a service with shards; use a service without shards",
);
const NO_MAP: CommandError =
    CommandError::new("CLUSTERDOWN this shard waits for the slot maps of all other shards");
pub(crate) const OTHER_DATABASE: CommandError =
    CommandError::new("ERR a service with shards has only database 0; run SELECT 0");
pub(crate) const NO_TRACKING: CommandError = CommandError::new(
    "ERR CLIENT TRACKING with BCAST or REDIRECT needs a cluster client on a service with shards",
);

pub(crate) const ALL_SHARDS: CommandError = CommandError::new(
    "CROSSSLOT this command covers all shards, so it cannot be part of a transaction or script",
);
const CHANGES_SESSION: CommandError = CommandError::new(
    "ERR with shards, a command that changes the connection cannot be part of a transaction",
);

/// The slots that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    None,
    One(u16),
    /// Several slots, by a command that the router can split.
    Several,
    /// All slots, by a command that the router sends to every shard.
    All,
}

/// Who has sent a request to this shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    /// A client that takes the service for a single server.
    PlainClient,
    /// A client that chooses the shard itself.
    ClusterClient,
    /// The router of a plain client.
    Router,
}

/// Returns the slot that all `slots` are equal to, if there is any.
fn single(mut slots: impl Iterator<Item = u16>) -> Result<Option<u16>, CommandError> {
    let first = slots.next();
    if slots.all(|slot| Some(slot) == first) {
        Ok(first)
    } else {
        Err(CROSS_SLOT)
    }
}

pub(crate) fn of_keys<'a>(spec: &Spec, args: Args<'a>) -> impl Iterator<Item = u16> + use<'a> {
    let keys = table::routed_keys(spec, args).into_iter();
    keys.map(|key| slot::of(args[key.at]))
}

/// Returns the slot of a transaction's commands, if they have keys.
pub(crate) fn of_queue(queue: &[Vec<Bytes>]) -> Result<Option<u16>, CommandError> {
    single(queue.iter().flat_map(|command| {
        let args: SmallVec<[&[u8]; 16]> = command.iter().map(|arg| &arg[..]).collect();
        let spec = table::resolve(&args).into_iter();
        spec.flat_map(|spec| of_keys(spec, &args))
            .collect::<SmallVec<[u16; 8]>>()
    }))
}

/// Returns what a plain client's request needs, or the error of one that no router could serve.
pub(crate) fn reach_of_plain(
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Result<Reach, CommandError> {
    // A transaction has the slot of the keys that it watches.
    let watched = || session.watch.keys.first().map(|(_, key)| slot::of(key));
    let is_in_multi = session.multi.is_some();
    let slot = match (spec.control, &session.multi) {
        (Control::Exec, Some(multi)) if multi.aborted || session.watch.dirty() => None,
        (Control::Exec, Some(multi)) => {
            single(of_queue(&multi.queue)?.into_iter().chain(watched()))?
        }
        (Control::Watch, None) => single(of_keys(spec, args).chain(watched()))?,
        (Control::Watch, Some(_)) => None,
        _ if tracks_beyond_session(spec, args) => return Err(NO_TRACKING),
        // Another shard may run the transaction, in a session of its own.
        _ if is_in_multi && changes_session(spec) => return Err(CHANGES_SESSION),
        // Every shard gets every message.
        _ if spec.has(Flags::PUBSUB) => None,
        _ => match single(of_keys(spec, args)) {
            Err(_) if matches!(spec.routing, Routing::Split(_)) && !is_in_multi => {
                return Ok(Reach::Several);
            }
            Ok(None) if spec.spans_all_shards() && is_in_multi => return Err(ALL_SHARDS),
            Ok(None) if spec.spans_all_shards() => return Ok(Reach::All),
            slot => slot?,
        },
    };
    Ok(slot.map_or(Reach::None, Reach::One))
}

fn tracks_beyond_session(spec: &Spec, args: Args<'_>) -> bool {
    let is_option = |arg: &&[u8]| is(arg, "bcast") || is(arg, "redirect");
    spec.full_name == "client|tracking" && args.iter().any(is_option)
}

fn changes_session(spec: &Spec) -> bool {
    spec.has_property(Properties::CHANGES_SESSION) || spec.changes_subscriptions()
}

impl Request<'_> {
    /// Stops a request whose keys are in several slots, in a slot of another shard, or in one that
    /// is being handed over.
    #[inline]
    pub(super) fn check_slot_is_served(&mut self) -> Result<(), Stop> {
        let live = &self.server.live;
        let own = Ownership::of(&self.core.ks.system);
        if self.session.client.is_guest.load(Relaxed) {
            if guests::needs_shard_0(self.server, self.session) {
                return Err(Stop::Retry(DispatchResult::NeedsPrimary));
            }
            let own = own.map(Arc::as_ref);
            guests::check(self.server, own, self.session, self.spec, self.args)?;
        }

        if let Some(own) = own {
            let result = self.check_ownership(own);
            let verdict = self.limit_wait(result);
            if shards::scripts::may_involve(self.spec) {
                return self.await_prerequisites(verdict);
            }
            return verdict;
        }

        if live.shards().is_some_and(|shards| shards.needs_map()) {
            let result = self.await_map();
            return self.limit_wait(result);
        }
        if live.redirects() {
            single(of_keys(self.spec, self.args))?;
        } else if let Some(survey) = survey::running(self.server) {
            self.count_in_survey(survey);
        }
        Ok(())
    }

    #[cold]
    fn count_in_survey(&self, survey: &survey::State) {
        if self.session.login.is_admin || !self.core.is_primary() {
            return;
        }

        let Request { spec, args, .. } = *self;
        let leaves_database = spec.control == Control::Select && args[1] != b"0"
            || self.session.db != 0 && self.reads_or_writes();
        let error = reach_of_plain(self.session, spec, args).err();
        let error = error.or_else(|| refusal(spec, args, true));
        let error = error.or(leaves_database.then_some(OTHER_DATABASE));

        survey.count_request();
        if let Some(error) = error {
            survey.count_refusal(spec.full_name, error.as_str());
        }
    }

    fn reads_or_writes(&self) -> bool {
        let flags = Flags::READONLY
            .union(Flags::WRITE)
            .union(Flags::NO_MANDATORY_KEYS);
        self.spec.flags.intersects(flags)
            || matches!(self.spec.control, Control::Exec | Control::Watch)
    }

    /// Turns a wait that has lasted too long into its error.
    #[inline]
    fn limit_wait(&mut self, result: Result<(), Obstacle>) -> Result<(), Stop> {
        let error = match result {
            Ok(()) => return Ok(()),
            Err(Obstacle::Stop(stop)) => return Err(stop),
            Err(Obstacle::Wait(error)) => error,
        };

        // The runtime's clock is the one that the simulation controls.
        let now = Instant::now().into_std();
        if now - *self.session.attempts.slot_wait_start.get_or_insert(now) > WAIT_MAX {
            return Err(error.into());
        }
        postpone(Delay::Slot, Some(now + RETRY_INTERVAL))
    }

    /// Handles a request at a node that has no confirmed map.
    #[cold]
    fn await_map(&self) -> Result<(), Obstacle> {
        let reports_map = self.spec.has_property(Properties::NEEDS_SLOT_MAP);
        if self.spec.has_property(Properties::LOCAL) && !reports_map {
            return Ok(());
        }

        let stored = Ownership::of(&self.core.ks.system);
        let shards = self.server.live.shards.get();
        shards
            .ok_or_else(|| shards::wrong_shard(stored, 0, 1))?
            .check_placement(self.core)?;
        if reports_map || self.reads_or_writes() {
            Err(Obstacle::Wait(NO_MAP))
        } else {
            Ok(())
        }
    }

    /// Checks a request against this shard's slot map.
    #[inline]
    fn check_ownership(&self, own: &Arc<Ownership>) -> Result<(), Obstacle> {
        let shards = self.server.live.shards.get();
        let Some(shards) = shards.filter(|shards| shards.is_confirmed(own)) else {
            return self.await_map();
        };
        // A standby's map may be outdated, so the primary decides about a forwarded request.
        if !self.core.is_primary() && !self.session.readonly {
            return Ok(());
        }
        if self.session.db != 0 && self.reads_or_writes() {
            return Err(OTHER_DATABASE.into());
        }

        let sender = self.check_sender(own)?;
        let reach = match sender {
            Sender::ClusterClient => self.reach_of_cluster_client()?,
            Sender::PlainClient | Sender::Router => {
                reach_of_plain(self.session, self.spec, self.args)?
            }
        };

        if sender == Sender::PlainClient && own.map.moving.is_some() && self.is_flush() {
            self.let_move_finish()?;
        }
        if own.is_moving() || shards.moves.slows_writes() {
            self.await_handover(shards, own, reach)?;
        }
        Ok(self.check_destination(shards, own, sender, reach)?)
    }

    /// Returns the request's sender. A router must have the same map as this shard, so that the
    /// parts of its request cover each slot once.
    #[inline]
    fn check_sender(&self, own: &Ownership) -> Result<Sender, Obstacle> {
        match self.session.client.routed_by.load(Relaxed) {
            0 if shards::speaks_cluster(self.server, self.session) => Ok(Sender::ClusterClient),
            0 => Ok(Sender::PlainClient),
            _ if fault_injection::is("router-ignores-map-version") => Ok(Sender::Router),
            version if version < own.map.version => {
                Err(Stop::Retry(DispatchResult::Misrouted).into())
            }
            version if version > own.map.version => Err(Obstacle::Wait(MOVING)),
            _ => Ok(Sender::Router),
        }
    }

    #[inline]
    fn reach_of_cluster_client(&self) -> Result<Reach, CommandError> {
        let slot = match &self.session.multi {
            // EXEC reports the error of a queue with several slots itself.
            Some(multi) if self.spec.control == Control::Exec => {
                of_queue(&multi.queue).ok().flatten()
            }
            _ => single(of_keys(self.spec, self.args))?,
        };
        Ok(slot.map_or(Reach::None, Reach::One))
    }

    /// Succeeds if the request is for this shard.
    ///
    /// | The request needs | Plain client | Cluster client | Router |
    /// | --- | --- | --- | --- |
    /// | No slot of another shard | Runs | Runs | Runs |
    /// | A slot of another shard | Routed | `MOVED` | Misrouted |
    /// | The same, after MULTI | Queued; EXEC is routed | `MOVED` | Misrouted |
    /// | All slots | Routed | Runs for this shard | Runs for this shard |
    #[inline]
    fn check_destination(
        &self,
        shards: &Shards,
        own: &Ownership,
        sender: Sender,
        reach: Reach,
    ) -> Result<(), Stop> {
        let Request { spec, args, .. } = *self;
        let is_local = match reach {
            Reach::None => true,
            Reach::One(slot) => own.owns(slot),
            Reach::Several => of_keys(spec, args).all(|slot| own.owns(slot)),
            Reach::All => sender != Sender::PlainClient,
        };
        if is_local {
            return Ok(());
        }

        let is_queued = self.session.multi.is_some() && spec.control != Control::Exec;
        let result = match (sender, reach) {
            (Sender::ClusterClient, Reach::One(slot)) => {
                return Err(shards.moved(slot, own.map.owner(slot)).into());
            }
            (Sender::PlainClient, _) if is_queued => return Ok(()),
            (Sender::Router, _) => DispatchResult::Misrouted,
            // Only a primary routes requests.
            _ if !self.core.is_primary() => DispatchResult::NeedsPrimary,
            _ => DispatchResult::NeedsOtherShards,
        };

        // The shard that runs the request does not know these states of the connection.
        self.check_subscriber()?;
        self.check_stream_client(spec.flags)?;
        Err(Stop::Retry(result))
    }

    fn is_flush(&self) -> bool {
        self.spec.has_property(Properties::FLUSHES)
    }

    /// Delays a flush, because frequent ones would abort every attempt at a move. A flush leaves
    /// few keys, so the next attempt needs no longer than this wait.
    #[cold]
    fn let_move_finish(&self) -> Result<(), Obstacle> {
        match self.session.attempts.slot_wait_start {
            Some(since) if Instant::now().into_std() - since > FLUSH_WAIT_MAX => Ok(()),
            _ => Err(Obstacle::Wait(MOVING)),
        }
    }

    /// Makes a write wait while its slot is frozen or its target is behind, and any request while
    /// its slot is about to arrive.
    #[cold]
    fn await_handover(
        &self,
        shards: &Shards,
        own: &Ownership,
        reach: Reach,
    ) -> Result<(), Obstacle> {
        let Request { spec, args, .. } = *self;
        let is_moving = match reach {
            Reach::One(slot) => own.map.is_moving(slot),
            Reach::Several => of_keys(spec, args).any(|slot| own.map.is_moving(slot)),
            Reach::None | Reach::All => false,
        };
        let changes_scripts = spec.has_property(Properties::CHANGES_SCRIPTS);
        let writes = changes_scripts || self.reads_or_writes() && !spec.has(Flags::READONLY);
        // A script can reach keys that it has not declared, and a flush deletes all.
        let is_unbounded = spec.has(Flags::NO_MANDATORY_KEYS) || spec.control == Control::Exec;

        let must_wait = match own.phase {
            Phase::Frozen => {
                writes
                    && (is_moving
                        || is_unbounded
                        || !matches!(reach, Reach::One(_) | Reach::Several))
            }
            // A router that still has the old map sends the request to the source.
            Phase::Prepared => {
                self.is_flush() || is_moving && shards::speaks_cluster(self.server, self.session)
            }
            _ => writes && is_moving && shards.moves.slows_writes(),
        };
        if must_wait {
            Err(Obstacle::Wait(MOVING))
        } else {
            Ok(())
        }
    }
}

/// Why a request cannot run at this shard now.
enum Obstacle {
    Stop(Stop),
    /// The request waits, and gets this error if that takes too long.
    Wait(CommandError),
}

impl<T: Into<Stop>> From<T> for Obstacle {
    fn from(stop: T) -> Obstacle {
        Obstacle::Stop(stop.into())
    }
}

/// Returns an error for a command that would reach beyond database 0, or beyond this shard. It also
/// applies inside transactions and scripts.
#[inline]
pub(super) fn check_cluster_mode(
    server: &Server,
    core: &EngineState,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    // The replication source may use any database.
    if !shards::has_slots(server, core) || session.replication.is_source {
        return None;
    }
    refusal(spec, args, Ownership::of(&core.ks.system).is_some())
}

fn refusal(spec: &Spec, args: Args<'_>, has_shards: bool) -> Option<CommandError> {
    match spec.routing {
        Routing::SlotUnless(error_of) => error_of(args).map(CommandError::new),
        Routing::Patterns(error_of) if has_shards => error_of(args).map(CommandError::new),
        _ => (has_shards && indexes::handles(spec)).then_some(NO_SEARCH),
    }
}
