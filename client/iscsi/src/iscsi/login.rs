//! The target's side of the login phase (RFC 7143 §6.2, §6.3, §13), as a state machine without I/O.
//! It turns Login Requests into Login Responses until the login succeeds or is refused.
//!
//! The stages are security (CSG 0; see `authentication`), operational (CSG 1) and full feature (3).
//! An initiator may start in either of the first two. [`answer`] holds the negotiation rule of each
//! key (§13).

mod authentication;

use std::collections::BTreeSet;

use bytes::Bytes;
use proto_cluster::cluster::Chap;

use self::authentication::Authentication;
use super::access::Grant;
use super::chap::Challenge;
use super::pdu::wire::Digests;
use super::pdu::{CmdSn, Response, request, response};
use super::text::{self, Incoming, Outgoing};

/// MaxRecvDataSegmentLength during login, and until declared otherwise (RFC 7143 §13.12).
pub const DEFAULT_SEGMENT: u32 = 8192;

/// The MaxRecvDataSegmentLength that the target declares.
pub const OUR_SEGMENT: u32 = 256 * 1024;

/// The target's limit for MaxBurstLength (§13.13).
pub const OUR_MAX_BURST: u32 = 1024 * 1024;

/// The target's limit for FirstBurstLength (§13.14). Multiplied by the command window, it bounds
/// the memory that an initiator can fill with unsolicited data.
pub const OUR_FIRST_BURST: u32 = 256 * 1024;

/// The target's limit for MaxOutstandingR2T (§13.17).
pub const OUR_OUTSTANDING_R2T: u32 = 8;

/// The longest iSCSI name (RFC 7143 §4.2.7.1).
pub const MAX_NAME: usize = 223;

/// Maximum requests in one login. An initiator that sends more is looping, and is refused.
pub const MAX_EXCHANGES: u32 = 64;

const _: () = assert!(OUR_FIRST_BURST <= OUR_MAX_BURST && OUR_SEGMENT >= DEFAULT_SEGMENT);

/// Status-Class and Status-Detail of a refused login (RFC 7143 §11.13.5).
pub mod status {
    /// Another gateway serves the target for now. The response carries its TargetAddress.
    pub const MOVED_TEMPORARILY: u16 = 0x0101;
    /// An initiator error without a more specific code.
    pub const INITIATOR_ERROR: u16 = 0x0200;
    /// The initiator did not authenticate as the target requires.
    pub const AUTHENTICATION: u16 = 0x0201;
    /// The target's access list does not admit the initiator.
    pub const AUTHORIZATION: u16 = 0x0202;
    /// No such target.
    pub const NOT_FOUND: u16 = 0x0203;
    /// None of the offered versions is supported.
    pub const VERSION: u16 = 0x0205;
    /// A second connection for a session.
    pub const TOO_MANY_CONNECTIONS: u16 = 0x0206;
    /// InitiatorName or TargetName is missing.
    pub const MISSING_PARAMETER: u16 = 0x0207;
    /// Unsupported session type.
    pub const SESSION_TYPE: u16 = 0x0209;
    /// No session has this TSIH.
    pub const NO_SESSION: u16 = 0x020a;
    /// The session limit is reached.
    pub const OUT_OF_RESOURCES: u16 = 0x0302;
    /// The target is closing or is not served yet.
    pub const UNAVAILABLE: u16 = 0x0301;
}

/// Negotiated session parameters. The defaults are those of RFC 7143 §13.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameters {
    /// HeaderDigest and DataDigest.
    pub digests: Digests,
    /// The initiator's MaxRecvDataSegmentLength.
    pub max_send_segment: u32,
    /// The target's MaxRecvDataSegmentLength.
    pub max_recv_segment: u32,
    /// MaxBurstLength.
    pub max_burst: u32,
    /// FirstBurstLength.
    pub first_burst: u32,
    /// InitialR2T: no unsolicited Data-Out.
    pub initial_r2t: bool,
    /// ImmediateData: data in the command's own PDU.
    pub immediate_data: bool,
    /// MaxOutstandingR2T.
    pub max_outstanding_r2t: u32,
    /// DefaultTime2Wait in seconds.
    pub time2wait: u16,
    /// DefaultTime2Retain in seconds.
    pub time2retain: u16,
}

