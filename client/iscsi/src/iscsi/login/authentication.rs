//! The target's side of the security stage (RFC 7143 §12.1.3):
//!
//! | The initiator sends | The target answers |
//! |---|---|
//! | AuthMethod | AuthMethod |
//! | CHAP_A | CHAP_A, CHAP_I, CHAP_C |
//! | CHAP_N, CHAP_R; for mutual CHAP also CHAP_I, CHAP_C | for mutual CHAP, CHAP_N, CHAP_R |

use proto_cluster::cluster::Chap;

use super::status;
use crate::iscsi::chap::{Algorithm, Challenge};
use crate::iscsi::text::Outgoing;

/// The keys of the security stage, in the order of the exchange.
pub(super) const KEYS: [&str; 6] = [
    "AuthMethod",
    "CHAP_A",
    "CHAP_N",
    "CHAP_R",
    "CHAP_I",
    "CHAP_C",
];

const NEEDS_CHAP: &str = "the initiator must authenticate with CHAP";

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Method,
    Algorithm,
    Response(Algorithm, Challenge),
    Passed,
}

#[derive(Debug, Default)]
pub(super) struct Authentication {
    phase: Phase,
    /// Taken when it is sent.
    pub(super) challenge: Option<Challenge>,
    /// The credentials that the initiator may use. A discovery session may use those of any target.
    pub(super) accepted: Vec<Chap>,
    /// Whether the login fails without CHAP.
    pub(super) required: bool,
    /// Whether the target has answered a challenge.
    pub(super) mutual: bool,
}

impl Authentication {
    /// Handles the security keys among a request's pairs.
    pub(super) fn step(
        &mut self,
        pairs: &[(String, String)],
        out: &mut Outgoing,
    ) -> Result<(), (u16, &'static str)> {
        let values = KEYS.map(|wanted| {
            pairs
                .iter()
                .find(|(key, _)| key == wanted)
                .map(|(_, value)| value.as_str())
        });
        self.advance(values, out)
            .map_err(|reason| (status::AUTHENTICATION, reason))
    }

