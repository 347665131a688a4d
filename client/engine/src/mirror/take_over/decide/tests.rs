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
    /// It stopped cleanly with region 1 dirty, and rebooted.
    Stopped,
    /// It lost its cache with region 1 dirty.
    PowerCut,
    Recreated,
    Unreachable,
}
use State::*;

struct Replica {
    state: State,
    info: AttachInfo,
    lists: RegionLists,
    covers_snapshots: bool,
}

/// A mirror in which every replica is a member, unless a test changes that.
struct Case {
    replicas: Vec<Replica>,
    non_members: Mask,
    min_in_sync: usize,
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
        let suspect = regions(if matches!(state, Killed | Stopped | PowerCut) {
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
            has_stamps: false,
            lists_torn_blocks: false,
            stopped_cleanly: *state == Stopped,
            incarnation: Default::default(),
            held: AttachId::default(),
            asked: 0,
            stored_epoch: EPOCH,
            kept_epoch: EPOCH,
            told: *state == Running,
            accounted: false,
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
            covers_snapshots: true,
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
        min_in_sync: 1,
        non_members: Mask::EMPTY,
        member_ready_ms: LONE_SURVIVOR_WAIT_MS,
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

    fn after(self, member_ready_ms: u64) -> Self {
        Self {
            member_ready_ms,
            ..self
        }
    }

    fn min_in_sync(self, min_in_sync: usize) -> Self {
        Self {
            min_in_sync,
            ..self
        }
    }

    fn layout_7(mut self) -> Self {
        for Replica { info, .. } in &mut self.replicas {
            info.has_layout_7 = true;
            info.has_stamps = !info.rebuilt;
            info.lists_torn_blocks = true;
        }
        self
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
        let mut reports = Vec::new();
        for Replica {
            state,
            info,
            lists,
            covers_snapshots,
        } in &self.replicas
        {
            reports.push((*state != Unreachable).then_some(Report {
                has_unlisted_loss: info.has_layout_7 && matches!(state, Rebooted | PowerCut),
                info,
                lists: Some(lists),
                restarted: !info.told,
                needs_full_resync: info.rebuilt,
                covers_snapshots: *covers_snapshots,
            }));
        }
        let defined: Mask = (0..reports.len()).collect();
        let members = defined - self.non_members;
        Facts {
            defined,
            missing: members
                .iter()
                .filter(|slot| reports[*slot].is_none())
                .collect(),
            reports,
            version: VERSION,
            members,
            reprieved: Mask::EMPTY,
            min_in_sync: self.min_in_sync,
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
            Decision::Open(plan) => [
                Some(format!("keep {:?}", plan.keep)),
                plan.regions.hold_reads.then(|| ", hold reads".to_owned()),
                plan.report_loss.then(|| ", report loss".to_owned()),
                plan.replay.then(|| ", replay".to_owned()),
            ]
            .into_iter()
            .flatten()
            .collect(),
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
            case(&[Running, Unreachable, Unreachable]).after(0),
            "keep {0}, hold reads",
        ),
        (case(&[Stopped, Stopped]), "keep {0, 1}"),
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
fn a_clean_stop_excludes_no_member_that_lost_power() {
    let both = || case(&[Stopped, PowerCut]);
    let converted = |r: &mut Replica| r.info.has_layout_7 = true;
    check([
        (both(), "keep {0, 1}, report loss"),
        (both().layout_7(), "keep {0, 1}, report loss"),
        (both().with(0, converted), "keep {0, 1}, report loss"),
        // A running member has a suspect region under a damaged map page.
        (
            both().with(1, |r| r.info.told = true),
            "keep {0}, hold reads",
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
    }
}

#[test]
fn two_survivors_go_on_after_a_short_wait() {
    let two = |state| case(&[state, state, Unreachable]).layout_7();
    check([
        (two(PowerCut).after(SURVIVORS_WAIT_MS - 1), "wait"),
        (
            two(PowerCut).after(SURVIVORS_WAIT_MS),
            "keep {0, 1}, hold reads, report loss",
        ),
        (
            two(PowerCut).after(SURVIVORS_WAIT_MS).can_replay(),
            "keep {0, 1}, hold reads, replay",
        ),
        (
            two(Killed).after(SURVIVORS_WAIT_MS),
            "keep {0, 1}, hold reads",
        ),
        (
            two(Stopped).after(0).min_in_sync(2),
            "keep {0, 1}, hold reads",
        ),
    ]);
}

#[test]
fn survivors_without_stamps_wait_as_long_as_a_lone_one() {
    let old = || {
        case(&[PowerCut, PowerCut, Unreachable])
            .layout_7()
            .with(1, |r| r.info.has_stamps = false)
    };
    check([
        (old().after(LONE_SURVIVOR_WAIT_MS - 1), "wait"),
        (old(), "keep {0, 1}, hold reads, report loss"),
    ]);
}

#[test]
fn two_clean_stops_count_although_an_eviction_was_committed_after_them() {
    let stopped_under = |version| {
        let case = case(&[Stopped, Stopped, Unreachable]).layout_7().after(0);
        case.with(0, |r| r.info.set.version = version)
            .with(1, |r| r.info.set.version = version)
    };
    check([
        (
            stopped_under(SetVersion(VERSION.0 - 1)),
            "keep {0, 1}, hold reads",
        ),
        (stopped_under(SetVersion(VERSION.0 - 2)), "wait"),
    ]);
}

#[test]
fn a_lone_survivor_waits_unless_it_stopped_cleanly() {
    let lone = |state| case(&[state, Unreachable]).layout_7();
    let early = |state| lone(state).after(LONE_SURVIVOR_WAIT_MS - 1);
    check([
        (early(PowerCut), "wait"),
        (early(PowerCut).can_replay(), "wait"),
        (early(Rebooted), "wait"),
        (early(Killed), "wait"),
        (lone(PowerCut), "keep {0}, hold reads, report loss"),
        (lone(PowerCut).min_in_sync(2), "wait"),
        (lone(Stopped).after(0), "keep {0}, hold reads"),
        (lone(Stopped).min_in_sync(2), "wait"),
        // A rolled-back disk records a clean stop too.
        (
            early(Stopped).with(0, |r| r.info.set.version = SetVersion(4)),
            "wait",
        ),
        // An earlier session ended before it had compared the replica.
        (early(Rebooted).with(0, |r| r.info.told = true), "wait"),
        // A recreated member is no second opinion.
        (
            case(&[PowerCut, Recreated, Unreachable])
                .layout_7()
                .after(SURVIVORS_WAIT_MS),
            "wait",
        ),
    ]);
}

#[test]
fn a_member_that_was_never_compared_excludes_no_other() {
    let case = case(&[Rebooted, PowerCut]).layout_7();
    check([(case.with(0, |r| r.info.told = true), "keep {0, 1}")]);
}

#[test]
fn a_forced_recovery_ends_the_wait() {
    let case = case(&[PowerCut, Unreachable]).after(0).min_in_sync(2);
    check([(case.forced(), "keep {0}, hold reads, report loss")]);
}

#[test]
fn without_a_member_the_fallback_is_the_most_recent_replicas() {
    let former = |first| case(&[first, Rebooted, Rebooted]).non_members(&[1, 2]);
    let older = |r: &mut Replica| r.info.set.version = SetVersion(4);
    let lost_records = |r: &mut Replica| r.info.has_stamps = true;
    check([
        (case(&[Unreachable, Unreachable]), "no member, fallback {}"),
        (case(&[Recreated, Unreachable]), "no member, fallback {}"),
        (case(&[Recreated]), "no member, fallback {0}"),
        (former(Unreachable), "no member, fallback {1, 2}"),
        (
            former(Unreachable).with(1, older),
            "no member, fallback {2}",
        ),
        (former(Recreated).with(2, older), "no member, fallback {1}"),
        (
            former(Recreated)
                .with(0, lost_records)
                .with(1, older)
                .with(2, older),
            "no member, fallback {0}",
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
        (Stopped, 7, 2, true),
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
fn member_without_a_complete_snapshot_is_left_out_if_another_has_it() {
    let lacking = |states: &[State]| {
        let case = case(states).layout_7();
        case.with(0, |r| r.covers_snapshots = false)
    };
    assert_eq!(lacking(&[PowerCut, PowerCut]).plan().keep, mask(&[1]));
    assert_eq!(lacking(&[PowerCut, Recreated]).plan().keep, mask(&[0]));
    // It is no second opinion, but it can become the second replica.
    for min_in_sync in [1, 2] {
        let case = Case {
            min_in_sync,
            ..lacking(&[PowerCut, PowerCut, Unreachable])
        };
        let ms = LONE_SURVIVOR_WAIT_MS;
        assert_eq!(outlook(&case.facts(), id), Outlook::Timer { ms });
    }
}

#[test]
fn dirty_regions_are_equalised_or_only_flushed() {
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
        to_equalise,
        to_flush,
        unreached,
        set_epoch,
        ..
    } = plan.regions;
    assert_eq!([to_equalise, to_flush], [regions(&[1, 2]), regions(&[3])]);
    assert_eq!((unreached, set_epoch), (Mask::one(1), EPOCH));
}

#[test]
fn verifiers_are_needed_only_if_a_member_cannot_list_its_torn_blocks() {
    let cut = || case(&[PowerCut, Recreated, Unreachable]).non_members(&[2]);
    let verifiers = |case: Case| case.plan().regions.verifiers;
    assert_eq!(verifiers(cut()), mask(&[0, 1, 2]));
    assert_eq!(verifiers(cut().layout_7()), Mask::EMPTY);
}

#[test]
fn in_layout_7_a_member_without_suspect_regions_does_not_replace_the_verifiers() {
    let regions = |first| {
        let case = case(&[first, Rebooted, Unreachable]);
        let case = case.with(1, |r| r.info.has_layout_7 = true);
        case.plan().regions
    };
    assert_eq!(regions(PowerCut).verifiers, mask(&[0, 1, 2]));
    assert_eq!(regions(Rebooted).verifiers, Mask::EMPTY);
}

#[test]
fn the_outlook_says_how_each_wait_ends() {
    let of = |case: Case| outlook(&case.layout_7().facts(), id);
    let alone = || case(&[PowerCut, Unreachable, Unreachable]);
    assert_eq!(
        of(case(&[PowerCut, PowerCut, Unreachable])),
        Outlook::Timer { ms: 5_000 }
    );
    assert_eq!(of(alone()), Outlook::Timer { ms: 120_000 });
    assert_eq!(of(alone().min_in_sync(2)), Outlook::SecondReplica);
    assert_eq!(
        of(alone().non_members(&[0])),
        Outlook::Fallback {
            replicas: vec![id(0)]
        }
    );
    assert_eq!(of(case(&[Recreated, Unreachable])), Outlook::NothingUsable);
    assert_eq!(of(case(&[Running, Unreachable])), Outlook::Undecided);
}
