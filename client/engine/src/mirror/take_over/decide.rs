//! The take-over decision, as a pure function from facts to a plan (R8).
//!
//! Every usable member holds every flushed write, unless its disk has lost one. The mirror waits for
//! missing members only because a second opinion reveals such a loss (W13).
//!
//! | Members that answer | The mirror goes on |
//! |---|---|
//! | all, or one that has not restarted | at once |
//! | one that stopped cleanly | at once |
//! | two | after [`SURVIVORS_WAIT_MS`] |
//! | one | after [`LONE_SURVIVOR_WAIT_MS`] |
//! | none that is usable | only if an operator forces the recovery |
//!
//! A restarted member goes on alone only if `min-in-sync` is 1. The in-sync set does not change
//! during the wait, so a further power cut is harmless.

use proto_base::id::{CleanNo, Epoch, ReplicaId, SetVersion};
use proto_base::mutant::{self, Mutant};
use proto_cluster::cluster::Outlook;
use proto_frame::frame::AttachInfo;

use crate::mirror::mask::Mask;
use crate::mirror::region_set::RegionSet;
use crate::mirror::replicas::RegionLists;

/// Servers that lost power together do not boot at the same moment, and a member that is left out
/// must join again.
const SURVIVORS_WAIT_MS: u64 = 5_000;
/// A lone survivor cannot tell a damaged last record from a torn one, so it waits for a slow boot.
pub const LONE_SURVIVOR_WAIT_MS: u64 = 120_000;

/// What a replica reported under its attach.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    pub info: &'a AttachInfo,
    /// Present and complete for every member that is not missing.
    pub lists: Option<&'a RegionLists>,
    pub restarted: bool,
    /// It has lost its cache, and has not been compared with the others since (W9).
    pub has_unlisted_loss: bool,
    /// The replica was recreated or is known to be rolled back.
    pub needs_full_resync: bool,
    /// Its watermark covers every complete snapshot (S7). This is known once it has listed its regions.
    pub covers_snapshots: bool,
}

/// Everything that the decision depends on.
#[derive(Debug)]
pub struct Facts<'a> {
    /// By slot. `None` if the replica has not answered an attach.
    pub reports: Vec<Option<Report<'a>>>,
    /// The slots that are not vacant.
    pub defined: Mask,
    /// The newest version of the in-sync set that a replica may have stored.
    pub version: SetVersion,
    /// The committed in-sync set.
    pub members: Mask,
    /// The members that the session was evicting when it lost the others. They may take part, but
    /// the others do not wait for them.
    pub reprieved: Mask,
    pub min_in_sync: usize,
    /// The members that were not reached.
    pub missing: Mask,
    /// How long at least one usable member has been attached and listed.
    pub member_ready_ms: u64,
    /// An operator has abandoned the missing members.
    pub forced: bool,
    /// Losing every cache loses no acknowledged write: the write cache is off, or the replay buffer
    /// holds all that are not durable (R9).
    pub writes_recoverable: bool,
    /// The session knows every write whose checksum a member may have lost (R10).
    pub replay_complete: bool,
    /// The session has writes to replay.
    pub has_replay: bool,
    /// The session has already reported the loss of the earlier sessions' cached writes.
    pub has_reported_loss: bool,
}

#[derive(Debug)]
pub enum Decision {
    /// Wait for more replicas.
    Wait,
    /// No usable member was reached. A forced recovery may make `fallback` the whole set.
    NoMember {
        fallback: Mask,
    },
    Open(Box<Plan>),
}

/// How to open the mirror.
#[derive(Debug)]
pub struct Plan {
    /// The members to keep. Every other attached replica joins.
    pub keep: Mask,
    /// The newest dirty-bitmap clear on a kept member.
    pub last_clear: CleanNo,
    /// The regions that are dirty on a kept member.
    pub dirty: RegionSet,
    pub regions: RegionPlan,
    /// Acknowledged writes may have been lost, and initiators must be told.
    pub report_loss: bool,
    /// No kept member lacks an acknowledged write that another replica must supply. One flush then
    /// makes those writes safe from a power cut, however long the reconciliation takes (R9).
    pub flush_suffices: bool,
    /// The replay buffer must be rewritten before serving.
    pub replay: bool,
}

