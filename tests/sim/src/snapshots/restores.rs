//! Live restores (B8). A backup is the image of a snapshot, and outlives that snapshot. Its store
//! answers in any order, and is sometimes unreachable.

use std::collections::BTreeMap;

use client::allocation::Allocation;
use client::origin::{Fetch, Output, ReadError};
use client::volume::SessionInput;
use proto::catalogue::BackupOrigin;
use proto::cluster::{SnapshotRef, SnapshotRequest, VolumeSpec};
use proto::id::{ClusterId, VolumeId};
use proto::limits::BLOCK_SIZE;
use uuid::Uuid;

use super::Snapshots;
use super::backups::REPOSITORY;
use super::orders::Order;
use crate::checker::Checker;
use crate::env::Env;
use crate::event::Event;
use crate::faults::Injector;
use crate::model::{Content, Image, Model};
use crate::operator::volume_spec;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// The most blocks that one answer maps.
const MAPPED_BLOCKS: u64 = 400;

#[derive(Debug)]
pub(super) struct Restores {
    rng: Rng,
    /// The requests in flight, by volume, epoch and id.
    fetches: BTreeMap<(VolumeId, u64, u64), Fetch>,
    unreachable_until: u64,
    /// The longest delay of a background read, which keeps a restore going while faults strike.
    background_delay: u64,
    /// The offset of a block that a scenario has damaged in the repository.
    damaged: Option<u64>,
}

impl Restores {
    pub fn new(setup: &Setup) -> Self {
        let mut rng = Rng::new(setup.seed ^ 0xbacu64 << 32);
        let background_delay = rng.pick(&[SECOND / 2, 3 * SECOND]);
        Self {
            rng,
            fetches: BTreeMap::new(),
            unreachable_until: 0,
            background_delay,
            damaged: None,
        }
    }
}

impl Snapshots {
    /// Usually a live restore of `snapshot`, if the run has any and every block of the snapshot is
    /// known.
    pub(super) fn maybe_restore(
        &mut self,
        setup: &Setup,
        model: &Model,
        snapshot: &SnapshotRef,
        name: &str,
    ) -> Option<SnapshotRequest> {
        setup
            .snapshots
            .filter(|it| it.restores && self.restores.rng.chance(700))?;
        restore_request(setup, model, snapshot, name)
    }

    pub(crate) fn fetch_from_backup(
        &mut self,
        env: &mut Env,
        setup: &Setup,
        injector: &Injector,
        gateway: usize,
        volume: VolumeId,
        epoch: u64,
        fetch: Fetch,
    ) {
        let now = env.now();
        let has_faults = !injector.has_healed() && !setup.faults.is_empty();
        let restores = &mut self.restores;
        let (id, longest) = match fetch {
            // The answer may be on its way.
            Fetch::Cancel { .. } if restores.rng.chance(500) => return,
            Fetch::Cancel { id } => {
                restores.fetches.remove(&(volume, epoch, id));
                return;
            }
            Fetch::Read {
                id,
                is_background: true,
                ..
            } => (id, restores.background_delay),
            Fetch::Read { id, .. } | Fetch::Mapped { id, .. } => (id, 20 * MS),
        };
        if has_faults && now >= restores.unreachable_until && restores.rng.chance(10) {
            restores.unreachable_until = now + restores.rng.below(3 * SECOND);
        }
        let delay = restores.unreachable_until.saturating_sub(now)
            + restores.rng.between(longest / 10, longest);
        restores.fetches.insert((volume, epoch, id), fetch);
        env.after(
            delay,
            Event::BackupAnswers {
                gateway,
                volume,
                epoch,
                id,
            },
        );
    }
}

fn restore_request(
    setup: &Setup,
    model: &Model,
    snapshot: &SnapshotRef,
    name: &str,
) -> Option<SnapshotRequest> {
    let position = model.images().named(snapshot)?;
    let image = &model.images().all[position];
    if image.is_damaged || (0..image.blocks).any(|block| *image.content(block) == Content::Unseen) {
        return None;
    }
    let backup = BackupOrigin {
        repository: REPOSITORY.into(),
        cluster: ClusterId::default(),
        id: Uuid::nil(),
        position: position as u32,
        name: snapshot.name.clone(),
        bytes_per_second: None,
    };
    let spec = VolumeSpec {
        name: name.into(),
        size: image.blocks * BLOCK_SIZE,
        ..volume_spec(setup, model)
    };
    Some(SnapshotRequest::Restore {
        backup: Box::new(backup),
        spec: Box::new(spec),
    })
}

