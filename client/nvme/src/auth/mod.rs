//! The controller's side of one DH-HMAC-CHAP transaction, as a state machine without I/O.
//!
//! ```text
//! offset     0     1   4            6            8                  10         12        16
//! Negotiate  type  ID  transaction  SC_C, count  descriptors of 64 bytes
//! Challenge  type  ID  transaction  hash length  hash ID, group ID  DH length  sequence  challenge, DH value
//! Reply      type  ID  transaction  hash length  challenge valid    DH length  sequence  response, challenge, DH value
//! Success1   type  ID  transaction  hash length  response valid                          response
//! Failure    type  ID  transaction  1, explanation
//! ```

pub(crate) mod group;

use aws_lc_rs::{constant_time, digest, hmac};
use proto_cluster::cluster::{Chap, ChapSecret};
use zeroize::Zeroizing;

use self::group::Group;
use crate::command::{Command, Completion, Status, Submission, fabrics, field, put};

/// Each message starts with its type and its ID.
const NEGOTIATE: [u8; 2] = [0, 0x00];
const FAILURE_2: [u8; 2] = [0, 0xf0];
const FAILURE_1: [u8; 2] = [0, 0xf1];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS_1: [u8; 2] = [1, 0x03];
const SUCCESS_2: [u8; 2] = [1, 0x04];

const HEADER_BYTES: usize = 16;
/// SECP, SPSP1 and SPSP0: the upper three bytes of command dword 10.
const PROTOCOL: u32 = 0xe9_0101;
/// The identifiers of the groups in the order of preference: ffdhe2048, ffdhe3072, ffdhe4096 and
/// NULL.
const GROUPS: [u8; 4] = [1, 2, 3, 0];
/// The hashes with the identifiers 1 to 3.
const HASHES: [hmac::Algorithm; 3] = [hmac::HMAC_SHA256, hmac::HMAC_SHA384, hmac::HMAC_SHA512];

/// Why a transaction has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("the host's DH-HMAC-CHAP key is wrong")]
    WrongKey,
    #[error(
        "the host asks the controller to authenticate, but its access entry has no controller key"
    )]
    NoControllerKey,
    #[error("the host has rejected the controller; check its controller key")]
    Rejected,
    #[error("the host does not offer DH-HMAC-CHAP")]
    Protocol,
    #[error("the host asks for TLS, which the gateway does not offer")]
    SecureChannel,
    #[error("the host offers none of SHA-256, SHA-384 and SHA-512")]
    Hash,
    #[error("the host offers none of the groups ffdhe2048, ffdhe3072, ffdhe4096 and NULL")]
    Group,
    #[error("malformed authentication message")]
    Payload,
    #[error("unexpected authentication message")]
    Message,
}

impl Failure {
    /// The reason code explanation.
    fn code(self) -> u8 {
        match self {
            Self::WrongKey | Self::NoControllerKey | Self::Rejected => 1,
            Self::Protocol => 2,
            Self::SecureChannel => 3,
            Self::Hash => 4,
            Self::Group => 5,
            Self::Payload => 6,
            Self::Message => 7,
        }
    }
}

/// The random numbers of one transaction.
pub struct Nonces {
    challenge: [u8; 64],
    sequence: u32,
    exponent: Zeroizing<[u8; 64]>,
}

impl Nonces {
    pub fn random() -> Self {
        let mut challenge = [0; 64];
        let mut sequence = [0; 4];
        let mut exponent = Zeroizing::new([0; 64]);
        for bytes in [&mut challenge[..], &mut sequence[..], &mut exponent[..]] {
            aws_lc_rs::rand::fill(bytes).expect("the kernel provides random numbers");
        }
        Self {
            challenge,
            sequence: u32::from_le_bytes(sequence).max(1),
            exponent,
        }
    }
}

/// The message that the controller expects next, or the result.
enum Step {
    Negotiate,
    Reply(hmac::Algorithm, Option<Group>),
    Success2,
    Done(Result<bool, Failure>),
}

/// The state machine.
pub struct Exchange {
    keys: Chap,
    host: String,
    subsystem: String,
    nonces: Nonces,
    transaction: [u8; 2],
    step: Step,
    /// The message that the host has yet to fetch.
    outgoing: Option<Vec<u8>>,
}

impl Exchange {
    /// `host` and `subsystem` are the NQNs exactly as in the Connect command.
    pub fn new(keys: Chap, host: &str, subsystem: &str, nonces: Nonces) -> Self {
        let host = host.to_owned();
        let subsystem = subsystem.to_owned();
        Self {
            keys,
            host,
            subsystem,
            nonces,
            transaction: [0; 2],
            step: Step::Negotiate,
            outgoing: None,
        }
    }