/// What must happen before the dirty regions are served.
#[derive(Debug, Default)]
pub struct RegionPlan {
    /// To be equalised, then flushed.
    pub to_equalise: RegionSet,
    /// Unallocated on every kept member, or known to be unchanged. They are equal, but that may not
    /// be durable yet.
    pub to_flush: RegionSet,
    /// The replicas to ask before a checksum is recomputed (R10).
    pub verifiers: Mask,
    /// An operator has abandoned the verifiers that do not answer.
    pub is_forced: bool,
    /// The members that were not reached.
    pub unreached: Mask,
    /// The newest epoch in which a kept member stored the in-sync set (R6).
    pub set_epoch: Epoch,
    /// A replica that is left out could still be a later session's repair source, so reads must
    /// wait (R3).
    pub hold_reads: bool,
}

impl<'a> Facts<'a> {
    fn reached(&self) -> Mask {
        self.members - self.missing
    }

    fn report(&self, slot: usize) -> Report<'a> {
        self.reports[slot].expect("a reached member has answered")
    }

    fn lists(&self, slot: usize) -> &'a RegionLists {
        self.report(slot)
            .lists
            .expect("a reached member has listed its regions")
    }

    fn reports(&self, slots: Mask) -> impl Iterator<Item = Report<'a>> {
        slots.iter().map(|slot| self.report(slot))
    }

    fn select(&self, slots: Mask, test: impl Fn(Report) -> bool) -> Mask {
        slots
            .iter()
            .filter(|slot| test(self.report(*slot)))
            .collect()
    }

    /// The reached members that are not known to be recreated or rolled back.
    fn usable(&self) -> Mask {
        self.select(self.reached(), |report| !report.needs_full_resync)
    }

    /// The usable members that may be kept. One that lacks a complete snapshot has lost flushes, so
    /// it joins if another has the snapshot (S7).
    fn candidates(&self) -> Mask {
        let complete = self.select(self.usable(), |report| report.covers_snapshots);
        if complete.is_empty() {
            self.usable()
        } else {
            complete
        }
    }

    /// The newest epoch in which a usable member has stored the set.
    fn set_epoch(&self) -> Epoch {
        let epochs = self.reports(self.usable()).map(|it| it.info.kept_epoch);
        epochs.max().unwrap_or_default()
    }

    /// A rolled-back disk records a clean stop too, so the stop counts only under the current set.
    ///
    /// Nodes that are shut down together leave at different moments, so raft may have a newer set
    /// that none of them has stored. A second replica with the same stop shows that.
    fn has_stopped_cleanly(&self, Report { info, .. }: Report) -> bool {
        let is_same_stop = |other: &&Report| {
            let theirs = other.info;
            theirs.stopped_cleanly
                && (theirs.set.version, theirs.kept_epoch) == (info.set.version, info.kept_epoch)
        };
        let same_stops = self.reports.iter().flatten().filter(is_same_stop).count();
        let is_last_set = info.set.version == self.version
            || info.set.version.0 + 1 == self.version.0 && same_stops > 1;
        info.stopped_cleanly && is_last_set && info.kept_epoch >= self.set_epoch()
    }

    /// Whether the member holds every write that it has answered, flushed or not.
    ///
    /// Beside a member that has lost power, a clean stop does not count. Unless a third member has
    /// lost nothing, both then stay in the set, and either can repair the other's damage.
    fn has_kept_cache(&self, report: Report) -> bool {
        let has_power_failed = || self.reports(self.usable()).any(has_lost_power);
        report.info.kept || self.has_stopped_cleanly(report) && !has_power_failed()
    }
}

/// Suspect regions count too, because a replica that lost its cache under an earlier layout than 7
/// reports no unlisted loss.
fn has_lost_power(report: Report) -> bool {
    let info = report.info;
    let has_crashed = report.restarted && !info.kept && !info.stopped_cleanly;
    report.has_unlisted_loss || has_crashed && info.suspect > 0
}

