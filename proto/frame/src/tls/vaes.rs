//! TLS 1.3 records (RFC 8446 §5.2) with ring's AES-GCM, for processors that have VAES but not AVX-512. AWS-LC uses VAES only
//! together with AVX-512.
//!
//! The `ring` feature of rustls is not used, because a program that embeds md99 would then have no default provider.

use std::sync::LazyLock;

use ring::aead::{AES_128_GCM, Aad, Algorithm, LessSafeKey, UnboundKey};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter, Nonce,
    OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls13AeadAlgorithm, UnsupportedOperationError,
    make_tls13_aad,
};
use rustls::{ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion, SupportedCipherSuite, Tls13CipherSuite};

/// `TLS_AES_128_GCM_SHA256` from the library that is faster on this processor.
pub fn aes_128_gcm() -> SupportedCipherSuite {
    static CIPHER: Gcm = Gcm(&AES_128_GCM);
    static SUITE: LazyLock<Tls13CipherSuite> = LazyLock::new(|| {
        let usual = TLS13_AES_128_GCM_SHA256.tls13().expect("it is a suite of TLS 1.3");
        Tls13CipherSuite { common: CipherSuiteCommon { ..usual.common }, aead_alg: &CIPHER, ..*usual }
    });
    #[cfg(target_arch = "x86_64")]
    let is_faster = is_x86_feature_detected!("vaes") && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    let is_faster = false;
    if is_faster { SupportedCipherSuite::Tls13(&SUITE) } else { TLS13_AES_128_GCM_SHA256 }
}

struct Gcm(&'static Algorithm);

impl Gcm {
    fn keyed(&self, key: &AeadKey, iv: Iv) -> Box<Keyed> {
        let key = UnboundKey::new(self.0, key.as_ref()).expect("rustls derives a key of `key_len` bytes");
        Box::new(Keyed { key: LessSafeKey::new(key), iv })
    }
}

impl Tls13AeadAlgorithm for Gcm {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        self.keyed(&key, iv)
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        self.keyed(&key, iv)
    }

    fn key_len(&self) -> usize {
        self.0.key_len()
    }

    fn extract_keys(&self, _: AeadKey, _: Iv) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// One direction of a connection. rustls numbers its records, and replaces its key in time.
struct Keyed {
    key: LessSafeKey,
    iv: Iv,
}

impl Keyed {
    fn nonce(&self, sequence: u64) -> ring::aead::Nonce {
        ring::aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, sequence).0)
    }
}

impl MessageEncrypter for Keyed {
    fn encrypt(&mut self, plain: OutboundPlainMessage<'_>, sequence: u64) -> Result<OutboundOpaqueMessage, Error> {
        let len = self.encrypted_payload_len(plain.payload.len());
        let mut record = PrefixedPayload::with_capacity(len);
        record.extend_from_chunks(&plain.payload);
        record.extend_from_slice(&[plain.typ.into()]);
        let tag =
            self.key.seal_in_place_separate_tag(self.nonce(sequence), Aad::from(make_tls13_aad(len)), record.as_mut());
        record.extend_from_slice(tag.or(Err(Error::EncryptError))?.as_ref());
        Ok(OutboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, record))
    }

    /// The content type and the tag follow the plaintext.
    fn encrypted_payload_len(&self, plain_len: usize) -> usize {
        plain_len + 1 + self.key.algorithm().tag_len()
    }
}

impl MessageDecrypter for Keyed {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let header = Aad::from(make_tls13_aad(record.payload.len()));
        let opened = self.key.open_in_place(self.nonce(sequence), header, &mut record.payload);
        let len = opened.or(Err(Error::DecryptError))?.len();
        record.payload.truncate(len);
        record.into_tls13_unpadded_message()
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384;

    use super::*;

    /// This uses AES-256, because only rustls itself can make a shorter key.
    #[test]
    fn records_equal_those_of_aws_lc_and_forgeries_are_refused() {
        let (ours, plain) = (Gcm(&ring::aead::AES_256_GCM), [5; 1000]);
        let (typ, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        let seal = |cipher: &dyn Tls13AeadAlgorithm| {
            let message = OutboundPlainMessage { typ, version, payload: plain[..].into() };
            cipher.encrypter([1; 32].into(), [2; 12].into()).encrypt(message, 7).unwrap().encode()
        };
        let open = |record: &[u8], sequence| {
            let (mut decrypter, mut body) = (ours.decrypter([1; 32].into(), [2; 12].into()), record[5..].to_vec());
            decrypter
                .decrypt(InboundOpaqueMessage::new(typ, version, &mut body), sequence)
                .map(|it| it.payload.to_vec())
        };
        let mut record = seal(TLS13_AES_256_GCM_SHA384.tls13().unwrap().aead_alg);
        assert_eq!((&seal(&ours), open(&record, 7)), (&record, Ok(plain.to_vec())));
        assert!(open(&record, 8).is_err() && open(&record[..9], 7).is_err());
        record[100] ^= 1;
        assert_eq!(open(&record, 7), Err(Error::DecryptError));
    }
}
