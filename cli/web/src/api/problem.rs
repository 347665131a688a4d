//! Errors as problem documents (RFC 9457). This is the only place that chooses an error's HTTP status.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use client::admin::{Error, ErrorKind};
use serde::Serialize;
use utoipa::ToSchema;

pub(super) const MEDIA_TYPE: &str = "application/problem+json";

/// The cause of an error. A later release may add codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Code {
    Usage,
    Unauthenticated,
    Denied,
    NotFound,
    MethodNotAllowed,
    Invalid,
    AlreadyExists,
    NoSpace,
    InUse,
    WrongState,
    NeedsUpgrade,
    NeedsConfirmation,
    Interrupted,
    Damaged,
    TooLarge,
    TooManyRequests,
    Failed,
    Unavailable,
    TimedOut,
}

impl Code {
    fn status(self) -> StatusCode {
        match self {
            Self::Usage => StatusCode::BAD_REQUEST,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Denied => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::Invalid
            | Self::AlreadyExists
            | Self::NoSpace
            | Self::InUse
            | Self::WrongState
            | Self::NeedsUpgrade
            | Self::NeedsConfirmation
            | Self::Interrupted
            | Self::Damaged => StatusCode::CONFLICT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Self::Failed => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    /// The next step, unless the error has a more exact one.
    fn advice(self) -> &'static str {
        match self {
            Self::Usage | Self::Invalid => "correct the request; GET /api/v1/openapi.json describes it",
            Self::NeedsUpgrade => "upgrade every member, then run `cluster finish-upgrade`",
            _ => "check GET /api/v1/status, then repeat the request",
        }
    }
}

/// An error (RFC 9457).
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Problem {
    /// Always `about:blank`. Programs should decide by `code`.
    r#type: &'static str,
    /// The name of the HTTP status.
    title: &'static str,
    status: u16,
    pub code: Code,
    /// The object and the cause, for people.
    detail: String,
    /// The suggested next step, for people.
    next: String,
    #[serde(skip)]
    retry_after_secs: Option<u64>,
}

impl Problem {
    pub fn new(code: Code, detail: impl ToString) -> Self {
        Self {
            r#type: "about:blank",
            title: code.status().canonical_reason().unwrap_or_default(),
            status: code.status().as_u16(),
            code,
            detail: detail.to_string(),
            next: code.advice().to_owned(),
            retry_after_secs: None,
        }
    }

    /// The request does not match the OpenAPI document.
    pub fn usage(detail: impl ToString) -> Self {
        Self::new(Code::Usage, detail)
    }

    /// A limit of the server is reached.
    pub fn busy(detail: impl ToString, retry_after_secs: u64) -> Self {
        let problem = Self::new(Code::TooManyRequests, detail);
        Self { retry_after_secs: Some(retry_after_secs), ..problem.next(format!("try again in {retry_after_secs} s")) }
    }

    pub fn next(self, next: impl Into<String>) -> Self {
        Self { next: next.into(), ..self }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let code = match error.kind {
            // The request has passed the document's rules by now.
            ErrorKind::Usage | ErrorKind::Invalid => Code::Invalid,
            ErrorKind::AlreadyExists => Code::AlreadyExists,
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::NoSpace => Code::NoSpace,
            ErrorKind::InUse => Code::InUse,
            ErrorKind::WrongState => Code::WrongState,
            ErrorKind::Denied => Code::Denied,
            ErrorKind::NeedsUpgrade => Code::NeedsUpgrade,
            ErrorKind::NeedsConfirmation => Code::NeedsConfirmation,
            ErrorKind::Unavailable => Code::Unavailable,
            ErrorKind::TimedOut => Code::TimedOut,
            ErrorKind::Interrupted => Code::Interrupted,
            ErrorKind::Damaged => Code::Damaged,
            _ => Code::Failed,
        };
        Self::new(code, error.message).next(error.next.unwrap_or_else(|| code.advice().to_owned()))
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let challenge = (self.code == Code::Unauthenticated).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        let retry = self.retry_after_secs.map(|seconds| [(header::RETRY_AFTER, seconds.to_string())]);
        let media_type = [(header::CONTENT_TYPE, MEDIA_TYPE)];
        (self.code.status(), media_type, challenge, retry, axum::Json(self)).into_response()
    }
}