/// The reached members that a comparison with the others shows to be rolled back (R6).
///
/// Such a member has restarted, and is either more than one dirty-bitmap clear behind or was not
/// kept by the session that kept the others. A member that has not restarted has missed nothing:
/// the owner may have died before it reached them all.
///
/// The test uses the epoch in which a member last stored the set, not the epoch of its last attach.
/// A session that dies while opening attaches to some replicas and decides nothing; its epoch would
/// make good members look old, or a rolled-back one look newest.
pub fn rolled_back(facts: &Facts) -> Mask {
    let infos = || facts.reports(facts.usable()).map(|report| report.info);
    let last_clear = infos().map(|info| info.set.clean).max().unwrap_or_default();
    let set_epoch = facts.set_epoch();
    facts.select(
        facts.reached(),
        |Report {
             info, restarted, ..
         }| {
            // An intact cache dates from this boot, so the last owner merely had no time to store
            // the set there. So may a member that has attached since, and its stamps show
            // whether it lacks a write (W13).
            let missed_store = info.kept || info.has_stamps && info.stored_epoch >= set_epoch;
            restarted
                && (info.set.clean.0 + 1 < last_clear.0
                    || info.kept_epoch < set_epoch && !missed_store)
        },
    )
}

/// How long the `usable` members wait for the missing ones. `None`: until another one answers.
fn wait_ms(facts: &Facts, usable: Mask) -> Option<u64> {
    let any = |test: &dyn Fn(Report) -> bool| facts.reports(usable).any(test);
    // In layout 7, a suspect region without an unlisted loss lies under a damaged map page.
    let is_running_whole = |it: Report| {
        !it.restarted && !it.has_unlisted_loss && (it.info.suspect == 0 || it.info.has_stamps)
    };
    if facts.missing.is_empty()
        || facts.missing.within(facts.reprieved) && usable.len() >= facts.min_in_sync
        || facts.forced
        || any(&is_running_whole)
        || mutant::is(Mutant::GoOnWithRestarted)
    {
        return Some(0);
    }
    let is_alone = usable.len() == 1;
    if facts.usable().len() == 1 && facts.min_in_sync > 1 {
        return None;
    }
    if any(&|report| facts.has_stopped_cleanly(report)) {
        return Some(0);
    }
    // Without stamps, two survivors cannot tell which of them has lost a write.
    let needs_majority = any(&|report| !report.info.has_stamps)
        && !any(&|report| report.info.suspect == 0 || report.info.kept)
        && !facts.writes_recoverable;
    if is_alone && !mutant::is(Mutant::LoneSurvivorHurries) || needs_majority {
        Some(LONE_SURVIVOR_WAIT_MS)
    } else {
        Some(SURVIVORS_WAIT_MS)
    }
}

/// How the wait ends if no further replica answers. `id_of` gives the replica in a slot.
pub fn outlook(facts: &Facts, id_of: impl Fn(usize) -> ReplicaId) -> Outlook {
    let usable = facts.candidates();
    if usable.is_empty() {
        let replicas: Vec<_> = most_recent_replicas(facts).iter().map(id_of).collect();
        return if replicas.is_empty() {
            Outlook::NothingUsable
        } else {
            Outlook::Fallback { replicas }
        };
    }
    match wait_ms(facts, usable) {
        None => Outlook::SecondReplica,
        Some(0) => Outlook::Undecided,
        Some(ms) => Outlook::Timer { ms },
    }
}

