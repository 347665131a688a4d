//! A refusal in a gRPC status.

use proto_cluster::cluster::{Explanation, NextStep, Refusal, RefusalCode, Refused};
use proto_cluster::json::{from_document, to_document};
use proto_messages::pb;

/// The status code that a refusal travels with.
pub fn grpc_code(refusal: &Refusal) -> tonic::Code {
    use tonic::Code;
    match refusal {
        Refusal::NotLeader { .. } | Refusal::Unavailable { .. } => Code::Unavailable,
        Refusal::NotFound { .. } => Code::NotFound,
        Refusal::AlreadyExists { .. } => Code::AlreadyExists,
        Refusal::Invalid { .. } => Code::InvalidArgument,
        Refusal::TooFewNodes { .. } | Refusal::NoSpace { .. } => Code::ResourceExhausted,
        Refusal::InUse { .. }
        | Refusal::Superseded { .. }
        | Refusal::SetChanged { .. }
        | Refusal::WrongState { .. }
        | Refusal::Forgotten { .. }
        | Refusal::OtherCluster { .. } => Code::FailedPrecondition,
        Refusal::Rejudge { .. } => Code::Aborted,
    }
}

/// A status with the refusal's sentence as the message, and its fields, code and next step in the
/// details.
pub fn to_status(refused: impl Into<Refused>) -> tonic::Status {
    let Explanation {
        refusal,
        code,
        step,
        bare_cause,
    } = refused.into().explain();
    let status = grpc_code(&refusal);
    let message = refusal.to_string();
    let details = pb::Refusal {
        code: code.to_string(),
        step: step.map(|step| to_document(&step)).unwrap_or_default(),
        cause: bare_cause.unwrap_or_default(),
        ..pb::Refusal::from(refusal)
    };
    tonic::Status::with_details(
        status,
        message,
        prost::Message::encode_to_vec(&details).into(),
    )
}

/// The refusal in a status; `None` for other errors, such as transport errors.
pub fn from_status(status: &tonic::Status) -> Option<Refused> {
    let details: pb::Refusal = prost::Message::decode(status.details()).ok()?;
    let pb::Refusal {
        kind,
        code,
        step,
        cause,
    } = details;
    let refusal = Refusal::try_from(pb::Refusal {
        kind,
        ..pb::Refusal::default()
    })
    .ok()?;
    if code.is_empty() {
        return Some(Explanation::recognise(refusal).into());
    }
    let step = from_document::<NextStep>("step", &step).ok();
    // If the step is from a later release, the advice in the whole sentence takes its place.
    let bare_cause = (step.is_some() && !cause.is_empty()).then_some(cause);
    Some(Refused::from(Explanation {
        refusal,
        code: code.parse().unwrap_or(RefusalCode::Other),
        step,
        bare_cause,
    }))
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::TooOld;
    use proto_cluster::level::{FeatureLevel, Software};

    use super::*;

    fn too_old() -> Refused {
        Refused::from(TooOld::Gateway {
            volume: "tank".into(),
            gateway: "a".into(),
            needed: FeatureLevel(4),
            software: Software::unreported(),
        })
    }

    fn read(status: &tonic::Status) -> Option<Explanation> {
        from_status(status).map(|refused| refused.explain())
    }

    fn with_details(details: &pb::Refusal) -> tonic::Status {
        let details = prost::Message::encode_to_vec(details).into();
        tonic::Status::with_details(tonic::Code::InvalidArgument, "", details)
    }

    #[test]
    fn code_and_step_survive_the_wire_and_change_nothing_for_older_programs() {
        let status = to_status(too_old());
        assert_eq!(read(&status), Some(too_old().explain()));
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert_eq!(status.message(), too_old().stored().to_string());
        let details: pb::Refusal = prost::Message::decode(status.details()).unwrap();
        assert_eq!(Refusal::try_from(details), Ok(too_old().stored()));
        assert_eq!(read(&tonic::Status::internal("elsewhere")), None);
    }

    #[test]
    fn only_a_refusal_without_a_code_is_recognised_by_its_sentence() {
        let without_code = with_details(&too_old().stored().into());
        assert_eq!(read(&without_code), Some(too_old().explain()));
        let lookalike = Refused::from(too_old().stored());
        assert_eq!(
            read(&to_status(lookalike.clone())),
            Some(lookalike.explain())
        );
    }

    #[test]
    fn a_later_code_and_step_leave_the_whole_sentence() {
        let details = pb::Refusal {
            code: "on-fire".into(),
            step: br#"{"action": "extinguish"}"#.to_vec(),
            cause: "it burns".into(),
            ..pb::Refusal::from(too_old().stored())
        };
        let read = read(&with_details(&details)).unwrap();
        assert_eq!(
            (read.code, read.cause()),
            (RefusalCode::Other, too_old().to_string())
        );
        assert_eq!(read.step, None);
    }
}