impl Default for Parameters {
    fn default() -> Self {
        Parameters {
            digests: Digests::default(),
            max_send_segment: DEFAULT_SEGMENT,
            max_recv_segment: DEFAULT_SEGMENT,
            max_burst: 262_144,
            first_burst: 65_536,
            initial_r2t: true,
            immediate_data: true,
            max_outstanding_r2t: 1,
            time2wait: 2,
            // As if negotiated against the target's 0: no state is kept for a lost connection
            // (§13.16).
            time2retain: 0,
        }
    }
}

/// The initiator and the target of a login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// InitiatorName.
    pub initiator: String,
    /// InitiatorAlias, empty if none.
    pub alias: String,
    /// Initiator part of the session id.
    pub isid: [u8; 6],
    /// TargetName; `None` for a discovery session, even if the initiator sent one.
    pub target: Option<String>,
    /// Connection id.
    pub cid: u16,
}

/// What to do after a request.
#[derive(Debug)]
pub enum Next {
    /// Send this and wait for the next request.
    Respond(Response, Bytes),
    /// Send this and close the connection; the string is the reason, for the log.
    Refuse(Response, &'static str),
    /// The login succeeded, and this is the final response. The caller fills in the TSIH.
    Agreed(Response, Bytes, Box<Agreed>),
}

/// A finished login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreed {
    pub identity: Identity,
    pub parameters: Parameters,
    /// The CmdSN of the first command.
    pub cmd_sn: CmdSn,
    /// The StatSN that follows the final login response.
    pub stat_sn: u32,
}

/// The target directory that a login consults.
pub trait Targets {
    /// Whether this name can be logged in to.
    fn has_target(&self, name: &str) -> bool;
    /// Whether a target of this name may be added soon. Initiators treat "not found" as final, and
    /// do not retry a login made at boot.
    fn may_come(&self, name: &str) -> bool;
    /// Whether the list of targets is known yet. Initiators log out of targets that discovery
    /// omits.
    fn are_known(&self) -> bool {
        true
    }
    /// The portal group through which this connection reaches a target, if it is not the portal's
    /// default.
    fn portal_group(&self, _target: &str) -> Option<u16> {
        None
    }
    /// The TargetAddress of a target that another gateway serves.
    fn redirect(&self, _target: &str) -> Option<String> {
        None
    }
    /// Whether a session with this TSIH exists.
    fn has_session(&self, tsih: u16) -> bool;
    /// The terms on which this connection may log in to an existing target.
    ///
    /// # Errors
    /// The login status, and the reason for the log.
    fn admit(&self, _target: &str, _initiator: &str) -> Result<Grant, (u16, &'static str)> {
        Ok(Grant::default())
    }
    /// The credentials with which this connection may authenticate a discovery session.
    fn credentials(&self, _initiator: &str) -> Vec<Chap> {
        Vec::new()
    }
}

/// The T or C bit of a Login Response, which never has both (RFC 7143 §11.13).
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResponseFlag {
    None,
    /// The login moves to the next stage.
    Transit,
    /// The text continues in the next response.
    Continue,
}

/// The login of one connection.
#[derive(Debug)]
pub struct Login {
    portal_group_tag: u16,
    incoming: Incoming,
    outgoing: Outgoing,
    first: Option<request::Login>,
    stage: u8,
    exchanges: u32,
    stat_sn: u32,
    identity: Identity,
    discovery: bool,
    identified: bool,
    grant: Grant,
    authentication: Authentication,
    declared_segment: bool,
    sent_portal_group: bool,
    seen: BTreeSet<String>,
    parameters: Parameters,
    /// T and NSG of a request whose response did not fit in one segment.
    transit: Option<u8>,
    redirect: Option<String>,
}

impl Login {
    /// A login at a portal of this portal group.
    pub fn new(portal_group_tag: u16) -> Self {
        Login {
            portal_group_tag,
            incoming: Incoming::default(),
            outgoing: Outgoing::default(),
            first: None,
            stage: 0,
            exchanges: 0,
            stat_sn: 0,
            identity: Identity {
                initiator: String::new(),
                alias: String::new(),
                isid: [0; 6],
                target: None,
                cid: 0,
            },
            discovery: false,
            identified: false,
            grant: Grant::default(),
            authentication: Authentication::default(),
            declared_segment: false,
            sent_portal_group: false,
            seen: BTreeSet::new(),
            parameters: Parameters::default(),
            transit: None,
            redirect: None,
        }
    }