/// Decides whether to go on, and with which members. The facts must already reflect [`rolled_back`].
pub fn decide(facts: &Facts) -> Decision {
    let usable = facts.candidates();
    if usable.is_empty() {
        return Decision::NoMember {
            fallback: most_recent_replicas(facts),
        };
    }
    if wait_ms(facts, usable).is_none_or(|wait| facts.member_ready_ms < wait) {
        return Decision::Wait;
    }
    let intact = facts.select(usable, |report| {
        report.info.suspect == 0 || mutant::is(Mutant::KeepRestarted)
    });
    // After a process kill a member still has all of its data, but not all of the checksums.
    let lossless = intact | facts.select(usable, |report| facts.has_kept_cache(report));
    // A record of layout 7 can be the only trace of a durable write (W8). A member that has lost its
    // cache may have lost that record to damage, so it excludes no other member.
    let may_lack_record = |report: Report| {
        let has_lost_cache = report.restarted && !facts.has_kept_cache(report);
        report.has_unlisted_loss || report.info.has_layout_7 && has_lost_cache
    };
    let has_no_whole_member = facts.reports(lossless).all(may_lack_record);
    // Keep every equally good member, not just the best one: another may have the good copy of a
    // bad block.
    let mut keep = if has_no_whole_member {
        usable
    } else {
        lossless
    };
    if mutant::is(Mutant::OneLeftOut) && keep.len() > 1 {
        keep = keep.iter().skip(1).collect();
    }
    // Only the kept members' lists matter. They hold what the dropped members lost.
    let lists = RegionLists::union(keep.iter().map(|slot| facts.lists(slot)));
    // A member that has not restarted since an earlier session confirmed it has lost no data since
    // then, and that session already reported any earlier loss. This session's own report suffices
    // too, if none of its writes is unflushed.
    let already_reported = facts.reports(keep).any(|report| !report.restarted)
        || facts.has_reported_loss && !facts.has_replay;
    // A mirror with a single replica writes through (R9).
    let writes_through = facts.reports.len() == 1;
    let mut regions = plan_regions(facts, keep, &lists);
    let may_take_damage_for_torn = facts
        .reports(keep)
        .any(|report| !report.info.lists_torn_blocks && report.info.suspect > 0);
    if has_no_whole_member && may_take_damage_for_torn && !facts.replay_complete {
        regions.verifiers = facts.defined;
    }
    Decision::Open(Box::new(Plan {
        keep,
        last_clear: facts
            .reports(keep)
            .map(|report| report.info.set.clean)
            .max()
            .expect("a member is kept"),
        regions,
        dirty: lists.dirty,
        report_loss: has_no_whole_member
            && facts.reports(keep).any(|report| report.info.suspect > 0)
            && !facts.writes_recoverable
            && !already_reported
            && !writes_through,
        flush_suffices: facts.reports(keep).all(has_every_write),
        // Replay also follows a mere process kill: it restores the checksums that the members lack.
        replay: facts.reports(intact).all(may_lack_record)
            && facts.has_replay
            && !mutant::is(Mutant::ReplayNothing),
    }))
}

/// Whether a member holds every write that it answered, with its checksum. Before layout 7, a kill
/// can lose the checksums in suspect regions.
fn has_every_write(report: Report) -> bool {
    let info = report.info;
    if info.suspect == 0 {
        info.kept || !report.restarted
    } else {
        info.kept && info.has_layout_7
    }
}

fn plan_regions(facts: &Facts, keep: Mask, lists: &RegionLists) -> RegionPlan {
    let mut plan = RegionPlan {
        is_forced: facts.forced,
        unreached: facts.missing,
        set_epoch: facts
            .reports(keep)
            .map(|report| report.info.kept_epoch)
            .max()
            .expect("a member is kept"),
        hold_reads: !facts.members.within(keep) && !mutant::is(Mutant::ReadBeforeRemoval),
        ..RegionPlan::default()
    };
    for region in lists.dirty.iter() {
        let set = if lists.allocated.contains(region) {
            &mut plan.to_equalise
        } else {
            &mut plan.to_flush
        };
        set.insert(region);
    }
    plan
}

/// Of the replicas that answered, those that were in the set most recently. They left it together,
/// so their stamps decide between them (W13).
///
/// A replica that has lost records of its log keeps its stamps, and lacks less than a stale replica.
/// A recreated replica has none. It is the last resort, unless an absent replica may have data.
fn most_recent_replicas(facts: &Facts) -> Mask {
    let is_answered = |slot: &usize| facts.reports[*slot].is_some();
    let answered: Mask = facts.defined.iter().filter(is_answered).collect();
    let with_data = facts.select(answered, |it| !it.info.rebuilt || it.info.has_stamps);
    let candidates = if with_data.is_empty() && answered == facts.defined {
        answered
    } else {
        with_data
    };
    let newest = facts
        .reports(candidates)
        .map(|it| it.info.set.version)
        .max();
    facts.select(candidates, |it| Some(it.info.set.version) == newest)
}

#[cfg(test)]
mod tests;