    /// Whether this is an Authentication Send or an Authentication Receive.
    pub(crate) fn takes(submission: &Submission) -> bool {
        let kind = submission.command.fabrics();
        submission.fused.is_none()
            && matches!(
                kind,
                Some(fabrics::AUTHENTICATION_SEND | fabrics::AUTHENTICATION_RECEIVE)
            )
    }

    /// The result, once the host has fetched the last message. `Ok(true)`: the controller has
    /// authenticated itself too.
    pub fn result(&self) -> Option<Result<bool, Failure>> {
        match self.step {
            Step::Done(result) if self.outgoing.is_none() => Some(result),
            _ => None,
        }
    }

    /// Runs a command that [`Self::takes`] accepts.
    pub(crate) fn execute(&mut self, command: &Command, data: &[u8]) -> Completion {
        if command.dword(10) >> 8 != PROTOCOL
            || command.dword(11) as usize != command.transfer_bytes()
        {
            return Completion::new(command.id(), Status::INVALID_FIELD);
        }
        if command.sends_data() {
            self.receive(data);
            return Completion::new(command.id(), Status::SUCCESS);
        }
        Completion::with_page(command, self.fetch())
    }

    /// Takes a message from the host.
    pub fn receive(&mut self, message: &[u8]) {
        if !matches!(self.step, Step::Done(Err(_))) {
            match self.next_step(message) {
                Ok(step) => self.step = step,
                Err(failure) => self.fail(failure),
            }
        }
    }

    /// The next message for the host. A host that asks out of turn fails.
    pub fn fetch(&mut self) -> Vec<u8> {
        if self.outgoing.is_none() {
            self.fail(Failure::Message);
        }
        self.outgoing.take().unwrap_or_default()
    }

    fn fail(&mut self, failure: Failure) {
        self.step = Step::Done(Err(failure));
        self.outgoing =
            (failure != Failure::Rejected).then(|| self.header(FAILURE_1, [1, failure.code()]));
    }

    /// The first 16 bytes of a message, with `fields` at offset 6.
    fn header(&self, kind: [u8; 2], fields: impl AsRef<[u8]>) -> Vec<u8> {
        let mut header = vec![0; HEADER_BYTES];
        put(&mut header, 0, kind);
        put(&mut header, 4, self.transaction);
        put(&mut header, 6, fields);
        header
    }

    fn next_step(&mut self, message: &[u8]) -> Result<Step, Failure> {
        let &[kind, id, _, _, transaction @ .., _, _] =
            message.first_chunk::<8>().ok_or(Failure::Payload)?;
        if matches!(self.step, Step::Negotiate) {
            self.transaction = transaction;
        }
        let is_in_turn = self.outgoing.is_none() && transaction == self.transaction;
        match (
            [kind, id],
            std::mem::replace(&mut self.step, Step::Negotiate),
        ) {
            (FAILURE_2, _) => Err(Failure::Rejected),
            (NEGOTIATE, Step::Negotiate) => self.negotiate(message),
            (REPLY, Step::Reply(hash, group)) if is_in_turn => self.verify(message, hash, group),
            (SUCCESS_2, Step::Success2) if is_in_turn => Ok(Step::Done(Ok(true))),
            _ => Err(Failure::Message),
        }
    }

    /// Chooses the hash and the group, and prepares the challenge.
    fn negotiate(&mut self, message: &[u8]) -> Result<Step, Failure> {
        if message[6] != 0 {
            return Err(Failure::SecureChannel);
        }
        let descriptors = message[8..]
            .as_chunks::<64>()
            .0
            .get(..usize::from(message[7]))
            .ok_or(Failure::Payload)?;
        let descriptor = descriptors
            .iter()
            .find(|descriptor| descriptor[0] == 1)
            .ok_or(Failure::Protocol)?;
        let hashes = descriptor[4..34]
            .get(..usize::from(descriptor[2]))
            .ok_or(Failure::Payload)?;
        let groups = descriptor[34..]
            .get(..usize::from(descriptor[3]))
            .ok_or(Failure::Payload)?;
        let preferred = self
            .keys
            .initiator
            .secret
            .dhchap_key()
            .map_or(0, |key| key.hash);
        let offered = [preferred, 1, 2, 3]
            .into_iter()
            .filter(|id| hashes.contains(id));
        let (hash_id, hash) = offered
            .filter_map(|id| Some((id, algorithm(id)?)))
            .next()
            .ok_or(Failure::Hash)?;
        let group_id = GROUPS
            .into_iter()
            .find(|id| groups.contains(id))
            .ok_or(Failure::Group)?;
        let group = Group::with_id(group_id);
        let len = hash.digest_algorithm().output_len();
        let value = group
            .as_ref()
            .map(|group| group.public_value(&*self.nonces.exponent))
            .unwrap_or_default();
        let mut header = self.header(CHALLENGE, [len as u8, 0, hash_id, group_id]);
        put(&mut header, 10, (value.len() as u16).to_le_bytes());
        put(&mut header, 12, self.nonces.sequence.to_le_bytes());
        self.outgoing = Some([&header[..], &self.nonces.challenge[..len], &value[..]].concat());
        Ok(Step::Reply(hash, group))
    }

