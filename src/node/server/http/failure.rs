//! The reasons for which a request gets no replies to its commands.
//!
//! Invariant: only after [`Failure::UnknownOutcome`] may a command have run.

use hyper::StatusCode;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("ERR HTTP is turned off for this service; set `http` to yes")]
    TurnedOff,
    #[error("LOADING the node is loading its data and settings; try again later")]
    Loading,
    #[error("ERR HTTP clients cannot follow redirections between shards; set `redirect` to no")]
    Redirects,
    #[error("ERR this HTTP method is not supported; use GET, HEAD, POST or PUT")]
    Method,
    #[error("NOAUTH the request has no token; send the header `Authorization: Bearer TOKEN`")]
    NoToken,
    #[error("WRONGPASS invalid token; use the default user's password, or USER:PASSWORD")]
    WrongToken,
    #[error(
        "WRONGPASS `Bearer certificate` needs a client certificate that names an enabled user, on \
         a connection that has sent no other token"
    )]
    NoCertificate,
    /// A signed token is authentic, and AUTH has named the reason for refusing it.
    #[error("{0}")]
    RefusedToken(String),
    /// AUTH has failed for another reason, such as LOADING.
    #[error("{0}")]
    Login(String),
    #[error(transparent)]
    Invalid(#[from] pontoon_rest::Error),
    #[error("ERR the request's body is incomplete, or its chunked encoding is invalid")]
    BrokenBody,
    #[error("ERR the request's body is larger than {0} bytes; split the request")]
    TooLarge(usize),
    #[error("ERR the request arrived too slowly, and has not run; send it again")]
    TooSlow,
    #[error("OOM there is no memory for a request of this size; split it, or try again later")]
    NoMemory,
    #[error("ERR max number of clients reached")]
    TooManyClients,
    #[error("TRYAGAIN the server ended the session, and the request has not run; send it again")]
    NotStarted,
    #[error(
        "UNKNOWN the request was interrupted by a failover, a timeout or the end of its session, \
         and may have taken effect; check the data before you repeat a write"
    )]
    UnknownOutcome,
}

impl Failure {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Failure::Invalid(_) | Failure::BrokenBody => StatusCode::BAD_REQUEST,
            Failure::NoToken
            | Failure::WrongToken
            | Failure::NoCertificate
            | Failure::RefusedToken(_) => StatusCode::UNAUTHORIZED,
            Failure::TurnedOff | Failure::Redirects => StatusCode::FORBIDDEN,
            Failure::Method => StatusCode::METHOD_NOT_ALLOWED,
            Failure::TooSlow => StatusCode::REQUEST_TIMEOUT,
            Failure::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Failure::Login(_)
            | Failure::Loading
            | Failure::NoMemory
            | Failure::TooManyClients
            | Failure::NotStarted
            | Failure::UnknownOutcome => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}
