//! The repository key, and everything that is derived from it.
//!
//! A repository without a key derives its keys from the empty string. The cipher then only detects
//! damage.

use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

use crate::Error;

/// A shorter key is refused, because nothing slows down guessing.
const MIN_KEY_BYTES: usize = 32;
/// A longer key is refused.
const MAX_KEY_BYTES: usize = 64 << 10;
const SALT_BYTES: usize = 32;
pub(crate) const TAG_BYTES: usize = 16;

/// The keyed hash of a blob's plaintext.
pub(crate) type BlobId = [u8; 32];

/// The secret that opens a repository. It is wiped when it is dropped.
#[derive(Clone)]
pub struct Key(Zeroizing<Vec<u8>>);

impl Key {
    /// # Errors
    /// Unless there are 32 bytes to 64 KiB.
    pub fn new(bytes: &[u8]) -> Result<Self, Error> {
        if !(MIN_KEY_BYTES..=MAX_KEY_BYTES).contains(&bytes.len()) {
            return Err(Error::Invalid(format!(
                "a repository key must have {MIN_KEY_BYTES} bytes to {} KiB, and this one has {} bytes; create one with \
                 `head -c 32 /dev/urandom`",
                MAX_KEY_BYTES >> 10,
                bytes.len()
            )));
        }
        Ok(Self(Zeroizing::new(bytes.to_vec())))
    }

    /// Every byte of a file, including a final newline. Blocks.
    ///
    /// # Errors
    /// If the file is unreadable, and as for [`Self::new`].
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        let invalid = |error: &dyn std::fmt::Display| {
            Error::Invalid(format!("key file {}: {error}", path.display()))
        };
        let bytes = proto_base::file::read_at_most(path, MAX_KEY_BYTES as u64)
            .map_err(|error| invalid(&error))?;
        Self::new(&Zeroizing::new(bytes)).map_err(|error| invalid(&error))
    }
}

pub(crate) struct Keys {
    id: Option<[u8; 32]>,
    hashing: Zeroizing<[u8; 32]>,
    packs: Zeroizing<[u8; 32]>,
    salts: Zeroizing<[u8; 32]>,
    markers: Zeroizing<[u8; 32]>,
}

/// AES-256-GCM under the key of one object.
pub(crate) struct Cipher(LessSafeKey);

impl Keys {
    pub fn derive(key: Option<&Key>) -> Self {
        let secret = key.map_or(&[][..], |key| &key.0[..]);
        let derive = |context| Zeroizing::new(blake3::derive_key(context, secret));
        Self {
            id: key.map(|_| *derive("md99 backup 1 key id")),
            hashing: derive("md99 backup 1 blob ids"),
            packs: derive("md99 backup 1 packs"),
            salts: derive("md99 backup 1 marker salts"),
            markers: derive("md99 backup 1 markers"),
        }
    }

    /// A public fingerprint of the key.
    pub fn id(&self) -> Option<String> {
        self.id.map(|id| hex::encode(&id[..16]))
    }

    pub fn blob_id(&self, plaintext: &[u8]) -> BlobId {
        *blake3::keyed_hash(&self.hashing, plaintext).as_bytes()
    }

    pub fn pack_cipher(&self, salt: &[u8]) -> Cipher {
        Cipher::new(&self.packs, salt)
    }

    /// The salt is a hash of the contents, so every attempt of a job writes the same bytes (B1).
    pub fn seal_marker(&self, mut json: Vec<u8>) -> Vec<u8> {
        let salt = *blake3::keyed_hash(&self.salts, &json).as_bytes();
        Cipher::new(&self.markers, &salt).seal(0, &mut json);
        [&salt[..], &json].concat()
    }

    pub fn open_marker(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (salt, rest) = sealed.split_at_checked(SALT_BYTES)?;
        Cipher::new(&self.markers, salt).open(0, rest)
    }
}

impl Cipher {
    fn new(parent: &[u8; 32], name: &[u8]) -> Self {
        let key = Zeroizing::new(*blake3::keyed_hash(parent, name).as_bytes());
        Self(LessSafeKey::new(
            UnboundKey::new(&AES_256_GCM, &key[..]).expect("the key has 32 bytes"),
        ))
    }

    /// Encrypts in place, and appends the tag. Each `slot` may be used once.
    pub fn seal(&self, slot: u16, bytes: &mut Vec<u8>) {
        self.0
            .seal_in_place_append_tag(nonce(slot), Aad::empty(), bytes)
            .expect("blobs are far below GCM's limit");
    }

    pub fn open(&self, slot: u16, sealed: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = sealed.to_vec();
        let len = self
            .0
            .open_in_place(nonce(slot), Aad::empty(), &mut bytes)
            .ok()?
            .len();
        bytes.truncate(len);
        Some(bytes)
    }
}

fn nonce(slot: u16) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..2].copy_from_slice(&slot.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}
