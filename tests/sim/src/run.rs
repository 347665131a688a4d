//! One run: load under faults, then healing, then the final checks.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use client::mirror::Standing;
use proto::cluster::VolumeState;

use super::checker::Checker;
use super::counters::Counters;
use super::node::Replica;
use super::setup::Setup;
use super::world::{SECOND, World};

/// Faults stop after this long, even if the load is not finished.
const FAULTS_FOR: u64 = 600 * SECOND;
/// Limit for creating the first volume without faults.
const READY_WITHIN: u64 = 30 * SECOND;
/// Limit for recreating a volume after healing.
const RECREATED_WITHIN: u64 = 60 * SECOND;
/// After healing every request completes within this.
const ANSWERED_WITHIN: u64 = 60 * SECOND;
/// After healing, a mirror whose in-sync replicas were all destroyed waits this long for the operator.
const OPERATOR_AFTER: u64 = 20 * SECOND;
/// Limit for all replicas to become in sync and clean after healing.
const EQUAL_WITHIN: u64 = 120 * SECOND;

/// The result of a successful run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// A hash over every event: the same for the same seed.
    pub digest: u64,
    /// Simulated time.
    pub seconds: u64,
    pub counters: Counters,
    /// The features that were used and the faults that were injected, for
    /// [`Coverage`](super::Coverage).
    pub occurred: BTreeSet<&'static str>,
}

/// The result of a failed run.
#[derive(Clone, Debug)]
pub struct Failure {
    pub seed: u64,
    pub checker: Checker,
    pub what: String,
    pub status: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "seed {}: {:?}: {}\n{}",
            self.seed, self.checker, self.what, self.status
        )
    }
}

/// Runs one seed.
///
/// # Errors
/// The first violation.
pub fn run_seed(setup: Setup) -> Result<Outcome, Box<Failure>> {
    run_scenario(setup, |world| {
        if !world.setup.faults_at_once && !world.run_until(READY_WITHIN, |w| w.is_ready()) {
            return world.env.fail(
                Checker::Waits,
                "no volume is ready although nothing has failed".to_owned(),
            );
        }
        if world.setup.partitions {
            return world.survive_partitions();
        }
        if world.setup.has_multipath_hosts() {
            return world.run_pair(FAULTS_FOR);
        }
        if world.setup.single_faults {
            return world.inject_single_faults(FAULTS_FOR);
        }
        world.start_faults();
        world.run_until(FAULTS_FOR, |w| w.spent());
    })
}

/// Runs a scenario, then heals the world and checks it.
///
/// # Errors
/// As [`run_seed`].
pub fn run_scenario(
    setup: Setup,
    scenario: impl FnOnce(&mut World),
) -> Result<Outcome, Box<Failure>> {
    run_story(setup, |world| {
        scenario(world);
        world.finish();
    })
}

/// Runs a scenario without healing, and checks only its history.
///
/// # Errors
/// As [`run_seed`].
pub fn run_story(setup: Setup, story: impl FnOnce(&mut World)) -> Result<Outcome, Box<Failure>> {
    let seed = setup.seed;
    let mut world = None;
    let ran = catch_unwind(AssertUnwindSafe(|| {
        let world = world.insert(World::new(setup));
        world.want_on(0, false);
        story(world);
        world.check_histories();
    }));
    // Time stands still after a violation, so the rest of a story may panic. The violation came first.
    let has_violation = world.as_ref().is_some_and(|it| it.failure().is_some());
    if let Err(panic) = ran
        && !has_violation
    {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        return Err(Box::new(Failure {
            seed,
            checker: Checker::Assertion,
            what: format!("panicked: {}", text.unwrap_or_default()),
            status: String::new(),
        }));
    }
    let world = world.expect("it was built without a panic");
    if let Some((checker, what)) = world.failure() {
        return Err(Box::new(Failure {
            seed,
            checker: *checker,
            what: what.clone(),
            status: world.show_status(),
        }));
    }
    Ok(Outcome {
        digest: world.digest(),
        seconds: world.seconds(),
        counters: world.counters.clone(),
        occurred: world.occurred(),
    })
}

