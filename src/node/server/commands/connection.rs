//! AUTH, HELLO, PING, ECHO, SELECT, QUIT, RESET, READONLY, READWRITE, ASKING.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use pontoon_engine::command::args::int_between;
use pontoon_engine::command::{Args, CommandError, Cursor, quoted};
use pontoon_engine::shard::check_database;
use pontoon_engine::{EngineState, Role};
use pontoon_login::token;
use pontoon_resp::{Proto, ReplyBuffer};

use crate::acllog::Reason;
use crate::authorize;
use crate::dispatch::{Exec, Handler};
use crate::limits::ACL_LOG_OBJECT_LEN_MAX;
use crate::logins::TOKEN_IN_MULTI;
use crate::logins::tokens::{self, Validity};
use crate::shards;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("auth", auth),
    ("hello", hello),
    ("ping", ping),
    ("echo", echo),
    ("select", select),
    ("quit", quit),
    ("reset", reset),
    ("readonly", readonly),
    ("readwrite", readwrite),
    ("asking", asking),
];

pub(crate) const WRONG_PASS: CommandError =
    CommandError::new("WRONGPASS invalid username-password pair or user is disabled.");

pub(crate) const NO_PASSWORD: CommandError = CommandError::new(
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
);

pub(crate) const HELLO_NEEDS_LOGIN: CommandError = CommandError::new(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
);

/// Authenticates the session as a user.
fn login(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    user: &[u8],
    password: &[u8],
) -> Result<(), CommandError> {
    exec.core.refresh_users();
    if tokens::is_token(exec.server, &exec.core.users, user, password) {
        return login_with_token(exec, user, password);
    }

    // Until the service's users are loaded, logins are checked against the node's configuration
    // alone.
    let early = exec.core.role == Role::Loading && exec.core.users.version() == 0;
    if let Some(user) = exec.core.users.login(user, password) {
        exec.server.set_early_login(&exec.session.client, early);
        exec.session.log_in(&user.name);
        return Ok(());
    }

    // While loading, reply LOADING instead of WRONGPASS if the credentials may yet become valid:
    // the users come from the store, and the log may hold a newer user or password.
    let may_be_newer = exec.server.engine.era() == 0 || exec.core.users.get(user).is_none();
    if early || exec.core.role == Role::Loading && may_be_newer {
        return Err(CommandError::LOADING);
    }

    log_failed_login(exec, user, args[0]);
    Err(WRONG_PASS)
}

/// Authenticates the session with a token that dispatch has had verified.
fn login_with_token(exec: &mut Exec<'_>, name: &[u8], token: &[u8]) -> Result<(), CommandError> {
    let outcome = tokens::outcome(exec.session, &exec.core.users, name, token);
    let client = exec.session.client.clone();
    client.credentials.forget_check();

    match outcome.ok_or(TOKEN_IN_MULTI)? {
        Ok((user, validity)) => {
            exec.server.set_early_login(&client, false);
            exec.session.log_in(&user);
            client.credentials.set_validity(validity);
            Ok(())
        }
        // The log may hold a newer rule or key.
        Err(_) if exec.core.role == Role::Loading && exec.server.engine.era() == 0 => {
            Err(CommandError::LOADING)
        }
        Err(refusal) => {
            log_failed_login(exec, name, refusal.to_string().as_bytes());
            Err(if refusal.is_authentic() {
                CommandError::text(format!("WRONGPASS {refusal}"))
            } else {
                WRONG_PASS
            })
        }
    }
}

fn log_failed_login(exec: &Exec<'_>, user: &[u8], object: &[u8]) {
    // A client that swaps the arguments must not put its token into the log.
    let user = if token::is_token(user) {
        b"(token)"
    } else {
        user
    };
    let user = Bytes::copy_from_slice(&user[..user.len().min(ACL_LOG_OBJECT_LEN_MAX)]);
    authorize::log_denial(
        exec.server,
        exec.core,
        exec.session,
        Reason::Auth,
        object,
        user,
    );
}

fn auth(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    match *args {
        [_, password] => {
            exec.core.refresh_users();
            if exec
                .core
                .users
                .get(b"default")
                .is_some_and(|u| u.no_password)
            {
                return Err(NO_PASSWORD);
            }
            login(exec, args, b"default", password)?;
        }
        [_, user, password] => login(exec, args, user, password)?,
        _ => return Err(CommandError::SYNTAX),
    }

    out.ok();
    Ok(())
}

/// The options of HELLO.
pub(crate) struct Hello<'a> {
    pub proto: Option<Proto>,
    pub name: Option<&'a [u8]>,
    pub credentials: Option<(&'a [u8], &'a [u8])>,
}