    /// Provides a fresh random challenge. Without one, CHAP fails.
    #[must_use]
    pub fn with_challenge(mut self, challenge: Challenge) -> Self {
        self.authentication.challenge = Some(challenge);
        self
    }

    /// The terms on which the access list admits the initiator.
    pub(super) fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Whether the target has authenticated itself too.
    pub(super) fn is_mutual(&self) -> bool {
        self.authentication.mutual
    }

    /// Whether a Login Request has arrived.
    pub(super) fn has_begun(&self) -> bool {
        self.first.is_some()
    }

    /// What the initiator has declared so far.
    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The portal group of a normal session.
    pub(super) fn portal_group_tag(&self) -> u16 {
        self.portal_group_tag
    }

    /// The data segment that goes with a [`Next::Refuse`]. Only a redirect has one (RFC 7143
    /// §11.13.5).
    pub fn refusal_text(&self) -> Bytes {
        self.redirect.as_ref().map_or_else(Bytes::new, |address| {
            format!("TargetAddress={address}\0").into()
        })
    }

    /// Handles a request and its data segment.
    pub fn step(
        &mut self,
        request: &request::Login,
        segment: &[u8],
        targets: &dyn Targets,
    ) -> Next {
        self.try_step(request, segment, targets)
            .unwrap_or_else(|(status, reason)| {
                let response = self.response(request, ResponseFlag::None, status);
                Next::Refuse(response, reason)
            })
    }

    fn try_step(
        &mut self,
        request: &request::Login,
        segment: &[u8],
        targets: &dyn Targets,
    ) -> Result<Next, (u16, &'static str)> {
        let wrong = |reason| (status::INITIATOR_ERROR, reason);
        self.exchanges += 1;
        if self.exchanges > MAX_EXCHANGES {
            return Err(wrong("too many login requests"));
        }
        match &self.first {
            None => {
                self.stage = request.stage;
                self.identity.isid = request.isid;
                self.identity.cid = request.cid;
                self.stat_sn = request.exp_stat_sn;
                self.first = Some(*request);
                if request.version_min > 0 {
                    return Err((status::VERSION, "unsupported version"));
                }
                if request.tsih != 0 {
                    return Err(if targets.has_session(request.tsih) {
                        (
                            status::TOO_MANY_CONNECTIONS,
                            "a second connection for a session",
                        )
                    } else {
                        (status::NO_SESSION, "no such session")
                    });
                }
            }
            Some(first) => {
                if request.itt != first.itt
                    || request.isid != first.isid
                    || request.cid != first.cid
                    || request.tsih != first.tsih
                {
                    return Err(wrong("ITT, ISID, CID or TSIH changed during login"));
                }
            }
        }
        if request.stage != self.stage || self.stage > 1 {
            return Err(wrong("login stage out of order"));
        }
        if request.transit
            && (request.more || request.next_stage <= self.stage || request.next_stage == 2)
        {
            return Err(wrong("invalid stage transition"));
        }
        if !self.outgoing.is_empty() {
            // §6.2: the initiator fetches a multi-segment response with empty requests.
            if !segment.is_empty() {
                return Err(wrong(
                    "text received before the target's response was complete",
                ));
            }
            return Ok(self.answer(request));
        }
        let pairs = self
            .incoming
            .push(segment, request.more)
            .map_err(|_| wrong("login text is malformed or too long"))?;
        let Some(pairs) = pairs else {
            return Ok(Next::Respond(
                self.response(request, ResponseFlag::None, 0),
                Bytes::new(),
            ));
        };
        self.negotiate(&pairs)?;
        if !self.identified
            && let Err(refusal) = self.identify(targets)
        {
            if refusal.0 == status::MISSING_PARAMETER {
                // No access list applies without the names, so an unacceptable AuthMethod is
                // reported first.
                self.authentication.step(&pairs, &mut self.outgoing)?;
            }
            return Err(refusal);
        }
        self.authentication.step(&pairs, &mut self.outgoing)?;
        // Every way to the full-feature phase passes this check, including a login that begins in
        // the second stage.
        let may_leave = (self.stage > 0 || request.transit) && self.authentication.may_leave()?;
        if !self.discovery && !self.sent_portal_group {
            // §13.9: in the first response of a normal session.
            self.sent_portal_group = true;
            self.outgoing
                .pair("TargetPortalGroupTag", &self.portal_group_tag.to_string());
        }
        if self.stage == 1 && !self.declared_segment {
            self.declared_segment = true;
            self.parameters.max_recv_segment = OUR_SEGMENT;
            self.outgoing
                .pair("MaxRecvDataSegmentLength", &OUR_SEGMENT.to_string());
        }
        self.transit = (request.transit && may_leave).then_some(request.next_stage);
        Ok(self.answer(request))
    }

