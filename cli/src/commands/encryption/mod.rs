//! The verbs that lock and unlock volumes, and manage their keys.

mod lock;
mod slots;

use std::path::Path;

use clap::Subcommand;

use crate::failure::Outcome;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Give this host's gateway the key of an encrypted volume
    UnlockVolume(lock::UnlockArgs),
    /// Stop serving an encrypted volume on this host, and wipe its key from memory
    LockVolume(lock::LockArgs),
    /// Add a passphrase, key file or key command that unlocks a volume
    AddKey(slots::AddArgs),
    /// Remove one of a volume's key slots
    RemoveKey(slots::RemoveArgs),
    /// List a volume's key slots
    ListKeys(slots::ListArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {
        Verb::UnlockVolume(args) => lock::unlock(config, args).await,
        Verb::LockVolume(args) => lock::lock(config, args).await,
        Verb::AddKey(args) => slots::add(config, args).await,
        Verb::RemoveKey(args) => slots::remove(config, args).await,
        Verb::ListKeys(args) => slots::list(config, args).await,
    }
}
