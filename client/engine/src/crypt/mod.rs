//! Encryption of volumes: AES-256-XTS in 512-byte units with the sector number as the tweak
//! (`aes-xts-plain64`).
//!
//! - `xts`: the cipher, and the only unsafe code;
//! - `key`: the volume key, and the slots that wrap it;
//! - `secret`: passphrases, key files and key commands;
//! - `passphrase`: the spellings of a passphrase;
//! - `layer`: encrypts a session's requests above the stripe, so that the mirrors need no key.

mod key;
mod layer;
mod passphrase;
mod secret;
mod xts;

pub use key::{KEY_BYTES, KeyError, VolumeKey};
pub(crate) use layer::Layer;
pub use layer::{Cipher, Encryption};
#[doc(hidden)]
pub use passphrase::{PassphraseFile, PassphraseLine};
pub use secret::{MAX_SECRET_BYTES, Secret};
pub use xts::Xts;

/// Keeps this process's memory out of core dumps, and from debuggers without privileges. Call it
/// before loading a key.
pub fn forbid_core_dumps() {
    if let Err(error) =
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)
    {
        tracing::warn!(%error, "cannot disable core dumps");
    }
}

/// Fills `bytes` from the system's generator.
pub fn randomise(bytes: &mut [u8]) {
    aws_lc_rs::rand::fill(bytes).expect("the system has a random number generator");
}
