//! CHAP's algorithms and encodings (RFC 1994, RFC 7143 §12.1.3), for the target and the initiator.

use aws_lc_rs::{constant_time, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use md5::{Digest, Md5};
use proto_cluster::cluster::ChapSecret;

/// The longest challenge or response in bytes (§12.1.3).
const MAX_BINARY: usize = 1024;

/// A hash function, with its CHAP_A number from IANA's "PPP Authentication Algorithms".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// The only one that libiscsi 1.19 and Windows offer.
    Md5 = 5,
    Sha256 = 7,
    Sha3_256 = 8,
}

impl Algorithm {
    /// The first supported algorithm in a CHAP_A list (§6.2.1).
    pub fn choose(list: &str) -> Option<Self> {
        let known = |number| {
            [Self::Md5, Self::Sha256, Self::Sha3_256]
                .into_iter()
                .find(|it| *it as u64 == number)
        };
        list.split(',')
            .filter_map(super::text::number)
            .find_map(known)
    }
}

/// CHAP_I and CHAP_C.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    pub id: u8,
    pub bytes: Vec<u8>,
}

impl Challenge {
    /// A challenge of 32 random bytes. It must be used for one login only.
    pub fn random() -> Self {
        let mut bytes = [0; 33];
        aws_lc_rs::rand::fill(&mut bytes).expect("the kernel provides random numbers");
        Self {
            id: bytes[0],
            bytes: bytes[1..].to_vec(),
        }
    }

    /// Reads the values of CHAP_I and CHAP_C.
    pub fn parse(id: &str, bytes: &str) -> Option<Self> {
        Some(Self {
            id: super::text::number(id)?.try_into().ok()?,
            bytes: binary(bytes)?,
        })
    }

    /// The pairs that send it.
    pub fn pairs(&self) -> [(&'static str, String); 2] {
        [
            ("CHAP_I", self.id.to_string()),
            ("CHAP_C", format!("0x{}", hex::encode(&self.bytes))),
        ]
    }

    fn hash(&self, algorithm: Algorithm, secret: &ChapSecret) -> Vec<u8> {
        let input =
            zeroize::Zeroizing::new([&[self.id], secret.expose().as_bytes(), &self.bytes].concat());
        match algorithm {
            Algorithm::Md5 => Md5::digest(input.as_slice()).to_vec(),
            Algorithm::Sha256 => digest::digest(&digest::SHA256, &input).as_ref().to_vec(),
            Algorithm::Sha3_256 => digest::digest(&digest::SHA3_256, &input).as_ref().to_vec(),
        }
    }

    /// The value of CHAP_R.
    pub fn response(&self, algorithm: Algorithm, secret: &ChapSecret) -> String {
        format!("0x{}", hex::encode(self.hash(algorithm, secret)))
    }

    /// Checks the value of CHAP_R in constant time.
    pub fn is_answered(&self, algorithm: Algorithm, secret: &ChapSecret, response: &str) -> bool {
        let expected = self.hash(algorithm, secret);
        binary(response)
            .is_some_and(|given| constant_time::verify_slices_are_equal(&given, &expected).is_ok())
    }
}

/// Reads a binary value (§6.1): hexadecimal after `0x`, where a leading zero may be left out, or
/// base64 after `0b`.
fn binary(value: &str) -> Option<Vec<u8>> {
    let bytes = match value.split_at_checked(2)? {
        ("0x" | "0X", digits) => {
            hex::decode(["0".repeat(digits.len() % 2).as_str(), digits].concat()).ok()?
        }
        ("0b" | "0B", digits) => STANDARD_NO_PAD.decode(digits.trim_end_matches('=')).ok()?,
        _ => return None,
    };
    (1..=MAX_BINARY).contains(&bytes.len()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_match_those_of_pythons_hashlib() {
        let challenge = Challenge::parse("7", "0x00112233445566778899aabbccddeeff").unwrap();
        let secret = ChapSecret::new("twelve-chars").unwrap();
        for (list, response) in [
            ("6,5,7", "0x903b94807179d8db2ad8b837877836fd"),
            (
                "7",
                "0xf5c2200fc720d7cce05543fed5b764cd4a0992dcb4e4817795620fbb5ad673be",
            ),
            (
                "8,7",
                "0x5e70001fb26cdc3855fef8258e77d1f8c8851f3eecf511bfa2d525b85c096162",
            ),
        ] {
            let algorithm = Algorithm::choose(list).unwrap();
            assert_eq!(challenge.response(algorithm, &secret), response);
            assert!(challenge.is_answered(algorithm, &secret, &response.to_uppercase()));
            assert!(!challenge.is_answered(algorithm, &secret, &response[..response.len() - 2]));
        }
        assert_eq!(Algorithm::choose("6,x,"), None);
    }

    #[test]
    fn binary_values_are_hexadecimal_or_base64() {
        for value in ["0x0102", "0X102", "0bAQI=", "0BAQI"] {
            assert_eq!(binary(value), Some(vec![1, 2]), "{value}");
        }
        for value in [
            "",
            "0x",
            "0102",
            "0xzz",
            "0b!",
            "€",
            &format!("0x{}", "00".repeat(MAX_BINARY + 1)),
        ] {
            assert_eq!(binary(value), None, "{value}");
        }
    }
}