    fn advance(
        &mut self,
        values: [Option<&str>; 6],
        out: &mut Outgoing,
    ) -> Result<(), &'static str> {
        self.phase = match (&self.phase, values) {
            (_, [None, None, None, None, None, None]) => return Ok(()),
            (Phase::Method, [Some(methods), None, None, None, None, None]) => {
                let offers = |wanted| methods.split(',').any(|method| method == wanted);
                if offers("CHAP") && !self.accepted.is_empty() {
                    out.pair("AuthMethod", "CHAP");
                    Phase::Algorithm
                } else if offers("None") && !self.required {
                    out.pair("AuthMethod", "None");
                    Phase::Passed
                } else {
                    return Err(if self.required {
                        NEEDS_CHAP
                    } else {
                        "no authentication method in common"
                    });
                }
            }
            (Phase::Algorithm, [None, Some(algorithms), None, None, None, None]) => {
                let algorithm =
                    Algorithm::choose(algorithms).ok_or("no CHAP algorithm in common")?;
                let mut challenge = self
                    .challenge
                    .take()
                    .ok_or("the target has no CHAP challenge")?;
                if algorithm == Algorithm::Md5 {
                    // Old initiators expect a challenge as long as the hash.
                    challenge.bytes.truncate(16);
                }
                out.pair("CHAP_A", &(algorithm as u8).to_string());
                for (key, value) in challenge.pairs().iter() {
                    out.pair(key, value);
                }
                Phase::Response(algorithm, challenge)
            }
            (
                Phase::Response(algorithm, ours),
                [None, None, Some(user), Some(response), id, bytes],
            ) => {
                // Hash first, so that the time taken does not show whether the user name is right.
                let fits = |chap: &&Chap| {
                    ours.is_answered(*algorithm, &chap.initiator.secret, response)
                        && chap.initiator.user == user
                };
                let chap = self
                    .accepted
                    .iter()
                    .find(fits)
                    .ok_or("wrong CHAP user name or secret")?;
                if id.is_some() || bytes.is_some() {
                    let theirs = id
                        .zip(bytes)
                        .and_then(|(id, bytes)| Challenge::parse(id, bytes));
                    // §9.2.1: the target must not answer its own challenge.
                    let theirs = theirs.filter(|theirs| theirs.bytes != ours.bytes);
                    let theirs =
                        theirs.ok_or("the initiator's CHAP challenge is malformed or reflected")?;
                    let target = chap
                        .target
                        .as_ref()
                        .ok_or("the initiator's entry has no secret for mutual CHAP")?;
                    out.pair("CHAP_N", &target.user);
                    out.pair("CHAP_R", &theirs.response(*algorithm, &target.secret));
                    self.mutual = true;
                }
                Phase::Passed
            }
            _ => return Err("CHAP keys are missing or out of order"),
        };
        Ok(())
    }

    /// Whether the login may go beyond the security stage. It may not while an exchange is in
    /// progress.
    pub(super) fn may_leave(&self) -> Result<bool, (u16, &'static str)> {
        match self.phase {
            Phase::Method if self.required => Err((status::AUTHENTICATION, NEEDS_CHAP)),
            Phase::Method | Phase::Passed => Ok(true),
            Phase::Algorithm | Phase::Response(..) => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{ChapIdentity, ChapSecret};

    use super::super::tests::{NAMES, first};
    use super::super::*;
    use super::*;

    struct Protected(Chap);

    impl Targets for Protected {
        fn has_target(&self, _: &str) -> bool {
            true
        }
        fn may_come(&self, _: &str) -> bool {
            false
        }
        fn has_session(&self, _: u16) -> bool {
            false
        }
        fn admit(&self, _: &str, _: &str) -> Result<Grant, (u16, &'static str)> {
            Ok(Grant {
                chap: Some(self.0.clone()),
                ..Grant::default()
            })
        }
    }

    fn identity(user: &str) -> ChapIdentity {
        ChapIdentity {
            user: user.into(),
            secret: ChapSecret::new(&format!("the secret of {user}")).unwrap(),
        }
    }

    fn challenge() -> Challenge {
        Challenge {
            id: 1,
            bytes: vec![0xab; 32],
        }
    }

    /// Sends each text in `stage`, always asking for the full-feature phase. Returns the last
    /// response's text if the login succeeds, and otherwise its status.
    fn log_in(stage: u8, texts: &[&str]) -> Result<String, u16> {
        let targets = Protected(Chap {
            initiator: identity("host"),
            target: Some(identity("target")),
        });
        let mut login = Login::new(1).with_challenge(challenge());
        for (index, text) in texts.iter().enumerate() {
            let text = format!(
                "{}{}",
                if index == 0 { NAMES } else { "" },
                text.replace(' ', "\0")
            );
            match login.step(
                &request::Login { stage, ..first() },
                text.as_bytes(),
                &targets,
            ) {
                Next::Respond(..) => {}
                Next::Agreed(_, text, _) => return Ok(String::from_utf8_lossy(&text).into_owned()),
                Next::Refuse(
                    Response {
                        body: response::Body::Login(body),
                        ..
                    },
                    _,
                ) => return Err(body.status),
                next => panic!("{next:?}"),
            }
        }
        Err(0)
    }

    fn answer(user: &str, secret_of: &str) -> String {
        format!(
            "CHAP_N={user} CHAP_R={}",
            challenge().response(Algorithm::Sha256, &identity(secret_of).secret)
        )
    }

    #[test]
    fn login_needs_the_whole_exchange() {
        let method = "AuthMethod=None,CHAP";
        let algorithm = "CHAP_A=7,5";
        let right = answer("host", "host");
        assert_eq!(log_in(0, &[method, algorithm, &right]), Ok(String::new()));
        assert_eq!(
            log_in(0, &[method, "", algorithm, "", ""]),
            Err(0),
            "asking to leave the stage has no effect"
        );
        assert_eq!(
            log_in(1, &[""]),
            Err(status::AUTHENTICATION),
            "the security stage was left out"
        );
        let reflected = format!("{right} CHAP_I=2 CHAP_C={}", challenge().pairs()[1].1);
        let refused: [&[&str]; 10] = [
            &[""],
            &["AuthMethod=None"],
            &[method, "CHAP_A=6"],
            &[method, &right],
            &[method, algorithm, "CHAP_N=host"],
            &[method, algorithm, "CHAP_N=host CHAP_R=0x"],
            &[method, algorithm, &answer("other", "host")],
            &[method, algorithm, &answer("host", "target")],
            &[method, algorithm, &format!("{right} CHAP_I=2")],
            &[method, algorithm, &reflected],
        ];
        for texts in refused {
            assert_eq!(log_in(0, texts), Err(status::AUTHENTICATION), "{texts:?}");
        }
    }

    #[test]
    fn target_answers_the_challenge_of_an_authenticated_initiator() {
        let mutual = format!("{} CHAP_I=9 CHAP_C=0bAQI=", answer("host", "host"));
        let response = Challenge {
            id: 9,
            bytes: vec![1, 2],
        }
        .response(Algorithm::Sha256, &identity("target").secret);
        assert_eq!(
            log_in(0, &["AuthMethod=CHAP", "CHAP_A=7", &mutual]),
            Ok(format!("CHAP_N=target\0CHAP_R={response}\0"))
        );
    }
}
