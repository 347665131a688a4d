//! Encrypts secrets that raft stores, under keys that only storage nodes hold.
//!
//! ```text
//! 0            1          13          end-16
//! version (1)  nonce      ciphertext  AES-256-GCM tag
//! ```
//!
//! The key is derived from the CA's key. A plaintext cluster has no CA, so its nodes make random
//! keys and exchange them.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use zeroize::Zeroizing;

use super::{Authority, CredentialDir, CredentialError, random};

const VERSION: u8 = 1;
const FILE: &str = "sealing.keys";
/// Most random keys. Each node and each rotation of the CA adds at most one, and keys beyond the
/// limit are not stored.
const MAX_KEYS: usize = 256;

type Key = [u8; 32];

/// A storage node's sealing keys.
pub struct Keyring {
    dir: CredentialDir,
    derived: Option<Zeroizing<Key>>,
    random: Zeroizing<Vec<Key>>,
}

impl Keyring {
    /// Reads the keys in a node's credential directory, which need not exist.
    ///
    /// # Errors
    /// If a file is unreadable.
    pub fn open(dir: &CredentialDir) -> Result<Self, CredentialError> {
        let derived = Authority::open(dir.path())?.map(|authority| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, authority.export_key());
            Zeroizing::new(
                hmac::sign(&key, b"md99 sealing key")
                    .as_ref()
                    .try_into()
                    .expect("SHA-256 has 32 bytes"),
            )
        });
        let text = dir.read(FILE)?.unwrap_or_default();
        let random = text
            .lines()
            .map(hex::FromHex::from_hex)
            .collect::<Result<Vec<Key>, _>>();
        Ok(Self {
            dir: dir.clone(),
            derived,
            random: random.map_err(|error| dir.error(FILE, error))?.into(),
        })
    }

    /// The keys to exchange with other nodes.
    pub fn random_keys(&self) -> Vec<Vec<u8>> {
        self.random.iter().map(|key| key.to_vec()).collect()
    }

    /// Stores the key that is derived from the CA's, so that its secrets still open after the CA's
    /// key is replaced.
    pub(super) fn keep_derived_key(&mut self) -> Result<(), CredentialError> {
        let derived = Zeroizing::new(Vec::from_iter(
            self.derived.as_ref().map(|key| key.to_vec()),
        ));
        self.add(&derived)
    }

    /// Stores the keys that are new.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn add(&mut self, keys: &[Vec<u8>]) -> Result<(), CredentialError> {
        let before = self.random.len();
        for key in keys.iter().filter_map(|key| Key::try_from(&key[..]).ok()) {
            if self.random.len() < MAX_KEYS && !self.random.contains(&key) {
                self.random.push(key);
            }
        }
        if self.random.len() == before {
            return Ok(());
        }
        let text: String = self
            .random
            .iter()
            .map(|key| hex::encode(key) + "\n")
            .collect();
        self.dir.write(FILE, &Zeroizing::new(text), 0o600)
    }

    /// Encrypts `secret`, which then opens only with the same `context`. Makes a random key if
    /// there is no key.
    ///
    /// # Errors
    /// If a new key cannot be stored.
    pub fn seal(&mut self, context: &[u8], secret: &[u8]) -> Result<Vec<u8>, CredentialError> {
        if self.keys().next().is_none() {
            self.add(&[random::<32>().to_vec()])?;
        }
        let key = self.keys().next().expect("a key was just added");
        let nonce = random::<NONCE_LEN>();
        let mut body = secret.to_vec();
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(context),
            &mut body,
        )
        .expect("a secret is far below GCM's limit");
        Ok([&[VERSION][..], &nonce, &body].concat())
    }

    /// `None` if no key opens it, or it or its context was altered.
    pub fn unseal(&self, context: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (&nonce, body) = sealed.strip_prefix(&[VERSION])?.split_first_chunk()?;
        self.keys().find_map(|key| {
            let mut body = Zeroizing::new(body.to_vec());
            let length = key
                .open_in_place(
                    Nonce::assume_unique_for_key(nonce),
                    Aad::from(context),
                    &mut body,
                )
                .ok()?
                .len();
            body.truncate(length);
            Some(body)
        })
    }

    fn keys(&self) -> impl Iterator<Item = LessSafeKey> {
        let keys = self
            .derived
            .as_deref()
            .into_iter()
            .chain(self.random.iter());
        keys.map(|key| {
            LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has 256 bits"))
        })
    }
}
