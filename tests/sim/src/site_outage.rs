//! An outage of every node of a healthy cluster under load, after which some nodes stay off. The
//! injected faults alone decide how long each mirror may wait, and how long it must (R8).
//!
//! | In-sync replicas that return | Wait |
//! |---|---|
//! | All | None |
//! | One of several, with `min-in-sync` 2 | Until another returns, or the operator forces a recovery |
//! | One that stopped cleanly, alone or with others | None |
//! | One of several, which crashed | 2 minutes |
//! | Two or more, one of them without stamps, if the gateway's replay buffer is lost | At most 2 minutes |
//! | Two or more | None beyond [`SERVED_WITHIN`] |
//!
//! A block of a clone's origin is *stranded* if only the absent nodes may have a good copy. A request
//! for it may wait until they return (R12).

use std::collections::BTreeSet;

use proto::cluster::{REMOTE_LEASE_MS, VolumeInfo};
use proto::id::VolumeId;
use proto::limits::LEASE_MS;

use super::checker::Checker;
use super::outages::Stop;
use super::rng::Rng;
use super::world::{MS, SECOND, World};

/// Limit for serving, from the last boot.
const SERVED_WITHIN: u64 = 15 * SECOND;
/// The same if the owner's gateway stays off too.
const TAKEN_OVER_WITHIN: u64 = 25 * SECOND;
/// The wait of a lone crashed survivor.
pub(crate) const LONE_WAIT: u64 = 120 * SECOND;
/// A gateway's clock may be fast or slow by this much during that wait.
const DRIFT: u64 = 2 * SECOND;
/// Limit for the load's requests once the volume is served.
const ANSWERED_WITHIN: u64 = 60 * SECOND;
/// Limit for the cluster to become healthy before the outage.
const HEALTHY_WITHIN: u64 = 90 * SECOND;
/// Requests that are sent around the outage, and again after it.
const LOAD: u64 = 80;

/// What becomes of the owner's gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    Survives,
    Restarts,
    StaysOff,
}

/// The faults of one outage.
#[derive(Clone, Debug)]
pub struct SiteOutage {
    /// How the nodes go down, by node. The list repeats for further nodes.
    pub stops: Vec<Stop>,
    /// The nodes that stay off until the volume has been served and read without them.
    pub absent: Vec<usize>,
    pub owner: Owner,
    /// Each node stops this many microseconds after the one before it.
    pub stop_gap: u64,
    /// Each node boots at most this many microseconds after the one before it.
    pub boot_gap: u64,
    /// The power fails again this many microseconds after the last boot, once for each entry.
    pub further_cuts: Vec<u64>,
}

impl SiteOutage {
    /// Every node goes down in the same way, and the gateway restarts.
    pub fn of(stop: Stop, absent: &[usize]) -> Self {
        Self {
            stops: vec![stop],
            absent: absent.to_vec(),
            owner: Owner::Restarts,
            stop_gap: 0,
            boot_gap: SECOND,
            further_cuts: Vec::new(),
        }
    }

    /// At most `most_absent` of the `nodes` stay off.
    fn drawn(rng: &mut Rng, nodes: usize, most_absent: usize) -> Self {
        const WAYS: [Stop; 6] = [
            Stop::Kill,
            Stop::PowerCut,
            Stop::PowerCut,
            Stop::PowerCut,
            Stop::Clean,
            Stop::Reboot,
        ];
        let ways = rng.pick(&[1, 1, nodes]);
        let first = rng.below(nodes as u64) as usize;
        let absent = rng.pick(&[0, 1, 1, 1, 2, 2]).min(most_absent);
        let cuts = rng.pick(&[0, 0, 0, 1, 2]);
        Self {
            stops: (0..ways).map(|_| rng.pick(&WAYS)).collect(),
            absent: (first..first + absent).map(|it| it % nodes).collect(),
            owner: rng.pick(&[Owner::Survives, Owner::Restarts, Owner::StaysOff]),
            stop_gap: 0,
            boot_gap: rng.pick(&[SECOND, SECOND, 15 * SECOND]),
            further_cuts: (0..cuts).map(|_| rng.below(12 * SECOND)).collect(),
        }
    }

    fn first_stop(&self, node: usize) -> Stop {
        self.stops[node % self.stops.len()]
    }

    fn has_crashed_first(&self, node: usize) -> bool {
        matches!(self.first_stop(node), Stop::Kill | Stop::PowerCut)
    }

    fn has_crashed(&self, node: usize) -> bool {
        self.has_crashed_first(node) || !self.further_cuts.is_empty()
    }

    fn has_lost_cache(&self, node: usize) -> bool {
        self.first_stop(node) == Stop::PowerCut || !self.further_cuts.is_empty()
    }
}

/// How long a mirror waits for its absent members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    Short,
    AtMostLong,
    Long,
    Endless,
}

impl World {
    /// Draws an outage that leaves a quorum, and a replica of every mirror, and survives it.
    pub(crate) fn survive_drawn_outage(&mut self) {
        let most_absent = (self.control.member_count() - 1) / 2;
        let mut outage = SiteOutage::drawn(&mut self.env.rng, self.nodes.len(), most_absent);
        while !self.keeps_a_member_of_every_mirror(&outage.absent) && outage.absent.pop().is_some()
        {
        }
        self.survive_site_outage(&outage);
    }

