//! The steps of one HTTP request: the checks, the login, the body and the commands.
//!
//! Invariants: a body is read only after the login. No command runs before the whole request has
//! been parsed, and none leaves state in the session that would affect the next request.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Incoming};
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};

use pontoon_common::memory::{self, pressure};
use pontoon_engine::Role;
use pontoon_engine::command::args::is;
use pontoon_engine::command::table::{self, Categories, Control, Flags, Properties};
use pontoon_rest::{EXPANSION_MAX, Encoder, Format, Kind};

use super::connection::{Connection, Stage};
use super::failure::Failure;
use super::login;
use super::response::{self, Replies, ResponseBody};
use crate::commands::transaction::ABORTED;
use crate::limits::{HTTP_BODY_LEN_MAX, HTTP_BODY_RATE_MIN};

static ENCODING: HeaderName = HeaderName::from_static("upstash-encoding");
static RESPONSE_FORMAT: HeaderName = HeaderName::from_static("upstash-response-format");

/// The most that a byte of a body takes as a RESP request and in the parser's buffers.
const MEMORY_PER_BODY_BYTE: usize = EXPANSION_MAX + 2;
/// How often a transaction is sent again because its session has moved to another primary.
const TRANSACTION_RETRIES_MAX: usize = 3;

/// Answers a request. An error closes the connection instead, so that the SDK repeats a request
/// that has not run, probably at another node.
pub(super) async fn answer(
    connection: &Rc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Failure> {
    if !connection.takes_requests() {
        return Err(Failure::NotStarted);
    }
    let counters = &connection.server.http_clients;
    counters.requests.fetch_add(1, Relaxed);

    let (head, body) = request.into_parts();
    let result = {
        let mut steps = pin!(run(connection, &head, body));
        poll_fn(|cx| match steps.as_mut().poll(cx) {
            Poll::Pending if connection.is_interrupted.get() => {
                Poll::Ready(Err(interruption(connection)))
            }
            polled => polled,
        })
        .await
    };

    let failure = match result {
        Ok(replies) => return Ok(response::of_replies(connection, replies, head.headers)),
        Err(failure) => failure,
    };
    if matches!(failure, Failure::UnknownOutcome) {
        connection.abandon_request();
    } else {
        counters.refusals.fetch_add(1, Relaxed);
    }
    Ok(response::of_failure(connection, &failure))
}

fn interruption(connection: &Connection) -> Failure {
    match connection.stage() {
        Stage::Replies => Failure::UnknownOutcome,
        Stage::Body if connection.is_session_ready() => Failure::TooSlow,
        _ => Failure::NotStarted,
    }
}

async fn run(connection: &Connection, head: &Parts, body: Incoming) -> Result<Replies, Failure> {
    let live = &connection.server.live;
    if !live.serves_http() {
        // A restarted node may have yet to load the setting.
        let is_loading = connection.server.engine.locked().await.role == Role::Loading;
        return Err(if is_loading {
            Failure::Loading
        } else {
            Failure::TurnedOff
        });
    }
    if !matches!(
        head.method,
        Method::GET | Method::HEAD | Method::POST | Method::PUT
    ) {
        return Err(Failure::Method);
    }
    login::authenticate(connection, head).await?;
    if live.redirects() && connection.server.shards().is_some() {
        return Err(Failure::Redirects);
    }

    let body = read_body(connection, body).await?;
    let header = |name: &HeaderName| head.headers.get(name).map(HeaderValue::as_bytes);
    let format = Format::from_headers(header(&ENCODING), header(&RESPONSE_FORMAT))?;
    let query = head.uri.query().unwrap_or_default();
    let mut commands = Vec::with_capacity(body.len() + 128);
    let request = pontoon_rest::parse(head.uri.path(), query, &body, refusal, &mut commands)?;
    drop(body);

    let commands = Bytes::from(commands);
    if request.kind == Kind::Transaction {
        // A queue does not move with its session. EXEC then fails although no command was refused.
        for _ in 0..TRANSACTION_RETRIES_MAX {
            let replies = execute(connection, request.clone(), format, commands.clone()).await?;
            if replies.encoder.error() != Some(ABORTED) {
                return Ok(replies);
            }
        }
    }
    execute(connection, request, format, commands).await
}

async fn read_body(connection: &Connection, mut incoming: Incoming) -> Result<Bytes, Failure> {
    connection.enter(Stage::Body);
    let len_max = HTTP_BODY_LEN_MAX.min(connection.server.live.request_len_max.load(Relaxed));
    let declared_len = usize::try_from(incoming.size_hint().lower()).unwrap_or(usize::MAX);
    if declared_len > len_max {
        return Err(Failure::TooLarge(len_max));
    }
    check_memory(declared_len)?;

    let mut body = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut incoming).poll_frame(cx)).await {
        let frame = frame.map_err(|_| Failure::BrokenBody)?;
        let data = frame.into_data().unwrap_or_default();
        if body.is_empty() && incoming.is_end_stream() {
            return Ok(data);
        }

        let len = body.len() + data.len();
        if len > len_max {
            return Err(Failure::TooLarge(len_max));
        }
        if memory::crosses_step(body.len(), len) {
            check_memory(len.max(declared_len))?;
        }

        body.extend_from_slice(&data);
        // The unused capacity of a large buffer is not resident.
        connection.count_memory(len);
        connection.extend_deadline(Duration::from_secs(data.len() as u64) / HTTP_BODY_RATE_MIN);
        pressure::resumed().await;
    }

    check_memory(body.len())?;
    Ok(body.into())
}

