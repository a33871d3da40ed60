//! The replies to other requests while a slow script holds the engine.

use std::time::{Duration, Instant};

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Flags};
use pontoon_resp::ReplyBuffer;

use crate::commands::functions;
use crate::{Server, Session, authorize, dispatch};

/// From when on requests are answered BUSY; `None`: they wait.
pub fn since(server: &Server) -> Option<Instant> {
    let after = server.live.busy_after();
    // Where it is about to begin, or between two of one transaction: counted from now.
    let begun = server
        .scripts
        .running()
        .map_or_else(Instant::now, |r| r.since);
    (after > Duration::ZERO).then(|| begun + after)
}

/// Answers a request without the engine; false: it must wait. `core` stands in for the engine's own, for commands
/// about connections.
pub fn answer(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> bool {
    let Some(running) = server.scripts.running() else {
        return false;
    };
    let spec = table::resolve(args)
        .ok()
        .filter(|spec| spec.accepts(args.len()));
    let Some(spec) = spec else {
        // Refused for what it is.
        dispatch::run(server, core, session, args, out);
        return true;
    };
    // Who needs no password is told that it is busy, as others are: `core` has no data to answer from.
    if !session.authenticated && !core.users.open() && !spec.has(Flags::NO_AUTH) {
        dispatch::run(server, core, session, args, out);
        return true;
    }
    let from = out.len();
    // What its user may not do is refused as at any other time: a script is not ended by whoever wishes.
    let refusal = dispatch::restricted(server, core, session, spec, args)
        .or_else(|| {
            let denied = authorize::check(server, core, session, spec, args).err()?;
            Some(authorize::fail(denied, session, spec))
        })
        .or_else(|| (!spec.has(Flags::ALLOW_BUSY)).then(|| running.busy()));
    if let Some(fail) = refusal {
        dispatch::refuse(server, session, Some(spec), out, &fail);
        dispatch::suppress_reply(session, out, from);
        return true;
    }
    if spec.full_name == "reset" && session.tracking.on {
        // The engine's own core knows what it tracks.
        return false;
    }
    if session.multi.is_none() {
        let ended = match spec.full_name {
            // It looks at keys.
            "watch" => return false,
            "script|kill" => Some(server.scripts.kill(false, &server.engine.kill)),
            "function|kill" => Some(server.scripts.kill(true, &server.engine.kill)),
            "function|stats" if !running.function => Some(Err(running.busy())),
            "function|stats" => {
                functions::write_stats(server, Some(&running), out);
                dispatch::suppress_reply(session, out, from);
                return true;
            }
            _ => None,
        };
        match ended {
            Some(Ok(())) => {
                out.ok();
                dispatch::suppress_reply(session, out, from);
                return true;
            }
            Some(Err(fail)) => {
                server.stats.error(fail.as_str().as_bytes());
                out.error(fail.as_str());
                dispatch::suppress_reply(session, out, from);
                return true;
            }
            None => {}
        }
    }
    dispatch::run(server, core, session, args, out);
    true
}

#[cfg(test)]
mod tests {
    use pontoon_resp::Proto;

    use super::*;
    use crate::testing::{Shell, server};

    #[test]
    fn who_needs_no_password_any_more_is_not_answered_from_no_data() {
        let server = server(|o| o.password = b"secret".to_vec());
        let mut early = Shell::of(&server);
        let mut admin = Shell::of(&server);
        admin.check(&[
            ("auth secret", "OK"),
            ("acl setuser default nopass", "OK"),
            ("ping", "PONG"),
        ]);
        server.scripts.begin("a script", &[], false);
        let mut core = EngineState::without_data(server.engine.lock().users.clone());
        let mut out = ReplyBuffer::new(Proto::Resp2);
        let (session, get): (_, [&[u8]; 2]) = (&mut early.session, [b"get", b"k"]);
        assert!(!session.authenticated);
        assert!(answer(&server, &mut core, session, &get, &mut out));
        assert!(out.as_slice().starts_with(b"-BUSY "));
    }

    #[test]
    fn a_script_is_ended_by_who_may_end_it() {
        let server = server(|_| {});
        let mut guest = Shell::of(&server);
        let mut admin = Shell::of(&server);
        admin.check(&[("acl setuser guest on nopass ~* +get", "OK")]);
        guest.check(&[("auth guest x", "OK")]);
        server.scripts.begin("a script", &[], false);
        let mut core = EngineState::without_data(server.engine.lock().users.clone());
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