    fn keeps_a_member_of_every_mirror(&self, absent: &[usize]) -> bool {
        let volumes = self.model.committed().volumes.values();
        volumes.filter(|it| !it.is_deleted()).all(|volume| {
            (0..volume.mirrors.len()).all(|mirror| {
                let nodes = self.member_nodes(volume, mirror);
                nodes.iter().any(|node| !absent.contains(node))
            })
        })
    }

    fn member_nodes(&self, volume: &VolumeInfo, mirror: usize) -> Vec<usize> {
        let members = self.model.members_of(&self.replicas, volume.id, mirror);
        members.iter().map(|it| self.replicas[*it].node).collect()
    }

    /// Whether a node that is off is in the committed set of a mirror.
    fn has_absent_member(&self, mirror: usize) -> bool {
        self.model.committed().living().is_some_and(|volume| {
            let nodes = self.member_nodes(volume, mirror);
            nodes.iter().any(|node| self.nodes[*node].is_down())
        })
    }

    fn expected_wait(&self, outage: &SiteOutage, volume: &VolumeInfo, mirror: usize) -> Wait {
        let members = self.member_nodes(volume, mirror);
        let mut survivors = members.clone();
        survivors.retain(|node| !outage.absent.contains(node));
        let is_alone = survivors.len() == 1;
        let needs_stamps = volume.write_cache && outage.owner != Owner::Survives;
        let has_stamps = |node: &usize| self.setup.starts_with_layout_7(*node);
        if survivors.len() == members.len() {
            Wait::Short
        } else if is_alone && volume.min_in_sync > 1 {
            Wait::Endless
        } else if !survivors.iter().all(|node| outage.has_crashed(*node)) {
            Wait::Short
        } else if is_alone && outage.has_crashed_first(survivors[0]) {
            Wait::Long
        } else if is_alone || needs_stamps && !survivors.iter().all(has_stamps) {
            Wait::AtMostLong
        } else {
            Wait::Short
        }
    }

    /// Injects the outage, and checks that the volume comes back when it should. The absent nodes
    /// are still off afterwards.
    pub fn survive_site_outage(&mut self, outage: &SiteOutage) {
        if !self.run_until(HEALTHY_WITHIN, Self::has_recovered) {
            let what = "the cluster is not healthy before an outage".to_owned();
            return self.env.fail(Checker::Waits, what);
        }
        self.run_for(SECOND);
        self.start_load();
        let Some(volume) = self.model.committed().living().cloned() else {
            return;
        };
        let waits: Vec<Wait> = (0..volume.mirrors.len())
            .map(|mirror| self.expected_wait(outage, &volume, mirror))
            .collect();
        let stranded = self.stranded_blocks(&outage.absent);
        self.env.log(|| format!("{outage:?}, with waits {waits:?}"));
        self.counters.site_outages += 1;
        let power_ons = self.counters.power_ons;
        let first_boot = self.inject_site_outage(outage);
        self.check_waits(outage, &waits, first_boot);
        if !waits.contains(&Wait::Endless) {
            self.serve_without_absent_nodes(&stranded);
        }
        self.work.set_paused(true);
        let may_lose_writes = (0..self.nodes.len())
            .any(|node| outage.has_lost_cache(node) && !outage.absent.contains(&node));
        if self.counters.power_ons > power_ons && !may_lose_writes {
            let what =
                format!("R8: a loss is reported, but no survivor lost its cache: {outage:?}");
            self.env.fail(Checker::PowerOn, what);
        }
    }

    /// The stranded blocks of all volumes. Call it before the outage, so that md99's reaction to
    /// the outage excuses nothing.
    fn stranded_blocks(&self, absent: &[usize]) -> BTreeSet<(VolumeId, u64)> {
        let volumes = self.model.volumes().iter();
        volumes
            .flat_map(|volume| (0..volume.blocks).map(|block| (volume.id, block)))
            .filter(|(id, block)| {
                self.model
                    .may_await_origin(&self.replicas, *id, *block, absent)
            })
            .collect()
    }

    /// Whether a request for a stranded block is open, and every other open request may be queued
    /// behind one. Locks and limits are per mirror (R4, R11).
    fn awaits_only(&self, stranded: &BTreeSet<(VolumeId, u64)>) -> bool {
        let mirror_of = |id, block| (id, self.model.volume(id).place(block).0);
        let blocked: BTreeSet<(VolumeId, usize)> = self
            .work
            .open_ranges()
            .flat_map(|(id, blocks)| stranded.range((id, blocks.start)..(id, blocks.end)))
            .map(|(id, block)| mirror_of(*id, *block))
            .collect();
        !blocked.is_empty()
            && self.work.open_ranges().all(|(id, mut blocks)| {
                blocks.is_empty() && blocked.iter().any(|(volume, _)| *volume == id)
                    || blocks.any(|block| blocked.contains(&mirror_of(id, block)))
            })
    }