/// Checks that the commands of a body would fit in memory. Nothing is reserved, so that a slow
/// upload delays no other client.
fn check_memory(body_len: usize) -> Result<(), Failure> {
    if memory::fits_scratch(body_len * MEMORY_PER_BODY_BYTE) {
        Ok(())
    } else {
        Err(Failure::NoMemory)
    }
}

async fn execute(
    connection: &Connection,
    request: pontoon_rest::Request,
    format: Format,
    commands: Bytes,
) -> Result<Replies, Failure> {
    if !connection.is_session_ready() {
        return Err(Failure::NotStarted);
    }
    connection.enter(Stage::Replies);
    connection.pipe.borrow_mut().send(commands);

    let mut replies = Replies::new(request.kind, Encoder::new(request, format));
    poll_fn(|cx| replies.poll_start(connection, cx)).await?;
    Ok(replies)
}

/// Returns the error for a command that cannot run over HTTP.
fn refusal(name: &[u8], argument: &[u8]) -> Option<&'static str> {
    let is_among = |word: &[u8], names: &[&str]| names.iter().any(|known| is(word, known));
    let Ok(spec) = table::resolve(&[name, argument]) else {
        // These names would end the session.
        return is_among(name, &["post", "host:"]).then_some("ERR unknown command");
    };

    if spec.categories.intersects(Categories::TRANSACTION) {
        return Some("ERR this command is not supported over HTTP; use /multi-exec or a script");
    }
    if spec.changes_subscriptions() {
        return Some("ERR this command is not supported over HTTP; use /subscribe/CHANNEL");
    }
    // XREAD and XREADGROUP block only on request.
    if spec.has(Flags::BLOCKING) && !spec.categories.intersects(Categories::STREAM) {
        return Some("ERR blocking pops are not supported over HTTP; use the non-blocking form");
    }

    let needs_connection = if is(name, "client") {
        !is_among(argument, &["id", "info", "list", "setinfo"])
    } else {
        spec.has_property(Properties::CHANGES_SESSION)
            || spec.has_property(Properties::HANDSHAKE)
            || spec.control == Control::Select
            || is_among(name, &["sync", "psync", "replconf"])
    };
    needs_connection.then_some("ERR this command is not supported over HTTP; use a Redis client")
}
