//! F1 under random commands and recoveries: a volume that may hold data is never marked as blank.

use std::collections::BTreeSet;

use proto_base::catalogue::Report;

use super::*;
use crate::state::fixtures::{VOLUME, definition};
use crate::state::recovery::Recovered;
use crate::state::snapshots::fixtures::{HOUR_MS, create as snapshot};
use crate::{Answer, Proposal};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    CreateShare,
    CreateVolume,
    Share,
    Unshare,
    Open,
    /// A library session, as of an import or a standby's update.
    Import,
    Close,
    Prepare,
    Yield,
    Snapshot,
    CloneAsShare,
    Delete,
    Undelete,
    /// The member that will survive catches up with the log.
    Replicate,
    /// The cluster is recovered from that member.
    Recover,
}

use Action::*;

#[rustfmt::skip]
const ACTIONS: [Action; 15] = [
    CreateShare, CreateVolume, Share, Unshare, Open, Import, Close, Prepare, Yield, Snapshot,
    CloneAsShare, Delete, Undelete, Replicate, Recover,
];

struct World {
    fixture: Fixture,
    survivor: Metadata,
    /// The volumes that may hold data. A recovery does not take this back.
    written: BTreeSet<VolumeId>,
}

impl World {
    /// A cluster with one blank share.
    fn with_share() -> (Self, VolumeId) {
        let mut fixture = fixture();
        fixture.ask(SnapshotRequest::Trash(TrashRequest::SetTime {
            keep_ms: HOUR_MS,
        }));
        let volume = create(&mut fixture, |_| {});
        let world = Self {
            survivor: fixture.bench.machine.clone(),
            fixture,
            written: BTreeSet::new(),
        };
        (world, volume)
    }

    fn accepts(&mut self, command: Command) -> bool {
        let bench = &mut self.fixture.bench;
        bench.requests += 1;
        let since = bench.machine.applied();
        let request = RequestId {
            id: Uuid::from_u128(bench.requests),
            since,
        };
        let answer = bench
            .machine
            .apply(since + 1, 1, Proposal { request, command });
        !matches!(answer, Answer::Refused(_))
    }

    /// Returns false if the metadata refuses the action.
    fn act(&mut self, action: Action, mut volume: VolumeId) -> bool {
        let fixture = &mut self.fixture;
        let epoch = fixture.info(volume).session.epoch;
        let is_plain = fixture.info(volume).share().is_none();
        let command = match action {
            CreateShare => creation(fixture, |_| {}).1,
            CreateVolume => creation(fixture, |spec| spec.options.share = None).1,
            Share | Unshare => set_shared(volume, action == Share),
            Open | Import => Command::OpenSession {
                volume,
                gateway: if action == Open { "a" } else { "import@host" }.into(),
                take_over: false,
                verdict: LeaseVerdict {
                    term: 1,
                    epoch,
                    ended: true,
                },
            },
            Close => Command::CloseSession {
                volume,
                epoch,
                clean: true,
            },
            Prepare => step(fixture, volume, PREPARED),
            Yield => step(fixture, volume, ShareStep::Yield),
            Snapshot => fixture.change(snapshot(&[volume], "a")),
            CloneAsShare => {
                let (clone, command) = cloning(fixture, volume, sharing(true));
                volume = clone;
                command
            }
            Delete => fixture.change(SnapshotRequest::Trash(TrashRequest::Delete {
                volume,
                with_snapshots: true,
            })),
            Undelete => fixture.change(SnapshotRequest::Trash(TrashRequest::Undelete {
                volume,
                name: format!("back-{}", fixture.bench.requests),
            })),
            Replicate => {
                self.survivor = fixture.bench.machine.clone();
                return true;
            }
            Recover => {
                self.recover();
                return true;
            }
        };
        if !self.accepts(command) {
            return false;
        }
        if matches!(action, Import | Prepare | CloneAsShare) || action == Open && is_plain {
            self.written.insert(volume);
        }
        if matches!(action, CreateShare | CreateVolume | CloneAsShare) {
            self.fixture.create_replicas();
        }
        if action == Snapshot && self.fixture.info(volume).session.owner().is_none() {
            self.act(Open, volume);
        }
        let info = self.fixture.info(volume);
        if action == Snapshot
            && let Some(pending) = info.snapshots.pending
        {
            let epoch = info.session.epoch;
            let report = Report::Sealed {
                version: pending.version,
            };
            self.accepts(Command::Snapshots(SnapshotCommand::Report {
                volume,
                epoch,
                report,
            }));
        }
        true
    }

    fn recover(&mut self) {
        let definition = definition();
        let recovered = Recovered {
            voters: definition.members.iter().map(|it| it.id).collect(),
            definition,
            lost: Vec::new(),
            retired_ids: 0,
            volumes: Vec::new(),
            iqn_prefix: None,
            catalogues: Default::default(),
            watermarks: Default::default(),
            index: self.fixture.bench.machine.applied() + 1,
        };
        self.survivor = self.survivor.clone().recovered(recovered).unwrap();
        self.fixture.bench.machine = self.survivor.clone();
    }

    fn check(&self, history: &str) {
        let mut ports = BTreeSet::new();
        for volume in self.fixture.bench.machine.volumes.iter() {
            let Some(share) = volume.share() else {
                continue;
            };
            let name = &volume.name;
            assert!(
                !(share.is_blank && self.written.contains(&volume.id)),
                "{name} could be formatted: {history}"
            );
            assert!(
                ports.insert(share.port),
                "{name} has a taken port: {history}"
            );
        }
    }
}

#[test]
fn recovery_from_stale_metadata_clears_only_the_mark() {
    let (mut world, volume) = World::with_share();
    let mut expected = share(&world.fixture, volume).clone();
    assert!(std::mem::take(&mut expected.is_blank));
    for action in [Open, Prepare, Recover] {
        assert!(world.act(action, volume), "{action:?}");
    }
    assert_eq!(share(&world.fixture, volume), &expected);
}

#[test]
fn random_commands_never_leave_data_marked_as_blank() {
    let mut accepted = BTreeSet::new();
    for seed in 0..100_u8 {
        let (mut world, _) = World::with_share();
        let mut random = blake3::Hasher::new().update(&[seed]).finalize_xof();
        let mut history = format!("seed {seed}");
        for _ in 0..40 {
            let mut draws = [0; 2];
            random.fill(&mut draws);
            let all = world.fixture.bench.machine.volumes.iter();
            let volumes: Vec<_> = all.map(|it| it.id).filter(|id| *id != VOLUME).collect();
            let action = ACTIONS[usize::from(draws[0]) % ACTIONS.len()];
            let index = usize::from(draws[1]) % volumes.len();
            if world.act(action, volumes[index]) {
                accepted.insert(action);
                history += &format!(", {action:?} {index}");
            }
            world.check(&history);
        }
    }
    assert_eq!(accepted, BTreeSet::from(ACTIONS));
}
