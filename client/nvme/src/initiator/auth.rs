//! The host's side of DH-HMAC-CHAP. It offers every hash, and the groups NULL, ffdhe2048, ffdhe3072
//! and ffdhe4096.
//!
//! ```text
//! offset     0     1   4            6            8                  10         12        16
//! Challenge  type  ID  transaction  hash length  hash ID, group ID  DH length  sequence  challenge, DH value
//! Reply      type  ID  transaction  hash length  challenge valid    DH length  sequence  response, challenge, DH value
//! Success1   type  ID  transaction  hash length  response valid                          response
//! ```

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use proto_cluster::cluster::ChapSecret;
use zeroize::Zeroizing;

use super::command::{Command, FABRICS};
use super::connection::Connection;
use super::{Error, Options, le16, le32};
use crate::auth::group::Group;

/// Each message starts with its type and its ID.
const NEGOTIATE: [u8; 2] = [0, 0x00];
const FAILURE_2: [u8; 2] = [0, 0xf0];
const FAILURE_1: [u8; 2] = [0, 0xf1];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS_1: [u8; 2] = [1, 0x03];
const SUCCESS_2: [u8; 2] = [1, 0x04];
/// SECP, SPSP1 and SPSP0 in command dword 10.
const PROTOCOL: u32 = 0xe901_0100;
/// The allocation length of Authentication Receive.
const MAX_MESSAGE: usize = 4096;
/// Size of the secret exponent. RFC 7919 asks for at least 325 bits in the largest of the groups.
const EXPONENT_BYTES: usize = 48;

/// Authenticates the host, and the controller if the options have its key.
pub(super) async fn authenticate(
    connection: &mut Connection,
    options: &Options,
    transaction: u16,
) -> Result<(), Error> {
    let chap = options.chap.as_ref().ok_or(Error::KeyRequired)?;
    let host = options.host_nqn.as_str();
    let subsystem = options.subsystem.as_str();
    let mut exchange = Exchange {
        connection,
        transaction,
    };
    // One protocol descriptor: DH-HMAC-CHAP with three hashes and four groups. Linux's target
    // refuses an offer of only NULL.
    let mut offer = [0; 66];
    offer[..9].copy_from_slice(&[0, 1, 1, 0, 3, 4, 1, 2, 3]);
    offer[36..40].copy_from_slice(&[0, 1, 2, 3]);
    exchange.send(NEGOTIATE, &offer).await?;

    let challenge = exchange.receive(CHALLENGE).await?;
    let hash = algorithm(challenge[8]).ok_or(Error::Protocol(
        "the challenge has a hash that was not offered",
    ))?;
    let len = hash.digest_algorithm().output_len();
    if usize::from(challenge[6]) != len {
        return Err(Error::Protocol("the challenge has a wrong length"));
    }
    let (value, session_key) = agree(&challenge, hash)?.unzip();
    let value = value.unwrap_or_default();
    let respond =
        |key: &ChapSecret, challenge: &[u8], sequence: u32, role: &str, own: &str, peer: &str| {
            let augmented = session_key.as_ref().map(|key| hmac::sign(key, challenge));
            let challenge = augmented.as_ref().map_or(challenge, AsRef::as_ref);
            let mut context =
                hmac::Context::with_key(&hmac::Key::new(hash, &transformed(key, own)?));
            let numbers = [
                &sequence.to_le_bytes()[..],
                &transaction.to_le_bytes(),
                &[0],
            ]
            .concat();
            for part in [
                challenge,
                &numbers,
                role.as_bytes(),
                own.as_bytes(),
                &[0],
                peer.as_bytes(),
            ] {
                context.update(part);
            }
            Ok::<_, Error>(context.sign().as_ref().to_vec())
        };
    let response = respond(
        &chap.initiator.secret,
        &challenge[16..16 + len],
        le32(&challenge, 12),
        "HostHost",
        host,
        subsystem,
    )?;
    let mut ours = vec![0; len];
    let mut sequence = 0;
    if chap.target.is_some() {
        aws_lc_rs::rand::fill(&mut ours).expect("the kernel provides random numbers");
        sequence = uuid::Uuid::new_v4().as_fields().0.max(1);
    }
    let header = [
        &[len as u8, 0, chap.target.is_some().into(), 0][..],
        &(value.len() as u16).to_le_bytes(),
    ]
    .concat();
    exchange
        .send(
            REPLY,
            &[
                &header[..],
                &sequence.to_le_bytes(),
                &response,
                &ours,
                &value,
            ]
            .concat(),
        )
        .await?;

    let success = exchange.receive(SUCCESS_1).await?;
    let Some(target) = &chap.target else {
        return Ok(());
    };
    let expected = respond(
        &target.secret,
        &ours,
        sequence,
        "Controller",
        subsystem,
        host,
    )?;
    if success[8] == 1
        && aws_lc_rs::constant_time::verify_slices_are_equal(&success[16..16 + len], &expected)
            .is_ok()
    {
        return exchange.send(SUCCESS_2, &[0; 10]).await;
    }
    // The controller may close the connection instead of completing this command.
    let _ = exchange.send(FAILURE_2, &[1, 1]).await;
    Err(Error::ControllerNotAuthenticated)
}

