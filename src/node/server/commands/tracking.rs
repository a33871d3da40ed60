//! CLIENT TRACKING and related subcommands, for client-side caching.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_common::memory;
use pontoon_engine::command::tracking::Options;
use pontoon_engine::command::{Args, CommandError, Cursor, quoted};
use pontoon_resp::ReplyBuffer;

use crate::clients::footprint::indexed_bytes;
use crate::dispatch::{Exec, Handler};
use crate::limits::TRACKING_PREFIXES_LEN_MAX;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("client|tracking", tracking),
    ("client|trackinginfo", trackinginfo),
    ("client|caching", caching),
    ("client|getredir", getredir),
];

const SWITCH_BROADCAST: CommandError = CommandError::new(
    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
);
const SWITCH_OPT: CommandError = CommandError::new(
    "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
);

/// Parses the options of CLIENT TRACKING. The prefixes are returned separately, in the order given.
fn parse<'a>(exec: &Exec<'_>, args: Args<'a>) -> Result<(Options, Vec<&'a [u8]>), CommandError> {
    let mut options = Options::default();
    let mut prefixes = Vec::new();
    let mut cursor = Cursor::from(args, 3);

    while !cursor.is_empty() {
        let more = cursor.left() > 1;
        if more && cursor.keyword("redirect") {
            if options.redirect != 0 {
                return Err(CommandError::new(
                    "ERR A client can only redirect to a single other client",
                ));
            }
            let id = cursor.int()? as u64;
            check_target(exec, id)?;
            options.redirect = id;
        } else if cursor.keyword("bcast") {
            options.broadcast = true;
        } else if cursor.keyword("optin") {
            options.opt_in = true;
        } else if cursor.keyword("optout") {
            options.opt_out = true;
        } else if cursor.keyword("noloop") {
            options.no_loop = true;
        } else if more && cursor.keyword("prefix") {
            prefixes.push(cursor.next()?);
        } else {
            return Err(CommandError::SYNTAX);
        }
    }
    Ok((options, prefixes))
}

fn check_target(exec: &Exec<'_>, id: u64) -> Result<(), CommandError> {
    let is_elsewhere = exec.session.attempts.has_looked_up_target
        && exec.server.shards_for_target(id).is_some()
        && exec.session.client.missing_target.load(Relaxed) != id;
    if !is_elsewhere && exec.server.clients.get(id).is_none() {
        return Err(CommandError::new(
            "ERR The client ID you want redirect to does not exist",
        ));
    }
    Ok(())
}

/// Checks that the options are compatible with each other and with the client's `current` ones.
fn check_options(
    options: &Options,
    prefixes: &[&[u8]],
    current: Option<&Options>,
) -> Result<(), CommandError> {
    if !options.broadcast && !prefixes.is_empty() {
        return Err(CommandError::new(
            "ERR PREFIX option requires BCAST mode to be enabled",
        ));
    }
    if current.is_some_and(|b| b.broadcast != options.broadcast) {
        return Err(SWITCH_BROADCAST);
    }
    if options.broadcast && (options.opt_in || options.opt_out) {
        return Err(CommandError::new(
            "ERR OPTIN and OPTOUT are not compatible with BCAST",
        ));
    }

    if options.opt_in && options.opt_out {
        return Err(CommandError::new(
            "ERR You can't specify both OPTIN mode and OPTOUT mode",
        ));
    }
    if current.is_some_and(|b| options.opt_in && b.opt_out || options.opt_out && b.opt_in) {
        return Err(SWITCH_OPT);
    }
    Ok(())
}

