//! The take-over decision, as a pure function from facts to a plan (R8).
//!
//! | Usable members reached | Members kept | Suspect regions |
//! |---|---|---|
//! | some have no suspect region | those, and any with the cache intact | reconciled |
//! | all have suspect regions; none missing or awaited | those with the cache intact, or else all | reconciled |
//! | the same, but some missing or awaited | the same, after a short wait | blocked, unless the session can replay or an operator forces recovery |
//! | none | none | everything waits, unless an operator forces recovery |
//!
//! Before regions are blocked for a missing member, the kept members turn their unlisted losses into
//! suspect regions (W9).

use std::cmp::Reverse;

use proto_base::id::{CleanNo, Epoch, ReplicaId, SetVersion};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::AttachInfo;

use crate::mirror::mask::Mask;
use crate::mirror::region_set::RegionSet;
use crate::mirror::replicas::RegionLists;

/// How long to wait for missing replicas when every member that was reached has restarted.
const RESTARTED_WAIT_MS: u64 = 5_000;

/// What a replica reported under its attach.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    pub info: &'a AttachInfo,
    /// Present and complete for every member that is not missing.
    pub lists: Option<&'a RegionLists>,
    pub restarted: bool,
    /// It may lack cached writes outside its suspect regions (W9).
    pub has_unlisted_loss: bool,
    /// The replica was recreated or is known to be rolled back.
    pub needs_full_resync: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct ReplicaFacts<'a> {
    pub id: ReplicaId,
    /// A connection to its node is up.
    pub linked: bool,
    /// `None` if it has not answered an attach.
    pub report: Option<Report<'a>>,
}

/// Everything that the decision depends on.
#[derive(Debug)]
pub struct Facts<'a> {
    /// Indexed by slot.
    pub replicas: Vec<ReplicaFacts<'a>>,
    /// The slots that are not vacant.
    pub defined: Mask,
    /// The committed in-sync set.
    pub version: SetVersion,
    pub members: Mask,
    pub awaited: Mask,
    /// The members and awaited replicas that were not reached.
    pub missing: Mask,
    /// How long at least one member has been attached and listed.
    pub member_ready_ms: u64,
    /// An operator has requested a forced recovery.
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
        fallback: Option<usize>,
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
    /// These members must first list their deferred extents as suspect, because a missing member may
    /// hold the only copy of a write there (W9). The plan applies only if this is empty.
    pub must_mark_loss: Mask,
}

/// What must happen before the dirty regions are served.
#[derive(Debug, Default)]
pub struct RegionPlan {
    /// To be equalised, then flushed.
    pub to_equalise: RegionSet,
    /// Unallocated on every kept member, or known to be unchanged. They are equal, but that may not
    /// be durable yet.
    pub to_flush: RegionSet,
    /// Suspect on the kept members, while a replica in `wait_for` may hold better data.
    pub blocked: RegionSet,
    pub wait_for: Mask,
    /// Awaited replicas that may have missed writes to regions that are now suspect.
    pub stale_awaited: Mask,
    /// The replicas to ask before a checksum is recomputed (R10).
    pub witnesses: Mask,
    /// Further witnesses: the replicas that left the set earlier, or are rolled back.
    pub stale_witnesses: Mask,
    /// An operator has abandoned the witnesses that do not answer.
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
        self.replicas[slot]
            .report
            .expect("a reached member has answered")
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
    let set_epoch = infos()
        .map(|info| info.kept_epoch)
        .max()
        .unwrap_or_default();
    facts.select(
        facts.reached(),
        |Report {
             info, restarted, ..
         }| {
            // An intact cache dates from this boot, so the last owner merely had no time to store
            // the set there.
            restarted
                && (info.set.clean.0 + 1 < last_clear.0
                    || !info.kept && info.kept_epoch < set_epoch)
        },
    )
}

