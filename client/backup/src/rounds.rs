//! One round of a repository's verification (B12). It checks the structure of all of a cluster's
//! backups, and reads one share of their packs. It holds nothing, so backups may be made, deleted
//! and pruned meanwhile.
//!
//! The checks of whole packs only find suspects. `trace` reads those as a restore would, and names
//! the damaged backups.

mod trace;

use std::collections::{BTreeMap, BTreeSet};

use futures::{FutureExt, StreamExt, stream};
use proto_base::id::{ClusterId, VolumeId};
use proto_cluster::cluster::{BackupFinding, MAX_DAMAGE_MARKS, RepositoryMarks, VerificationRound};
use uuid::Uuid;

use crate::blobs::Blobs;
use crate::dry_run::Jobs;
use crate::evidence::Proof;
use crate::format::names::{COMPACTED, Name, PACKS};
use crate::format::pack::{self, MAX_PACK_BYTES, PackId, Usage};
use crate::format::page::Pointer;
use crate::inventory::Inventory;
use crate::store::Object;
use crate::tree::{Tree, Visited};
use crate::{
    Backup, BackupId, Coordinator, Error, PARALLEL_REQUESTS, Progress, Reply, Repository, compute,
    now_unix_ms,
};

/// Packs in flight. Each takes twice its size in memory.
const PARALLEL_PACKS: usize = 3;
/// A checkpoint follows as many packs as this fraction of a page has pointers, which is 1 GiB.
const CHECKPOINT_DIVISOR: u64 = 16;

/// The result of [`Repository::verify_round`].
#[derive(Clone, Debug, Default)]
pub struct VerifiedRound {
    /// Each backup with the position of a volume that cannot be restored. A damaged marker has
    /// position 0.
    pub damaged: Vec<(BackupId, usize)>,
    /// The missing or damaged objects.
    pub damaged_objects: Vec<String>,
    /// The round may have missed the packs of this date or a later one, by the store's clock. It is
    /// `None` if damage could not be recorded, so that the round's share must be read again.
    pub fresh_unix_s: Option<u64>,
    /// The number of backups that were checked.
    pub checked: usize,
    /// The number of each other cluster's backups, unless they were checked too.
    pub unchecked: BTreeMap<ClusterId, usize>,
    /// The backups of every cluster that were not deleted when the round began.
    listed: BTreeSet<BackupId>,
    /// The cluster's backups with readable markers, oldest first.
    backups: Vec<Backup>,
}

/// The object from which a reader takes a pack's blobs.
struct Stored {
    object: Object,
    is_original: bool,
}

/// The result of reading one pack.
struct PackCheck {
    pack: PackId,
    /// False unless the listed object has all used blobs intact. Pruning may have replaced it.
    is_intact: bool,
}

/// The packs below `position` have been read, unless they are dated `fresh_unix_s` or later.
struct Checkpoint {
    position: u64,
    fresh_unix_s: u64,
}

/// A pack to read. It may have been written after the listing.
struct Wanted {
    pack: PackId,
    stored: Option<Stored>,
    usage: Usage,
}

impl Wanted {
    fn is_dated_from(&self, unix_s: u64) -> bool {
        self.stored
            .as_ref()
            .is_none_or(|stored| stored.object.unix_s >= unix_s)
    }
}

