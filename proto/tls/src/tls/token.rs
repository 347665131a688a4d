//! The text form of a join token: `md99-`, and then these bytes in URL-safe base64 without padding.
//!
//! ```text
//! 0        1      2           18       50       66                       end-4
//! version  flags  cluster id  CA hash  secret   addresses, comma-joined  checksum
//! ```
//!
//! The version is 1. Flag 1 marks a client token and flag 2 admin rights; the cluster's own record
//! decides both. The checksum is the start of the SHA-256 of the bytes before it.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use proto_base::id::ClusterId;
use proto_cluster::cluster::{TokenRecord, TokenRole, TokenSpec};

use super::{Hash, random, sha256};

const PREFIX: &str = "md99-";
const VERSION: u8 = 1;
/// Most addresses in a token. Further ones are left out.
const MAX_ADDRS: usize = 3;

/// A join token, with its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub cluster: ClusterId,
    pub role: TokenRole,
    /// The joiner also gets an admin identity.
    pub admin: bool,
    /// Control addresses of storage nodes.
    pub addrs: Vec<String>,
    /// SHA-256 of the CA's certificate.
    pub ca: Hash,
    secret: [u8; 16],
}

/// Why a text is not a token. The messages never quote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    #[error(
        "this is not a join token, which begins with `md99-`; `cluster create-token` makes one"
    )]
    Prefix,
    #[error("the token is mistyped or incomplete (its checksum does not match); copy it again")]
    Damaged,
    #[error("the token comes from a newer version of md99; upgrade this host")]
    Version,
}

impl Token {
    /// A token with a new secret.
    pub fn generate(
        cluster: ClusterId,
        ca: Hash,
        spec: &TokenSpec,
        mut addrs: Vec<String>,
    ) -> Self {
        addrs.truncate(MAX_ADDRS);
        Self {
            cluster,
            role: spec.role,
            admin: spec.admin,
            addrs,
            ca,
            secret: random(),
        }
    }

    pub fn secret(&self) -> &[u8] {
        &self.secret
    }

    /// What the cluster stores in place of the secret.
    pub fn hash(&self) -> Hash {
        sha256(&self.secret)
    }

    /// The public name of the token, as `list-tokens` shows it.
    pub fn id(&self) -> String {
        TokenRecord::id_of(&self.hash())
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (&[_, flags], rest) = body.split_first_chunk()?;
        let (&cluster, rest) = rest.split_first_chunk()?;
        let (&ca, rest) = rest.split_first_chunk()?;
        let (&secret, addrs) = rest.split_first_chunk()?;
        let addrs = std::str::from_utf8(addrs)
            .ok()?
            .split(',')
            .take(MAX_ADDRS)
            .map(str::to_owned)
            .collect();
        let role = if flags & 1 == 0 {
            TokenRole::Node
        } else {
            TokenRole::Client
        };
        Some(Self {
            cluster: ClusterId::from_bytes(cluster),
            role,
            admin: flags & 2 != 0,
            addrs,
            ca,
            secret,
        })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let head = [
            VERSION,
            u8::from(self.role == TokenRole::Client) | (u8::from(self.admin) << 1),
        ];
        let addrs = self.addrs.join(",");
        let mut bytes = [
            &head[..],
            &self.cluster.to_bytes(),
            &self.ca,
            &self.secret,
            addrs.as_bytes(),
        ]
        .concat();
        bytes.extend_from_slice(&sha256(&bytes)[..4]);
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.id())
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(BadToken::Prefix)?;
        let bytes = URL_SAFE_NO_PAD
            .decode(encoded)
            .map_err(|_| BadToken::Damaged)?;
        match bytes.split_last_chunk::<4>() {
            Some((body, checksum)) if sha256(body)[..4] == *checksum => match body.first() {
                Some(&VERSION) => Self::decode(body).ok_or(BadToken::Damaged),
                _ => Err(BadToken::Version),
            },
            _ => Err(BadToken::Damaged),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_typing_error_and_truncation_is_detected() {
        let spec = TokenSpec {
            admin: true,
            ..TokenSpec::new(TokenRole::Client)
        };
        let token = Token::generate(
            ClusterId::from_bytes([3; 16]),
            [7; 32],
            &spec,
            vec!["a:1".into(), "[::1]:2".into()],
        );
        let text = token.to_string();
        assert_eq!(format!(" {text}\n").parse(), Ok(token));
        for at in 0..text.len() {
            let mut mistyped = text.clone();
            mistyped.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
            let expected = Err(if at < PREFIX.len() {
                BadToken::Prefix
            } else {
                BadToken::Damaged
            });
            assert_eq!(mistyped.parse::<Token>(), expected, "at {at}");
            assert_eq!(text[..at].parse::<Token>(), expected, "cut at {at}");
        }
    }
}
