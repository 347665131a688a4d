//! AES-256-XTS from AWS-LC, which `aws-lc-rs` does not wrap.

#![expect(unsafe_code, reason = "calls the C library")]

use std::ptr::{self, NonNull};

use aws_lc_sys::{
    EVP_CIPHER_CTX, EVP_CIPHER_CTX_free, EVP_CIPHER_CTX_new, EVP_Cipher, EVP_CipherInit_ex,
};

use super::VolumeKey;

const UNIT: usize = crate::block::SECTOR as usize;
/// Tells `EVP_CipherInit_ex` to keep the direction.
const SAME_DIRECTION: i32 = -1;

/// One direction of the cipher under one key. The library wipes the key schedule when this is
/// dropped.
pub struct Xts(NonNull<EVP_CIPHER_CTX>);

// SAFETY: the context is owned, and refers to no thread-local state.
unsafe impl Send for Xts {}
// SAFETY: the context is used only through `&mut self`.
unsafe impl Sync for Xts {}

impl Xts {
    pub fn encrypting(key: &VolumeKey) -> Self {
        Self::new(key, 1)
    }

    pub fn decrypting(key: &VolumeKey) -> Self {
        Self::new(key, 0)
    }

    fn new(key: &VolumeKey, direction: i32) -> Self {
        // Detects the processor's AES instructions.
        aws_lc_rs::init();
        // SAFETY: the call has no preconditions.
        let xts = Self(NonNull::new(unsafe { EVP_CIPHER_CTX_new() }).expect("memory is available"));
        let key: &[u8; 64] = key.bytes();
        // SAFETY: the context is valid, and this cipher reads a key of 64 bytes, which it does not
        // keep.
        let done = unsafe {
            let cipher = aws_lc_sys::EVP_aes_256_xts();
            EVP_CipherInit_ex(
                xts.0.as_ptr(),
                cipher,
                ptr::null_mut(),
                key.as_ptr(),
                ptr::null(),
                direction,
            )
        };
        assert_eq!(done, 1, "the halves of a volume key differ");
        xts
    }

    /// Transforms whole sectors, the first of which has the number `first`.
    ///
    /// # Panics
    /// If the lengths differ or are not multiples of 512.
    pub fn apply(&mut self, first: u64, input: &[u8], output: &mut [u8]) {
        assert!(
            input.len() == output.len() && input.len().is_multiple_of(UNIT),
            "XTS takes whole sectors"
        );
        let sectors = input
            .as_chunks::<UNIT>()
            .0
            .iter()
            .zip(output.as_chunks_mut::<UNIT>().0);
        for ((input, output), sector) in sectors.zip(first..) {
            let context = self.0.as_ptr();
            let tweak = u128::from(sector).to_le_bytes();
            // SAFETY: the context has its key. The tweak has 16 bytes, and both buffers have `UNIT`
            // bytes.
            let done = unsafe {
                EVP_CipherInit_ex(
                    context,
                    ptr::null(),
                    ptr::null_mut(),
                    ptr::null(),
                    tweak.as_ptr(),
                    SAME_DIRECTION,
                ) == 1
                    && EVP_Cipher(context, output.as_mut_ptr(), input.as_ptr(), UNIT) > 0
            };
            assert!(done, "AES-XTS failed");
        }
    }
}

impl Drop for Xts {
    fn drop(&mut self) {
        // SAFETY: the context came from `EVP_CIPHER_CTX_new`, and is not used again.
        unsafe { EVP_CIPHER_CTX_free(self.0.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};

    use super::*;

    /// IEEE 1619-2007, annex B, vectors 10 to 14: the sector, the first block of its ciphertext,
    /// and the SHA-256 of all 512 bytes.
    const VECTORS: [(u64, &str, &str); 5] = [
        (
            0xff,
            "1c3b3a102f770386e4836c99e370cf9b",
            "e97e974fa393af794f7a4684395814cf820de60a01eaec677d87b452e316b364",
        ),
        (
            0xffff,
            "77a31251618a15e6b92d1d66dffe7b50",
            "def4fad29e95dfe1a24b1ad4620f86d7be094cced5b19e0b121aa82d9e6baf98",
        ),
        (
            0xff_ffff,
            "e387aaa58ba483afa7e8eb469778317e",
            "8bf44861a081dd660d91ce615b5cdfb4d5df9d72c3025c12e67cc0ae097fa5d5",
        ),
        (
            0xffff_ffff,
            "bf53d2dade78e822a4d949a9bc6766b0",
            "c706140a11affda7402234f5e6331eacbfeb687d8e80d83962691823bb3636f0",
        ),
        (
            0xff_ffff_ffff,
            "64497e5a831e4a932c09be3e5393376d",
            "afba71abc4e95b186d89a63a5437c1bafcfd1a18ca273970c534aba4f8d05282",
        ),
    ];
    const KEY: &str = "2718281828459045235360287471352662497757247093699959574966967627\
                       3141592653589793238462643383279502884197169399375105820974944592";

    #[test]
    fn the_cipher_matches_the_vectors_of_ieee_1619() {
        let key = VolumeKey::from_bytes(&hex::decode(KEY).unwrap()).unwrap();
        let mut encrypt = Xts::encrypting(&key);
        let mut decrypt = Xts::decrypting(&key);
        let plain: Vec<u8> = (0..2 * UNIT).map(|i| i as u8).collect();
        for (sector, start, hash) in VECTORS {
            // The vector is the second sector of a call, which also checks that the tweak advances.
            let mut stored = [0; 2 * UNIT];
            let mut back = [0; 2 * UNIT];
            encrypt.apply(sector - 1, &plain, &mut stored);
            assert_eq!(hex::encode(&stored[UNIT..UNIT + 16]), start);
            assert_eq!(hex::encode(digest(&SHA256, &stored[UNIT..])), hash);
            decrypt.apply(sector - 1, &stored, &mut back);
            assert_eq!(back[..], plain);
        }
    }
}
