//! Adds and removes the key slots of an encrypted volume. The caller recovers the key, so no secret
//! is asked for here.

use std::sync::Arc;

use client_engine::crypt::{Secret, VolumeKey};
use proto_cluster::cluster::{
    EncryptionChange, EncryptionOptions, KdfCost, MAX_KEY_SLOTS, OptionsChange, VolumeInfo,
};

use super::{Admin, Error, ErrorKind, Operation, Result};

/// The number that the volume's next slot gets.
pub fn free_key_slot(volume: &VolumeInfo) -> Result<u32> {
    let name = &volume.name;
    volume.options.encryption.free_slot().ok_or_else(|| {
        ErrorKind::NoSpace
            .error(format!(
                "all {MAX_KEY_SLOTS} key slots of volume {name} are in use"
            ))
            .next("remove a key first")
    })
}

/// The volume's slots without slot `number`. At least one slot must remain.
pub fn remaining_key_slots(volume: &VolumeInfo, number: u32) -> Result<EncryptionOptions> {
    let name = &volume.name;
    let all = &volume.options.encryption;
    let slots: Vec<_> = all
        .slots
        .iter()
        .filter(|slot| slot.number != number)
        .cloned()
        .collect();
    if slots.len() == all.slots.len() {
        let known: Vec<String> = slots
            .iter()
            .map(|slot| format!("{} ({})", slot.number, slot.kind))
            .collect();
        let error = ErrorKind::NotFound.error(format!("volume {name} has no key slot {number}"));
        return Err(error.next(format!("name one of its slots: {}", known.join(", "))));
    }
    if slots.is_empty() {
        let error = ErrorKind::WrongState.error(format!(
            "slot {number} is the last key slot of volume {name}"
        ));
        return Err(error.next("add another key first"));
    }
    Ok(EncryptionOptions {
        slots,
        ..all.clone()
    })
}

impl Admin {
    /// Wraps the volume's key under a further secret, and returns the new slot's number. It fails
    /// if the slots have changed since `volume` was read.
    pub fn add_key<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        key: Arc<VolumeKey>,
        secret: Secret,
        cost: KdfCost,
    ) -> Operation<'a, u32> {
        Box::pin(async move {
            let number = free_key_slot(volume)?;
            check_key(volume, &key)?;
            // Argon2id takes about a second.
            let slot = tokio::task::spawn_blocking(move || key.wrap(number, &secret, cost)).await;
            let slot = slot.map_err(|error| {
                ErrorKind::Failed.error(format!("cannot wrap the key: {error}"))
            })??;
            self.change_slots(
                volume,
                EncryptionChange {
                    add: Some(slot),
                    ..Default::default()
                },
            )
            .await?;
            Ok(number)
        })
    }

    /// Removes a slot. The caller recovers `key` from [`remaining_key_slots`], which proves that it
    /// can still open the volume.
    pub fn remove_key<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        number: u32,
        key: &'a VolumeKey,
    ) -> Operation<'a> {
        Box::pin(async move {
            remaining_key_slots(volume, number)?;
            check_key(volume, key)?;
            self.change_slots(
                volume,
                EncryptionChange {
                    remove: Some(number),
                    ..Default::default()
                },
            )
            .await
        })
    }

    async fn change_slots(&self, volume: &VolumeInfo, change: EncryptionChange) -> Result {
        let encryption = EncryptionChange {
            generation: volume.options.encryption.generation,
            ..change
        };
        let changed = self
            .control
            .change_options(
                volume.id,
                OptionsChange {
                    encryption,
                    ..Default::default()
                },
            )
            .await;
        changed.map(drop).map_err(|error| {
            Error::control(
                &format!("changing the keys of volume {}", volume.name),
                &error,
            )
        })
    }
}

fn check_key(volume: &VolumeInfo, key: &VolumeKey) -> Result {
    if volume.options.encryption.key_id != Some(key.id()) {
        return Err(ErrorKind::Denied.error(format!(
            "volume {} is not encrypted with this key",
            volume.name
        )));
    }
    Ok(())
}
