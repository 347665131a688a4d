//! The key of one direction of a TLS 1.3 connection (RFC 8446 §5.2 and §5.3).

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::crypto::cipher::{self, Iv};
use rustls::{ConnectionTrafficSecrets, Error};

pub(super) const TAG_BYTES: usize = 16;

/// The number of the next record, and the key with its IV.
pub(super) type Secrets = (u64, ConnectionTrafficSecrets);

pub(super) struct Key {
    cipher: LessSafeKey,
    iv: Iv,
    /// The number of the next record.
    sequence: u64,
}

impl Key {
    pub fn new((sequence, secrets): Secrets) -> Result<Self, Error> {
        let unusable = || Error::General("the cipher is not AES-GCM".into());
        let (key, iv, algorithm) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (key, iv, &AES_128_GCM),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (key, iv, &AES_256_GCM),
            _ => return Err(unusable()),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unusable())?;
        Ok(Self {
            cipher: LessSafeKey::new(key),
            iv,
            sequence,
        })
    }

    /// The records that this key has protected.
    pub fn records(&self) -> u64 {
        self.sequence
    }

    fn next_nonce(&mut self) -> Nonce {
        let nonce = cipher::Nonce::new(&self.iv, self.sequence);
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce.0)
    }

    /// Encrypts the next record's `body` in place, and returns its tag.
    pub fn seal(&mut self, header: &[u8], body: &mut [u8]) -> Result<[u8; TAG_BYTES], Error> {
        let nonce = self.next_nonce();
        let tag = self
            .cipher
            .seal_in_place_separate_tag(nonce, Aad::from(header), body);
        tag.ok()
            .and_then(|tag| tag.as_ref().try_into().ok())
            .ok_or(Error::EncryptError)
    }

    /// Appends the next record's encrypted `content` and `kind` to `out`, and then its tag.
    pub fn seal_onto(
        &mut self,
        header: &[u8],
        content: &[u8],
        kind: u8,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let nonce = self.next_nonce();
        self.cipher
            .seal_out_of_place_append(nonce, Aad::from(header), content, &[kind], out)
            .map_err(|_| Error::EncryptError)
    }

    /// Verifies and decrypts the next record's `body` in place, and returns it without its tag.
    pub fn open<'a>(&mut self, header: &[u8], body: &'a mut [u8]) -> Result<&'a [u8], Error> {
        let nonce = self.next_nonce();
        let plain = self.cipher.open_in_place(nonce, Aad::from(header), body);
        plain.map(|plain| &*plain).map_err(|_| Error::DecryptError)
    }

    /// Like [`open`](Self::open), but into `plain`, which is as long as `body` without its tag.
    pub fn open_into(
        &mut self,
        header: &[u8],
        body: &mut [u8],
        plain: &mut [u8],
    ) -> Result<(), Error> {
        let nonce = self.next_nonce();
        let (text, tag) = body
            .split_last_chunk::<TAG_BYTES>()
            .ok_or(Error::DecryptError)?;
        self.cipher
            .open_separate_gather(nonce, Aad::from(header), text, tag, plain)
            .map_err(|_| Error::DecryptError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This uses AES-256, because only rustls itself can make a shorter key.
    fn key(sequence: u64) -> Key {
        let secrets = ConnectionTrafficSecrets::Aes256Gcm {
            key: [1; 32].into(),
            iv: [2; 12].into(),
        };
        Key::new((sequence, secrets)).unwrap()
    }

    #[test]
    fn sealing_from_another_buffer_gives_the_same_record() {
        let content: Vec<u8> = (0..1001).map(|at| at as u8).collect();
        let mut record = [&content[..], &[23]].concat();
        let tag = key(7).seal(b"head", &mut record).unwrap();
        let mut key = key(7);
        let mut out = vec![9];
        key.seal_onto(b"head", &content, 23, &mut out).unwrap();
        assert_eq!(out, [&[9], &record[..], &tag[..]].concat());
        assert_eq!(key.records(), 8);
    }

    #[test]
    fn a_record_opens_in_place_and_apart_and_a_forgery_is_refused() {
        let mut record = vec![5; 1000];
        let tag = key(7).seal(b"head", &mut record).unwrap();
        record.extend(tag);
        let open = |sequence, header: &[u8], record: &[u8]| {
            let in_place = key(sequence)
                .open(header, &mut record.to_vec())
                .map(<[u8]>::to_vec);
            let mut plain = vec![0; record.len().saturating_sub(TAG_BYTES)];
            let mut other = key(sequence);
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
