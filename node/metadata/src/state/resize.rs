//! Commands that grow a volume. The size changes in one entry, once the in-sync replicas have the
//! storage for it. `wanted` has the steps before that, if replicas must move.

mod wanted;

use proto_base::id::*;
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::*;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::wanted::ResizeStep;
pub(super) use self::wanted::count_copy;
use super::{Answer, Change, MAX_REASON, Metadata};
use crate::snapshot::BadSnapshot;

/// A step in the growth of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResizeCommand {
    /// Asks for a size in bytes. The current size withdraws an earlier request, and a repeat
    /// updates the `absent` nodes.
    Request {
        volume: VolumeId,
        size: u64,
        absent: Vec<NodeId>,
    },
    /// A node has extended a replica's storage for a mirror of `bytes`, or reports why it could
    /// not.
    Extended {
        volume: VolumeId,
        replica: ReplicaId,
        bytes: u64,
        failure: Option<String>,
    },
    /// Asks for a size for which the scheduler must first make these moves. A repeat changes
    /// nothing.
    #[doc(hidden)]
    Want {
        volume: VolumeId,
        size: u64,
        moves: Vec<ResizeMove>,
        unix_ms: u64,
    },
}

impl Metadata {
    pub(super) fn apply_resize(
        &mut self,
        command: ResizeCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let (ResizeCommand::Request { volume: id, .. }
        | ResizeCommand::Want { volume: id, .. }
        | ResizeCommand::Extended { volume: id, .. }) = command;
        let mut volume = self.volumes.live(id)?.clone();
        match command {
            ResizeCommand::Request { size, absent, .. } => request(&mut volume, size, absent)?,
            ResizeCommand::Want {
                size,
                moves,
                unix_ms,
                ..
            } => {
                let request = WantedSize {
                    size,
                    sequence: self.applied,
                    started_unix_ms: unix_ms,
                    moves,
                    copies: 0,
                };
                wanted::record(&mut volume, request)?;
            }
            ResizeCommand::Extended {
                replica,
                bytes,
                failure,
                ..
            } => self.extended(&mut volume, replica, bytes, failure),
        }
        commit_if_ready(&mut volume);
        change.set(self.volumes.get_mut(id)?, volume);
        Ok(Answer::Volume(id))
    }

    fn extended(
        &self,
        volume: &mut VolumeInfo,
        replica: ReplicaId,
        bytes: u64,
        failure: Option<String>,
    ) {
        // The report may be about a request that has been replaced.
        if volume.extensions().get(&replica) != Some(&bytes) {
            return;
        }
        let Some(mut reason) = failure else {
            volume.resize.storage.insert(replica, bytes);
            return;
        };
        let members = volume
            .mirrors
            .iter()
            .filter(|mirror| mirror.in_sync.members.contains(&replica));
        if let Some(member) = members
            .flat_map(|mirror| &mirror.replicas)
            .find(|member| member.id == replica)
            && volume.resize.target.is_some()
        {
            volume.resize.withdraw();
            reason.truncate(reason.floor_char_boundary(MAX_REASON));
            let node = self
                .members
                .get(member.node)
                .map_or("a removed node", |node| &node.name);
            volume.resize.failure = Some(format!("pool {} of {node}: {reason}", member.pool));
        }
    }

    /// Checks this part of a decoded snapshot.
    pub(crate) fn check_resize(&self) -> Result<(), BadSnapshot> {
        self.check_wanted_sizes()?;
        let check = |volume: &VolumeInfo| {
            volume
                .resize
                .requested()
                .map_or(Ok(()), |size| check_size(volume, size))
        };
        self.volumes
            .iter()
            .try_for_each(check)
            .map_err(BadSnapshot::senseless)
    }
}

/// Checks that `volume` may be given `size` bytes.
///
/// # Errors
/// [`Refusal::Invalid`], if the size is smaller than the volume or beyond its limit.
pub fn check_size(volume: &VolumeInfo, size: u64) -> Result<(), Refusal> {
    let most = MAX_MIRROR_SIZE * volume.stripes() as u64;
    let bad = if size < volume.size && !mutant::is(Mutant::Shrinks) {
        BadValue::SizeShrinks {
            size,
            current: volume.size,
        }
    } else if !size.is_multiple_of(BLOCK_SIZE) {
        BadValue::SizeUnaligned { size }
    } else if size > most {
        BadValue::SizeAboveStripe {
            stripes: volume.stripes(),
            most,
        }
    } else {
        return Ok(());
    };
    Err(Refused::from(bad).stored())
}

fn check_request(volume: &VolumeInfo, size: u64) -> Result<(), Refused> {
    if volume.state != VolumeState::Ready {
        return Err(Refused::volume(&volume.name, VolumeIs::In(volume.state)));
    }
    Ok(check_size(volume, size)?)
}

fn request(volume: &mut VolumeInfo, size: u64, absent: Vec<NodeId>) -> Result<(), Refused> {
    check_request(volume, size)?;
    if volume.resize.target != Some(size) && size != volume.size {
        // Storage that was extended for an earlier request may have been recreated since, so its
        // node confirms it again.
        record_storage(volume, |known, mirror| known.min(mirror));
    }
    let resize = &mut volume.resize;
    resize.target = (size != volume.size).then_some(size);
    resize.absent = absent;
    resize.failure = None;
    resize.wanted.take_if(|wanted| wanted.size != size);
    if let Some(wanted) = &mut resize.wanted {
        wanted.moves.clear();
    }
    Ok(())
}

