//! Logs a connection's session in with a request's token, by an ordinary AUTH.
//!
//! Invariant: a request runs only if AUTH has accepted its token since the users last changed. A
//! reverse proxy may send the requests of different users on one connection.

use std::future::poll_fn;
use std::sync::atomic::Ordering::Relaxed;

use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::request::Parts;
use subtle::ConstantTimeEq;

use super::connection::{Connection, Stage};
use super::failure::Failure;
use crate::logins::certificates;
use crate::{Server, staleness};

const DEFAULT_USER: &[u8] = b"default";
/// The token with which a request runs as the user of the connection's certificate. The certificate
/// alone does not suffice, because a browser presents it on behalf of any web page.
const CERTIFICATE_TOKEN: &[u8] = b"certificate";

/// The last successful login of a connection.
pub(super) struct Login {
    token: Vec<u8>,
    policy_version: u64,
}

pub(super) async fn authenticate(connection: &Connection, head: &Parts) -> Result<(), Failure> {
    let server = &connection.server;
    let header = head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    // Without a password any token is valid, and a web page can make a browser request any URL.
    let query = head.uri.query().filter(|_| !server.users.load().open());
    let token = pontoon_rest::token(header, query.unwrap_or_default()).ok_or(Failure::NoToken)?;

    if *token == *CERTIFICATE_TOKEN
        && pontoon_rest::token(header, "").is_some()
        && let Some(user) = certificates::user_of(&connection.client)
    {
        let is_enabled = server.users.load().get(&user).is_some_and(|u| u.enabled);
        let is_valid = is_enabled && !connection.has_sent_auth.get();
        return is_valid.then_some(()).ok_or(Failure::NoCertificate);
    }

    let policy_version = server.live.policy_version.load(Relaxed);
    let is_current = |login: &Login| {
        login.policy_version == policy_version && bool::from(login.token.ct_eq(&token))
    };
    if connection.login.borrow().as_ref().is_some_and(is_current) {
        return Ok(());
    }

    connection.login.replace(None);
    Box::pin(log_in(connection, &token)).await?;
    connection.login.replace(Some(Login {
        token: token.into_owned(),
        policy_version,
    }));
    Ok(())
}

async fn log_in(connection: &Connection, token: &[u8]) -> Result<(), Failure> {
    connection.enter(Stage::Login);
    connection.has_sent_auth.set(true);
    let (user, password) = credentials(&connection.server, token).await;
    let mut request = Vec::new();
    pontoon_resp::put_request(&mut request, &[b"AUTH".as_slice(), user, password]);
    connection.pipe.borrow_mut().send(request.into());

    let reply = poll_fn(|cx| connection.pipe.borrow_mut().poll_line(cx)).await;
    match reply.as_deref() {
        Some("+OK") => Ok(()),
        Some(error) if error.starts_with("-WRONGPASS the token") => {
            Err(Failure::RefusedToken(error[1..].into()))
        }
        Some(error) if error.starts_with("-WRONGPASS") => Err(match token {
            CERTIFICATE_TOKEN => Failure::NoCertificate,
            _ => Failure::WrongToken,
        }),
        Some(error) => Err(Failure::Login(error.trim_start_matches('-').into())),
        None => Err(Failure::NotStarted),
    }
}

/// Returns a token's user and password. The text before a colon is the user only if that exists,
/// because ACL LOG would otherwise show a part of a password as a user's name.
async fn credentials<'a>(server: &Server, token: &'a [u8]) -> (&'a [u8], &'a [u8]) {
    let Some(colon) = token.iter().position(|byte| *byte == b':') else {
        return (DEFAULT_USER, token);
    };
    if !server.engine.leading() && server.users.load().get(&token[..colon]).is_none() {
        // This standby may not have a new user yet.
        let _ = staleness::fetch_read_index(server).await;
    }

    let users = server.users.load();
    let is_password = !users.open() && users.login(DEFAULT_USER, token).is_some();
    // A user's name can contain colons too.
    let ends_user = |at: &usize| token[*at] == b':' && users.get(&token[..*at]).is_some();
    match (colon..token.len()).find(ends_user) {
        Some(at) if !is_password => (&token[..at], &token[at + 1..]),
        _ => (DEFAULT_USER, token),
    }
}