    /// Runs until a part of the load has been sent.
    fn start_load(&mut self) {
        self.work.set_paused(false);
        self.allow(LOAD);
        let sent = self.issued() + self.env.rng.between(LOAD / 8, LOAD * 3 / 4);
        self.run_until(ANSWERED_WITHIN, |w| w.issued() >= sent);
    }

    /// Returns at the last boot, with the earliest time of the boots that followed the first stop.
    fn inject_site_outage(&mut self, outage: &SiteOutage) -> u64 {
        let owner = self.operator.wanted().unwrap_or(0);
        if outage.owner != Owner::Survives {
            self.kill_gateway(owner);
        }
        for node in 0..self.nodes.len() {
            if node > 0 && outage.stop_gap > 0 {
                self.run_for(outage.stop_gap);
            }
            self.stop_node(node, outage.first_stop(node));
        }
        match outage.owner {
            Owner::Survives => {}
            Owner::Restarts => self.start_gateway(owner),
            Owner::StaysOff => self.want_on((owner + 1) % self.gateways.len(), true),
        }
        let first_boot = self.env.now();
        self.boot_survivors(outage);
        for uptime in &outage.further_cuts {
            self.run_for(*uptime);
            for node in 0..self.nodes.len() {
                self.stop_node(node, Stop::PowerCut);
            }
            self.boot_survivors(outage);
        }
        first_boot
    }

    fn boot_survivors(&mut self, outage: &SiteOutage) {
        let count = self.nodes.len();
        let first = self.env.rng.below(count as u64) as usize;
        for node in (first..first + count).map(|it| it % count) {
            if !outage.absent.contains(&node) {
                let gap = self.env.rng.between(50 * MS, outage.boot_gap);
                self.run_for(gap);
                self.start_node(node);
            }
        }
    }

    fn check_waits(&mut self, outage: &SiteOutage, waits: &[Wait], first_boot: u64) {
        let longest = waits.iter().copied().max().unwrap_or(Wait::Short);
        let mut limit = if outage.owner == Owner::StaysOff {
            TAKEN_OVER_WITHIN
        } else {
            SERVED_WITHIN
        };
        // A new session waits for the old lease, and a remote gateway's is longer (R3).
        if self.setup.remote && outage.owner != Owner::Survives {
            limit += (REMOTE_LEASE_MS - LEASE_MS) * MS;
        }
        if longest != Wait::Short {
            limit += LONE_WAIT + DRIFT;
        }
        let has_hurried = |w: &Self| {
            let is_early = w.env.now() < first_boot + LONE_WAIT - DRIFT;
            waits.iter().enumerate().any(|(mirror, wait)| {
                let must_wait = *wait == Wait::Endless || *wait == Wait::Long && is_early;
                must_wait && !w.has_absent_member(mirror)
            })
        };
        let has_gone_on =
            |w: &mut Self| w.is_serving() && !(0..waits.len()).any(|it| w.has_absent_member(it));
        let has_ended = self.run_until(limit, |w| has_hurried(w) || has_gone_on(w));
        if has_hurried(self) {
            let what = format!("R8: a lone survivor goes on without its wait: {outage:?}");
            self.env.fail(Checker::Waits, what);
        } else if longest == Wait::Endless {
            let is_forced = self.env.rng.chance(500) && self.recover_if_blocked();
            if is_forced && !self.run_until(SERVED_WITHIN, has_gone_on) {
                let what = format!("R8: a forced recovery does not end the wait: {outage:?}");
                self.env.fail(Checker::Waits, what);
            }
        } else if !has_ended {
            let seconds = limit / SECOND;
            let what = format!("R8: no service {seconds} s after the last boot: {outage:?}");
            self.env.fail(Checker::Waits, what);
        }
    }

    /// The survivors answer the load and a read of every block that is not stranded.
    fn serve_without_absent_nodes(&mut self, stranded: &BTreeSet<(VolumeId, u64)>) {
        self.allow(LOAD);
        let is_done =
            |w: &mut Self| w.spent() && w.idle() && w.waits_for_nothing() && w.is_settled();
        self.run_until(ANSWERED_WITHIN, |w| is_done(w) || w.needs_forced_recovery());
        if self.recover_if_blocked() {
            self.run_until(ANSWERED_WITHIN, is_done);
        }
        if self.awaits_only(stranded) {
            // The final checks want the answers once the nodes have returned.
            return self.env.log(|| "requests await stranded blocks".to_owned());
        }
        if !is_done(self) {
            let what = "R8: requests wait although the survivors serve".to_owned();
            return self.env.fail(Checker::Waits, what);
        }
        self.work.set_paused(true);
        let id = self.current().id;
        let skipped = stranded.iter().filter(|(volume, _)| *volume == id);
        let skipped: Vec<u64> = skipped.map(|(_, block)| *block).collect();
        self.read_everything_except(&skipped);
    }

    /// Whether the owner has reconciled every mirror.
    fn is_settled(&self) -> bool {
        let session = self.operator.wanted().and_then(|it| self.session(it));
        session.is_some_and(|it| it.core.mirrors().iter().all(|mirror| mirror.is_settled()))
    }
}
