//! Which scheduled backups expire, however their schedules have changed since they were made.
//!
//! Each volume's rules judge that volume's backups, by its id. A backup of a group stays while any
//! of its volumes keeps it.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::{ClusterId, VolumeId};
use uuid::Uuid;

use super::{Dated, kept};
use crate::cluster::{ClusterView, ListedBackup, Schedule};

/// The rules for one volume's backups in one repository.
#[derive(Clone, Debug)]
pub struct BackupRules {
    pub plan: Schedule,
    /// The times of the schedule's backups that the repository does not have, newest first. They
    /// count against the rules.
    pub newer_unix_ms: Vec<u64>,
    /// Those backups will come to this repository. Its newest backup and its young ones then expire
    /// too, only later.
    pub is_preview: bool,
}

impl BackupRules {
    /// The rules of the volume's backup schedule. Without one, those of its last scheduled backup
    /// in this repository.
    pub fn of(view: &ClusterView, repository: &str, volume: VolumeId) -> Option<Self> {
        let is_scheduled = view
            .backups
            .records_of(volume)
            .any(|record| record.schedule.is_some());
        let plan = view
            .volume(volume)
            .and_then(|volume| Some(volume.snapshots.schedule.as_ref()?.plan));
        let plan = match plan {
            Some(plan) if is_scheduled => plan,
            _ => view.backups.record_of(volume, repository)?.rules?,
        };
        Some(Self {
            plan,
            newer_unix_ms: Vec::new(),
            is_preview: false,
        })
    }

    /// Whether each of a volume's backups is kept. `own_unix_ms` has their times, newest first.
    fn keep(&self, own_unix_ms: &[u64]) -> Vec<bool> {
        let is_newer =
            |time: &u64| self.is_preview || own_unix_ms.first().is_none_or(|newest| time > newest);
        let times: Vec<u64> = self
            .newer_unix_ms
            .iter()
            .copied()
            .filter(is_newer)
            .chain(own_unix_ms.iter().copied())
            .collect();
        // Ages count from the newest backup, so a schedule that has been failing loses no more than
        // a working one.
        let age_ms = |unix_ms: u64| {
            if self.is_preview {
                u64::MAX
            } else {
                times[0].saturating_sub(unix_ms)
            }
        };
        let dated: Vec<Dated> = times
            .iter()
            .map(|&unix_ms| Dated {
                unix_ms,
                age_ms: age_ms(unix_ms),
            })
            .collect();
        let mut own = kept(&self.plan, &dated).split_off(times.len() - own_unix_ms.len());
        if let Some(newest) = own.first_mut() {
            *newest |= !self.is_preview;
        }
        own
    }
}

/// The scheduled backups of `cluster` that no rule keeps. `backups` is oldest first. A volume
/// without rules, such as a deleted one, keeps its newest backup, and any that has no volume with
/// rules.
pub fn expired_backups(
    cluster: ClusterId,
    backups: &[ListedBackup],
    rules_of: &dyn Fn(VolumeId) -> Option<BackupRules>,
) -> BTreeSet<Uuid> {
    let mut by_volume: BTreeMap<VolumeId, Vec<&ListedBackup>> = BTreeMap::new();
    for listed in backups
        .iter()
        .rev()
        .filter(|it| it.scheduled && it.backup.cluster == cluster)
    {
        by_volume.entry(listed.volume).or_default().push(listed);
    }
    let mut unwanted = BTreeSet::new();
    let mut wanted = BTreeSet::new();
    for (volume, own) in by_volume {
        let Some(rules) = rules_of(volume) else {
            wanted.insert(own[0].backup.id);
            continue;
        };
        let times: Vec<u64> = own.iter().map(|listed| listed.unix_ms).collect();
        for (listed, is_kept) in own.into_iter().zip(rules.keep(&times)) {
            let set = if is_kept { &mut wanted } else { &mut unwanted };
            set.insert(listed.backup.id);
        }
    }
    &unwanted - &wanted
}

/// Like [`expired_backups`], but only those that have one of these volumes.
pub fn expired_backups_of(
    volumes: &[VolumeId],
    cluster: ClusterId,
    backups: &[ListedBackup],
    rules_of: &dyn Fn(VolumeId) -> Option<BackupRules>,
) -> BTreeSet<Uuid> {
    let ids: BTreeSet<Uuid> = backups
        .iter()
        .filter(|it| volumes.contains(&it.volume))
        .map(|it| it.backup.id)
        .collect();
    let groups: BTreeSet<VolumeId> = backups
        .iter()
        .filter(|it| ids.contains(&it.backup.id))
        .map(|it| it.volume)
        .collect();
    let related: Vec<ListedBackup> = backups
        .iter()
        .filter(|it| groups.contains(&it.volume))
        .cloned()
        .collect();
    &expired_backups(cluster, &related, rules_of) & &ids
}

