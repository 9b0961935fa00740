//! Builds HTTP responses: JSON on success, and the common error format on failure.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use landfall_proto::{Class, Refusal};
use landfall_vm::attach::wire::status_of;
use serde::Serialize;

use crate::codes;
use crate::shapes::Failure;

/// An error response: a `Refusal` and its HTTP status, which by default follows from the error class.
#[derive(Debug)]
pub(crate) struct ErrorResponse {
    refusal: Refusal,
    status: StatusCode,
}

impl From<Refusal> for ErrorResponse {
    fn from(refusal: Refusal) -> Self {
        let status = StatusCode::from_u16(status_of(refusal.class)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { refusal, status }
    }
}

impl ErrorResponse {
    /// Creates an error response with a more specific status than the error class implies.
    pub(crate) fn with_status(status: StatusCode, refusal: Refusal) -> Self {
        Self { refusal, status }
    }

    /// Creates the `busy` response for a concurrency limit, which `limit` describes.
    pub(super) fn busy(limit: &str) -> Self {
        let refusal = Refusal::new(Class::Failed, codes::BUSY, format!("this agent has reached its limit of {limit}"));
        Self::with_status(
            StatusCode::SERVICE_UNAVAILABLE,
            refusal.remedy("try again later, or stop a `landfall` command that is still waiting"),
        )
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        json(self.status, &Failure::from(self.refusal))
    }
}

/// Builds a response whose body is `value` as one line of JSON.
pub(super) fn json<T: Serialize>(status: StatusCode, value: &T) -> Response {
    // Serialization fails only for maps with non-string keys, which no API type has.
    let mut text = serde_json::to_vec(value).unwrap_or_else(|_| b"null".to_vec());
    text.push(b'\n');
    (status, [(header::CONTENT_TYPE, "application/json")], Body::from(text)).into_response()
}
