//! The secret of an API token, and its check against the stored hash.
//!
//! ```text
//! secret (`md99api-` and 32 random bytes) ── SHA-256 ──► credential (in requests) ── SHA-256 ──► hash (in raft)
//! ```

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use proto_cluster::cluster::{ApiToken, ApiTokenState, ClusterView, Refused, TokenDenial};
use tonic::metadata::{MetadataMap, MetadataValue};

use super::{Hash, random, sha256};

const PREFIX: &str = "md99api-";
/// The request header with the credential.
pub(super) const HEADER: &str = "md99-api-token-bin";

/// What a request carries in place of the secret. Every text has one, so malformed secrets need no
/// special case.
#[derive(Clone, Copy)]
pub struct ApiCredential(Hash);

impl ApiCredential {
    /// A new secret.
    pub fn generate_secret() -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<32>()))
    }

    pub fn of(secret: &str) -> Self {
        Self(sha256(secret.trim().as_bytes()))
    }

    /// What raft stores, in hexadecimal.
    pub fn hash(&self) -> String {
        hex::encode(sha256(&self.0))
    }

    pub fn add_to(&self, headers: &mut MetadataMap) {
        headers.insert_bin(HEADER, MetadataValue::from_bytes(&self.0));
    }

    /// A malformed header gives a credential that matches no token.
    pub(super) fn in_headers(headers: &MetadataMap) -> Self {
        let bytes = headers
            .get_bin(HEADER)
            .and_then(|value| value.to_bytes().ok());
        Self(
            bytes
                .and_then(|bytes| Hash::try_from(&bytes[..]).ok())
                .unwrap_or_default(),
        )
    }

    /// The valid token with this credential, in a member's own view.
    ///
    /// # Errors
    /// A [`TokenDenial`].
    pub fn authenticate<'a>(
        &self,
        view: &'a ClusterView,
        now_unix_ms: u64,
    ) -> Result<&'a ApiToken, Refused> {
        let hash = self.hash();
        let found = view
            .security
            .api_tokens
            .iter()
            .find(|token| token.hash == hash);
        let why = match found.map(|token| (token, token.state(now_unix_ms))) {
            Some((token, ApiTokenState::Valid)) => return Ok(token),
            Some((token, ApiTokenState::Expired)) => TokenDenial::Expired {
                token: token.name.clone(),
            },
            Some((token, ApiTokenState::Revoked)) => TokenDenial::Revoked {
                token: token.name.clone(),
            },
            None => TokenDenial::Unknown,
        };
        Err(why.into())
    }
}

impl fmt::Debug for ApiCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApiCredential(..)")
    }
}