    /// Sends the next segment of the response. The stage changes with the last one.
    fn answer(&mut self, request: &request::Login) -> Next {
        let (segment, more) = self.outgoing.segment(DEFAULT_SEGMENT as usize);
        if more {
            return Next::Respond(self.response(request, ResponseFlag::Continue, 0), segment);
        }
        let Some(next) = self.transit.take() else {
            return Next::Respond(self.response(request, ResponseFlag::None, 0), segment);
        };
        let mut response = self.response(request, ResponseFlag::Transit, 0);
        let response::Body::Login(body) = &mut response.body else {
            unreachable!("made above")
        };
        body.next_stage = next;
        self.stage = next;
        if next != 3 {
            return Next::Respond(response, segment);
        }
        let mut parameters = self.parameters.clone();
        parameters.first_burst = parameters.first_burst.min(parameters.max_burst);
        if self.discovery {
            self.identity.target = None;
        }
        let agreed = Agreed {
            identity: self.identity.clone(),
            parameters,
            cmd_sn: request.cmd_sn,
            stat_sn: self.stat_sn,
        };
        Next::Agreed(response, segment, Box::new(agreed))
    }

    fn response(&mut self, request: &request::Login, flag: ResponseFlag, status: u16) -> Response {
        let stat_sn = self.stat_sn;
        self.stat_sn = self.stat_sn.wrapping_add(1);
        Response {
            stat_sn,
            exp_cmd_sn: request.cmd_sn,
            max_cmd_sn: request.cmd_sn,
            body: response::Body::Login(response::Login {
                transit: flag == ResponseFlag::Transit,
                more: flag == ResponseFlag::Continue,
                stage: request.stage,
                next_stage: 0,
                isid: request.isid,
                tsih: request.tsih,
                itt: request.itt,
                status,
            }),
        }
    }

    fn identify(&mut self, targets: &dyn Targets) -> Result<(), (u16, &'static str)> {
        // §6.3.1: the leading request names the initiator, the session type and the target.
        self.identified = true;
        if self.identity.initiator.is_empty() {
            return Err((status::MISSING_PARAMETER, "InitiatorName is missing"));
        }
        match &self.identity.target {
            _ if self.discovery && !targets.are_known() => {
                Err((status::UNAVAILABLE, "targets are not known yet"))
            }
            _ if self.discovery => {
                self.authentication.accepted = targets.credentials(&self.identity.initiator);
                Ok(())
            }
            None => Err((status::MISSING_PARAMETER, "TargetName is missing")),
            Some(name) if targets.has_target(name) => {
                self.portal_group_tag = targets.portal_group(name).unwrap_or(self.portal_group_tag);
                self.grant = targets.admit(name, &self.identity.initiator)?;
                self.authentication.accepted.extend(self.grant.chap.clone());
                self.authentication.required = self.grant.chap.is_some();
                Ok(())
            }
            Some(name) if targets.may_come(name) => {
                Err((status::UNAVAILABLE, "the target is not served yet"))
            }
            Some(name) => {
                self.redirect = targets.redirect(name);
                Err(match self.redirect {
                    Some(_) => (
                        status::MOVED_TEMPORARILY,
                        "another gateway serves the target",
                    ),
                    None => (status::NOT_FOUND, "no such target"),
                })
            }
        }
    }

