use proto_base::id::{AttachId, RegionIndex};
use proto_frame::frame::SetView;

use super::*;

const VERSION: SetVersion = SetVersion(5);
const EPOCH: Epoch = Epoch(3);
const CLEAR: CleanNo = CleanNo(7);

/// What happened to a replica since the previous session.
#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Running,
    /// Restarted without a dirty region.
    Rebooted,
    /// Its process was killed with region 1 dirty. The page cache survived.
    Killed,
    /// It lost its cache with region 1 dirty.
    PowerCut,
    Recreated,
    Unreachable,
    /// Its node is connected, but the replica does not answer.
    Hung,
}
use State::*;

struct Replica {
    state: State,
    info: AttachInfo,
    lists: RegionLists,
}

/// A mirror in which every replica is a member, unless a test changes that.
struct Case {
    replicas: Vec<Replica>,
    awaited: Mask,
    non_members: Mask,
    member_ready_ms: u64,
    forced: bool,
    /// The session has a complete replay buffer with writes in it.
    can_replay: bool,
}

fn id(slot: usize) -> ReplicaId {
    ReplicaId::from_bytes([slot as u8; 16])
}

fn mask(slots: &[usize]) -> Mask {
    slots.iter().copied().collect()
}

fn regions(indexes: &[u32]) -> RegionSet {
    let mut set = RegionSet::new();
    for index in indexes.iter() {
        set.insert(RegionIndex(*index));
    }
    set
}

fn case(states: &[State]) -> Case {
    let replica = |state: &State| {
        let suspect = regions(if matches!(state, Killed | PowerCut) {
            &[1]
        } else {
            &[]
        });
        let dirty = if *state == Running {
            regions(&[1])
        } else {
            suspect.clone()
        };
        let info = AttachInfo {
            has_layout_7: false,
            grants_turns: false,
            incarnation: Default::default(),
            held: AttachId::default(),
            asked: 0,
            stored_epoch: EPOCH,
            kept_epoch: EPOCH,
            told: *state == Running,
            accounted: *state == Running,
            set: SetView {
                version: VERSION,
                members: (0..states.len()).map(id).collect(),
                clean: CLEAR,
            },
            blocks: 1024,
            dirty: dirty.len() as u32,
            suspect: suspect.len() as u32,
            kept: matches!(state, Running | Killed),
            rebuilt: *state == Recreated,
        };
        Replica {
            state: *state,
            info,
            lists: RegionLists {
                dirty,
                suspect,
                allocated: regions(&[1]),
            },
        }
    };
    Case {
        replicas: states.iter().map(replica).collect(),
        awaited: Mask::EMPTY,
        non_members: Mask::EMPTY,
        member_ready_ms: RESTARTED_WAIT_MS,
        forced: false,
        can_replay: false,
    }
}

impl Case {
    fn forced(self) -> Self {
        Self {
            forced: true,
            ..self
        }
    }

    fn can_replay(self) -> Self {
        Self {
            can_replay: true,
            ..self
        }
    }

    fn early(self) -> Self {
        Self {
            member_ready_ms: RESTARTED_WAIT_MS - 1,
            ..self
        }
    }

    fn awaited(self, slot: usize) -> Self {
        Self {
            awaited: Mask::one(slot),
            non_members: Mask::one(slot),
            ..self
        }
    }

    fn non_members(self, slots: &[usize]) -> Self {
        Self {
            non_members: mask(slots),
            ..self
        }
    }

    fn with(mut self, slot: usize, change: impl FnOnce(&mut Replica)) -> Self {
        change(&mut self.replicas[slot]);
        self
    }

    fn facts(&self) -> Facts<'_> {
        let replicas =
            self.replicas
                .iter()
                .enumerate()
                .map(|(slot, Replica { state, info, lists })| {
                    let report = Report {
                        has_unlisted_loss: false,
                        info,
                        lists: Some(lists),
                        restarted: !info.told,
                        needs_full_resync: info.rebuilt,
                    };
                    let report = (!matches!(state, Unreachable | Hung)).then_some(report);
                    ReplicaFacts {
                        id: id(slot),
                        linked: *state != Unreachable,
                        report,
                    }
                });
        let replicas: Vec<_> = replicas.collect();
        let members = (0..replicas.len()).collect::<Mask>() - self.non_members;
        Facts {
            defined: (0..replicas.len()).collect(),
            missing: (members | self.awaited)
                .iter()
                .filter(|slot| replicas[*slot].report.is_none())
                .collect(),
            replicas,
            version: VERSION,
            members,
            awaited: self.awaited,
            member_ready_ms: self.member_ready_ms,
            forced: self.forced,
            writes_recoverable: self.can_replay,
            replay_complete: false,
            has_replay: self.can_replay,
            has_reported_loss: false,
        }
    }

    fn plan(&self) -> Plan {
        match decide(&self.facts()) {
            Decision::Open(plan) => *plan,
            other => panic!("expected a plan, got {other:?}"),
        }
    }

    /// The decision in a few words.
    fn summary(&self) -> String {
        match decide(&self.facts()) {
            Decision::Wait => "wait".to_owned(),
            Decision::NoMember { fallback } => format!("no member, fallback {fallback:?}"),
            Decision::Open(plan) => {
                let blocked = format!(
                    ", block {:?} for {:?}",
                    plan.regions.blocked, plan.regions.wait_for
                );
                [
                    Some(format!("keep {:?}", plan.keep)),
                    (!plan.regions.wait_for.is_empty()).then_some(blocked),
                    plan.regions.hold_reads.then(|| ", hold reads".to_owned()),
                    plan.report_loss.then(|| ", report loss".to_owned()),
                    plan.replay.then(|| ", replay".to_owned()),
                ]
                .into_iter()
                .flatten()
                .collect()
            }
        }
    }
}

