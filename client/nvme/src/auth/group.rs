//! Diffie-Hellman in the groups of RFC 7919. The arithmetic is AWS-LC's, which `aws-lc-rs` does not
//! wrap.

#![expect(unsafe_code, reason = "calls the C library")]

use std::ptr::{self, NonNull};

use aws_lc_sys::{
    BIGNUM, BN_CTX_free, BN_CTX_new, BN_bin2bn, BN_bn2bin_padded, BN_mod_exp_mont_consttime,
};
use zeroize::Zeroizing;

const FFDHE_2048: &str = "\
    ffffffffffffffffadf85458a2bb4a9aafdc5620273d3cf1d8b9c583ce2d3695a9e13641146433fbcc939dce249b3ef97d2fe363630c75d8\
    f681b202aec4617ad3df1ed5d5fd65612433f51f5f066ed0856365553ded1af3b557135e7f57c935984f0c70e0e68b77e2a689daf3efe872\
    1df158a136ade73530acca4f483a797abc0ab182b324fb61d108a94bb2c8e3fbb96adab760d7f4681d4f42a3de394df4ae56ede76372bb19\
    0b07a7c8ee0a6d709e02fce1cdf7e2ecc03404cd28342f619172fe9ce98583ff8e4f1232eef28183c3fe3b1b4c6fad733bb5fcbc2ec22005\
    c58ef1837d1683b2c6f34a26c1b2effa886b423861285c97ffffffffffffffff";
const FFDHE_3072: &str = "\
    ffffffffffffffffadf85458a2bb4a9aafdc5620273d3cf1d8b9c583ce2d3695a9e13641146433fbcc939dce249b3ef97d2fe363630c75d8\
    f681b202aec4617ad3df1ed5d5fd65612433f51f5f066ed0856365553ded1af3b557135e7f57c935984f0c70e0e68b77e2a689daf3efe872\
    1df158a136ade73530acca4f483a797abc0ab182b324fb61d108a94bb2c8e3fbb96adab760d7f4681d4f42a3de394df4ae56ede76372bb19\
    0b07a7c8ee0a6d709e02fce1cdf7e2ecc03404cd28342f619172fe9ce98583ff8e4f1232eef28183c3fe3b1b4c6fad733bb5fcbc2ec22005\
    c58ef1837d1683b2c6f34a26c1b2effa886b4238611fcfdcde355b3b6519035bbc34f4def99c023861b46fc9d6e6c9077ad91d2691f7f7ee\
    598cb0fac186d91caefe130985139270b4130c93bc437944f4fd4452e2d74dd364f2e21e71f54bff5cae82ab9c9df69ee86d2bc522363a0d\
    abc521979b0deada1dbf9a42d5c4484e0abcd06bfa53ddef3c1b20ee3fd59d7c25e41d2b66c62e37ffffffffffffffff";
const FFDHE_4096: &str = "\
    ffffffffffffffffadf85458a2bb4a9aafdc5620273d3cf1d8b9c583ce2d3695a9e13641146433fbcc939dce249b3ef97d2fe363630c75d8\
    f681b202aec4617ad3df1ed5d5fd65612433f51f5f066ed0856365553ded1af3b557135e7f57c935984f0c70e0e68b77e2a689daf3efe872\
    1df158a136ade73530acca4f483a797abc0ab182b324fb61d108a94bb2c8e3fbb96adab760d7f4681d4f42a3de394df4ae56ede76372bb19\
    0b07a7c8ee0a6d709e02fce1cdf7e2ecc03404cd28342f619172fe9ce98583ff8e4f1232eef28183c3fe3b1b4c6fad733bb5fcbc2ec22005\
    c58ef1837d1683b2c6f34a26c1b2effa886b4238611fcfdcde355b3b6519035bbc34f4def99c023861b46fc9d6e6c9077ad91d2691f7f7ee\
    598cb0fac186d91caefe130985139270b4130c93bc437944f4fd4452e2d74dd364f2e21e71f54bff5cae82ab9c9df69ee86d2bc522363a0d\
    abc521979b0deada1dbf9a42d5c4484e0abcd06bfa53ddef3c1b20ee3fd59d7c25e41d2b669e1ef16e6f52c3164df4fb7930e9e4e58857b6\
    ac7d5f42d69f6d187763cf1d5503400487f55ba57e31cc7a7135c886efb4318aed6a1e012d9e6832a907600a918130c46dc778f971ad0038\
    092999a333cb8b7a1a1db93d7140003c2a4ecea9f98d0acc0a8291cdcec97dcf8ec9b55a7f88a46b4db5a851f44182e1c68a007e5e655f6a\
    ffffffffffffffff";

/// A group whose generator is 2. Its values are big-endian, and as long as its prime.
pub(crate) struct Group {
    prime: Vec<u8>,
}

impl Group {
    /// The group with this DH-HMAC-CHAP identifier. The NULL group is `None`.
    pub(crate) fn with_id(id: u8) -> Option<Self> {
        let digits = [FFDHE_2048, FFDHE_3072, FFDHE_4096]
            .get(usize::from(id).checked_sub(1)?)
            .copied()?;
        Some(Self {
            prime: hex::decode(digits).expect("the primes are hexadecimal"),
        })
    }

    pub(crate) fn public_value(&self, exponent: &[u8]) -> Vec<u8> {
        self.power(&[2], exponent).to_vec()
    }

    /// Returns `None` unless 1 < `peer` < p - 1 (RFC 7919 §5.1).
    pub(crate) fn shared_secret(&self, peer: &[u8], exponent: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut one = vec![0; self.prime.len()];
        let mut minus_one = self.prime.clone();
        *one.last_mut()? = 1;
        *minus_one.last_mut()? -= 1;
        let is_valid = peer.len() == self.prime.len() && &one[..] < peer && peer < &minus_one[..];
        is_valid.then(|| self.power(peer, exponent))
    }

    /// `base` must be less than the prime.
    fn power(&self, base: &[u8], exponent: &[u8]) -> Zeroizing<Vec<u8>> {
        aws_lc_rs::init();
        let numbers = [&[][..], base, exponent, &self.prime].map(Number::new);
        let [result, base, exponent, prime] = numbers.each_ref().map(|number| number.0.as_ptr());
        let mut bytes = Zeroizing::new(vec![0; self.prime.len()]);
        // SAFETY: the numbers outlive the block, the context is checked and freed once, and `bytes`
        // has the given length.
        let is_done = unsafe {
            let context = BN_CTX_new();
            let is_done = !context.is_null()
                && BN_mod_exp_mont_consttime(result, base, exponent, prime, context, ptr::null())
                    == 1
                && BN_bn2bin_padded(bytes.as_mut_ptr(), bytes.len(), result) == 1;
            BN_CTX_free(context);
            is_done
        };
        assert!(is_done, "modular exponentiation failed");
        bytes
    }
}

struct Number(NonNull<BIGNUM>);

impl Number {
    fn new(big_endian: &[u8]) -> Self {
        // SAFETY: the call reads the slice, and allocates a new number.
        let number = unsafe { BN_bin2bn(big_endian.as_ptr(), big_endian.len(), ptr::null_mut()) };
        Self(NonNull::new(number).expect("memory is available"))
    }
}

impl Drop for Number {
    fn drop(&mut self) {
        // SAFETY: the number came from `BN_bin2bn`, and is not used again.
        unsafe { aws_lc_sys::BN_clear_free(self.0.as_ptr()) }
    }
}
