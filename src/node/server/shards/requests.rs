//! Answers the requests of other shards and of controllers. They arrive in admin sessions as
//! `DEBUG SHARD REQUEST`:
//!
//! - `PING` returns the Raft term, and so confirms that this node is the primary.
//! - `PUBLISH kind channel payload ...` delivers messages to this shard's subscribers.
//! - `CHECK CONFIG SET ...` validates settings against this shard's data.
//! - `RUN command ...` changes users or settings, on the shard that holds them.
//! - `RULES version` returns the users and settings, unless they still have that version.
//! - `SYNC` copies them from their holder, and replies once the copy is committed.
//! - `MAP stamped-map` adopts a newer slot map, and returns this shard's.
//! - `BEGIN epoch` and `IMPORT epoch number kind payload` receive the keys of a move.
//! - `ROUTE` turns the connection into a link for routed sessions.
//! - `STATUS` and `SURVEY` return JSON; see [`pontoon_net::shard_status`].
//! - `GOAL count [AWAIT-ARCHIVE]` starts to move the slots to that many shards.
//! - `ARCHIVED epoch` confirms that the archive of a move's target has its keys.
//!
//! Invariant: a node that is not the primary refuses every request, and changes nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde::Serialize;

use pontoon_engine::command::batch::Event;
use pontoon_engine::command::blocking::{self, BlockedReply, ReplySlot};
use pontoon_engine::command::table::{self, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::number::parse_u64;
use pontoon_resp::{Proto, ReplyBuffer, Value};

use super::messages::SHARDED;
use super::moves::import;
use super::{rules, status};
use crate::commands::{self, config};
use crate::dispatch::Exec;

const NOT_PRIMARY: CommandError = CommandError::new("TRYAGAIN this node is not the primary");
/// How long messages are delivered before this thread's clients get a turn.
const DELIVERY_TURN: Duration = Duration::from_micros(500);

/// Handles DEBUG SHARD. `args` starts with the request's name.
pub(crate) fn serve(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let shards = exec.server.live.shards.get().cloned();
    let shards = shards.ok_or(CommandError::new("ERR this node cannot be part of a shard"))?;
    if !exec.leading() {
        return Err(NOT_PRIMARY);
    }
    shards.check_placement(exec.core)?;

    let is_holder = shards.number == rules::HOLDER;
    match (args[0], &args[1..]) {
        (b"PING", []) => out.int(exec.core.applied.1 as i64),
        (b"PUBLISH", messages) => return publish(exec, messages),
        (b"CHECK", command) if rule_change(command)?.full_name == "config|set" => {
            config::check_set(exec, command)?;
            out.ok();
        }
        (b"RUN", command) if is_holder => {
            let spec = rule_change(command)?;
            if spec.full_name == "acl|setuser" && rules::are_too_large(exec.core) {
                return Err(CommandError::text(format!("ERR {}", rules::TOO_LARGE)));
            }
            return commands::handler_of(spec).ok_or(CommandError::SYNTAX)?(exec, command, out);
        }
        (b"RULES", [version]) if is_holder => return rules::write(exec, version, out),
        (b"SYNC", []) if !is_holder => {
            return reply_later(exec, async move {
                shards.copy_rules().await.map_err(failed)?;
                Ok(Value::Null)
            });
        }
        (b"MAP", [stamped]) => {
            let stamped = stamped.to_vec();
            return reply_later(exec, async move {
                Ok(Value::Bulk(
                    shards.exchange_maps(&stamped).await.map_err(failed)?,
                ))
            });
        }
        (b"BEGIN", [epoch]) => return import::begin(&shards, exec, number(epoch)?, out),
        (b"IMPORT", [epoch, chunk, [kind], payload]) => {
            let position = (number(epoch)?, number(chunk)?);
            return import::receive(&shards, exec, position, (*kind, payload), out);
        }
        (b"ROUTE", []) => {
            exec.session.client.becomes_link.store(true, Relaxed);
            exec.session.closing = true;
            out.ok();
        }
        (b"STATUS", []) => out.bulk(&json(&status::of(&shards, exec))),
        (b"SURVEY", []) => out.bulk(&json(&super::survey::report(&shards.survey, exec))),
        (b"GOAL", [count, flags @ ..]) if matches!(flags, [] | [b"AWAIT-ARCHIVE"]) => {
            shards.set_goal(exec, number(count)?, !flags.is_empty())?;
            out.ok();
        }
        (b"ARCHIVED", [epoch]) => {
            shards.moves.confirm_archive(number(epoch)?);
            out.ok();
        }
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(())
}

/// Whether a request adds keys, so that it must pass the checks of a write.
#[inline]
pub(crate) fn is_import(spec: &Spec, args: Args<'_>) -> bool {
    spec.full_name == "debug" && matches!(args, [_, b"SHARD", b"IMPORT", ..])
}

fn number(arg: &[u8]) -> Result<u64, CommandError> {
    parse_u64(arg).ok_or(CommandError::SYNTAX)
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
fn publish(exec: &mut Exec<'_>, words: Args<'_>) -> Result<(), CommandError> {
    let hub = exec.server.hub.clone();
    let words = blocking::own(words);
    reply_later(exec, async move {
        let mut turn_started = Instant::now();
        for message in words.chunks_exact(3) {
            hub.deliver_event(Event::Publish {
                channel: message[1].clone(),
                payload: message[2].clone(),
                sharded: message[0] == SHARDED,
            });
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
    if exec.session.in_exec {
        return Err(CommandError::new(
            "ERR this command affects all shards, so it cannot be part of a transaction",
        ));
    }

    let reply_slot = Arc::<ReplySlot>::default();
    exec.parcel = Some(reply_slot.clone());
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
            ran: None,
            unserved: None,
        });
    });
    Ok(())
}