fn check<const N: usize>(table: [(Case, &str); N]) {
    for (row, (case, expected)) in table.iter().enumerate() {
        assert_eq!(case.summary(), *expected, "row {row}");
    }
}

#[test]
fn members_that_lost_nothing_are_kept() {
    check([
        (case(&[Running, Running, Running]), "keep {0, 1, 2}"),
        (case(&[Running, Rebooted, Killed]), "keep {0, 1, 2}"),
        (
            case(&[Running, PowerCut, Recreated]),
            "keep {0}, hold reads",
        ),
        (
            case(&[Running, Unreachable, Hung]).early(),
            "keep {0}, hold reads",
        ),
        (
            case(&[Rebooted, Unreachable]).early(),
            "keep {0}, hold reads",
        ),
        (case(&[Killed, PowerCut, Killed]), "keep {0, 2}, hold reads"),
        (case(&[Running, Running]).non_members(&[1]), "keep {0}"),
    ]);
}

#[test]
fn losing_every_cache_is_replayed_or_reported() {
    check([
        (case(&[PowerCut, PowerCut]), "keep {0, 1}, report loss"),
        (
            case(&[PowerCut, PowerCut]).can_replay(),
            "keep {0, 1}, replay",
        ),
        (case(&[Killed, Killed]), "keep {0, 1}"),
        (case(&[Killed, Killed]).can_replay(), "keep {0, 1}, replay"),
        (
            case(&[Running, PowerCut]).can_replay(),
            "keep {0}, hold reads",
        ),
        // A single replica writes through.
        (case(&[PowerCut]), "keep {0}"),
        // An earlier session stored the set on replica 0, and reported the loss then.
        (
            case(&[PowerCut, PowerCut]).with(0, |r| r.info.told = true),
            "keep {0, 1}",
        ),
    ]);
}

#[test]
fn a_flush_suffices_only_if_every_kept_member_has_every_write() {
    let suffices = |case: Case| case.plan().flush_suffices;
    let killed = || case(&[Running, Killed]);
    assert!(suffices(case(&[Running, Running, PowerCut])));
    assert!(suffices(killed().with(1, |r| r.info.has_layout_7 = true)));
    assert!(!suffices(killed()));
    assert!(!suffices(case(&[PowerCut, PowerCut])));
    assert!(!suffices(case(&[Running, Unreachable]).awaited(1)));
}

#[test]
fn a_session_reports_a_second_loss_only_if_it_has_unflushed_writes() {
    let case = case(&[PowerCut, Unreachable]);
    for has_replay in [false, true] {
        let facts = Facts {
            has_reported_loss: true,
            has_replay,
            ..case.facts()
        };
        let Decision::Open(plan) = decide(&facts) else {
            panic!("expected a plan");
        };
        assert_eq!(plan.report_loss, has_replay);
        assert_eq!(plan.regions.wait_for, mask(&[1]));
    }
}

#[test]
fn a_witness_that_may_miss_the_replay_is_stale() {
    let plan = case(&[PowerCut, Unreachable]).can_replay().plan();
    assert_eq!(plan.regions.witnesses, Mask::EMPTY);
    assert_eq!(plan.regions.stale_witnesses, mask(&[0, 1]));
}

#[test]
fn suspect_regions_wait_for_absent_replicas() {
    check([
        (case(&[PowerCut, Unreachable]).early(), "wait"),
        (case(&[PowerCut, Unreachable]).early().can_replay(), "wait"),
        (
            case(&[PowerCut, Unreachable]),
            "keep {0}, block {1} for {1}, hold reads, report loss",
        ),
        (
            case(&[Killed, Unreachable]),
            "keep {0}, block {1} for {1}, hold reads",
        ),
        (
            case(&[PowerCut, Running]).awaited(1),
            "keep {0}, block {1} for {1}, hold reads, report loss",
        ),
        (
            case(&[PowerCut, Unreachable]).can_replay(),
            "keep {0}, hold reads, replay",
        ),
    ]);
}