    /// Checks the host's response, and answers its challenge if it has one.
    fn verify(
        &mut self,
        message: &[u8],
        hash: hmac::Algorithm,
        group: Option<Group>,
    ) -> Result<Step, Failure> {
        let len = hash.digest_algorithm().output_len();
        let (fixed, rest) = message
            .split_at_checked(HEADER_BYTES + 2 * len)
            .ok_or(Failure::Payload)?;
        let (response, challenge) = fixed[HEADER_BYTES..].split_at(len);
        let value = rest
            .get(..usize::from(u16::from_le_bytes(field(fixed, 10))))
            .ok_or(Failure::Payload)?;
        let ours = &self.nonces.challenge[..len];
        let is_mutual = fixed[8] != 0;
        if usize::from(fixed[6]) != len
            || group.is_none() && !value.is_empty()
            || is_mutual && challenge == ours
        {
            return Err(Failure::Payload);
        }
        let secret = group.map(|group| {
            group
                .shared_secret(value, &*self.nonces.exponent)
                .ok_or(Failure::Payload)
        });
        let session_key = secret.transpose()?.map(|secret| {
            hmac::Key::new(
                hash,
                digest::digest(hash.digest_algorithm(), &secret).as_ref(),
            )
        });
        let respond = |secret: &ChapSecret,
                       challenge: &[u8],
                       sequence: [u8; 4],
                       [role, own, peer]: [&str; 3]| {
            let augmented = session_key.as_ref().map(|key| hmac::sign(key, challenge));
            let challenge = augmented.as_ref().map_or(challenge, AsRef::as_ref);
            let names = [role, own, "\0", peer].concat();
            let input = [
                challenge,
                &sequence[..],
                &self.transaction[..],
                &[0][..],
                names.as_bytes(),
            ]
            .concat();
            Ok::<_, Failure>(hmac::sign(
                &hmac::Key::new(hash, &transformed(secret, own)?),
                &input,
            ))
        };
        let host = self.host.as_str();
        let subsystem = self.subsystem.as_str();
        let sequence = self.nonces.sequence.to_le_bytes();
        let expected = respond(
            &self.keys.initiator.secret,
            ours,
            sequence,
            ["HostHost", host, subsystem],
        )?;
        constant_time::verify_slices_are_equal(response, expected.as_ref())
            .map_err(|_| Failure::WrongKey)?;
        let mut success = self.header(SUCCESS_1, [len as u8, 0, is_mutual.into()]);
        if is_mutual {
            let secret = &self
                .keys
                .target
                .as_ref()
                .ok_or(Failure::NoControllerKey)?
                .secret;
            let response = respond(
                secret,
                challenge,
                field(fixed, 12),
                ["Controller", subsystem, host],
            )?;
            success.extend_from_slice(response.as_ref());
        }
        self.outgoing = Some(success);
        Ok(if is_mutual {
            Step::Success2
        } else {
            Step::Done(Ok(false))
        })
    }
}

fn algorithm(id: u8) -> Option<hmac::Algorithm> {
    HASHES.get(usize::from(id).checked_sub(1)?).copied()
}

/// Binds a key to its owner's NQN, if the key asks for that. A CHAP secret of an iSCSI entry
/// matches no response.
fn transformed(secret: &ChapSecret, nqn: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let key = secret.dhchap_key().map_err(|_| Failure::WrongKey)?;
    let Some(hash) = algorithm(key.hash) else {
        return Ok(key.bytes);
    };
    let tag = hmac::sign(
        &hmac::Key::new(hash, &key.bytes),
        format!("{nqn}NVMe-over-Fabrics").as_bytes(),
    );
    Ok(Zeroizing::new(tag.as_ref().to_vec()))
}
