//! A volume's encryption and its wrapped keys, as raft stores it.

use proto_cluster::cluster::*;

use super::Metadata;

/// Applies `change` to a copy of a volume, which [`check`] then validates.
pub(super) fn change(
    _: &Metadata,
    volume: &mut VolumeInfo,
    change: EncryptionChange,
) -> Result<(), Refused> {
    let keys = &mut volume.options.encryption;
    if change.add.is_none() && change.remove.is_none() {
        return Ok(());
    }
    if !keys.is_encrypted() {
        return Err(BadValue::KeySlotsOfPlainVolume.into());
    }
    if change.generation != keys.generation {
        return Err(Conflict::KeySlotsChanged.into());
    }
    if let Some(number) = change.remove {
        let found = keys.slots.iter().position(|slot| slot.number == number);
        keys.slots
            .remove(found.ok_or(Conflict::UnknownKeySlot { number })?);
    }
    keys.slots.extend(change.add);
    keys.slots.sort_by_key(|slot| slot.number);
    keys.generation = keys.generation.saturating_add(1);
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refused> {
    let keys = &volume.options.encryption;
    let why = if !keys.is_encrypted() && !is_default(keys) {
        BadValue::KeySlotsOfPlainVolume
    } else if keys.is_encrypted() && (keys.slots.is_empty() || keys.generation == 0) {
        BadValue::NoKeySlot
    } else if !keys.slots.is_sorted_by(|a, b| a.number < b.number)
        || keys.slots.iter().any(is_out_of_range)
    {
        BadValue::KeySlot
    } else {
        return Ok(());
    };
    Err(why.into())
}

fn is_out_of_range(slot: &KeySlot) -> bool {
    slot.number >= MAX_KEY_SLOTS || !slot.cost.is_valid()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{Bench, VOLUME};

    #[test]
    fn slots_change_only_from_the_generation_that_was_seen_and_never_to_none() {
        let machine = Bench::ready().machine;
        let cost = KdfCost {
            memory_kib: 64,
            passes: 1,
        };
        let slot = |number| KeySlot {
            number,
            kind: SecretKind::KeyFile,
            cost,
            salt: Hex([1; 32]),
            wrapped_key: Hex([2; 80]),
        };
        let plain = machine.volumes()[&VOLUME].clone();
        let mut encrypted = plain.clone();
        encrypted.options.encryption = EncryptionOptions {
            key_id: Some(Hex([3; 32])),
            generation: 4,
            slots: vec![slot(1)],
        };
        let changed = |volume: &VolumeInfo, generation, add, remove| {
            let mut volume = volume.clone();
            change(
                &machine,
                &mut volume,
                EncryptionChange {
                    generation,
                    add,
                    remove,
                },
            )
            .ok()?;
            check(&volume).ok()?;
            let keys = volume.options.encryption;
            Some((
                keys.generation,
                keys.slots
                    .iter()
                    .map(|slot| slot.number)
                    .collect::<Vec<_>>(),
            ))
        };
        assert_eq!(
            changed(&encrypted, 4, Some(slot(0)), None),
            Some((5, vec![0, 1]))
        );
        assert_eq!(
            changed(&encrypted, 4, Some(slot(1)), Some(1)),
            Some((5, vec![1]))
        );
        assert_eq!(changed(&encrypted, 0, None, None), Some((4, vec![1])));
        let costly = KeySlot {
            cost: KdfCost { passes: 65, ..cost },
            ..slot(0)
        };
        for (generation, add, remove) in [
            (3, Some(slot(0)), None),
            (4, Some(slot(1)), None),
            (4, Some(slot(MAX_KEY_SLOTS)), None),
            (4, Some(costly), None),
            (4, None, Some(1)),
            (4, None, Some(2)),
        ] {
            assert_eq!(changed(&encrypted, generation, add, remove), None);
        }
        assert_eq!(changed(&plain, 0, Some(slot(0)), None), None);
        assert!(
            encrypted.gateway_level() > proto_cluster::level::FeatureLevel::LVM_POOLS,
            "older gateways must be refused"
        );
    }
}