/// Decides which members to keep and which regions must wait. The facts must already reflect
/// [`rolled_back`].
pub fn decide(facts: &Facts) -> Decision {
    let usable = facts.usable();
    if usable.is_empty() {
        return Decision::NoMember {
            fallback: most_recent_replica(facts),
        };
    }
    let intact = facts.select(usable, |report| {
        report.info.suspect == 0 || mutant::is(Mutant::KeepRestarted)
    });
    // After a process kill a member still has all of its data, but not all of the checksums.
    let cache_intact = facts.select(usable, |report| report.info.kept);
    let lossless = intact | cache_intact;
    // Keep every equally good member, not just the best one: another may have the good copy of a
    // bad block.
    // A record of layout 7 can be the only trace of a durable write (W8). A member that has lost its
    // cache may have lost that record to damage, so it excludes no other member.
    let may_lack_record =
        |report: Report| report.info.has_layout_7 && report.restarted && !report.info.kept;
    let has_no_whole_member = facts.reports(lossless).all(may_lack_record);
    let keep = if has_no_whole_member {
        usable
    } else {
        lossless
    };

    // An awaited replica lacks the writes made after it left. If a member has restarted since,
    // those regions are suspect too, and cannot be told apart from the regions that were waiting
    // for the replica.
    let absent = facts.missing | facts.awaited;
    // A forced recovery writes off unreachable replicas only.
    let written_off = facts.forced && !absent.iter().any(|slot| facts.replicas[slot].linked);
    let needs_absent = intact.is_empty()
        && !absent.is_empty()
        && !written_off
        && !mutant::is(Mutant::GoOnWithRestarted);
    // Hosts that lost power together do not boot at the same moment. The more replicas take part,
    // the fewer blocks are accepted without a matching checksum.
    if needs_absent && facts.member_ready_ms < RESTARTED_WAIT_MS && !facts.forced {
        return Decision::Wait;
    }
    let wait_for = if needs_absent && !facts.writes_recoverable {
        absent
    } else {
        Mask::EMPTY
    };

    let keep: Mask = keep
        .iter()
        .skip(usize::from(
            keep.len() > 1 && mutant::is(Mutant::OneLeftOut),
        ))
        .collect();
    // Only the kept members' lists matter. They hold what the dropped members lost, and an awaited
    // replica may lack it.
    let lists = RegionLists::union(keep.iter().map(|slot| facts.lists(slot)));
    // A member that has not restarted since an earlier session confirmed it has lost no data since
    // then, and that session already reported any earlier loss. This session's own report suffices
    // too, if none of its writes is unflushed.
    let already_reported = facts.reports(keep).any(|report| !report.restarted)
        || facts.has_reported_loss && !facts.has_replay;
    // A mirror with a single replica writes through (R9).
    let writes_through = facts.replicas.len() == 1;
    let awaits_member =
        !(wait_for & facts.members).is_empty() && !mutant::is(Mutant::UnlistedLossServed);
    let must_mark_loss = facts.select(keep, |report| {
        awaits_member && report.restarted && report.has_unlisted_loss
    });
    // Only blocked regions end a wait, and an unlisted loss may come without a suspect region.
    let wait_for = if lists.suspect.is_empty() {
        Mask::EMPTY
    } else {
        wait_for
    };
    let mut regions = plan_regions(facts, keep, &lists, wait_for);
    if has_no_whole_member && !lists.suspect.is_empty() && !facts.replay_complete {
        // If the session relies on a replay, every witness is stale, because it may miss that.
        if !(facts.writes_recoverable && facts.has_replay) {
            regions.witnesses = if written_off { keep } else { keep | absent };
        }
        regions.stale_witnesses = facts.defined - regions.witnesses;
        regions.is_forced = facts.forced;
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
        must_mark_loss,
        report_loss: lossless.is_empty()
            && !facts.writes_recoverable
            && !already_reported
            && !writes_through,
        flush_suffices: (wait_for | facts.awaited).is_empty()
            && facts.reports(keep).all(has_every_write),
        // Replay also follows a mere process kill: it restores the checksums that the members lack.
        replay: intact.is_empty() && facts.has_replay && !mutant::is(Mutant::ReplayNothing),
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

fn plan_regions(facts: &Facts, keep: Mask, lists: &RegionLists, wait_for: Mask) -> RegionPlan {
    let accounted = keep.iter().all(|slot| accounts_for_awaited(facts, slot));
    let mut plan = RegionPlan {
        blocked: if wait_for.is_empty() {
            RegionSet::new()
        } else {
            lists.suspect.clone()
        },
        wait_for,
        stale_awaited: if accounted {
            Mask::EMPTY
        } else {
            facts.awaited
        },
        unreached: facts.missing & facts.members,
        set_epoch: facts
            .reports(keep)
            .map(|report| report.info.kept_epoch)
            .max()
            .expect("a member is kept"),
        hold_reads: !(facts.members | facts.awaited).within(keep)
            && !mutant::is(Mutant::ReadBeforeRemoval),
        ..RegionPlan::default()
    };
    for region in lists
        .dirty
        .iter()
        .filter(|region| !plan.blocked.contains(*region))
    {
        let set = if lists.allocated.contains(region) {
            &mut plan.to_equalise
        } else {
            &mut plan.to_flush
        };
        set.insert(region);
    }
    plan
}

/// Whether this member shows that the awaited replicas have missed no write to its suspect regions.
fn accounts_for_awaited(facts: &Facts, slot: usize) -> bool {
    let Report {
        info, restarted, ..
    } = facts.report(slot);
    // Without a restart no region has become suspect, unless a damaged block-map page was found
    // after the attach.
    let no_new_suspects = facts.lists(slot).suspect.len() <= info.suspect as usize;
    // The session that removed the awaited replicas ended before it stored the new set, so it
    // acknowledged nothing.
    let removal_not_stored = info.set.version.next() == facts.version
        && facts
            .awaited
            .iter()
            .all(|awaited| info.set.members.contains(&facts.replicas[awaited].id))
        && info.held.epoch == info.stored_epoch;
    info.accounted && no_new_suspects
        || removal_not_stored
        || mutant::is(Mutant::ReleaseToOlder) && !restarted
}

/// Of the replicas that answered, the one that was in the set most recently. A recreated replica
/// has nothing to recover.
fn most_recent_replica(facts: &Facts) -> Option<usize> {
    let answered = facts
        .replicas
        .iter()
        .enumerate()
        .filter_map(|(slot, replica)| Some((slot, replica.report?.info)));
    answered
        .filter(|(_, info)| !info.rebuilt)
        .max_by_key(|(_, info)| (info.set.version, info.set.clean, Reverse(info.suspect)))
        .map(|(slot, _)| slot)
}

#[cfg(test)]
mod tests;
