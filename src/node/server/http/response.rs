//! Builds responses. Small ones are sent whole; large ones and events are streamed.
//!
//! Invariant: a response that lacks some replies never looks complete. It is replaced by an error
//! or, if it has started, ends with one. Only raw RESP and events are cut off instead.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use tokio::time::{Sleep, sleep};

use pontoon_common::memory::{self, pressure};
use pontoon_rest::{Encoder, KEEPALIVE_EVENT, Kind};

use super::Phase;
use super::connection::{Connection, Stage};
use super::failure::Failure;
use crate::limits::{
    HTTP_PIPELINE_BUFFER_MAX, HTTP_PIPELINE_BUFFERS_SHARE, HTTP_RESPONSE_BUFFER_MAX,
};

static SYNC_TOKEN: HeaderName = HeaderName::from_static("upstash-sync-token");
static PROXY_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// The size of the pieces of a streamed response.
const CHUNK_LEN: usize = 16 * 1024;
/// How often an event stream has a comment, which keeps proxies from closing it.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// The codes of the errors that say that the service, and not the request, is at fault.
const UNAVAILABLE: [&str; 4] = ["LOADING ", "CLUSTERDOWN ", "TRYAGAIN ", "BUSY "];

/// The replies to a request, as far as they have arrived.
pub(super) struct Replies {
    kind: Kind,
    pub encoder: Encoder,
    unsent: Vec<u8>,
    /// Counts this response among those with a large buffer; see [`super::State::large_buffers`].
    large_buffer: Option<Arc<()>>,
}

impl Replies {
    pub(super) fn new(kind: Kind, encoder: Encoder) -> Replies {
        Replies {
            kind,
            encoder,
            unsent: Vec::with_capacity(256),
            large_buffer: None,
        }
    }