impl Repository {
    /// Runs a round, or resumes it from the coordinator's checkpoint. Damage is a result, and not
    /// an error.
    ///
    /// 1. Lists the packs, asks which jobs are running, and then reads the markers (B12).
    /// 2. Reads every page. A needed pack is suspect if it is lost, truncated or recorded as
    ///    damaged, or has an unreadable page.
    /// 3. Reads the round's share of the other packs, and saves checkpoints until one is suspect.
    /// 4. Reads the suspects as a restore would, and records the damage.
    ///
    /// The checkpoint has no suspects. After a crash, the next attempt finds them again, because it
    /// repeats steps 1 and 2 in full, and step 3 from before the first suspect.
    ///
    /// # Errors
    /// Those of the store and the coordinator.
    pub fn verify_round<'a>(
        &'a self,
        cluster: ClusterId,
        round: VerificationRound,
        coordinator: &'a dyn Coordinator,
        progress: &'a Progress,
    ) -> Reply<'a, VerifiedRound> {
        Box::pin(async move {
            let blobs = Blobs::new(self, cluster);
            let (mut inventory, mut packs) = self.list_packs(cluster).await?;
            // A job that has ended by now has its marker in the listing below.
            let running = coordinator.running().await?;
            let saved = coordinator.load().await?;
            let resumed = saved.as_deref().and_then(parse_checkpoint);
            let Checkpoint {
                position: done,
                fresh_unix_s,
            } = resumed.unwrap_or_else(|| Checkpoint {
                position: 0,
                fresh_unix_s: first_fresh_unix_s(&packs, &running),
            });
            let last = coordinator.last_backups().await?;
            let known: Vec<_> = last.into_iter().map(|id| (cluster, id)).collect();
            let mut result = self.read_markers(cluster, &known).await?;

            let mut usage: BTreeMap<PackId, Usage> = BTreeMap::new();
            let mut suspects = BTreeSet::new();
            let mut visited = Visited::default();
            let roots: Vec<Option<Pointer>> = result
                .backups
                .iter()
                .flat_map(|backup| backup.roots.clone())
                .collect();
            for root in roots {
                let mut visit = |pointer: &Pointer| {
                    usage.entry(pointer.pack).or_default().add(pointer);
                    inventory.require(pointer);
                };
                let unreadable = Tree {
                    blobs: &blobs,
                    root,
                }
                .walk(&mut visited, &mut visit)
                .await?;
                suspects.extend(unreadable.into_keys());
            }
            suspects.append(&mut inventory.take_lost(&blobs).await?);
            let recorded = blobs.damaged_packs().await?;
            suspects.extend(
                recorded
                    .iter()
                    .copied()
                    .filter(|pack| usage.contains_key(pack)),
            );

            let mut share = Vec::new();
            for (pack, usage) in usage {
                let wanted = Wanted {
                    pack,
                    stored: packs.remove(&pack),
                    usage,
                };
                let is_due = (round.from..round.to).contains(&pack.position())
                    || round
                        .fresh_unix_s
                        .is_some_and(|unix_s| wanted.is_dated_from(unix_s));
                let is_done = pack.position() < done && !wanted.is_dated_from(fresh_unix_s);
                if is_due && !is_done && !suspects.contains(&pack) {
                    share.push(wanted);
                }
            }
            suspects.append(
                &mut self
                    .read_share(share, fresh_unix_s, saved, coordinator, progress)
                    .await?,
            );

            let mut is_recorded = true;
            for (pack, error) in trace::trace(&blobs, &suspects, &mut result).await? {
                is_recorded &= recorded.contains(&pack) || blobs.record_damage(&error).await;
                result.damaged_objects.push(Name::Pack(pack).path(cluster));
            }
            result.fresh_unix_s = is_recorded.then_some(fresh_unix_s);
            Ok(result)
        })
    }

    /// Adds another cluster's backups to the result of a round. That cluster pays for reading its
    /// data on a schedule, so a scheduled round checks only their structure.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn extend_round(
        &self,
        result: &mut VerifiedRound,
        cluster: ClusterId,
        round: VerificationRound,
        progress: &Progress,
    ) -> Result<(), Error> {
        let reads_data = !round.scheduled && round.ends_pass();
        let mut other = self
            .verify_round(
                cluster,
                VerificationRound::manual(reads_data),
                &Jobs::default(),
                progress,
            )
            .await?;
        result.unchecked.remove(&cluster);
        result.checked += other.checked;
        result.damaged.append(&mut other.damaged);
        result.damaged_objects.append(&mut other.damaged_objects);
        if reads_data {
            result.backups.append(&mut other.backups);
        }
        Ok(())
    }

    async fn list_packs(
        &self,
        cluster: ClusterId,
    ) -> Result<(Inventory, BTreeMap<PackId, Stored>), Error> {
        let mut inventory = Inventory::default();
        let mut packs: BTreeMap<PackId, Stored> = BTreeMap::new();
        for kind in [PACKS, COMPACTED] {
            for (name, object) in self
                .proven_objects(kind, cluster, Proof::IfWritable)
                .await?
            {
                inventory.add(name, &object);
                let is_better = |known: &Stored| {
                    !known.is_original
                        && (object.size, &object.path) < (known.object.size, &known.object.path)
                };
                let (pack, is_original) = match name {
                    Name::Pack(pack) => (pack, true),
                    Name::Compacted(pack, _)
                        if object.size > 0 && packs.get(&pack).is_none_or(is_better) =>
                    {
                        (pack, false)
                    }
                    _ => continue,
                };
                packs.insert(
                    pack,
                    Stored {
                        object,
                        is_original,
                    },
                );
            }
        }
        Ok((inventory, packs))
    }

    /// Reads every marker again, because the cache would hide new damage.
    async fn read_markers(
        &self,
        cluster: ClusterId,
        known: &[(ClusterId, BackupId)],
    ) -> Result<VerifiedRound, Error> {
        let names = self.marker_names(Proof::IfWritable, known).await?;
        let mut result = VerifiedRound::default();
        let mut reads = Vec::new();
        for &(owner, name) in &names {
            let Name::Marker(id) = name else { continue };
            if names.contains(&(owner, Name::Tombstone(id))) {
                continue;
            }
            result.listed.insert(id);
            if owner == cluster {
                reads.push(async move { (id, self.marker(cluster, id).await) }.boxed());
            } else {
                *result.unchecked.entry(owner).or_default() += 1;
            }
        }
        let mut reads = stream::iter(reads).buffered(PARALLEL_REQUESTS);
        while let Some((id, read)) = reads.next().await {
            match read {
                Ok(backup) => result.backups.push(backup),
                // It was pruned meanwhile, or the listing is stale.
                Err(Error::Missing(_)) => _ = result.listed.remove(&id),
                Err(Error::Damaged { object, .. }) => {
                    self.markers
                        .lock()
                        .expect("no holder of the lock panics")
                        .remove(&(cluster, id));
                    result.damaged.push((id, 0));
                    result.damaged_objects.push(object);
                }
                Err(error) => return Err(error),
            }
        }
        result.backups.sort_by_key(|backup| backup.sequence);
        result.checked = result.backups.len() + result.damaged.len();
        Ok(result)
    }

    /// Returns the suspects. The checkpoint never passes one, so that another attempt finds it
    /// again.
    async fn read_share(
        &self,
        mut share: Vec<Wanted>,
        fresh_unix_s: u64,
        mut saved: Option<String>,
        coordinator: &dyn Coordinator,
        progress: &Progress,
    ) -> Result<BTreeSet<PackId>, Error> {
        share.sort_by_key(|wanted| wanted.pack.position());
        progress.start(0, share.iter().map(|wanted| wanted.usage.bytes).sum());
        let interval = self.geometry.fanout.div_ceil(CHECKPOINT_DIVISOR);
        let read = |wanted: Wanted| self.read_pack(wanted, progress).boxed();
        let mut reads = stream::iter(share).map(read).buffered(PARALLEL_PACKS);
        let mut suspects = BTreeSet::new();
        let mut count: u64 = 0;
        while let Some(read) = reads.next().await {
            let PackCheck { pack, is_intact } = read?;
            if !is_intact {
                suspects.insert(pack);
            }
            count += 1;
            if suspects.is_empty() && count.is_multiple_of(interval) {
                let next = format!("{} {fresh_unix_s}", pack.position());
                coordinator.save(saved.as_deref(), &next).await?;
                saved = Some(next);
            }
        }
        Ok(suspects)
    }

    async fn read_pack(&self, wanted: Wanted, progress: &Progress) -> Result<PackCheck, Error> {
        let Wanted {
            pack,
            stored,
            usage,
        } = wanted;
        let suspect = PackCheck {
            pack,
            is_intact: false,
        };
        let Some(Stored {
            object,
            is_original,
        }) = stored
        else {
            return Ok(suspect);
        };
        let bytes = match self.store.get(&object.path, 0..MAX_PACK_BYTES).await {
            Err(Error::Missing(_)) => return Ok(suspect),
            read => read?,
        };
        progress.transfer(bytes.len() as u64);
        progress.reach(progress.done_bytes() + usage.bytes);
        let keys = self.keys.clone();
        let is_intact =
            compute(move || pack::is_intact(&keys, pack, &bytes, &usage, is_original)).await?;
        Ok(PackCheck {
            pack,
            is_intact: is_intact || planted!(AlteredPackUnnoticed),
        })
    }
}

