//! Answers the requests of other shards and of controllers; see [`pontoon_net::shard_requests`].
//!
//! Invariant: a node that is not the primary refuses every request, and changes nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Serialize;

use pontoon_engine::command::batch::Event;
use pontoon_engine::command::blocking::{BlockedReply, Ran, ReplySlot};
use pontoon_engine::command::table::{self, Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::region::is_standby;
use pontoon_net::shard_requests::{
    ControllerRequest, Publication, Request, ShardRequest, has_prefix,
};
use pontoon_resp::{Proto, ReplyBuffer, Value};

use super::moves::import;
use super::{Shards, gather, rules, status};
use crate::commands::{self, config};
use crate::dispatch::Exec;
use crate::region::IS_STANDBY;
use crate::scripts::Running;
use crate::{Server, Session};

pub(super) const NOT_PRIMARY: CommandError =
    CommandError::new("TRYAGAIN this node is not the primary");
const NOT_FOR_SHARDS: CommandError =
    CommandError::new("NOPERM a shard session cannot send this request; use an admin certificate");
/// How long messages are delivered before this thread's clients get a turn.
const DELIVERY_TURN: Duration = Duration::from_micros(500);

/// Whether `args` is meant for [`serve`], and so is not a command.
#[inline]
pub(crate) fn is_request(session: &Session, args: Args<'_>) -> bool {
    session.client.is_shard.load(Relaxed)
        || session.login.is_admin && !session.replication.is_source && has_prefix(args)
}

/// Decodes a request that this kind of session may send.
pub(super) fn decode<'a>(session: &Session, args: Args<'a>) -> Result<Request<'a>, CommandError> {
    if session.login.is_admin {
        Request::from_admin(args).ok_or(CommandError::SYNTAX)
    } else {
        Request::from_shard(args).ok_or(NOT_FOR_SHARDS)
    }
}

/// Adds to `flags` those that a request is checked against. An import is checked as a write.
pub(crate) fn flags_of(
    session: &Session,
    args: Args<'_>,
    flags: Flags,
) -> Result<Flags, CommandError> {
    Ok(match decode(session, args)? {
        Request::Shard(ShardRequest::Import { .. }) => {
            flags.union(Flags::WRITE).union(Flags::DENYOOM)
        }
        _ => flags,
    })
}

/// Whether a request is answered even during CLIENT PAUSE, because it may be the one that ends it,
/// or may unlock keys.
pub(crate) fn ignores_pause(session: &Session, args: Args<'_>) -> bool {
    use ShardRequest::{Activity, CloseRouted, Decisions, Gather, Inquire, Region};
    matches!(
        decode(session, args),
        Ok(Request::Shard(
            Gather { .. }
                | CloseRouted(_)
                | Activity(_)
                | Inquire { .. }
                | Decisions { .. }
                | Region
        ))
    )
}

/// Answers a request while a slow script holds the engine's lock.
pub(crate) fn serve_during_script(
    server: &Server,
    session: &Session,
    running: &Running,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    match (decode(session, args), server.shards()) {
        (Ok(Request::Shard(ShardRequest::Gather { command, .. })), _) => {
            gather::serve_during_script(server, running, command, out)
        }
        (Ok(Request::Shard(ShardRequest::Activity(activity))), Some(shards)) => {
            shards.activity.receive(server, &activity, out);
            Ok(())
        }
        _ => Err(running.busy()),
    }
}

/// Answers a request that has passed dispatch.
pub(crate) fn serve(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let shards = exec.server.sharding.get().cloned();
    let shards = shards.ok_or(CommandError::new("ERR this node cannot be part of a shard"))?;
    if !exec.leading() {
        return Err(NOT_PRIMARY);
    }
    shards.check_placement(exec.core)?;

    match decode(exec.session, args)? {
        Request::Shard(request) => serve_shard(shards, exec, request, out),
        Request::Controller(request) => serve_controller(&shards, exec, request, out),
    }
}