impl World {
    /// Heals all faults and runs the final checks.
    fn finish(&mut self) {
        if self.failure().is_some() {
            return;
        }
        self.heal();
        self.settle();
        if self.setup.ends_with_outage && self.failure().is_none() {
            self.survive_drawn_outage();
            if self.failure().is_some() {
                return;
            }
            self.heal();
            self.settle();
        }
        if self.setup.snapshots.is_some() && self.failure().is_none() {
            self.tear_down_snapshots();
        }
        if self.failure().is_some() {
            return;
        }
        self.close_cleanly();
        self.await_background_writes();
        self.check_equal();
        self.check_membership_settles();
        self.control.check_members_agree(&mut self.env);
    }

    /// Brings the current volume of a healed cluster back into service, and checks it.
    pub(super) fn settle(&mut self) {
        self.work.set_paused(true);
        let is_ready = |w: &mut World| w.is_ready() && w.is_recreated();
        if !self.run_until(RECREATED_WITHIN, is_ready) {
            return self.env.fail(
                Checker::Waits,
                "no volume is ready though everything has healed".to_owned(),
            );
        }
        let well = |w: &mut World| w.idle() && w.is_serving() && w.waits_for_nothing();
        if !self.run_until(OPERATOR_AFTER, well) {
            self.recover_if_blocked();
        }
        if !self.run_until(ANSWERED_WITHIN, well) {
            return self
                .env
                .fail(Checker::Waits, "requests wait after healing".to_owned());
        }
        self.work.set_paused(false);
        self.allow(60);
        if !self.run_until(ANSWERED_WITHIN, |w| w.spent() && w.idle()) {
            return self
                .env
                .fail(Checker::Waits, "new requests wait after healing".to_owned());
        }
        self.work.set_paused(true);
        self.write_damaged_again();
        self.await_backup();
        self.settle_equal();
    }

    /// Requires that the current volume becomes clean and equal on all replicas, and reads it.
    pub(super) fn settle_equal(&mut self) {
        self.snapshots
            .note_unflattenable(&self.replicas, &self.model);
        if !self.run_until(EQUAL_WITHIN, World::is_clean) {
            let all_in = self.model.committed().living().is_some_and(|v| {
                v.mirrors
                    .iter()
                    .all(|m| m.in_sync.members.len() == m.replicas.len())
            });
            let checker = if all_in
                && self
                    .operator
                    .replicas_are_in_place(&self.setup, &self.model)
            {
                Checker::DirtyLeft
            } else {
                Checker::Waits
            };
            return self.env.fail(
                checker,
                "the mirror does not become equal and clean after healing".to_owned(),
            );
        }
        self.await_background_writes();
        self.check_equal();
        self.model.sweep(&mut self.env, &self.replicas);
        self.read_everything_except(&[]);
    }

    /// A fold keeps its region dirty while it runs, and may begin at any time after a deletion
    /// (S9). So does a flattening that cannot finish, which every maintenance session starts again.
    fn await_background_writes(&mut self) {
        let volume = self.current().id;
        let is_flattening = self.snapshots.is_unflattenable(volume);
        let is_dirty = |r: &Replica| r.volume == volume && !r.gone && r.observed.has_dirty_region();
        let is_sweeping = |r: &Replica| {
            r.core
                .as_ref()
                .is_some_and(|core| !core.history().is_settled)
        };
        if self
            .replicas
            .iter()
            .any(|r| is_dirty(r) && (is_flattening || is_sweeping(r)))
        {
            self.run_until(EQUAL_WITHIN, |w| !w.replicas.iter().any(is_dirty));
        }
    }

