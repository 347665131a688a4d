//! The leader's part in the trash: it purges the entries that have expired, and those whose space is needed.

use super::*;

/// The time for the nodes to free purged replicas and to report their pools. Until then no further entry goes for lack of
/// free space, and a request that lacks space is told to retry.
const FREEING_MS: u64 = 5_000;

impl ControlCore {
    pub(super) fn tick_trash(&mut self, now: Now) {
        self.propose_purge(now, self.machine.expired_trash(self.stamp(now)), false);
        self.propose_purge(now, self.machine.crowding_trash(), true);
        if now.boot_ms >= self.snapshots.freeing_until {
            let entries = self.machine.trash_in_full_pools(&|node| node == self.id || self.is_up(node));
            self.free_space(now, entries);
        }
    }

    /// Purges entries if they may have caused the refusal, which then becomes one that clients retry. `snapshotted` has the
    /// volumes if the request was for a snapshot.
    pub(in crate::control::core) fn make_room(
        &mut self,
        now: Now,
        refusal: CodedRefusal,
        snapshotted: &[VolumeId],
    ) -> CodedRefusal {
        let Refusal::NoSpace { wanted, available, .. } = refusal.refusal else { return refusal };
        if now.boot_ms >= self.snapshots.freeing_until {
            let entries = if snapshotted.is_empty() {
                Vec::from_iter(self.machine.trash_with_thick_areas(wanted.saturating_sub(available)))
            } else {
                self.machine.trash_in_way_of_snapshot(snapshotted, &|node| node == self.id || self.is_up(node))
            };
            self.free_space(now, entries);
        }
        if now.boot_ms < self.snapshots.freeing_until {
            return CodedRefusal::unavailable("the nodes are freeing space that the trash held").next(NextStep::Retry);
        }
        refusal
    }

    fn free_space(&mut self, now: Now, entries: Vec<VolumeId>) {
        if !entries.is_empty() {
            self.snapshots.freeing_until = now.boot_ms + FREEING_MS;
        }
        self.propose_purge(now, entries, true);
    }

    /// The command is not retried: the next step decides again from whatever was applied.
    fn propose_purge(&mut self, now: Now, mut volumes: Vec<VolumeId>, needs_room: bool) {
        volumes.truncate(MAX_PURGED);
        let Some(first) = volumes.first() else { return };
        let id = Uuid::new_v5(&first.0, format!("purge {} {}", self.snapshots.term, now.boot_ms).as_bytes());
        let request = SnapshotRequest::Trash(TrashRequest::Purge { volumes, needs_room });
        let command = Command::Snapshots(SnapshotCommand::Change { request, id, now: self.stamp(now) });
        self.propose_own(&Proposal { request: RequestId { id, since: self.machine.revision() }, command });
    }
}
