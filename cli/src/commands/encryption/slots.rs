//! `cluster add-key`, `remove-key` and `list-keys`.

use std::path::{Path, PathBuf};

use clap::Args;
use client_admin::admin::{Differences, free_key_slot, remaining_key_slots};
use client_engine::crypt::{KeyError, Secret, VolumeKey};
use proto_cluster::cluster::{EncryptionOptions, KdfCost, VolumeInfo};
use serde_json::json;

use crate::commands::repeat::{self, IfExists};
use crate::config::Cluster;
use crate::failure::{ErrorKind, Failure, Outcome};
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
    /// Succeed if the new secret already opens a slot with the same parameters
    #[arg(long)]
    if_not_exists: bool,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The volume
    name: String,
    /// The slot's number; the secret that you give must open another slot
    slot: u32,
    #[command(flatten)]
    remaining: SecretArgs,
    #[command(flatten)]
    if_exists: IfExists,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// The volume
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Freshness {
    Current,
    MayBeStale,
}

async fn encrypted_volume(
    cluster: &Cluster,
    name: &str,
    freshness: Freshness,
) -> Outcome<VolumeInfo> {
    let allow_stale = freshness == Freshness::MayBeStale;
    let status = cluster.admin().read_status(allow_stale).await?;
    render::warn_stale(status.stale);
    let volume = find(&status, name)?;
    LocalGateways::find(cluster, name)
        .await
        .check_record(volume)?;
    if !volume.options.encryption.is_encrypted() {
        return Err(Failure::new(format!("volume {name} is not encrypted")).of_kind(ErrorKind::WrongState).next(
            format!("to encrypt a copy: `cluster export-image {name} FILE`, `cluster import-image FILE NEW --encrypt`"),
        ));
    }
    Ok(volume.clone())
}

pub async fn add(config: Option<&Path>, args: AddArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let name = &args.name;
    let volume = encrypted_volume(&cluster, name, Freshness::Current).await?;
    // Refuse what can be foreseen before the user types a passphrase.
    if !args.if_not_exists {
        free_key_slot(&volume)?;
    }
    let key = keys::open(name, &volume.options.encryption, &args.existing)
        .await?
        .key;
    let key_file = args.new_key_file;
    let key_command = args.new_key_command;
    let passphrase_file = args.new_passphrase_file;
    let new = SecretArgs {
        key_file,
        key_command,
        passphrase_file,
        stdin_is_taken: false,
    };
    let secret = new.new_secret(name, &format!("volume {name}")).await.map_err(|failure| {
        let flags = "give the new secret with --new-key-file, --new-key-command or --new-passphrase-file";
        if new.is_given() { failure } else { failure.next(flags) }
    })?;
    let kind = secret.kind();
    let cost = args.cost.cost(&secret);
    if args.if_not_exists
        && let Some(number) = existing_slot(&volume, &secret, cost)?
    {
        repeat::note_existing(&format!("key slot {number} of volume {name}"));
        render::result(&json!({"volume": name, "slot": number, "created": false}));
        return Ok(());
    }
    let number = cluster.admin().add_key(&volume, key, secret, cost).await?;
    render::result(&json!({"volume": name, "slot": number, "created": true}));
    render::line(format!("volume {name}: added key slot {number} ({kind})"));
    Ok(())
}

/// The slot that `secret` opens at this cost. Refuses if it opens only slots with another cost.
fn existing_slot(volume: &VolumeInfo, secret: &Secret, cost: KdfCost) -> Outcome<Option<u32>> {
    let all = &volume.options.encryption;
    let mut slots = all.slots.clone();
    slots.sort_by_key(|slot| slot.cost != cost);
    for slot in slots {
        let (number, found) = (slot.number, slot.cost);
        let only = EncryptionOptions {
            slots: vec![slot],
            ..all.clone()
        };
        match VolumeKey::recover(&only, secret) {
            Ok(_) => {}
            Err(KeyError::Wrong(_)) => continue,
            Err(error) => return Err(error.into()),
        }
        let memory = |it: KdfCost| size::show_exactly(u64::from(it.memory_kib) << 10);
        let mut differences = Differences::default();
        differences.compare("--kdf-memory", memory(found), memory(cost));
        differences.compare("--kdf-passes", found.passes, cost.passes);
        let object = format!("key slot {number} of volume {}", volume.name);
        differences.refuse(&object).map_err(|error| {
            error.next("give the same parameters, or leave out --if-not-exists to add another slot")
        })?;
        return Ok(Some(number));
    }
    Ok(None)
}

pub async fn remove(config: Option<&Path>, args: RemoveArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let name = &args.name;
    let number = args.slot;
    let volume = encrypted_volume(&cluster, name, Freshness::Current).await;
    let Some(volume) = args.if_exists.found(volume)? else {
        return Ok(());
    };
    let Some(remaining) = args.if_exists.found(remaining_key_slots(&volume, number))? else {
        return Ok(());
    };
    let opened = keys::open(name, &remaining, &args.remaining)
        .await
        .map_err(|failure| {
            failure.while_doing(&format!(
                "removing slot {number} needs the secret of a slot that remains"
            ))
        })?;
    cluster
        .admin()
        .remove_key(&volume, number, &opened.key)
        .await?;
    render::result(&json!({"volume": name, "slot": number}));
    render::line(format!("volume {name}: removed key slot {number}"));
    Ok(())
}

pub async fn list(config: Option<&Path>, args: ListArgs) -> Outcome {
    let slots = encrypted_volume(&Cluster::find(config)?, &args.name, Freshness::MayBeStale)
        .await?
        .options
        .encryption
        .slots;
    if args.json {
        render::json(&json!({"volume": args.name, "slots": slots}));
        return Ok(());
    }
    let rows = slots.iter().map(|slot| {
        let memory = size::show(u64::from(slot.cost.memory_kib) << 10);
        [
            slot.number.to_string(),
            slot.kind.to_string(),
            memory,
            slot.cost.passes.to_string(),
        ]
    });
    render::line(render::table(
        ["SLOT", "SECRET", "KDF MEMORY", "KDF PASSES"],
        rows,
    ));
    Ok(())
}