    fn negotiate(&mut self, pairs: &[(String, String)]) -> Result<(), (u16, &'static str)> {
        // The session type decides which keys are irrelevant, wherever it appears in the text.
        if let Some((_, value)) = pairs.iter().find(|(key, _)| key == "SessionType") {
            let discovery = match value.as_str() {
                "Discovery" => true,
                "Normal" => false,
                _ => return Err((status::SESSION_TYPE, "unknown session type")),
            };
            if self.identified && discovery != self.discovery {
                return Err((
                    status::INITIATOR_ERROR,
                    "the session type changed during login",
                ));
            }
            self.discovery = discovery;
        }
        for (key, value) in pairs {
            // libiscsi repeats its identity in every stage if it has a user name.
            if self.identified && self.is_repeated(key, value) {
                continue;
            }
            if !self.seen.insert(key.clone()) {
                // §6.3: negotiating a key twice in a login is an initiator error.
                return Err((status::INITIATOR_ERROR, "a key was sent twice"));
            }
            if let Some(answer) = self.key(key, value)? {
                self.outgoing.pair(key, &answer);
            }
        }
        if self.parameters.initial_r2t && !self.parameters.immediate_data {
            // §13.14: FirstBurstLength is irrelevant in this case.
            self.parameters.first_burst =
                self.parameters.first_burst.min(self.parameters.max_burst);
        }
        Ok(())
    }

    /// Whether the pair only repeats the identity, or gives the session type or the alias again.
    fn is_repeated(&self, key: &str, value: &str) -> bool {
        let name = value.to_lowercase();
        match key {
            "InitiatorName" => name == self.identity.initiator,
            "TargetName" => self.identity.target.as_ref() == Some(&name),
            "SessionType" | "InitiatorAlias" => true,
            _ => false,
        }
    }

    fn key(&mut self, key: &str, value: &str) -> Result<Option<String>, (u16, &'static str)> {
        let wrong = |reason| (status::INITIATOR_ERROR, reason);
        let operational = self.stage == 1;
        match key {
            "InitiatorName" | "TargetName" => {
                if self.identified || value.is_empty() || value.len() > MAX_NAME {
                    return Err(wrong(
                        "initiator or target name is empty, too long, or not in the first request",
                    ));
                }
                // RFC 3722 §6.2. Names appear in logs and on terminals.
                if value.contains(char::is_control) {
                    return Err(wrong(
                        "initiator or target name contains a control character",
                    ));
                }
                // §4.2.7.2: names are compared in their normalized form, which is lower case for
                // the ASCII in use.
                let name = value.to_lowercase();
                match key {
                    "InitiatorName" => self.identity.initiator = name,
                    _ => self.identity.target = Some(name),
                }
                return Ok(None);
            }
            "SessionType" => return Ok(None),
            "InitiatorAlias" => {
                self.identity.alias = value
                    .chars()
                    .filter(|c| !c.is_control())
                    .take(255)
                    .collect();
                return Ok(None);
            }
            _ if authentication::KEYS.contains(&key) => {
                return if operational {
                    Err(wrong("a security key outside the security stage"))
                } else {
                    Ok(None)
                };
            }
            // Declared by targets only (§13.7–§13.9).
            "TargetAlias" | "TargetAddress" | "TargetPortalGroupTag" => {
                return Ok(Some("Reject".into()));
            }
            _ => {}
        }
        match answer(key, value, &mut self.parameters, self.discovery) {
            Answer::Is(_) | Answer::Irrelevant | Answer::Declared if !operational => {
                Err(wrong("an operational key in the security stage"))
            }
            Answer::Is(value) => Ok(Some(value)),
            Answer::Declared => Ok(None),
            Answer::Irrelevant => Ok(Some("Irrelevant".into())),
            Answer::Reject => Ok(Some("Reject".into())),
            Answer::Impossible => Err(wrong("a key's value is outside its range")),
            Answer::Unknown => Ok(Some("NotUnderstood".into())),
        }
    }
}

/// The target's response to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The negotiated value.
    Is(String),
    /// A declaration: it needs no response.
    Declared,
    /// The key means nothing in this session (§6.2).
    Irrelevant,
    /// The value is not acceptable; the default applies.
    Reject,
    /// The value violates the protocol, so the login fails.
    Impossible,
    /// An unknown key (§6.2).
    Unknown,
}