/// The host's Diffie-Hellman value and the session key, unless the challenge names the NULL group.
fn agree(challenge: &[u8], hash: hmac::Algorithm) -> Result<Option<(Vec<u8>, hmac::Key)>, Error> {
    if challenge[9] == 0 {
        return Ok(None);
    }
    let group = Group::with_id(challenge[9]).ok_or(Error::Protocol(
        "the challenge has a group that was not offered",
    ))?;
    let mut exponent = Zeroizing::new([0; EXPONENT_BYTES]);
    aws_lc_rs::rand::fill(&mut *exponent).expect("the kernel provides random numbers");
    let peer = challenge[16 + usize::from(challenge[6])..].get(..le16(challenge, 10).into());
    let secret = peer.and_then(|peer| group.shared_secret(peer, &*exponent));
    let secret = secret.ok_or(Error::Protocol(
        "the challenge has an invalid Diffie-Hellman value",
    ))?;
    let key = hmac::Key::new(
        hash,
        digest::digest(hash.digest_algorithm(), &secret).as_ref(),
    );
    Ok(Some((group.public_value(&*exponent), key)))
}

struct Exchange<'a> {
    connection: &'a mut Connection,
    transaction: u16,
}

impl Exchange<'_> {
    /// `body` starts at offset 6.
    async fn send(&mut self, kind: [u8; 2], body: &[u8]) -> Result<(), Error> {
        let message = [&kind[..], &[0, 0], &self.transaction.to_le_bytes(), body].concat();
        let command =
            Command::new(FABRICS, 0x05, &[PROTOCOL, message.len() as u32]).output(message);
        self.connection.execute(command).await?.checked().map(drop)
    }

    /// Returns a message of this kind, padded to [`MAX_MESSAGE`] bytes.
    async fn receive(&mut self, kind: [u8; 2]) -> Result<Bytes, Error> {
        let command =
            Command::new(FABRICS, 0x06, &[PROTOCOL, MAX_MESSAGE as u32]).input(MAX_MESSAGE as u32);
        let mut message = self
            .connection
            .execute(command)
            .await?
            .checked()?
            .data
            .to_vec();
        message.resize(MAX_MESSAGE, 0);
        if message[..2] == FAILURE_1 {
            return Err(Error::Authentication {
                explanation: message[7],
            });
        }
        if message[..2] != kind || le16(&message, 4) != self.transaction {
            return Err(Error::Protocol("unexpected authentication message"));
        }
        Ok(message.into())
    }
}

fn algorithm(id: u8) -> Option<hmac::Algorithm> {
    match id {
        1 => Some(hmac::HMAC_SHA256),
        2 => Some(hmac::HMAC_SHA384),
        3 => Some(hmac::HMAC_SHA512),
        _ => None,
    }
}

/// Binds a key to its owner's NQN, if the key asks for that.
fn transformed(secret: &ChapSecret, nqn: &str) -> Result<Zeroizing<Vec<u8>>, Error> {
    let key = secret
        .dhchap_key()
        .map_err(|_| Error::Unsupported("a secret is not a DHHC-1 key"))?;
    let Some(hash) = algorithm(key.hash) else {
        return Ok(key.bytes);
    };
    let tag = hmac::sign(
        &hmac::Key::new(hash, &key.bytes),
        format!("{nqn}NVMe-over-Fabrics").as_bytes(),
    );
    Ok(Zeroizing::new(tag.as_ref().to_vec()))
}