fn serve_shard(
    shards: Arc<Shards>,
    exec: &mut Exec<'_>,
    request: ShardRequest<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if is_standby(exec.core) && needs_source(&request) {
        return Err(IS_STANDBY);
    }

    let is_holder = shards.number == rules::HOLDER;
    match request {
        ShardRequest::Ping => {
            shards.note_ping(&exec.session.client);
            out.int(shards.answer_ping(exec.core) as i64);
        }
        ShardRequest::Script { sha } => super::scripts::write(exec, sha, out),
        ShardRequest::Status => out.bulk(&json(&status::of(&shards, exec))),
        ShardRequest::Publish(messages) => return publish(exec, &messages),
        ShardRequest::Feed(items) => {
            return shards.receive_feed(exec.server, &exec.session.client, &items, out);
        }
        ShardRequest::CheckSettings { command }
            if rule_change(command)?.full_name == "config|set" =>
        {
            config::check_set(exec, command)?;
            out.ok();
        }
        ShardRequest::ChangeRules { command } if is_holder => {
            let spec = rule_change(command)?;
            if spec.full_name == "acl|setuser" && rules::are_too_large(exec.core) {
                return Err(CommandError::text(format!("ERR {}", rules::TOO_LARGE)));
            }
            return commands::handler_of(spec).ok_or(CommandError::SYNTAX)?(exec, command, out);
        }
        ShardRequest::GetRules { known_version } if is_holder => {
            return rules::write(exec, known_version, out);
        }
        ShardRequest::SyncRules if !is_holder => {
            return reply_later(exec, async move {
                shards.copy_rules().await.map_err(failed)?;
                Ok(Value::Null)
            });
        }
        ShardRequest::ExchangeMaps { stamped } => {
            let stamped = stamped.to_vec();
            return reply_later(exec, async move {
                Ok(Value::Bulk(
                    shards.exchange_maps(&stamped).await.map_err(failed)?,
                ))
            });
        }
        ShardRequest::Begin { epoch } => return import::begin(&shards, exec, epoch, out),
        ShardRequest::Import {
            epoch,
            number,
            kind,
            payload,
        } => {
            return import::receive(&shards, exec, (epoch, number), (kind, payload), out);
        }
        ShardRequest::Gather { origin, command } => {
            return gather::serve(exec, origin, command, out);
        }
        ShardRequest::CloseRouted(clients) => {
            gather::close_routed(exec.server, &clients);
            out.ok();
        }
        ShardRequest::Activity(activity) => shards.activity.receive(exec.server, &activity, out),
        ShardRequest::Inquire {
            participant,
            epoch,
            tickets,
        } => {
            let tickets = tickets.to_vec();
            return reply_later(exec, async move {
                let answer = shards.answer_inquiry(participant, epoch, &tickets).await;
                answer.map(Value::Bulk).map_err(failed)
            });
        }
        ShardRequest::Decisions { stamp, tickets } => {
            let stamp = stamp.to_vec();
            let tickets = tickets.to_vec();
            return reply_later(exec, async move {
                let answer = shards.apply_decisions(&stamp, &tickets).await;
                answer.map(Value::Bulk).map_err(failed)
            });
        }
        ShardRequest::Route | ShardRequest::Region => {
            let is_for_region = request == ShardRequest::Region;
            exec.session
                .client
                .is_for_region
                .store(is_for_region, Relaxed);
            exec.session.client.becomes_link.store(true, Relaxed);
            exec.session.closing = true;
            out.ok();
        }
        ShardRequest::CheckSettings { .. }
        | ShardRequest::ChangeRules { .. }
        | ShardRequest::GetRules { .. }
        | ShardRequest::SyncRules => return Err(CommandError::SYNTAX),
    }
    Ok(())
}

/// Whether a request changes, or relies on, what only the source of a pair of regions decides. The
/// shards of a pair change their roles one after another.
fn needs_source(request: &ShardRequest<'_>) -> bool {
    use ShardRequest::{Begin, Decisions, ExchangeMaps, GetRules, Import, Inquire};
    matches!(
        request,
        GetRules { .. }
            | ExchangeMaps { .. }
            | Begin { .. }
            | Import { .. }
            | Inquire { .. }
            | Decisions { .. }
    )
}

