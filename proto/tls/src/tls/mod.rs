//! Mutual TLS between md99's processes. `docs/security.md` describes the model.
//!
//! - [`Tls`]: one process identity, with its mode and its knowledge of the membership;
//! - `identity`: what a certificate says, and who is at the other end of a connection;
//! - `admission`: which peers are admitted, as pure functions;
//! - [`policy`]: which role may call which gRPC method;
//! - `credentials`: the credential directory, and the rustls configurations built from it;
//! - `verifier`: checks certificates against the CA's hash;
//! - `authority`: the CA, which only storage nodes hold;
//! - `endorsement`, `rotation`: a CA's successor, and moving a credential directory to it;
//! - `token`: the text form of a join token;
//! - `api_token`, `token_policy`: the secret of an API token, and the methods that each role may
//!   call;
//! - `seal`: encrypts secrets that raft stores;
//! - `stream`: handshakes on TCP connections;
//! - `dial`: the timeouts of a channel;
//! - `grpc`: tonic's connector, acceptor and authorisation layer, renewal and tunnels.

mod admission;
#[cfg(feature = "grpc")]
mod api_token;
mod authority;
mod credentials;
mod dial;
mod endorsement;
#[cfg(feature = "grpc")]
mod grpc;
mod handle;
mod identity;
pub mod policy;
mod rotation;
mod seal;
mod server_cert;
mod stream;
#[cfg(test)]
mod tests;
mod token;
#[doc(hidden)]
#[cfg(feature = "grpc")]
pub mod token_policy;
mod verifier;

use std::time::{SystemTime, UNIX_EPOCH};

pub use proto_cluster::wall_clock::MAX_CLOCK_SKEW_MS;
use proto_cluster::wall_clock::date_time;
pub use proto_frame::tls::Stream;

pub use self::admission::Denied;
#[doc(hidden)]
pub use self::admission::compare_clocks;
#[doc(hidden)]
#[cfg(feature = "grpc")]
pub use self::api_token::ApiCredential;
pub use self::authority::{Authority, LIFETIME_MS, Pending, RENEW_AFTER_MS};
pub use self::credentials::{CredentialDir, CredentialError, identity_in};
pub use self::dial::Dial;
#[cfg(feature = "grpc")]
pub use self::grpc::{GuardLayer, Incoming, caller, denial, describe, is_removal, tunnel};
pub use self::handle::Tls;
pub use self::identity::{Expect, Identity, Peer};
pub use self::seal::Keyring;
pub use self::stream::{HANDSHAKE_BYTE, TlsError, server_name};
pub use self::token::{BadToken, Token};
pub use crate::released::check_clock;

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// SHA-256.
pub fn sha256(bytes: &[u8]) -> Hash {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The wall clock.
pub fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random numbers");
    bytes
}