/// Negotiates one operational key (RFC 7143 §13) into `p`.
pub fn answer(key: &str, value: &str, p: &mut Parameters, discovery: bool) -> Answer {
    fn digest(value: &str, on: &mut bool) -> Answer {
        // §13.1: choose the first supported value in the initiator's list.
        for choice in value.split(',') {
            match choice {
                "CRC32C" => {
                    *on = true;
                    return Answer::Is("CRC32C".into());
                }
                "None" => {
                    *on = false;
                    return Answer::Is("None".into());
                }
                _ => {}
            }
        }
        Answer::Reject
    }
    fn yes(value: &str) -> Option<bool> {
        match value {
            "Yes" => Some(true),
            "No" => Some(false),
            _ => None,
        }
    }
    fn word(yes: bool) -> Answer {
        Answer::Is(if yes { "Yes" } else { "No" }.into())
    }
    // Parses a number in a range. The negotiated value is the minimum or maximum of both sides'
    // values.
    fn between(value: &str, range: std::ops::RangeInclusive<u64>) -> Option<u32> {
        text::number(value)
            .filter(|n| range.contains(n))
            .map(|n| n as u32)
    }
    const LENGTHS: std::ops::RangeInclusive<u64> = 512..=(1 << 24) - 1;
    let normal_only = matches!(
        key,
        "MaxConnections"
            | "InitialR2T"
            | "ImmediateData"
            | "MaxBurstLength"
            | "FirstBurstLength"
            | "MaxOutstandingR2T"
            | "DataPDUInOrder"
            | "DataSequenceInOrder"
            | "TaskReporting"
    );
    if discovery && normal_only {
        return Answer::Irrelevant;
    }
    match key {
        "HeaderDigest" => digest(value, &mut p.digests.header),
        "DataDigest" => digest(value, &mut p.digests.data),
        "MaxConnections" => match between(value, 1..=65535) {
            Some(_) => Answer::Is("1".into()),
            None => Answer::Impossible,
        },
        "InitialR2T" => match yes(value) {
            Some(offer) => {
                // OR (§13.10); the target's value is No.
                p.initial_r2t = offer;
                word(offer)
            }
            None => Answer::Impossible,
        },
        "ImmediateData" => match yes(value) {
            Some(offer) => {
                // AND (§13.11); the target's value is Yes.
                p.immediate_data = offer;
                word(offer)
            }
            None => Answer::Impossible,
        },
        "MaxRecvDataSegmentLength" => match between(value, LENGTHS) {
            Some(offer) => {
                p.max_send_segment = offer;
                Answer::Declared
            }
            None => Answer::Impossible,
        },
        "MaxBurstLength" => match between(value, LENGTHS) {
            Some(offer) => {
                p.max_burst = offer.min(OUR_MAX_BURST);
                Answer::Is(p.max_burst.to_string())
            }
            None => Answer::Impossible,
        },
        "FirstBurstLength" => match between(value, LENGTHS) {
            Some(offer) => {
                p.first_burst = offer.min(OUR_FIRST_BURST);
                Answer::Is(p.first_burst.to_string())
            }
            None => Answer::Impossible,
        },
        "DefaultTime2Wait" => match between(value, 0..=3600) {
            Some(offer) => {
                // Maximum (§13.15); the target's value is 0.
                p.time2wait = offer as u16;
                Answer::Is(offer.to_string())
            }
            None => Answer::Impossible,
        },
        "DefaultTime2Retain" => match between(value, 0..=3600) {
            Some(_) => {
                // Minimum (§13.16); the target's value is 0.
                p.time2retain = 0;
                Answer::Is("0".into())
            }
            None => Answer::Impossible,
        },
        "MaxOutstandingR2T" => match between(value, 1..=65535) {
            Some(offer) => {
                p.max_outstanding_r2t = offer.min(OUR_OUTSTANDING_R2T);
                Answer::Is(p.max_outstanding_r2t.to_string())
            }
            None => Answer::Impossible,
        },
        // OR (§13.18, §13.19); the target's value is Yes.
        "DataPDUInOrder" | "DataSequenceInOrder" => match yes(value) {
            Some(_) => word(true),
            None => Answer::Impossible,
        },
        "ErrorRecoveryLevel" => match between(value, 0..=2) {
            Some(_) => Answer::Is("0".into()),
            None => Answer::Impossible,
        },
        // §13.23: the semantics that every implementation has.
        "TaskReporting" if value.split(',').any(|v| v == "RFC3720") => Answer::Is("RFC3720".into()),
        "TaskReporting" => Answer::Reject,
        // §13.25: obsolete keys are answered with Reject.
        "IFMarker" | "OFMarker" | "IFMarkInt" | "OFMarkInt" => Answer::Reject,
        _ => Answer::Unknown,
    }
}

#[cfg(test)]
mod tests;
