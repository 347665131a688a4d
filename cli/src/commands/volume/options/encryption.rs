//! A volume's encryption and its wrapped keys, in the volume verbs.

use std::sync::Arc;

use clap::Args;
use client_engine::crypt::VolumeKey;
use proto_cluster::cluster::{VolumeInfo, VolumeSpec};

use crate::failure::Outcome;
use crate::keys::{self, CostArgs, SecretArgs};

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    /// Encrypt the volume in its gateway, under a passphrase unless a flag gives another secret;
    /// those flags imply this one
    #[arg(long)]
    encrypt: bool,
    #[command(flatten)]
    pub secret: SecretArgs,
    #[command(flatten)]
    cost: CostArgs,
}

impl Create {
    /// Whether any flag asks for encryption.
    pub fn is_wanted(&self) -> bool {
        self.encrypt || self.secret.is_given() || self.cost.is_given()
    }

    /// If encryption is wanted, generates the key and puts its first slot into `spec`.
    pub async fn generate(&self, spec: &mut VolumeSpec) -> Outcome<Option<Arc<VolumeKey>>> {
        if !self.is_wanted() {
            return Ok(None);
        }
        let secret = self
            .secret
            .new_secret(&spec.name, &format!("volume {}", spec.name))
            .await?;
        let key = VolumeKey::generate();
        spec.options.encryption = key.options(&secret, self.cost.cost(&secret))?;
        Ok(Some(key.into()))
    }
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    let keys = &volume.options.encryption;
    let line = format!(
        "{:<12} encrypted with aes-xts-plain64; key slots {}",
        "encryption",
        keys::slots(keys)
    );
    keys.is_encrypted().then_some(line).into_iter().collect()
}