fn serve_controller(
    shards: &Arc<Shards>,
    exec: &mut Exec<'_>,
    request: ControllerRequest,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    match request {
        ControllerRequest::Status => out.bulk(&json(&status::of(shards, exec))),
        ControllerRequest::Survey => out.bulk(&json(&super::survey::report(&shards.survey, exec))),
        ControllerRequest::Goal {
            count,
            awaits_archive,
            may_evict,
        } => {
            shards.set_goal(exec, count.into(), awaits_archive, may_evict)?;
            out.ok();
        }
        ControllerRequest::Sizes { count, cursor } => {
            let shards = shards.clone();
            return reply_later(exec, async move {
                let sizes = shards.measure_for_goal(count, cursor).await;
                Ok(Value::Bulk(json(&sizes.map_err(failed)?)))
            });
        }
        ControllerRequest::Archived { epoch } => {
            shards.moves.confirm_archive(epoch);
            out.ok();
        }
    }
    Ok(())
}

fn json(document: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(document).unwrap_or_default()
}

fn failed(error: anyhow::Error) -> CommandError {
    CommandError::text(format!("ERR {error:#}"))
}

/// Resolves a command that changes users or settings.
fn rule_change(command: Args<'_>) -> Result<&'static Spec, CommandError> {
    let spec = command.first().and_then(|_| table::resolve(command).ok());
    spec.filter(|spec| rules::is_change(spec) && spec.accepts(command.len()))
        .ok_or(CommandError::SYNTAX)
}

/// Delivers messages after the engine's lock is released, because each may have many subscribers.
/// They bypass the engine, which would relay them again.
fn publish(exec: &mut Exec<'_>, messages: &[Publication<'_>]) -> Result<(), CommandError> {
    let hub = exec.server.hub.clone();
    let events = messages.iter().map(|message| Event::Publish {
        channel: Bytes::copy_from_slice(message.channel),
        payload: Bytes::copy_from_slice(message.payload),
        sharded: message.is_sharded,
    });
    let events: Vec<Event> = events.collect();

    reply_later(exec, async move {
        let mut turn_started = Instant::now();
        for event in events {
            hub.deliver_event(event);
            if turn_started.elapsed() >= DELIVERY_TURN {
                tokio::task::yield_now().await;
                turn_started = Instant::now();
            }
        }
        Ok(Value::Null)
    })
}

/// Blocks the client until `work` yields its reply: an integer, a string, or anything else for OK.
pub(super) fn reply_later(
    exec: &mut Exec<'_>,
    work: impl Future<Output = Result<Value, CommandError>> + Send + 'static,
) -> Result<(), CommandError> {
    reply_later_to(exec, None, work)
}

/// Like [`reply_later`]. A client's `command` then enters the slow log as a blocked one would.
pub(super) fn reply_later_to(
    exec: &mut Exec<'_>,
    command: Option<Vec<Bytes>>,
    work: impl Future<Output = Result<Value, CommandError>> + Send + 'static,
) -> Result<(), CommandError> {
    if exec.session.execution.is_nested {
        return Err(CommandError::new(
            "ERR this command affects all shards, so it cannot be part of a transaction",
        ));
    }

    let reply_slot = Arc::<ReplySlot>::default();
    exec.reply_slot = Some(reply_slot.clone());
    tokio::spawn(async move {
        // These replies are the same in both protocol versions.
        let mut reply = ReplyBuffer::new(Proto::Resp2);
        match work.await {
            Ok(Value::Int(number)) => reply.int(number),
            Ok(Value::Bulk(bytes)) => reply.bulk(&bytes),
            Ok(_) => reply.ok(),
            Err(error) => reply.error(error.as_str()),
        }
        reply_slot.deliver(BlockedReply {
            reply: reply.take(),
            era: 0,
            wait: 0,
            ran: command.map(|args| Ran {
                args,
                took: Duration::ZERO,
                denied: None,
            }),
            unserved: None,
        });
    });
    Ok(())
}