/// Gives every replica an entry, and no other. `size` takes the known size and the mirror's.
fn record_storage(volume: &mut VolumeInfo, size: fn(u64, u64) -> u64) {
    let replicas = volume
        .mirrors
        .iter()
        .flat_map(|mirror| mirror.kept().map(move |replica| (mirror, replica.id)));
    volume.resize.storage = replicas
        .map(|(mirror, id)| (id, size(volume.storage_of(mirror, id), mirror.size)))
        .collect();
}

/// Commits the requested size once every in-sync replica has its storage. Those on absent nodes are
/// extended when they return, but each mirror needs one replica that can grow now.
fn commit_if_ready(volume: &mut VolumeInfo) {
    let Some(size) = volume.resize.target else {
        return;
    };
    let waiting = volume.extensions();
    let is_ready = |mirror: &MirrorInfo| {
        let members = || {
            mirror
                .replicas
                .iter()
                .filter(|replica| mirror.in_sync.members.contains(&replica.id))
        };
        let has_storage = |replica: &ReplicaInfo| !waiting.contains_key(&replica.id);
        members().any(has_storage)
            && members().all(|r| has_storage(r) || volume.resize.absent.contains(&r.node))
    };
    if !(volume.mirrors.iter().all(is_ready) || mutant::is(Mutant::SizeBeforeStorage)) {
        return;
    }
    record_storage(volume, |known, _| known);
    let sizes: Vec<u64> = volume.mirrors_at(size).map(|(_, size)| size).collect();
    for (mirror, size) in volume.mirrors.iter_mut().zip(sizes) {
        mirror.size = size;
    }
    volume.size = size;
    volume.resize = VolumeResize {
        grown: true,
        storage: std::mem::take(&mut volume.resize.storage),
        attempts: volume.resize.attempts.filter(|it| it.size > size),
        ..Default::default()
    };
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::FeatureLevel;

    use super::*;
    use crate::Command;
    use crate::state::tests::{Bench, VOLUME, rid};

    const SIZE: u64 = 1 << 30;

    fn requested(absent: &[u64]) -> Bench {
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::HEALING,
        });
        let absent = absent.iter().copied().map(NodeId).collect();
        bench.ok(Command::Resize(ResizeCommand::Request {
            volume: VOLUME,
            size: SIZE,
            absent,
        }));
        bench
    }

    fn report(bench: &mut Bench, replica: u128, bytes: u64, failure: Option<&str>) -> VolumeInfo {
        let replica = rid(replica);
        let failure = failure.map(str::to_owned);
        bench.ok(Command::Resize(ResizeCommand::Extended {
            volume: VOLUME,
            replica,
            bytes,
            failure,
        }));
        assert_eq!(
            Metadata::decode(&bench.machine.encode()).unwrap(),
            bench.machine
        );
        bench.machine.volumes[&VOLUME].clone()
    }

    #[test]
    fn the_size_changes_when_every_present_replica_has_its_storage() {
        let mut bench = requested(&[3]);
        assert!(report(&mut bench, 11, SIZE, None).size < SIZE);
        assert!(
            report(&mut bench, 12, SIZE / 2, None).size < SIZE,
            "the report is about another request"
        );
        let volume = report(&mut bench, 12, SIZE, None);
        assert_eq!(
            (volume.size, volume.mirrors[0].size, volume.gateway_level()),
            (SIZE, SIZE, FeatureLevel::HEALING)
        );
        assert_eq!(volume.extensions(), [(rid(13), SIZE)].into());
        assert!(report(&mut bench, 13, SIZE, None).extensions().is_empty());
        assert!(
            check_size(&volume, SIZE - BLOCK_SIZE)
                .unwrap_err()
                .to_string()
                .contains("do not shrink")
        );
    }

    #[test]
    fn a_failed_extension_leaves_the_old_size() {
        let mut bench = requested(&[]);
        let old = report(&mut bench, 11, SIZE, None).size;
        let volume = report(&mut bench, 12, SIZE, Some("the disk is full"));
        assert_eq!((volume.size, volume.resize.target), (old, None));
        assert!(
            volume
                .resize
                .failure
                .unwrap()
                .ends_with(": the disk is full")
        );
    }

    #[test]
    fn commands_and_state_of_level_6_keep_their_stored_form() {
        use serde_json::{Value, json};

        let text = include_str!("../../../../tests/fixtures/raft-level-6-resizes.json");
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::RESIZE_MOVES,
        });
        for entry in serde_json::from_str::<Vec<Value>>(text).unwrap() {
            let command: Command =
                proto_cluster::json::from_stored(entry["command"].to_string().as_bytes()).unwrap();
            bench.ok(command.clone());
            let resize = &bench.machine.volumes[&VOLUME].resize;
            assert_eq!(
                json!({"level": command.needed_level(), "command": command, "resize": resize}),
                entry
            );
            assert_eq!(
                Metadata::decode(&bench.machine.encode()).unwrap(),
                bench.machine
            );
        }
        bench.machine.feature_level = FeatureLevel(5);
        assert!(bench.machine.check_resize().is_err());
    }

    #[test]
    fn a_mirror_without_a_present_replica_holds_the_resize() {
        assert_eq!(
            requested(&[1, 2, 3]).machine.volumes[&VOLUME].resize.target,
            Some(SIZE)
        );
    }
}
