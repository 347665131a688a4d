//! The key of one direction of a TLS 1.3 connection (RFC 8446 §5.2 and §5.3).

use rustls::crypto::cipher::{Iv, Nonce};
use rustls::{ConnectionTrafficSecrets, Error};

pub(super) const TAG_BYTES: usize = 16;

/// The number of the next record, and the key with its IV.
pub(super) type Secrets = (u64, ConnectionTrafficSecrets);

/// AES-GCM from the library that is faster on this processor. AWS-LC uses VAES only together with
/// AVX-512.
enum Cipher {
    Ring(Box<ring::aead::LessSafeKey>),
    AwsLc(aws_lc_rs::aead::LessSafeKey),
}

pub(super) struct Key {
    cipher: Cipher,
    iv: Iv,
    /// The number of the next record.
    sequence: u64,
}

fn is_ring_faster() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("vaes") && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

impl Key {
    pub fn new(secrets: Secrets) -> Result<Self, Error> {
        Self::of_library(secrets, is_ring_faster())
    }

    fn of_library((sequence, secrets): Secrets, use_ring: bool) -> Result<Self, Error> {
        let unusable = || Error::General("the cipher is not AES-GCM".into());
        let (key, iv, is_short) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (key, iv, true),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (key, iv, false),
            _ => return Err(unusable()),
        };
        macro_rules! keyed {
            ($library:ident) => {{
                use $library::aead::{AES_128_GCM, AES_256_GCM, LessSafeKey, UnboundKey};
                let algorithm = if is_short { &AES_128_GCM } else { &AES_256_GCM };
                LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unusable())?)
            }};
        }
        let cipher = if use_ring {
            Cipher::Ring(Box::new(keyed!(ring)))
        } else {
            Cipher::AwsLc(keyed!(aws_lc_rs))
        };
        Ok(Self {
            cipher,
            iv,
            sequence,
        })
    }

    /// The records that this key has protected.
    pub fn records(&self) -> u64 {
        self.sequence
    }

    fn nonce(&self) -> [u8; 12] {
        Nonce::new(&self.iv, self.sequence).0
    }

    fn next_nonce(&mut self) -> [u8; 12] {
        let nonce = self.nonce();
        self.sequence += 1;
        nonce
    }

    /// Encrypts the next record's `body` in place, and returns its tag.
    pub fn seal(&mut self, header: &[u8], body: &mut [u8]) -> Result<[u8; TAG_BYTES], Error> {
        let nonce = self.next_nonce();
        macro_rules! seal {
            ($library:ident, $key:ident) => {{
                use $library::aead::{Aad, Nonce};
                let tag = $key.seal_in_place_separate_tag(
                    Nonce::assume_unique_for_key(nonce),
                    Aad::from(header),
                    body,
                );
                tag.ok().and_then(|tag| tag.as_ref().try_into().ok())
            }};
        }
        let tag = match &self.cipher {
            Cipher::Ring(key) => seal!(ring, key),
            Cipher::AwsLc(key) => seal!(aws_lc_rs, key),
        };
        tag.ok_or(Error::EncryptError)
    }

    /// Appends the next record's encrypted `content` and `kind` to `out`, and then its tag.
    pub fn seal_onto(
        &mut self,
        header: &[u8],
        content: &[u8],
        kind: u8,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        use aws_lc_rs::aead::{Aad, Nonce};
        let nonce = Nonce::assume_unique_for_key(self.nonce());
        let Cipher::AwsLc(key) = &self.cipher else {
            // ring encrypts only in place.
            let start = out.len();
            out.extend_from_slice(content);
            out.push(kind);
            let tag = self.seal(header, &mut out[start..])?;
            out.extend_from_slice(&tag);
            return Ok(());
        };
        self.sequence += 1;
        key.seal_out_of_place_append(nonce, Aad::from(header), content, &[kind], out)
            .map_err(|_| Error::EncryptError)
    }

    /// Verifies and decrypts the next record's `body` in place, and returns it without its tag.
    pub fn open<'a>(&mut self, header: &[u8], body: &'a mut [u8]) -> Result<&'a [u8], Error> {
        let nonce = self.next_nonce();
        macro_rules! open {
            ($library:ident, $key:ident) => {{
                use $library::aead::{Aad, Nonce};
                $key.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::from(header), body)
                    .ok()
            }};
        }
        let plain = match &self.cipher {
            Cipher::Ring(key) => open!(ring, key),
            Cipher::AwsLc(key) => open!(aws_lc_rs, key),
        };
        plain.map(|plain| &*plain).ok_or(Error::DecryptError)
    }

    /// Like [`open`](Self::open), but into `plain`, which is as long as `body` without its tag.
    pub fn open_into(
        &mut self,
        header: &[u8],
        body: &mut [u8],
        plain: &mut [u8],
    ) -> Result<(), Error> {
        use aws_lc_rs::aead::{Aad, Nonce};
        let nonce = Nonce::assume_unique_for_key(self.nonce());
        let Cipher::AwsLc(key) = &self.cipher else {
            // ring decrypts only in place.
            plain.copy_from_slice(self.open(header, body)?);
            return Ok(());
        };
        self.sequence += 1;
        let (text, tag) = body
            .split_last_chunk::<TAG_BYTES>()
            .ok_or(Error::DecryptError)?;
        key.open_separate_gather(nonce, Aad::from(header), text, tag, plain)
            .map_err(|_| Error::DecryptError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This uses AES-256, because only rustls itself can make a shorter key.
    fn key(sequence: u64, use_ring: bool) -> Key {
        let secrets = ConnectionTrafficSecrets::Aes256Gcm {
            key: [1; 32].into(),
            iv: [2; 12].into(),
        };
        Key::of_library((sequence, secrets), use_ring).unwrap()
    }

    #[test]
    fn sealing_from_another_buffer_gives_the_same_record() {
        let content: Vec<u8> = (0..1001).map(|at| at as u8).collect();
        let mut record = [&content[..], &[23]].concat();
        let tag = key(7, false).seal(b"head", &mut record).unwrap();
        for use_ring in [false, true] {
            let mut key = key(7, use_ring);
            let mut out = vec![9];
            key.seal_onto(b"head", &content, 23, &mut out).unwrap();
            assert_eq!(out, [&[9], &record[..], &tag[..]].concat());
            assert_eq!(key.records(), 8);
        }
    }

    #[test]
    fn each_library_opens_the_others_records_and_refuses_forgeries() {
        for use_ring in [false, true] {
            let mut record = vec![5; 1000];
            let tag = key(7, !use_ring).seal(b"head", &mut record).unwrap();
            record.extend(tag);
            let open = |sequence, header: &[u8], record: &[u8]| {
                let in_place = key(sequence, use_ring)
                    .open(header, &mut record.to_vec())
                    .map(<[u8]>::to_vec);
                let mut plain = vec![0; record.len().saturating_sub(TAG_BYTES)];
                let mut other = key(sequence, use_ring);
                let apart = other.open_into(header, &mut record.to_vec(), &mut plain);
                assert_eq!(apart.map(|()| plain), in_place);
                assert_eq!(other.records(), sequence + 1);
                in_place
            };
            assert_eq!(open(7, b"head", &record), Ok(vec![5; 1000]));
            assert!(open(8, b"head", &record).is_err() && open(7, b"hand", &record).is_err());
            assert!(open(7, b"head", &record[..4]).is_err());
            record[100] ^= 1;
            assert_eq!(open(7, b"head", &record), Err(Error::DecryptError));
        }
    }
}
