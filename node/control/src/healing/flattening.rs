//! Chooses the clones to flatten in the background, so that a chain of restores reaches neither the
//! limit on nested origins nor its provisioner's quota.

use node_metadata::Metadata;
use node_metadata::placement::check_flatten;
use node_metadata::state::snapshots::{SnapshotCommand, Stamp};
use proto_cluster::cluster::{SnapshotRequest, VolumeInfo, has_free_slot};
use uuid::Uuid;

/// Most flattenings in progress when another begins. Further clones wait, but never for one other
/// provisioner.
const MAX_RUNNING: usize = 4;

/// The command that begins one more flattening, if a clone is due and its pools have room.
pub(crate) fn next(machine: &Metadata, now: Stamp) -> Option<SnapshotCommand> {
    let volumes = machine.volumes();
    let trashed: Vec<_> = volumes
        .values()
        .filter(|it| it.lifecycle.reclaimable)
        .collect();
    let mut due: Vec<_> = volumes
        .values()
        .filter(|it| it.is_due_for_flattening(&|id| volumes.get(&id), &trashed))
        .collect();
    if due.is_empty() {
        return None;
    }
    let cluster = machine.view_without_volumes();
    let running = volumes
        .values()
        .filter(|it| it.snapshots.is_flattening() && it.snapshots.restore.is_none());
    let holders: Vec<_> = running
        .filter(|it| !it.lifecycle.reclaimable)
        .map(|volume| cluster.owner_token(volume.id))
        .collect();
    // A remote gateway would copy every block over its slow link.
    let is_remote =
        |volume: &VolumeInfo| volume.gateways().any(|gateway| cluster.is_remote(gateway));
    due.retain(|volume| {
        let owner = cluster.owner_token(volume.id);
        owner.is_some() && !is_remote(volume) && has_free_slot(&holders, owner, MAX_RUNNING)
    });
    if due.is_empty() {
        return None;
    }
    let view = machine.view(false);
    let volume = due
        .into_iter()
        .find(|volume| check_flatten(&view, volume).is_ok())?
        .id;
    Some(SnapshotCommand::Change {
        request: SnapshotRequest::Flatten { volume },
        id: Uuid::nil(),
        now,
    })
}

#[cfg(test)]
mod tests {
    use node_metadata::Command;
    use node_metadata::state::api_tokens::ApiTokenCommand;
    use node_metadata::state::fixtures::{VOLUME, pool};
    use node_metadata::state::snapshots::fixtures::{Fixture, at};
    use proto_base::id::{NodeId, VolumeId};
    use proto_cluster::cluster::{ApiRole, ApiTokenRequest, ApiTokenSpec, TrashRequest};
    use proto_cluster::level::FeatureLevel;

    use super::*;

    fn change_tokens(fixture: &mut Fixture, request: ApiTokenRequest) {
        fixture.ok(Command::ApiTokens(ApiTokenCommand::Change {
            request,
            unix_ms: 1,
        }));
    }

    /// The cluster has the provisioner `ci`, and the snapshot `tank@a`.
    fn provisioned() -> Fixture {
        let mut fixture = Fixture::new();
        let role = ApiRole::Provisioner;
        let spec = ApiTokenSpec {
            name: "ci".into(),
            role,
            quota_bytes: None,
            ttl_ms: None,
            replace: false,
        };
        change_tokens(
            &mut fixture,
            ApiTokenRequest::Create {
                spec,
                hash: "a".repeat(64),
                limits: Vec::new(),
            },
        );
        fixture.take(VOLUME, "a");
        fixture
    }

    fn give(fixture: &mut Fixture, volume: VolumeId) {
        change_tokens(
            fixture,
            ApiTokenRequest::Give {
                volume,
                name: Some("ci".into()),
            },
        );
    }

    fn chosen(fixture: &Fixture) -> Option<VolumeId> {
        match next(&fixture.bench.machine, fixture.now)? {
            SnapshotCommand::Change {
                request: SnapshotRequest::Flatten { volume },
                ..
            } => Some(volume),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn last_clone_of_a_deleted_volume_is_flattened_for_a_provisioner_with_room() {
        let mut fixture = provisioned();
        let [first, last] = ["first", "last"].map(|name| fixture.clone_of(at(VOLUME, "a"), name));
        give(&mut fixture, first);
        fixture.ask(SnapshotRequest::DeleteVolume { volume: VOLUME });
        assert_eq!(chosen(&fixture), None, "two clones share the origin");
        fixture.ok(Command::DeleteVolume { volume: first });
        assert_eq!(chosen(&fixture), None, "no provisioner owns the clone");
        give(&mut fixture, last);
        for (capacity, expected) in [(1 << 20, None), (1 << 30, Some(last))] {
            fixture.ok(Command::ReportPools {
                node: NodeId(1),
                pools: vec![pool(1, "p1", capacity)],
            });
            assert_eq!(chosen(&fixture), expected);
        }
        fixture.ask(SnapshotRequest::Flatten { volume: last });
        assert_eq!(chosen(&fixture), None);
    }

    #[test]
    fn clone_in_the_trash_does_not_delay_the_last_one() {
        let mut fixture = provisioned();
        fixture.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::TRASH,
        });
        fixture.ask(SnapshotRequest::Trash(TrashRequest::SetTime {
            keep_ms: 3_600_000,
        }));
        let [first, last] = ["first", "last"].map(|name| fixture.clone_of(at(VOLUME, "a"), name));
        give(&mut fixture, last);
        for (volume, expected) in [(VOLUME, None), (first, Some(last))] {
            fixture.ask(SnapshotRequest::Trash(TrashRequest::Delete {
                volume,
                with_snapshots: true,
            }));
            assert_eq!(chosen(&fixture), expected);
        }
    }

    #[test]
    fn deep_clone_is_flattened_once_it_has_a_snapshot() {
        let mut fixture = provisioned();
        let mut volume = VOLUME;
        for depth in 1..=4 {
            volume = fixture.clone_of(at(volume, "a"), &format!("level-{depth}"));
            give(&mut fixture, volume);
            assert_eq!(chosen(&fixture), None);
            fixture.take(volume, "a");
        }
        assert_eq!(chosen(&fixture), Some(volume));
    }
}
