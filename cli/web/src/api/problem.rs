//! Errors as problem documents (RFC 9457). This is the only place that chooses an error's HTTP status.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use client::admin::{Error, ErrorKind};
use proto::cluster::{NextStep, RefusalCode};
use serde::Serialize;
use utoipa::ToSchema;

use super::advice;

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
    fn usual_step(self, reason: Option<RefusalCode>) -> NextStep {
        match (self, reason) {
            (Self::Usage | Self::Invalid, None | Some(RefusalCode::Invalid)) => NextStep::CorrectRequest,
            (Self::TooLarge | Self::MethodNotAllowed, _) => NextStep::CorrectRequest,
            (Self::NeedsUpgrade, _) => NextStep::FinishUpgrade,
            (Self::Interrupted | Self::TooManyRequests | Self::Failed | Self::Unavailable | Self::TimedOut, _) => {
                NextStep::Retry
            }
            _ => NextStep::RemoveCause,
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
    /// More exact than `code`. A later release may add reasons.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    reason: Option<RefusalCode>,
    /// The object and the cause, for people.
    detail: String,
    /// The suggested next step, for people.
    next: String,
    /// The next step for programs: an `action` and its arguments. A later release may add actions.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    step: Option<Box<NextStep>>,
    #[serde(skip)]
    retry_after_secs: Option<u64>,
}

impl Problem {
    pub fn new(code: Code, detail: impl ToString) -> Self {
        let step = code.usual_step(None);
        Self {
            r#type: "about:blank",
            title: code.status().canonical_reason().unwrap_or_default(),
            status: code.status().as_u16(),
            code,
            detail: detail.to_string(),
            next: advice::words(&step),
            reason: None,
            step: Some(Box::new(step)),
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

    /// Replaces the step with a sentence.
    pub fn next(self, next: impl Into<String>) -> Self {
        Self { next: next.into(), step: None, ..self }
    }

    pub fn step(self, step: NextStep) -> Self {
        Self { next: advice::words(&step), step: Some(Box::new(step)), ..self }
    }

    pub fn because(self, reason: RefusalCode) -> Self {
        Self { reason: Some(reason), ..self }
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
        let problem = Self { reason: error.reason, ..Self::new(code, &error.message) };
        match error.advice(advice::words) {
            Some(next) => Self { next, step: error.step.map(Box::new), ..problem },
            None => problem.step(code.usual_step(error.reason)),
        }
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

#[cfg(test)]
mod tests {
    use proto::cluster::CodedRefusal;
    use serde_json::json;

    use super::*;

    #[test]
    fn advice_names_routes_and_fields_instead_of_flags() {
        let refusal = CodedRefusal::new(RefusalCode::NoTarget, "mirror 0", "has no node to move to")
            .advising("use --replicas", NextStep::MakeRoom { volume: "db".into() });
        let problem = json!(Problem::from(Error::from(refusal)));
        assert_eq!(problem["reason"], "no-target");
        assert_eq!(problem["step"], json!({"action": "make-room", "volume": "db"}));
        assert!(problem["next"].as_str().unwrap().contains("PATCH /api/v1/volumes/db"));
        assert!(!problem.to_string().contains("--"), "{problem}");
    }

    #[test]
    fn only_a_bad_value_points_to_the_document() {
        let step = |code| Problem::from(Error::from(CodedRefusal::new(code, "a", "b"))).step.map(|step| *step);
        assert_eq!(step(RefusalCode::Invalid), Some(NextStep::CorrectRequest));
        assert_eq!(step(RefusalCode::LastOne), Some(NextStep::RemoveCause));
    }
}
