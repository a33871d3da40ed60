//! API error responses. Every error is an HTTP status with a `{"code", "message"}` body, whether
//! the path, the method, the query, the body or the operation itself was at fault.

use axum::Json;
use axum::extract::rejection::{JsonRejection, PathRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use utoipa::{IntoResponses, ToSchema};

use pontoon_console_provisioning::Error;

/// An error response.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Wrong)]
pub(crate) struct ErrorBody {
    /// A stable, machine-readable error code, such as `invalid` or `no-service`.
    pub code: String,
    /// A human-readable description of the error and how to fix it.
    pub message: String,
}

/// The error responses of every route.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "only the OpenAPI document uses it")]
pub(crate) enum CommonErrors {
    /// The request is malformed.
    #[response(status = 400)]
    Malformed(ErrorBody),
    /// The API token is missing or invalid.
    #[response(status = 401)]
    Unauthorized(ErrorBody),
    /// The token's role does not permit this operation.
    #[response(status = 403)]
    Forbidden(ErrorBody),
    /// The resource does not exist.
    #[response(status = 404)]
    Missing(ErrorBody),
    /// The operation is not possible in the current state.
    #[response(status = 409)]
    Conflict(ErrorBody),
}

/// The additional error responses of routes that take a body.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "only the OpenAPI document uses it")]
pub(crate) enum BodyErrors {
    /// The request body is too large.
    #[response(status = 413)]
    TooLong(ErrorBody),
    /// The content type is not `application/json`.
    #[response(status = 415)]
    NoJson(ErrorBody),
    /// The request contains an invalid value.
    #[response(status = 422)]
    Invalid(ErrorBody),
}

/// An API error with its HTTP status.
#[derive(Debug)]
pub(crate) struct Problem(StatusCode, ErrorBody);

impl Problem {
    fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Problem {
        let code = code.to_string();
        let message = pontoon_common::secret::redact(&message.into());
        Problem(status, ErrorBody { code, message })
    }

    /// The error for a request body that exceeds the size limit.
    pub(crate) fn too_long(limit: usize) -> Problem {
        let message = format!("the request body exceeds the limit of {limit} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too-long", message)
    }

    /// The error for a client that has reached its connection limit behind a proxy.
    pub(crate) fn too_many_connections() -> Problem {
        let message = "too many open connections from your address; close some and try again";
        Problem::new(StatusCode::TOO_MANY_REQUESTS, "too-many", message)
    }

    /// The error for a missing API token, or for an invalid one if a token was `sent`.
    pub(crate) fn unauthorized(sent: bool) -> Problem {
        let message = if sent {
            "invalid API token: it has expired, was revoked, or belongs to another console; \
             ask an administrator for a new one. If its creator uses single sign-on, they may only \
             need to sign in again"
        } else {
            "missing API token; send the header Authorization: Bearer TOKEN"
        };
        Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
    }

    /// The error for a path that matches no route.
    pub(crate) fn no_path(uri: &Uri) -> Problem {
        let message = format!(
            "unknown path {}; /openapi.json lists the available routes",
            uri.path()
        );
        Problem::new(StatusCode::NOT_FOUND, "no-path", message)
    }

    /// The error for an HTTP method that the route does not support.
    pub(crate) fn no_method() -> Problem {
        let message = "method not allowed; the Allow header lists the methods of this path";
        Problem::new(StatusCode::METHOD_NOT_ALLOWED, "no-method", message)
    }

    /// Whether a path belongs to the API, whose errors are JSON rather than pages.
    pub(crate) fn is_api_path(uri: &Uri) -> bool {
        uri.path().starts_with("/api/") || ["/openapi.json", "/metrics"].contains(&uri.path())
    }
}

impl From<anyhow::Error> for Problem {
    fn from(error: anyhow::Error) -> Problem {
        Error::Failed(error).into()
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let (status, code) = status_and_code(&error);
        if let Error::Failed(error) = &error {
            tracing::error!("API request failed: {error:#}");
        }
        Problem::new(status, code, error.to_string())
    }
}

/// The HTTP status and machine-readable code of an error.
pub(crate) fn status_and_code(error: &Error) -> (StatusCode, &'static str) {
    match error {
        Error::NoService(_) => (StatusCode::NOT_FOUND, "no-service"),
        Error::Missing(_) => (StatusCode::NOT_FOUND, "not-there"),
        Error::Invalid(_) => (StatusCode::UNPROCESSABLE_ENTITY, "invalid"),
        Error::Forbidden(_) => (StatusCode::FORBIDDEN, "forbidden"),
        Error::Conflict(_) => (StatusCode::CONFLICT, "conflict"),
        Error::Failed(_) => (StatusCode::INTERNAL_SERVER_ERROR, "failed"),
    }
}

macro_rules! impl_from_rejection {
    ($($rejection:ty),*) => { $(
        impl From<$rejection> for Problem {
            fn from(rejection: $rejection) -> Problem {
                Problem::new(rejection.status(), "invalid", rejection.body_text())
            }
        }
    )* };
}
impl_from_rejection!(JsonRejection, PathRejection, QueryRejection);

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = (self.0, Json(self.1)).into_response();
        if self.0 == StatusCode::UNAUTHORIZED {
            let scheme = axum::http::HeaderValue::from_static("Bearer");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, scheme);
        }
        response
    }
}

/// Extracts a body that must be a JSON object.
pub(crate) struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Self::Rejection> {
        // Parse a map first, because serde would also accept an array as a struct.
        let object = Json::<serde_json::Map<String, Value>>::from_request(request, state).await?;
        let parsed = serde_json::from_value(Value::Object(object.0));
        parsed
            .map(Body)
            .map_err(|e| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", e.to_string()))
    }
}

/// Extracts path parameters, and rejects invalid ones with a [`Problem`].
#[derive(FromRequestParts)]
#[from_request(via(axum::extract::Path), rejection(Problem))]
pub(crate) struct Path<T>(pub T);

/// Extracts query parameters, and rejects invalid ones with a [`Problem`].
#[derive(FromRequestParts)]
#[from_request(via(axum::extract::Query), rejection(Problem))]
pub(crate) struct Query<T>(pub T);
