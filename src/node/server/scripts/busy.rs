//! Answers other clients' requests, mostly with BUSY, while a slow script holds the engine lock.

use std::time::{Duration, Instant};

use pontoon_engine::EngineState;
use pontoon_engine::command::table::{self, Control, Flags};
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;

use super::functions;
use crate::dispatch::renames::{self, Meaning};
use crate::{Server, Session, authorize, dispatch};

/// Returns the time from which other clients' requests get a BUSY error. Returns `None` if
/// busy-reply-threshold is 0, in which case they wait for the script.
pub(crate) fn starts_at(server: &Server) -> Option<Instant> {
    let threshold = server.live.busy_after();
    // If the script is about to start, or a transaction is between two scripts, count from now.
    let started = server
        .scripts
        .running()
        .map_or_else(Instant::now, |r| r.since);
    (threshold > Duration::ZERO).then(|| started + threshold)
}

/// Returns the BUSY error that clients get at this moment, if any.
pub(crate) fn current_error(server: &Server) -> Option<CommandError> {
    let error = server.scripts.running()?.busy();
    (starts_at(server)? <= Instant::now()).then_some(error)
}

/// Answers a request without the engine lock. Returns false if the request must wait. `core` is an
/// empty stand-in for the engine's state, which is enough for connection commands.
pub(crate) fn answer(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> bool {
    let Some(running) = server.scripts.running() else {
        return false;
    };

    if crate::shards::is_request(session, args) {
        if let Err(error) = crate::shards::serve_during_script(server, session, &running, args, out)
        {
            out.error(error.as_str());
        }
        return true;
    }

    let meaning = renames::meaning_for(server, session, args[0]);
    let spec = table::resolve(meaning.translate(args, &mut Vec::new()))
        .ok()
        .filter(|spec| spec.accepts(args.len()) && meaning != Meaning::Hidden);
    let Some(spec) = spec else {
        // Dispatch rejects an unknown command or a wrong number of arguments.
        dispatch::run(server, core, session, args, out);
        return true;
    };

    // Let dispatch reply NOAUTH to a client that must still log in. An unauthenticated client that
    // needs no password must get BUSY below instead, because dispatch would run its command against
    // the empty `core`.
    if !session.login.authenticated && !core.users.open() && !spec.has(Flags::NO_AUTH) {
        dispatch::run(server, core, session, args, out);
        return true;
    }

    let from = out.len();
    // Permissions apply as usual, so that not every user can kill a script.
    let refusal = dispatch::check_restricted(server, core, session, spec, args)
        .or_else(|| {
            let denied = authorize::check(server, core, session, spec, args).err()?;
            Some(authorize::denial_error(denied, session, spec))
        })
        .or_else(|| (!spec.has(Flags::ALLOW_BUSY)).then(|| running.busy()));
    if let Some(error) = refusal {
        dispatch::refuse(server, session, Some(spec), out, &error);
        dispatch::suppress_reply(session, out, from);
        return true;
    }

    if spec.control == Control::Reset && session.tracking.on {
        // RESET must wait: it turns tracking off, which needs the real engine and not the stand-in.
        return false;
    }
    if matches!(spec.control, Control::Reset | Control::Quit) && session.subscriptions.count() > 0 {
        // The reply must follow the messages that the script has published so far.
        return false;
    }

    let kill = |function| server.scripts.kill(function, &server.engine.kill);
    let result = match (spec.full_name, &session.multi) {
        // WATCH needs the keyspace.
        (_, None) if spec.control == Control::Watch => return false,
        ("script|kill", None) => kill(false).map(|()| out.ok()),
        ("function|kill", None) => kill(true).map(|()| out.ok()),
        ("function|stats", None) if !running.function => Err(running.busy()),
        ("function|stats", None) => {
            functions::write_stats(server, Some(&running), out);
            Ok(())
        }
        _ => {
            let result = dispatch::run(server, core, session, args, out);
            return !matches!(result, dispatch::DispatchResult::Postponed { .. });
        }
    };

    if let Err(error) = result {
        server.stats.count_error(error.as_str().as_bytes());
        out.error(error.as_str());
    }
    dispatch::suppress_reply(session, out, from);
    true
}

#[cfg(test)]
mod tests {
    use pontoon_resp::Proto;

    use super::*;
    use crate::testing::{Shell, server};

    #[test]
    fn a_client_that_no_longer_needs_a_password_gets_busy() {
        let server = server(|o| o.password = b"secret".to_vec());
        let mut early = Shell::of(&server);
        let mut admin = Shell::of(&server);
        admin.check(&[
            ("auth secret", "OK"),
            ("acl setuser default nopass", "OK"),
            ("ping", "PONG"),
        ]);

        server.scripts.begin("a script", &[], false);
        let mut core = pontoon_engine::state::placeholder(server.engine.lock().users.clone());
        let mut out = ReplyBuffer::new(Proto::Resp2);
        let session = &mut early.session;
        let get: [&[u8]; 2] = [b"get", b"k"];
        assert!(!session.login.authenticated);
        assert!(answer(&server, &mut core, session, &get, &mut out));
        assert!(out.as_slice().starts_with(b"-BUSY "));
    }

    #[test]
    fn killing_a_script_requires_permission() {
        let server = server(|_| {});
        let mut guest = Shell::of(&server);
        let mut admin = Shell::of(&server);
        admin.check(&[("acl setuser guest on nopass ~* +get", "OK")]);
        guest.check(&[("auth guest x", "OK")]);

        server.scripts.begin("a script", &[], false);
        let mut core = pontoon_engine::state::placeholder(server.engine.lock().users.clone());
        let mut ask = |shell: &mut Shell, words: &str| {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            let mut out = ReplyBuffer::new(Proto::Resp2);
            let session = &mut shell.session;
            assert!(answer(&server, &mut core, session, &args, &mut out));
            Shell::render(out.as_slice())
        };

        for (words, name) in [
            ("script kill", "script|kill"),
            ("function stats", "function|stats"),
        ] {
            let refusal =
                format!("-NOPERM User guest has no permissions to run the '{name}' command");
            assert_eq!(ask(&mut guest, words), refusal);
        }
        assert!(ask(&mut guest, "get k").starts_with("-BUSY "));
        assert_eq!(ask(&mut admin, "script kill"), "OK");
    }
}