/// Checks that none of a client's prefixes overlap, and that their total length is within the
/// limit.
fn check_prefixes(prefixes: &[&[u8]], current: &BTreeSet<Vec<u8>>) -> Result<(), CommandError> {
    let overlap = |a: &[u8], b: &[u8]| a.starts_with(b) || b.starts_with(a);
    let fail = |prefix: &[u8], which: &str, other: &[u8]| {
        CommandError::text(format!(
            "ERR Prefix '{}' overlaps with {which} prefix '{}'. Prefixes for a single client must not overlap.",
            quoted(prefix),
            quoted(other)
        ))
    };

    for (i, prefix) in prefixes.iter().enumerate() {
        if let Some(other) = current.iter().find(|b| overlap(b, prefix)) {
            return Err(fail(prefix, "an existing", other));
        }
        if let Some(other) = prefixes[i + 1..].iter().find(|p| overlap(p, prefix)) {
            return Err(fail(prefix, "another provided", other));
        }
    }

    let given = prefixes.iter().map(|p| p.len());
    let len: usize = given.chain(current.iter().map(Vec::len)).sum();
    if len > TRACKING_PREFIXES_LEN_MAX {
        return Err(CommandError::text(format!(
            "ERR the tracking prefixes of a client cannot exceed {TRACKING_PREFIXES_LEN_MAX} bytes in total"
        )));
    }
    Ok(())
}

fn tracking(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (mut options, prefixes) = parse(exec, args)?;
    let id = exec.session.client.id;

    if args[2].eq_ignore_ascii_case(b"on") {
        let current = exec.core.tracking.options(id);
        check_options(&options, &prefixes, current)?;
        if options.broadcast {
            let none = BTreeSet::new();
            check_prefixes(&prefixes, current.map_or(&none, |b| &b.prefixes))?;
            if !memory::fits_scratch(indexed_bytes(&prefixes)) {
                return Err(CommandError::NO_MEMORY);
            }
            options.prefixes = prefixes.iter().map(|p| p.to_vec()).collect();
        }
        exec.session.track(exec.core, Some(options));
    } else if args[2].eq_ignore_ascii_case(b"off") {
        exec.session.track(exec.core, None);
    } else {
        return Err(CommandError::SYNTAX);
    }

    exec.session.tracking.has_changed = true;
    out.ok();
    Ok(())
}

fn caching(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Some(options) = exec.core.tracking.options(exec.session.client.id) else {
        return Err(CommandError::new(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ));
    };

    if args[2].eq_ignore_ascii_case(b"yes") {
        if !options.opt_in {
            return Err(CommandError::new(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
    } else if args[2].eq_ignore_ascii_case(b"no") {
        if !options.opt_out {
            return Err(CommandError::new(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
    } else {
        return Err(CommandError::SYNTAX);
    }

    exec.session.tracking.caching = true;
    out.ok();
    Ok(())
}

fn redirection(exec: &Exec<'_>) -> i64 {
    let options = exec.core.tracking.options(exec.session.client.id);
    options.map_or(-1, |o| o.redirect as i64)
}

fn getredir(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.int(redirection(exec));
    Ok(())
}

fn trackinginfo(
    exec: &mut Exec<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let options = exec.core.tracking.options(exec.session.client.id);
    let broken = exec.session.client.about.lock().redirect_broken;
    let has = |of: fn(&Options) -> bool| options.is_some_and(of);
    let caching = exec.session.tracking.caching;
    let flags = [
        (options.is_some(), "on"),
        (options.is_none(), "off"),
        (has(|o| o.broadcast), "bcast"),
        (has(|o| o.opt_in), "optin"),
        (has(|o| o.opt_in) && caching, "caching-yes"),
        (has(|o| o.opt_out), "optout"),
        (has(|o| o.opt_out) && caching, "caching-no"),
        (has(|o| o.no_loop), "noloop"),
        (broken, "broken_redirect"),
    ];
    let flags = flags.iter().filter(|(is_set, _)| *is_set);

    out.map(3);
    out.bulk(b"flags");
    out.set(flags.clone().count());
    flags.for_each(|(_, name)| out.bulk(name.as_bytes()));
    out.bulk(b"redirect");
    out.int(redirection(exec));

    out.bulk(b"prefixes");
    let none = BTreeSet::new();
    let prefixes = options.map_or(&none, |o| &o.prefixes);
    out.array(prefixes.len());
    prefixes.iter().for_each(|prefix| out.bulk(prefix));
    Ok(())
}