    /// Becomes ready when the response can start.
    pub(super) fn poll_start(
        &mut self,
        connection: &Connection,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Failure>> {
        let len = match self.kind {
            Kind::Events => 1,
            _ => HTTP_RESPONSE_BUFFER_MAX,
        };
        let mut polled = self.poll_fill(connection, cx, len);

        let is_unfinished = matches!(polled, Poll::Ready(Ok(()))) && !self.encoder.is_done();
        if is_unfinished && self.kind == Kind::Pipeline && self.reserve_large_buffer(connection) {
            polled = self.poll_fill(connection, cx, HTTP_PIPELINE_BUFFER_MAX);
        }
        connection.count_memory(self.unsent.capacity());
        polled
    }

    /// Returns whether this response may collect more. Without a common limit, many large pipelines
    /// would get their clients evicted.
    fn reserve_large_buffer(&mut self, connection: &Connection) -> bool {
        let shared = &connection.server.http_clients.large_buffers;
        let bytes_max = memory::share_of_plan(HTTP_PIPELINE_BUFFERS_SHARE).unwrap_or(usize::MAX);
        // A buffer doubles as it grows.
        let count_max = (bytes_max / (2 * HTTP_PIPELINE_BUFFER_MAX)).max(1);

        if self.large_buffer.is_none() && Arc::strong_count(shared) <= count_max {
            self.large_buffer = Some(shared.clone());
        }
        self.large_buffer.is_some() && !pressure::is_low()
    }

    /// Encodes replies until all have arrived, or `len` bytes are unsent.
    fn poll_fill(
        &mut self,
        connection: &Connection,
        cx: &mut Context<'_>,
        len: usize,
    ) -> Poll<Result<(), Failure>> {
        let mut pipe = connection.pipe.borrow_mut();
        while !self.encoder.is_done() && self.unsent.len() < len {
            ready!(pipe.poll_encode(cx, &mut self.encoder, &mut self.unsent))?;
        }
        Poll::Ready(Ok(()))
    }

    fn status(&self) -> StatusCode {
        match self.encoder.error() {
            None => StatusCode::OK,
            Some(error) if UNAVAILABLE.iter().any(|code| error.starts_with(code)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Some(_) => StatusCode::BAD_REQUEST,
        }
    }
}

/// Builds the response to a request that has run, in the memory of that request's `headers`.
pub(super) fn of_replies(
    connection: &Rc<Connection>,
    replies: Replies,
    mut headers: HeaderMap,
) -> Response<ResponseBody> {
    headers.clear();
    set(
        &mut headers,
        header::CONTENT_TYPE,
        replies.encoder.content_type(),
    );
    set(&mut headers, header::CACHE_CONTROL, "no-store");
    if replies.kind == Kind::Events || connection.should_reconnect() {
        set(&mut headers, header::CONNECTION, "close");
    }
    if replies.kind == Kind::Events {
        // nginx would otherwise hold back the messages until they fill its buffer.
        set(&mut headers, PROXY_BUFFERING.clone(), "no");
    }

    // Every read sees all earlier writes, so the token only has to identify the response.
    let number = connection.responses.replace(connection.responses.get() + 1);
    if let Ok(token) = HeaderValue::try_from(format!("{}-{number}", connection.client.id)) {
        headers.insert(&SYNC_TOKEN, token);
    }

    let status = replies.status();
    let body = if replies.encoder.is_done() {
        connection.enter(Stage::Flushing);
        ResponseBody::Whole(replies.unsent.into())
    } else {
        connection.enter(Stage::Streaming);
        ResponseBody::Streamed(Box::new(ReplyStream {
            connection: connection.clone(),
            replies,
            keepalive: Box::pin(sleep(KEEPALIVE_INTERVAL)),
        }))
    };

    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

pub(super) fn of_failure(connection: &Connection, failure: &Failure) -> Response<ResponseBody> {
    connection.enter(Stage::Flushing);
    let body = pontoon_rest::error_body(&failure.to_string());
    let mut response = Response::new(ResponseBody::Whole(body.into()));
    *response.status_mut() = failure.status();

    let headers = response.headers_mut();
    set(headers, header::CONTENT_TYPE, "application/json");
    match failure {
        Failure::Method => set(headers, header::ALLOW, "GET, HEAD, POST, PUT"),
        Failure::NoToken | Failure::WrongToken | Failure::NoCertificate => {
            set(headers, header::WWW_AUTHENTICATE, "Bearer")
        }
        _ => {}
    }
    // Every other failure leaves a body or a reply unread.
    if !matches!(failure, Failure::Invalid(_)) || connection.should_reconnect() {
        set(headers, header::CONNECTION, "close");
    }
    response
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: &'static str) {
    headers.insert(name, HeaderValue::from_static(value));
}

pub(super) enum ResponseBody {
    Whole(Bytes),
    Streamed(Box<ReplyStream>),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let chunk = match self.get_mut() {
            ResponseBody::Whole(bytes) => std::mem::take(bytes),
            ResponseBody::Streamed(stream) => ready!(stream.poll_chunk(cx))?,
        };
        Poll::Ready((!chunk.is_empty()).then(|| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            ResponseBody::Streamed(_) => SizeHint::default(),
        }
    }
}

/// The rest of a response. Replies that the client does not read stay in the session, whose limits
/// apply to them.
pub(super) struct ReplyStream {
    connection: Rc<Connection>,
    replies: Replies,
    keepalive: Pin<Box<Sleep>>,
}

impl ReplyStream {
    /// Returns the next chunk, which is empty at the end.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Failure>> {
        let connection = &self.connection;
        let replies = &mut self.replies;
        let is_between_events = replies.kind == Kind::Events
            && replies.encoder.is_between_replies()
            && replies.unsent.is_empty();
        let is_over =
            connection.phase.get() >= Phase::Closing || !connection.server.live.serves_http();
        if is_between_events && is_over {
            return Poll::Ready(Ok(Bytes::new()));
        }

        let filled = replies.poll_fill(connection, cx, CHUNK_LEN);
        if !replies.unsent.is_empty() {
            connection.count_memory(replies.unsent.capacity());
            return Poll::Ready(Ok(std::mem::take(&mut replies.unsent).into()));
        }

        match filled {
            Poll::Ready(Err(_)) if !is_between_events => Poll::Ready(self.abandon()),
            Poll::Ready(_) => Poll::Ready(Ok(Bytes::new())),
            Poll::Pending if is_between_events => {
                ready!(self.keepalive.as_mut().poll(cx));
                self.keepalive.set(sleep(KEEPALIVE_INTERVAL));
                Poll::Ready(Ok(Bytes::from_static(KEEPALIVE_EVENT)))
            }
            Poll::Pending if connection.phase.get() == Phase::Stopped => {
                Poll::Ready(self.abandon())
            }
            Poll::Pending => Poll::Pending,
        }
    }

    /// Returns the last chunk of a response whose other replies will not arrive, if possible.
    fn abandon(&mut self) -> Result<Bytes, Failure> {
        self.connection.abandon_request();
        let failure = Failure::UnknownOutcome;
        let mut chunk = Vec::new();
        if self
            .replies
            .encoder
            .abandon(&failure.to_string(), &mut chunk)
        {
            Ok(chunk.into())
        } else {
            Err(failure)
        }
    }
}

impl Drop for ReplyStream {
    fn drop(&mut self) {
        self.connection.enter(Stage::Flushing);
    }
}