    fn check_histories(&mut self) {
        if self.failure().is_some() {
            return;
        }
        self.counters.unchecked = self
            .model
            .volumes()
            .iter()
            .map(|v| v.history.given_up() as u64)
            .sum();
        self.counters.terms = self
            .control
            .cores()
            .map(|c| c.raft().term())
            .max()
            .unwrap_or(0);
        let with_snapshots = match self.model.histories_with_snapshots() {
            Ok(histories) => histories,
            Err(what) => return self.env.fail(Checker::InventedData, what),
        };
        let wrong = self
            .model
            .volumes()
            .iter()
            .enumerate()
            .find_map(|(i, volume)| {
                volume
                    .histories()
                    .enumerate()
                    .find_map(|(rollbacks, history)| {
                        let why = volume
                            .check_history(
                                with_snapshots
                                    .get(&(volume.id, rollbacks))
                                    .unwrap_or(history),
                            )
                            .err()?;
                        let (checker, why) = match volume.check_history(history) {
                            Ok(()) => (
                                Checker::SnapshotMoment,
                                format!("{why}; reads above {} are snapshots", history.len()),
                            ),
                            Err(why) => (Checker::Register, why),
                        };
                        Some((
                            checker,
                            format!("history of volume {i} after {rollbacks} rollbacks: {why}"),
                        ))
                    })
            });
        if let Some((checker, what)) = wrong {
            self.env.fail(checker, what);
        }
    }

    /// There is a volume, and it can be opened.
    pub fn is_ready(&self) -> bool {
        self.model
            .committed()
            .living()
            .is_some_and(|v| v.state == VolumeState::Ready && self.current().id == v.id)
    }

    /// A block with no good copy stays bad until it is rewritten (R10), and blocks joins until
    /// then.
    fn write_damaged_again(&mut self) {
        let knows_size = |w: &mut World| {
            let is_settled = w
                .model
                .committed()
                .living()
                .is_some_and(|v| v.resize.target.is_none());
            is_settled
                && w.owner()
                    .is_some_and(|owner| w.blocks_at(owner) == w.current().blocks)
        };
        if self.setup.resizes && !self.run_until(ANSWERED_WITHIN, knows_size) {
            return self.env.fail(
                Checker::Waits,
                "a resize does not end after healing".to_owned(),
            );
        }
        for block in self.model.damaged_blocks(&self.replicas) {
            // A gateway that requested the session before healing may get it only now.
            if !self.run_until(10 * SECOND, |w| w.is_serving()) {
                return self.env.fail(
                    Checker::Waits,
                    "the volume is not served after healing".to_owned(),
                );
            }
            let Some(owner) = self.owner() else { return };
            self.write(0, owner, block, 1, false);
            if !self.run_until(10 * SECOND, |w| w.idle()) {
                return self
                    .env
                    .fail(Checker::Waits, format!("the write of block {block} waits"));
            }
        }
    }

    fn owner(&self) -> Option<usize> {
        self.operator.wanted().filter(|g| self.takes_requests(*g))
    }

    /// The wanted gateway serves, and no other.
    pub fn is_serving(&mut self) -> bool {
        let others = (0..self.gateways.len())
            .filter(|gateway| self.has_sessions(*gateway))
            .count();
        if others != 1 || !self.is_ready() {
            return false;
        }
        let Some(session) = self.owner().and_then(|g| self.session(g)) else {
            return false;
        };
        let epoch = self
            .model
            .committed()
            .volumes
            .get(&session.volume)
            .map(|v| v.session.epoch);
        epoch == Some(session.epoch) && session.is_serving()
    }

    /// No mirror reports waiting.
    pub(super) fn waits_for_nothing(&self) -> bool {
        let session = self.owner().and_then(|g| self.session(g));
        session.is_some_and(|s| s.core.status().iter().all(|m| m.waits.is_none()))
    }