impl World {
    pub(crate) fn backup_answers(&mut self, gateway: usize, volume: VolumeId, epoch: u64, id: u64) {
        let Some(fetch) = self.snapshots.restores.fetches.remove(&(volume, epoch, id)) else {
            return;
        };
        if self.gateways[gateway]
            .session(volume)
            .is_none_or(|session| session.epoch.0 != epoch)
        {
            return;
        }
        let image = self
            .model
            .images()
            .origin_of(volume)
            .expect("a restore has an image");
        let damaged = self.snapshots.restores.damaged;
        let answer = match &fetch {
            Fetch::Read { offset, len, .. }
                if damaged.is_some_and(|at| (*offset..offset + u64::from(*len)).contains(&at)) =>
            {
                Output::Read {
                    id,
                    result: Err(ReadError::Medium {
                        offset: damaged.unwrap_or_default(),
                    }),
                }
            }
            Fetch::Read { offset, len, .. } => {
                let mut data = vec![0; *len as usize];
                for (block, bytes) in
                    (offset / BLOCK_SIZE..).zip(data.chunks_mut(BLOCK_SIZE as usize))
                {
                    if let Some(stored) = data_of(image, block) {
                        bytes.copy_from_slice(stored);
                    }
                }
                Output::Read {
                    id,
                    result: Ok(data.into()),
                }
            }
            Fetch::Mapped { bytes, .. } => {
                let first = bytes.start / BLOCK_SIZE;
                let mut ends = vec![bytes.start];
                for block in first..(bytes.end / BLOCK_SIZE).min(first + MAPPED_BLOCKS) {
                    // Like a repository, it maps groups of blocks.
                    let group = block / 16 * 16;
                    let is_mapped =
                        (group..group + 16).any(|block| data_of(image, block).is_some());
                    if is_mapped != ends.len().is_multiple_of(2) {
                        ends.pop();
                    }
                    ends.push((block + 1) * BLOCK_SIZE);
                }
                Output::Mapped {
                    id,
                    result: Ok(Allocation { ends }),
                }
            }
            Fetch::Cancel { .. } => unreachable!("it is not kept"),
        };
        self.env
            .log(|| format!("  gateway {gateway} <- backup: {fetch:?}"));
        self.session_step(gateway, volume, SessionInput::Fetched(answer));
    }
}

/// Scripted scenarios. See `scenarios` for what they need.
impl World {
    /// Fills a volume, and begins a live restore of its snapshot. Returns that snapshot.
    fn begin_live_restore(&mut self) -> SnapshotRef {
        self.open();
        for part in 0..5 {
            self.write_blocks(part * 100, 64);
        }
        let origin = self.take_snapshot();
        self.snapshots.restores.background_delay = 3 * SECOND;
        if let Some(request) = restore_request(&self.setup, &self.model, &origin, "restored") {
            self.give_order(Order::Request(request));
        }
        self.until("the restore is served", |w| {
            w.current().id != origin.volume && w.is_serving()
        });
        origin
    }

    fn is_restoring(&self) -> bool {
        self.model.committed().volumes[&self.current().id]
            .snapshots
            .restore
            .is_some()
    }

    fn await_restore(&mut self) {
        self.await_that(Checker::Waits, "a live restore does not end", |w| {
            !w.is_restoring()
        });
    }

    /// Writes to a live restore in every way while it is being filled, and kills its owner before
    /// the end.
    pub fn write_during_a_live_restore(&mut self) {
        let origin = self.begin_live_restore();
        self.write_blocks(0, 4);
        self.discard_blocks(8, 4);
        self.request(|w, gateway| w.merge(0, gateway, 16, 2, 3, false));
        self.write_blocks(410, 4);
        self.request(|w, gateway| w.flush(0, gateway));
        assert!(self.is_restoring(), "the restore has not ended yet");
        self.kill_gateway(0);
        self.start_gateway(0);
        self.until("the restore is served again", |w| w.is_serving());
        self.read_blocks(0, 80);
        self.delete_snapshot(&origin);
        self.await_restore();
    }

    /// One block of a backup is damaged until long after the rest has been restored.
    pub fn restore_a_damaged_backup(&mut self) {
        self.snapshots.restores.damaged = Some(220 * BLOCK_SIZE);
        self.begin_live_restore();
        self.run_for(30 * SECOND);
        self.snapshots.restores.damaged = None;
        self.await_restore();
        self.read_blocks(200, 64);
    }
}

fn data_of(image: &Image, block: u64) -> Option<&[u8]> {
    match image.content(block) {
        Content::Data(bytes) if block < image.blocks => Some(bytes),
        _ => None,
    }
}