/// A date that no pack precedes which a running or a later job may publish. It needs no agreement
/// between clocks.
fn first_fresh_unix_s(packs: &BTreeMap<PackId, Stored>, running: &BTreeSet<BackupId>) -> u64 {
    // One object with a wrong date must not hide the packs before it.
    let newest = packs
        .values()
        .map(|stored| stored.object.unix_s)
        .max()
        .unwrap_or(0)
        .min(now_unix_ms() / 1_000);
    let unpublished = packs
        .iter()
        .filter(|(pack, _)| running.contains(&pack.job()));
    unpublished
        .map(|(_, stored)| stored.object.unix_s)
        .fold(newest, u64::min)
}

/// The stored form is `POSITION DATE`.
fn parse_checkpoint(text: &str) -> Option<Checkpoint> {
    let (position, fresh_unix_s) = text.split_once(' ')?;
    Some(Checkpoint {
        position: position.parse().ok()?,
        fresh_unix_s: fresh_unix_s.parse().ok()?,
    })
}

impl VerifiedRound {
    /// What the cluster should record. `marks` and the ids of the volumes' `last` backups are from
    /// before the round.
    pub fn findings(
        &self,
        round: &VerificationRound,
        marks: &RepositoryMarks,
        last: &[Uuid],
    ) -> Vec<BackupFinding> {
        let mut gone: BTreeSet<Uuid> = marks
            .damaged
            .iter()
            .map(|(id, _)| *id)
            .chain(last.iter().copied())
            .collect();
        gone.retain(|id| !self.listed.contains(&BackupId(*id)));
        let mut findings: Vec<BackupFinding> = gone
            .into_iter()
            .map(|backup| BackupFinding::Gone { backup })
            .collect();
        let newest = &self.damaged[self.damaged.len().saturating_sub(MAX_DAMAGE_MARKS)..];
        findings.extend(newest.iter().map(|&(id, index)| BackupFinding::Damaged {
            backup: id.0,
            index,
        }));
        if round.ends_pass() {
            findings.extend(self.intact(round, marks).into_iter().rev());
        }
        findings.push(BackupFinding::Round {
            fresh_unix_s: self.fresh_unix_s,
        });
        findings
    }

    /// Each volume's newest intact backup, and the intact ones that are marked; newest first. A
    /// mark may be younger than the earlier rounds of a pass, so only a round that has read
    /// everything clears it.
    fn intact(&self, round: &VerificationRound, marks: &RepositoryMarks) -> Vec<BackupFinding> {
        let damaged: BTreeSet<BackupId> = self.damaged.iter().map(|(id, _)| *id).collect();
        let mut proven: BTreeSet<VolumeId> = BTreeSet::new();
        let mut findings = Vec::new();
        for backup in self
            .backups
            .iter()
            .rev()
            .filter(|backup| !damaged.contains(&backup.id))
        {
            let is_marked = marks.is_damaged(backup.id.0);
            if is_marked && round.from > 0 {
                continue;
            }
            for (index, volume) in backup.volumes.iter().enumerate() {
                if proven.insert(volume.id) || is_marked {
                    findings.push(BackupFinding::Intact {
                        backup: backup.id.0,
                        index,
                        volume: volume.id,
                    });
                }
            }
        }
        findings
    }
}
