//! Errors as problem documents (RFC 9457). This is the only place that chooses an error's HTTP
//! status.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use cli_api::problem::{self, Code};
use client_admin::admin::{Error, ErrorKind};
use proto_cluster::cluster::{NextStep, RefusalCode};

use super::advice;

pub(super) const MEDIA_TYPE: &str = "application/problem+json";

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Usage => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::Denied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        Code::Invalid
        | Code::AlreadyExists
        | Code::NoSpace
        | Code::InUse
        | Code::WrongState
        | Code::NeedsUpgrade
        | Code::NeedsConfirmation
        | Code::Interrupted
        | Code::Damaged => StatusCode::CONFLICT,
        Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Code::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
        Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::TimedOut => StatusCode::GATEWAY_TIMEOUT,
    }
}

/// The next step, unless the error has a more exact one.
fn usual_step(code: Code, reason: Option<RefusalCode>) -> NextStep {
    match (code, reason) {
        (Code::Usage | Code::Invalid, None | Some(RefusalCode::Invalid)) => {
            NextStep::CorrectRequest
        }
        (Code::TooLarge | Code::MethodNotAllowed, _) => NextStep::CorrectRequest,
        (Code::NeedsUpgrade, _) => NextStep::FinishUpgrade,
        (
            Code::Interrupted
            | Code::TooManyRequests
            | Code::Failed
            | Code::Unavailable
            | Code::TimedOut,
            _,
        ) => NextStep::Retry,
        _ => NextStep::RemoveCause,
    }
}

/// A request's failure, from which the response's status, headers and body follow.
#[derive(Debug)]
pub(super) struct Problem {
    pub code: Code,
    reason: Option<RefusalCode>,
    detail: String,
    next: String,
    step: Option<Box<NextStep>>,
    retry_after_secs: Option<u64>,
}

impl Problem {
    pub fn new(code: Code, detail: impl ToString) -> Self {
        let step = usual_step(code, None);
        Self {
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
        Self {
            retry_after_secs: Some(retry_after_secs),
            ..problem.next(format!("try again in {retry_after_secs} s"))
        }
    }

    /// Replaces the step with a sentence.
    pub fn next(self, next: impl Into<String>) -> Self {
        Self {
            next: next.into(),
            step: None,
            ..self
        }
    }

    pub fn step(self, step: NextStep) -> Self {
        Self {
            next: advice::words(&step),
            step: Some(Box::new(step)),
            ..self
        }
    }

    pub fn because(self, reason: RefusalCode) -> Self {
        Self {
            reason: Some(reason),
            ..self
        }
    }

    fn body(self) -> problem::Problem {
        let status = http_status(self.code);
        problem::Problem {
            r#type: "about:blank".to_owned(),
            title: status.canonical_reason().unwrap_or_default().to_owned(),
            status: status.as_u16(),
            code: self.code.into(),
            reason: self.reason,
            detail: self.detail,
            next: self.next,
            step: self.step.map(|step| *step),
        }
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
        let problem = Self {
            reason: error.reason,
            ..Self::new(code, &error.message)
        };
        match error.advice(advice::words) {
            Some(next) => Self {
                next,
                step: error.step.map(Box::new),
                ..problem
            },
            None => problem.step(usual_step(code, error.reason)),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let challenge =
            (self.code == Code::Unauthenticated).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        let retry = self
            .retry_after_secs
            .map(|seconds| [(header::RETRY_AFTER, seconds.to_string())]);
        let media_type = [(header::CONTENT_TYPE, MEDIA_TYPE)];
        (
            http_status(self.code),
            media_type,
            challenge,
            retry,
            axum::Json(self.body()),
        )
            .into_response()
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{
        BadValue, MirrorName, NeededRoom, NoPlace, OverLimit, PoolClass, Refused,
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn advice_names_routes_and_fields_instead_of_flags() {
        let refusal = Refused::Mirror {
            mirror: MirrorName {
                volume: "db".into(),
                index: 0,
            },
            why: NoPlace::NoNode {
                need: NeededRoom {
                    bytes: 1 << 20,
                    class: PoolClass::Auto,
                },
            },
        };
        let problem = json!(Problem::from(Error::from(refusal)).body());
        assert_eq!(problem["reason"], "no-target");
        assert_eq!(
            problem["step"],
            json!({"action": "make-room", "volume": "db"})
        );
        assert!(
            problem["next"]
                .as_str()
                .unwrap()
                .contains("PATCH /api/v1/volumes/db")
        );
        assert!(!problem.to_string().contains("--"), "{problem}");
    }

    #[test]
    fn only_a_bad_value_points_to_the_document() {
        let step = |refused: Refused| Problem::from(Error::from(refused)).step.map(|step| *step);
        assert_eq!(
            step(BadValue::SizeZero.into()),
            Some(NextStep::CorrectRequest)
        );
        assert_eq!(
            step(OverLimit::Settings { most: 1 }.into()),
            Some(NextStep::RemoveCause)
        );
    }
}
