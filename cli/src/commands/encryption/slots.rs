//! `cluster add-key`, `remove-key` and `list-keys`.

use std::path::{Path, PathBuf};

use clap::Args;
use proto::cluster::{EncryptionChange, EncryptionOptions, MAX_KEY_SLOTS, OptionsChange, VolumeInfo};
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::keys::{self, CostArgs, LocalGateways, SecretArgs};
use crate::volume::find;
use crate::{render, size};

#[derive(Debug, Args)]
pub struct AddArgs {
    /// The volume
    name: String,
    #[command(flatten)]
    existing: SecretArgs,
    /// The new secret is all bytes of this file [default: ask for a new passphrase]
    #[arg(long, value_name = "FILE", group = "new")]
    new_key_file: Option<PathBuf>,
    /// The new secret is all bytes that this shell command prints
    #[arg(long, value_name = "COMMAND", group = "new")]
    new_key_command: Option<String>,
    /// The new secret is the passphrase in the first line of this file
    #[arg(long, value_name = "FILE", group = "new")]
    new_passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    cost: CostArgs,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The volume
    name: String,
    /// The slot's number; the secret that you give must open another slot
    slot: u32,
    #[command(flatten)]
    remaining: SecretArgs,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// The volume
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

async fn encrypted_volume(cluster: &Cluster, name: &str, allow_stale: bool) -> Outcome<VolumeInfo> {
    let status = cluster.status(allow_stale).await?;
    render::warn_stale(status.stale);
    let volume = find(&status, name)?;
    LocalGateways::find(cluster, name).await.check_record(volume)?;
    match volume.options.encryption.is_encrypted() {
        true => Ok(volume.clone()),
        false => Err(Failure::new(format!("volume {name} is not encrypted")).next(format!(
            "to encrypt a copy: `cluster export-image {name} FILE`, `cluster import-image FILE NEW --encrypt`"
        ))),
    }
}

async fn change(cluster: &Cluster, volume: &VolumeInfo, change: EncryptionChange) -> Outcome {
    let encryption = EncryptionChange { generation: volume.options.encryption.generation, ..change };
    let changed = cluster.control.change_options(volume.id, OptionsChange { encryption, ..Default::default() }).await;
    changed.map(drop).map_err(|error| Failure::control(&format!("changing the keys of volume {}", volume.name), &error))
}

pub async fn add(config: Option<&Path>, args: AddArgs) -> Outcome {
    let (cluster, name) = (Cluster::find(config)?, &args.name);
    let volume = encrypted_volume(&cluster, name, false).await?;
    let number = volume.options.encryption.free_slot().ok_or_else(|| {
        Failure::new(format!("all {MAX_KEY_SLOTS} key slots of volume {name} are in use"))
            .next(format!("free one with `cluster remove-key {name} SLOT`"))
    })?;
    let key = keys::open(name, &volume.options.encryption, &args.existing).await?.key;
    let (key_file, key_command, passphrase_file) = (args.new_key_file, args.new_key_command, args.new_passphrase_file);
    let new = SecretArgs { key_file, key_command, passphrase_file, stdin_is_taken: false };
    let secret = new.new_secret(name, &format!("volume {name}")).await.map_err(|failure| {
        let flags = "give the new secret with --new-key-file, --new-key-command or --new-passphrase-file";
        if new.is_given() { failure } else { failure.next(flags) }
    })?;
    let add = Some(key.wrap(number, &secret, args.cost.cost(&secret))?);
    change(&cluster, &volume, EncryptionChange { add, ..Default::default() }).await?;
    render::line(format!("volume {name}: added key slot {number} ({})", secret.kind()));
    Ok(())
}

pub async fn remove(config: Option<&Path>, args: RemoveArgs) -> Outcome {
    let (cluster, name, number) = (Cluster::find(config)?, &args.name, args.slot);
    let volume = encrypted_volume(&cluster, name, false).await?;
    let all = &volume.options.encryption;
    let slots = all.slots.iter().filter(|slot| slot.number != number).cloned().collect();
    let remaining = EncryptionOptions { slots, ..all.clone() };
    if remaining == *all {
        return Err(Failure::new(format!("volume {name} has no key slot {number}"))
            .next(format!("name one of its slots: {}", keys::slots(all))));
    }
    if remaining.slots.is_empty() {
        return Err(Failure::new(format!("slot {number} is the last key slot of volume {name}"))
            .next(format!("add another first: `cluster add-key {name}`")));
    }
    let opened = keys::open(name, &remaining, &args.remaining).await;
    opened.map_err(|failure| {
        failure.while_doing(&format!("removing slot {number} needs the secret of a slot that remains"))
    })?;
    change(&cluster, &volume, EncryptionChange { remove: Some(number), ..Default::default() }).await?;
    render::line(format!("volume {name}: removed key slot {number}"));
    Ok(())
}

pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let slots = encrypted_volume(&Cluster::find(config)?, &args.name, true).await?.options.encryption.slots;
    if args.json {
        render::json(&json!({"volume": args.name, "slots": slots}));
        return Ok(());
    }
    let rows = slots.iter().map(|slot| {
        let memory = size::show(u64::from(slot.cost.memory_kib) << 10);
        [slot.number.to_string(), slot.kind.to_string(), memory, slot.cost.passes.to_string()]
    });
    render::line(render::table(["SLOT", "SECRET", "KDF MEMORY", "KDF PASSES"], rows));
    Ok(())
}