pub(crate) fn parse_hello(args: Args<'_>) -> Result<Hello<'_>, CommandError> {
    let mut cursor = Cursor::new(args);
    let mut proto = None;
    if !cursor.is_empty() {
        let version = cursor.next()?;
        proto = match version {
            b"2" => Some(Proto::Resp2),
            b"3" => Some(Proto::Resp3),
            v if pontoon_resp::number::parse_i64(v).is_none() => {
                return Err(CommandError::new(
                    "ERR Protocol version is not an integer or out of range",
                ));
            }
            _ => return Err(CommandError::new("NOPROTO unsupported protocol version")),
        };
    }

    let mut name = None;
    let mut credentials = None;
    while !cursor.is_empty() {
        if cursor.left() >= 3 && cursor.keyword("auth") {
            credentials = Some((cursor.next()?, cursor.next()?));
        } else if cursor.left() >= 2 && cursor.keyword("setname") {
            let given = cursor.next()?;
            super::client::check_name(
                given,
                "Client names cannot contain spaces, newlines or special characters.",
            )?;
            name = Some(given);
        } else {
            let option = quoted(cursor.next()?);
            return Err(CommandError::text(format!(
                "ERR Syntax error in HELLO option '{option}'"
            )));
        }
    }
    Ok(Hello {
        proto,
        name,
        credentials,
    })
}

fn hello(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Hello {
        proto,
        name,
        credentials,
    } = parse_hello(args)?;
    if let Some((user, password)) = credentials {
        login(exec, args, user, password)?;
    }
    if !exec.session.login.authenticated && !exec.core.users.open() {
        return Err(HELLO_NEEDS_LOGIN);
    }

    if let Some(name) = name {
        exec.session.client.about.lock().name = String::from_utf8_lossy(name).into_owned();
    }
    if let Some(proto) = proto {
        out.set_proto(proto);
        exec.session
            .client
            .proto
            .store(if proto == Proto::Resp3 { 3 } else { 2 }, Relaxed);
    }

    let leading = exec.leading();
    out.map(7);
    out.bulk(b"server");
    out.bulk(b"redis");
    out.bulk(b"version");
    out.bulk(super::config::shown(exec.server, exec.core, "reported-version").as_bytes());
    out.bulk(b"proto");
    out.int(if out.is_resp3() { 3 } else { 2 });
    out.bulk(b"id");
    out.int(exec.session.client.id as i64);
    out.bulk(b"mode");
    out.bulk(if shards::speaks_cluster(exec.server, exec.session) {
        b"cluster"
    } else {
        b"standalone"
    });
    out.bulk(b"role");
    // Unless redirect mode is on, every node reports itself as the master, because standbys forward
    // commands to the primary. The replica endpoint is the exception.
    let is_replica_endpoint = crate::endpoints::primary_of_replica_client(exec).is_some();
    let primary = (leading || !exec.server.standbys_redirect()) && !is_replica_endpoint;
    out.bulk(if primary && !pontoon_engine::region::follows(exec.core) {
        b"master"
    } else {
        b"replica"
    });
    out.bulk(b"modules");
    out.array(0);
    Ok(())
}

fn ping(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 2 {
        return Err(CommandError::arity("ping"));
    }
    if exec.session.subscriptions.count() > 0 && !out.is_resp3() {
        out.array(2);
        out.bulk(b"pong");
        out.bulk(args.get(1).copied().unwrap_or_default());
    } else if let Some(text) = args.get(1) {
        out.bulk(text);
    } else {
        out.simple("PONG");
    }
    Ok(())
}

fn echo(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.bulk(args[1]);
    Ok(())
}

fn select(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.session.db = selected_database(exec.core, args[1])?;
    out.ok();
    Ok(())
}

/// Returns the database that SELECT chooses with the argument `index`.
pub(crate) fn selected_database(core: &EngineState, index: &[u8]) -> Result<u32, CommandError> {
    let db = int_between(index, i32::MIN.into(), i32::MAX.into())?;
    let exists = |db: &u32| *db < core.ks.selectable();
    match u32::try_from(db).ok().filter(exists) {
        Some(db) => check_database(&core.ks, db).map(|()| db),
        // While the node is loading, the index may still turn out to be valid: the number of
        // databases is a setting that is loaded with the data.
        None if core.role == Role::Loading => Err(CommandError::LOADING),
        None => Err(CommandError::DB_INDEX),
    }
}

fn quit(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    super::pubsub::end_subscriptions(exec);
    exec.session.closing = true;
    out.ok();
    Ok(())
}

fn reset(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if exec.session.replication.is_replica {
        return Err(CommandError::new(
            "ERR can only reset normal client connections",
        ));
    }

    exec.server.monitors.remove(exec.session.client.id);
    if exec.session.tracking.on {
        exec.session.track(exec.core, None);
    }
    super::pubsub::end_subscriptions(exec);
    exec.session.reset(&exec.server.hub);
    exec.session.readonly = crate::endpoints::starts_readonly(exec.server, &exec.session.client);

    exec.core.refresh_users();
    exec.session.set_user(Bytes::from_static(b"default"));
    exec.session.login.authenticated = exec.core.users.open();
    let credentials = &exec.session.client.credentials;
    credentials.set_validity(Validity::Unlimited);

    out.set_proto(Proto::Resp2);
    out.simple("RESET");
    Ok(())
}

fn readonly(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.session.readonly = true;
    out.ok();
    Ok(())
}

fn readwrite(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.session.readonly = false;
    out.ok();
    Ok(())
}

fn asking(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.ok();
    Ok(())
}
