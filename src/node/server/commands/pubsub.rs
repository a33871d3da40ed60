//! PUBLISH, the SUBSCRIBE family, and PUBSUB.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use pontoon_common::memory;
use pontoon_engine::command::batch::Event;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;

use crate::dispatch::{Abort, Exec, Handler};
use crate::pubsub::Kind;
use crate::shards;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("publish", |exec, args, out| publish(exec, args, out, false)),
    ("spublish", |exec, args, out| publish(exec, args, out, true)),
    ("subscribe", |exec, args, out| {
        subscribe(exec, args, out, Kind::Channel)
    }),
    ("psubscribe", |exec, args, out| {
        subscribe(exec, args, out, Kind::Pattern)
    }),
    ("ssubscribe", |exec, args, out| {
        subscribe(exec, args, out, Kind::Shard)
    }),
    ("unsubscribe", |exec, args, out| {
        unsubscribe(exec, args, out, Kind::Channel)
    }),
    ("punsubscribe", |exec, args, out| {
        unsubscribe(exec, args, out, Kind::Pattern)
    }),
    ("sunsubscribe", |exec, args, out| {
        unsubscribe(exec, args, out, Kind::Shard)
    }),
    ("pubsub|channels", |exec, args, out| {
        channels(exec, args, out, false)
    }),
    ("pubsub|shardchannels", |exec, args, out| {
        channels(exec, args, out, true)
    }),
    ("pubsub|numsub", |exec, args, out| {
        numsub(exec, args, out, false)
    }),
    ("pubsub|shardnumsub", |exec, args, out| {
        numsub(exec, args, out, true)
    }),
    ("pubsub|numpat", numpat),
    ("pubsub|help", help),
];

/// Whether the session counts the subscribers of other shards.
fn sees_all_shards(exec: &Exec<'_>) -> bool {
    exec.server.shards().is_some() && !shards::speaks_cluster(exec.server, exec.session)
}

fn publish(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    sharded: bool,
) -> Result<(), CommandError> {
    // The message is copied now and again for its subscribers. For a request of its own, the
    // connection has already reserved that memory.
    if exec.session.execution.is_nested
        && !memory::fits_scratch(2 * (args[1].len() + args[2].len()))
    {
        exec.abort = Some(Abort::OutOfMemory);
        return Err(CommandError::NO_MEMORY);
    }

    let channel = Bytes::copy_from_slice(args[1]);
    let payload = Bytes::copy_from_slice(args[2]);
    let hub = &exec.server.hub;
    let remote = if sees_all_shards(exec) {
        hub.remote_receivers(&channel, sharded)
    } else {
        0
    };
    out.len_int(hub.receivers(&channel, sharded) + remote);

    // After the reply, an application may publish on another connection, and so on another shard.
    if remote > 0 && !exec.session.is_async(exec.core) {
        exec.session.client.awaits_shards.store(true, Relaxed);
    }
    exec.session.client.has_published.store(true, Relaxed);
    exec.core.publish(Event::Publish {
        channel,
        payload,
        sharded,
    });
    Ok(())
}

fn confirmation_names(kind: Kind) -> (&'static [u8], &'static [u8]) {
    match kind {
        Kind::Channel => (b"subscribe", b"unsubscribe"),
        Kind::Pattern => (b"psubscribe", b"punsubscribe"),
        Kind::Shard => (b"ssubscribe", b"sunsubscribe"),
    }
}

/// Returns the number of subscriptions to report in a subscribe or unsubscribe confirmation. Shard
/// channels are counted separately from channels and patterns.
fn subscription_count(exec: &Exec<'_>, kind: Kind) -> i64 {
    let names = &exec.session.subscriptions;
    match kind {
        Kind::Shard => names.shard_channels.len() as i64,
        _ => (names.channels.len() + names.patterns.len()) as i64,
    }
}