    /// Every replica is in sync, nothing is dirty and nothing is in progress.
    pub fn is_clean(&mut self) -> bool {
        let Some(session) = self.owner().and_then(|g| self.session(g)) else {
            return false;
        };
        if !self
            .model
            .has_its_size(&self.replicas, &self.gateways, session.volume)
            || !self
                .snapshots
                .has_settled_catalogue(&self.model, session.volume)
        {
            return false;
        }
        // The status is expensive, so check the cheap conditions first.
        let ours = |r: &&Replica| {
            r.volume == session.volume && !r.gone && !self.operator.has_removed(r.node)
        };
        let clean = |r: &Replica| r.core.as_ref().is_some_and(|c| c.dirty_regions().0 == 0);
        if !self
            .operator
            .replicas_are_in_place(&self.setup, &self.model)
            || !self.replicas.iter().filter(ours).all(clean)
        {
            return false;
        }
        session.core.status().iter().all(|status| {
            status.dirty_regions == 0
                && status.unsettled == 0
                && status.waits.is_none()
                && status
                    .replicas
                    .iter()
                    .all(|r| r.standing == Standing::InSync)
        })
    }

    pub(super) fn read_everything_except(&mut self, skipped: &[u64]) {
        let Some(owner) = self.owner() else { return };
        let mut block = 0;
        let blocks = self.current().blocks;
        while block < blocks {
            let end = blocks.min(block + 64);
            let count = (block..end).take_while(|it| !skipped.contains(it)).count() as u64;
            if count == 0 {
                block += 1;
                continue;
            }
            self.read(0, owner, block, count);
            if !self.run_until(10 * SECOND, |w| w.idle()) {
                return self
                    .env
                    .fail(Checker::Waits, format!("the read of block {block} waits"));
            }
            block += count;
        }
    }

    /// A clean close leaves nothing dirty.
    pub(super) fn close_cleanly(&mut self) {
        let Some(owner) = self.owner() else { return };
        self.gateways[owner].take_closed_clean();
        self.want_nowhere();
        if !self.run_until(20 * SECOND, |w| !w.has_sessions(owner)) {
            return self
                .env
                .fail(Checker::Waits, "the session does not close".to_owned());
        }
        if self.gateways[owner].take_closed_clean() != Some(true) {
            self.env.fail(
                Checker::DirtyLeft,
                "a close with every replica in sync left dirty regions".to_owned(),
            );
        }
        self.run_for(SECOND);
    }

    /// Describes the cluster's state, for a run that did not finish.
    pub fn show_status(&self) -> String {
        let mut lines = Vec::new();
        for (i, g) in self.gateways.iter().enumerate() {
            let session = self.model.try_current().and_then(|v| g.session(v.id));
            let status = session.map(|s| format!("session {}, {:?}", s.epoch, s.core.status()));
            lines.push(format!(
                "gateway {i}: alive {}, {}",
                g.is_alive(),
                status.as_deref().unwrap_or("no session")
            ));
        }
        for (i, r) in self.replicas.iter().enumerate().filter(|(_, r)| !r.gone) {
            let dirty = r.core.as_ref().map(|c| c.dirty_regions());
            let history = match &r.core {
                Some(core) if r.is_layered() => Some(format!(", {:?}", core.history())),
                _ => None,
            };
            lines.push(format!(
                "replica {i} on node {} of mirror {}: {}, open {}, dirty and suspect {dirty:?}{}",
                r.node,
                r.mirror,
                r.id,
                r.is_open,
                history.unwrap_or_default()
            ));
        }
        for i in 0..self.control.member_count() {
            let core = self.control.core(i).map(|c| {
                format!(
                    "term {}, leader {:?}, applied {}",
                    c.raft().term(),
                    c.raft().leader(),
                    c.machine().applied()
                )
            });
            lines.push(format!("member {i}: {}", core.as_deref().unwrap_or("down")));
        }
        for v in self.model.committed().volumes.values() {
            lines.push(format!(
                "volume {}: {}, {:?}, export {:?}",
                v.id, v.state, v.session, v.export
            ));
            lines.extend(
                self.model
                    .committed()
                    .catalogues
                    .get(&v.id)
                    .map(|it| format!("  {:?}\n  {it:?}", v.snapshots)),
            );
            lines.extend(
                v.mirrors
                    .iter()
                    .map(|m| format!("  mirror {}: {:?}, {:?}", m.id, m.in_sync, m.healing)),
            );
        }
        lines.push(format!("operator: {}", self.operator.describe()));
        lines.join("\n")
    }
}
