//! The leader's meeting point for the owners of a consistency group (S4).
//!
//! It is not replicated. An owner never leaves a stage that it has reported, so whatever one leader
//! has heard stays true. A new leader starts empty: owners that wait repeat their reports, and a
//! group that does not gather in time is cancelled.

use std::collections::BTreeMap;

use proto_base::id::VolumeId;
use uuid::Uuid;

/// How far an owner has come. Each stage implies the earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// It can switch to the new generation at once.
    Ready,
    /// It has switched, and holds its replies.
    Switched,
}

/// The last stage that each volume's owner has reported, with the group that it was for.
#[derive(Debug, Default)]
pub struct Rendezvous(BTreeMap<VolumeId, (Uuid, Stage)>);

impl Rendezvous {
    /// Records a report. The caller has checked that it is from the owner, and about the volume's
    /// pending snapshot.
    pub fn arrive(&mut self, group: Uuid, volume: VolumeId, stage: Stage) {
        if !self.has_gathered(group, &[volume], stage) {
            self.0.insert(volume, (group, stage));
        }
    }

    /// Whether all `members` of the group have reached `stage`.
    pub fn has_gathered(&self, group: Uuid, members: &[VolumeId], stage: Stage) -> bool {
        members.iter().all(|member| {
            self.0
                .get(member)
                .is_some_and(|(of, reached)| *of == group && *reached >= stage)
        })
    }

    /// Forgets the volumes that have nothing pending.
    pub fn retain(&mut self, is_pending: impl Fn(VolumeId) -> bool) {
        self.0.retain(|volume, _| is_pending(*volume));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: Uuid = Uuid::from_u128(7);
    const MEMBERS: [VolumeId; 2] = [VolumeId(Uuid::from_u128(1)), VolumeId(Uuid::from_u128(2))];

    #[test]
    fn group_gathers_with_its_last_member_and_a_late_report_undoes_nothing() {
        let mut rendezvous = Rendezvous::default();
        let mut arrive = |member: usize, stage| {
            rendezvous.arrive(GROUP, MEMBERS[member], stage);
            [Stage::Ready, Stage::Switched]
                .map(|stage| rendezvous.has_gathered(GROUP, &MEMBERS, stage))
        };
        assert_eq!(arrive(0, Stage::Switched), [false, false]);
        assert_eq!(arrive(1, Stage::Ready), [true, false]);
        assert_eq!(arrive(0, Stage::Ready), [true, false]);
        assert_eq!(arrive(1, Stage::Switched), [true, true]);
    }

    #[test]
    fn report_for_an_earlier_attempt_does_not_count() {
        let mut rendezvous = Rendezvous::default();
        rendezvous.arrive(Uuid::from_u128(6), MEMBERS[0], Stage::Switched);
        rendezvous.arrive(GROUP, MEMBERS[1], Stage::Switched);
        assert!(!rendezvous.has_gathered(GROUP, &MEMBERS, Stage::Ready));
    }
}