fn subscribe(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    kind: Kind,
) -> Result<(), CommandError> {
    if kind == Kind::Shard && exec.session.execution.is_nested {
        return Err(CommandError::new(
            "ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client",
        ));
    }

    let account = exec.session.client.names.clone();
    let subscribed = exec.session.subscriptions_mut(kind);
    let names = args[1..].iter().copied();
    account.admit(names.filter(|name| !subscribed.contains(*name)))?;

    let hub = &exec.server.hub;
    let change = hub.begin_change(exec.core);
    for name in &args[1..] {
        if exec
            .session
            .subscriptions_mut(kind)
            .insert(account.charge(name))
        {
            hub.start(kind, name, &exec.session.client, change);
        }
        out.push(3);
        out.bulk(confirmation_names(kind).0);
        out.bulk(name);
        out.int(subscription_count(exec, kind));
    }
    Ok(())
}

fn unsubscribe(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    kind: Kind,
) -> Result<(), CommandError> {
    let names: Vec<Bytes> = if args.len() > 1 {
        args[1..]
            .iter()
            .map(|arg| Bytes::copy_from_slice(arg))
            .collect()
    } else {
        exec.session
            .subscriptions_mut(kind)
            .iter()
            .cloned()
            .collect()
    };

    if names.is_empty() {
        out.push(3);
        out.bulk(confirmation_names(kind).1);
        out.null();
        out.int(subscription_count(exec, kind));
    }

    let hub = &exec.server.hub;
    let change = hub.begin_change(exec.core);
    for name in names {
        if let Some(charged) = exec.session.subscriptions_mut(kind).take(&name) {
            hub.end(kind, charged, exec.session.client.id, change);
        }
        out.push(3);
        out.bulk(confirmation_names(kind).1);
        out.bulk(&name);
        out.int(subscription_count(exec, kind));
    }

    crate::logins::end_subscriber_grace(exec.server, exec.session);
    Ok(())
}

/// Ends all subscriptions of a session, for RESET and QUIT. The client still gets the messages that
/// were published before.
pub(super) fn end_subscriptions(exec: &mut Exec<'_>) {
    if exec.session.subscriptions.count() == 0 {
        return;
    }

    let hub = &exec.server.hub;
    let change = hub.begin_change(exec.core);
    for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
        for name in std::mem::take(exec.session.subscriptions_mut(kind)) {
            hub.end(kind, name, exec.session.client.id, change);
        }
    }
}

pub(super) fn channel_names(exec: &Exec<'_>, pattern: Option<&[u8]>, sharded: bool) -> Vec<Bytes> {
    let hub = &exec.server.hub;
    if sees_all_shards(exec) {
        hub.service_channels(pattern, sharded)
    } else {
        hub.channels(pattern, sharded)
    }
}

pub(super) fn pattern_count(exec: &Exec<'_>) -> usize {
    let hub = &exec.server.hub;
    if sees_all_shards(exec) {
        hub.service_patterns()
    } else {
        hub.patterns()
    }
}

fn channels(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    sharded: bool,
) -> Result<(), CommandError> {
    if args.len() > 3 {
        return Err(CommandError::subcommand(args));
    }
    let names = channel_names(exec, args.get(2).copied(), sharded);
    out.array(names.len());
    names.iter().for_each(|n| out.bulk(n));
    Ok(())
}

fn numsub(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    sharded: bool,
) -> Result<(), CommandError> {
    out.array((args.len() - 2) * 2);
    for name in &args[2..] {
        let mut count = exec.server.hub.subscribers(name, sharded);
        if sees_all_shards(exec) {
            count += exec.server.hub.remote_subscribers(name, sharded);
        }
        out.bulk(name);
        out.len_int(count);
    }
    Ok(())
}

fn numpat(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.len_int(pattern_count(exec));
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "PUBSUB",
        &[
            (
                "CHANNELS [<pattern>]",
                "List the channels that have subscribers and match the pattern.",
            ),
            ("NUMPAT", "Count the patterns that have subscribers."),
            (
                "NUMSUB [<channel> ...]",
                "Count the subscribers of each channel.",
            ),
            (
                "SHARDCHANNELS [<pattern>]",
                "List the shard channels that have subscribers and match the pattern.",
            ),
            (
                "SHARDNUMSUB [<shardchannel> ...]",
                "Count the subscribers of each shard channel.",
            ),
        ],
    );
    Ok(())
}
