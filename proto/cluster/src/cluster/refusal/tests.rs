use super::*;
use crate::cluster::{NextStep, Principal, RequestSetting};

#[test]
fn code_sentence_and_step_follow_from_the_variant() {
    let explanation = Refused::volume("db", VolumeIs::Protected).explain();
    let cause = "volume db is protected from deletion, rollback and overwriting";
    assert_eq!(explanation.code, RefusalCode::Protected);
    assert_eq!(explanation.cause(), cause);
    assert_eq!(
        explanation.step,
        Some(NextStep::Unprotect {
            volume: "db".into()
        })
    );
    assert_eq!(
        explanation.refusal.to_string(),
        format!("{cause}; `cluster set-volume db --protect off` lifts that")
    );
}

#[test]
fn a_setting_is_a_flag_only_in_the_stored_sentence() {
    let explanation = Refused::from(BadValue::ScheduleInterval).explain();
    let why = "must be from 10 seconds to 366 days";
    let setting = RequestSetting::Interval;
    assert_eq!(explanation.refusal, Refusal::invalid("--every", why));
    assert_eq!(explanation.cause(), format!("the interval: {why}"));
    assert_eq!(explanation.step, Some(NextStep::CorrectSetting { setting }));
}

#[test]
fn an_unusable_node_has_a_colon_only_in_the_stored_sentence() {
    let refused = Refused::from(MemberRefusal::Down { node: "a".into() });
    assert_eq!(refused.explain().cause(), "a is down");
    assert_eq!(refused.to_string(), "a: is down; start it first");
}

#[test]
fn a_received_refusal_gets_no_second_advice() {
    let admin = Principal::Admin("ada".into());
    let explanation = Refused::from(SecurityRefusal::LastAdmin { admin }).explain();
    assert_eq!(Refused::from(explanation.clone()).explain(), explanation);
}

#[test]
fn a_pool_with_replicas_names_five_volumes() {
    let sentence = |count: usize| {
        let refusal = MemberRefusal::HoldsReplicas {
            node: "a".into(),
            pool: Some("p".into()),
            volumes: (1..=count).map(|number| format!("v{number}")).collect(),
        };
        Refused::from(refusal).to_string()
    };
    let cause = "cannot remove pool p of a: it holds replicas of v1, v2, v3, v4, v5";
    let advice = "move them with `cluster drain-pool a p`";
    assert_eq!(sentence(5), format!("{cause}; {advice}"));
    assert_eq!(sentence(7), format!("{cause} and 2 more; {advice}"));
}