#[test]
fn forced_recovery_writes_off_unreachable_replicas_only() {
    check([
        (
            case(&[PowerCut, Unreachable]).early().forced(),
            "keep {0}, hold reads, report loss",
        ),
        (
            case(&[PowerCut, Hung]).early().forced(),
            "keep {0}, block {1} for {1}, hold reads, report loss",
        ),
    ]);
}

#[test]
fn without_a_member_the_fallback_is_the_most_recent_replica() {
    let former = || case(&[Unreachable, Rebooted, Rebooted]).non_members(&[1, 2]);
    check([
        (case(&[Unreachable, Hung]), "no member, fallback None"),
        (
            case(&[Recreated, Unreachable]).forced(),
            "no member, fallback None",
        ),
        (
            former().with(2, |r| r.info.set.version = SetVersion(4)),
            "no member, fallback Some(1)",
        ),
        (
            former().with(1, |r| r.info.set.version = SetVersion(4)),
            "no member, fallback Some(2)",
        ),
        (
            former().with(2, |r| r.info.set.clean = CleanNo(6)),
            "no member, fallback Some(1)",
        ),
        (
            former().with(2, |r| r.info.suspect = 1),
            "no member, fallback Some(1)",
        ),
    ]);
}

#[test]
fn restarted_member_that_is_too_far_behind_is_rolled_back() {
    for (state, clear, set_epoch, expected) in [
        (PowerCut, 7, 3, false),
        (PowerCut, 6, 3, false),
        (PowerCut, 5, 3, true),
        (PowerCut, 7, 2, true),
        (Killed, 7, 2, false),
        (Killed, 5, 3, true),
        (Running, 5, 2, false),
    ] {
        let case = case(&[Running, state]).with(1, |r| {
            (r.info.set.clean.0, r.info.kept_epoch.0) = (clear, set_epoch)
        });
        let expected = if expected { Mask::one(1) } else { Mask::EMPTY };
        assert_eq!(
            rolled_back(&case.facts()),
            expected,
            "{state:?} at clear {clear}, epoch {set_epoch}"
        );
    }
}

#[test]
fn dirty_regions_are_blocked_equalised_or_only_flushed() {
    let lists = RegionLists {
        dirty: regions(&[1, 2, 3]),
        suspect: regions(&[1]),
        allocated: regions(&[1, 2, 4]),
    };
    let plan = case(&[PowerCut, Unreachable])
        .with(0, |r| r.lists = lists)
        .plan();
    assert_eq!((plan.dirty, plan.last_clear), (regions(&[1, 2, 3]), CLEAR));
    let RegionPlan {
        blocked,
        to_equalise,
        to_flush,
        unreached,
        set_epoch,
        ..
    } = plan.regions;
    assert_eq!(
        [blocked, to_equalise, to_flush],
        [regions(&[1]), regions(&[2]), regions(&[3])]
    );
    assert_eq!((unreached, set_epoch), (Mask::one(1), EPOCH));
}

#[test]
fn awaited_replica_is_stale_unless_the_member_accounts_for_it() {
    type Change = fn(&mut Replica);
    let table: [(&str, Change, bool); 4] = [
        ("the member has restarted since", |_| {}, true),
        (
            "a session accounted for its suspect regions",
            |r| r.info.accounted = true,
            false,
        ),
        (
            "a region became suspect after the attach",
            |r| (r.info.accounted, r.lists.suspect) = (true, regions(&[1, 2])),
            true,
        ),
        (
            "the removal was never stored",
            |r| (r.info.set.version, r.info.held.epoch) = (SetVersion(4), EPOCH),
            false,
        ),
    ];
    for (name, change, stale) in table {
        let plan = case(&[PowerCut, Unreachable])
            .awaited(1)
            .with(0, change)
            .plan();
        assert_eq!(plan.regions.stale_awaited.contains(1), stale, "{name}");
    }
}

#[test]
fn every_replica_is_a_witness_after_a_total_cache_loss() {
    let regions = case(&[PowerCut, Recreated, Unreachable])
        .non_members(&[2])
        .plan()
        .regions;
    assert_eq!(regions.witnesses, mask(&[0]));
    assert_eq!(regions.stale_witnesses, mask(&[1, 2]));
}

#[test]
fn in_layout_7_a_member_without_suspect_regions_does_not_replace_the_witnesses() {
    let regions = |first| {
        let case = case(&[first, Rebooted, Unreachable]);
        let case = case.with(1, |r| r.info.has_layout_7 = true);
        case.plan().regions
    };
    assert_eq!(regions(PowerCut).witnesses, mask(&[0, 1, 2]));
    assert_eq!(regions(Rebooted).witnesses, Mask::EMPTY);
}