#[cfg(test)]
mod tests {
    use proto_base::id::Generation;

    use super::*;
    use crate::cluster::{BackupRecord, BackupRef, Lineage, VolumeSpec};

    const EVERY_MS: u64 = 10_000;

    fn plan(keep_last: u32) -> Schedule {
        Schedule {
            every_ms: EVERY_MS,
            keep_last,
            ..Schedule::default()
        }
    }

    fn keeping(keep_last: u32) -> BackupRules {
        BackupRules {
            plan: plan(keep_last),
            newer_unix_ms: Vec::new(),
            is_preview: false,
        }
    }

    fn volume(number: u128) -> VolumeId {
        VolumeId(Uuid::from_u128(number))
    }

    /// The volume's part of the backup of this interval. Its name differs in every backup.
    fn listed(slot: u64, number: u128) -> ListedBackup {
        let name = format!("v{slot}");
        let volume = volume(number);
        let id = Uuid::from_u128(slot.into());
        let spec = VolumeSpec {
            name: name.clone(),
            size: 4096,
            replicas: 1,
            stripes: 1,
            chunk_size: 4096,
            min_in_sync: 1,
            write_cache: false,
            export: None,
            options: Default::default(),
        };
        ListedBackup {
            backup: BackupRef {
                cluster: ClusterId::default(),
                id,
                index: 0,
                name,
            },
            volume,
            lineage: Lineage {
                first: volume,
                promotion: 0,
            },
            spec,
            snapshot: "auto".into(),
            layer: Generation(1),
            unix_ms: slot * EVERY_MS,
            stored_bytes: 0,
            group_size: 1,
            scheduled: true,
            is_final: false,
        }
    }

    fn expired(
        backups: &[(u64, u128)],
        rules_of: &dyn Fn(VolumeId) -> Option<BackupRules>,
    ) -> Vec<u128> {
        let backups: Vec<ListedBackup> = backups
            .iter()
            .map(|&(slot, number)| listed(slot, number))
            .collect();
        expired_backups(ClusterId::default(), &backups, rules_of)
            .iter()
            .map(Uuid::as_u128)
            .collect()
    }

    #[test]
    fn long_outage_of_a_renamed_volume_expires_only_the_oldest_backup() {
        assert_eq!(
            expired(&[(1, 1), (2, 1), (3, 1), (900, 1)], &|_| Some(keeping(3))),
            [1]
        );
    }

    #[test]
    fn backups_of_an_earlier_group_expire() {
        let grown = [(1, 1), (2, 1), (3, 1), (3, 2)];
        assert_eq!(expired(&grown, &|_| Some(keeping(1))), [1, 2]);
        let shrunk = [
            (1, 1),
            (1, 2),
            (2, 1),
            (2, 2),
            (3, 1),
            (3, 2),
            (4, 1),
            (5, 1),
        ];
        assert_eq!(
            expired(&shrunk, &|id| Some(keeping(if id == volume(1) {
                1
            } else {
                2
            }))),
            [1, 4]
        );
        assert_eq!(
            expired(&shrunk, &|id| (id == volume(1)).then(|| keeping(1))),
            [1, 2, 4]
        );
        assert!(expired(&shrunk, &|_| None).is_empty());
    }

    #[test]
    fn backups_in_an_earlier_repository_expire_as_the_schedule_goes_on_but_not_the_newest() {
        let until = |slot: u64| {
            let newer_unix_ms = (4..=slot)
                .rev()
                .take(4)
                .map(|slot| slot * EVERY_MS)
                .collect();
            let rules = BackupRules {
                newer_unix_ms,
                ..keeping(4)
            };
            expired(&[(1, 1), (2, 1), (3, 1)], &|_| Some(rules.clone()))
        };
        assert!(until(4).is_empty());
        assert_eq!(until(5), [1]);
        assert_eq!(until(900), [1, 2]);
    }

    #[test]
    fn removed_schedule_leaves_its_last_rules_in_force() {
        let mut view = ClusterView::default();
        view.backups.records.push(BackupRecord {
            rules: Some(plan(2)),
            ..BackupRecord::new(volume(1), "a".into())
        });
        let backups = [(1, 1), (2, 1), (3, 1)];
        assert_eq!(
            expired(&backups, &|id| BackupRules::of(&view, "a", id)),
            [1]
        );
        assert!(expired(&backups, &|id| BackupRules::of(&view, "b", id)).is_empty());
    }

    #[test]
    fn preview_counts_the_next_backup() {
        let rules = BackupRules {
            newer_unix_ms: vec![2 * EVERY_MS + 1],
            is_preview: true,
            ..keeping(1)
        };
        assert_eq!(expired(&[(1, 1), (2, 1)], &|_| Some(rules.clone())), [1, 2]);
    }
}
