//! Three hosts with two paths each. They time out like open-iscsi, and repeat a command on the other path like
//! dm-multipath. Each block has one writer, which writes rising numbers to it.
//!
//! In a run with reservations, host 0 holds a Write Exclusive Registrants Only reservation, and fences host 1 from time
//! to time. Host 2 writes with COMPARE AND WRITE.
//!
//! The hosts never flush, so a block may return to any earlier number when the checker allows a loss (R9). The ordinary
//! clients check flushes and allocation, on the rest of the volume.

use std::collections::VecDeque;

use bytes::Bytes;
use client::forward::{Answer, WholeCommand};
use client::scsi::status::{CHECK_CONDITION, GOOD, RESERVATION_CONFLICT, TASK_ABORTED};

use super::Socket;
use super::front::Front;
use crate::checker::Checker;
use crate::world::{MS, SECOND, World};

/// Block `b` belongs to host `b % HOSTS`.
pub(crate) const BLOCKS: u64 = 6;
const HOSTS: usize = 3;
const VICTIM: usize = 1;
const COMPARER: usize = 2;
/// A host closes a silent connection after this long, and repeats its commands on the other path this much later.
const SILENT: u64 = 10 * SECOND;
const REPLACEMENT: u64 = 5 * SECOND;

/// Sense keys.
const MEDIUM_ERROR: u8 = 3;
const HARDWARE_ERROR: u8 = 4;
const UNIT_ATTENTION: u8 = 6;
const DATA_PROTECT: u8 = 7;
const MISCOMPARE: u8 = 0xe;
/// Service actions of PERSISTENT RESERVE OUT.
const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE: u8 = 6;

/// What a connection carries in each direction. `None` stands for a ping and for its answer.
pub(super) type ToTarget = Option<WholeCommand>;
pub(super) type ToHost = Option<(u64, Answer)>;

#[derive(Default)]
struct Path {
    socket: Option<Socket<ToTarget, ToHost>>,
    heard: u64,
    login_at: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    Read,
    Write,
    Reserve { host: usize, path: Option<usize>, action: u8 },
}

/// A sequence of commands, one at a time.
#[derive(Default)]
struct Lane {
    job: Option<Job>,
    /// The path and tag of the attempt in flight.
    sent: Option<(usize, u64)>,
    not_before: u64,
    /// An earlier attempt has an unknown outcome.
    in_doubt: bool,
    /// `MultipathHosts::changes` when the attempt began.
    changes: u64,
    /// The highest numbers that were written to the block, and that it is known to hold.
    issued: u64,
    known: u64,
    /// The number that the next COMPARE AND WRITE expects. Without it, the lane reads first.
    expected: Option<u64>,
    /// The number that the current job expects.
    compared: u64,
    /// A loss or a failed write may have changed the block since the last successful write.
    may_differ: bool,
    /// A loss was allowed during the attempt, which therefore proves nothing about the block.
    spans_loss: bool,
    /// The block comes from a snapshot, so the lane reads it first and continues from its number.
    is_inherited: bool,
    has_finished: bool,
}

#[derive(Default)]
pub(super) struct MultipathHosts {
    paths: [[Path; 2]; HOSTS],
    stalled_until: [u64; 2],
    /// One for each block, and the last for reservations.
    lanes: [Lane; BLOCKS as usize + 1],
    script: VecDeque<Job>,
    /// Counts the beginnings and ends of scripts, so it is odd while the reservations change.
    changes: u64,
    is_fenced: bool,
    is_finishing: bool,
    /// The losses that the lanes have taken into account.
    losses: u64,
    next_tag: u64,
    /// The path to use while it is up.
    pub prefer: Option<usize>,
    /// Acknowledged writes, and connections that a gateway closed.
    pub writes: u64,
    pub dropped: u64,
}

fn sector(block: usize, number: u64) -> Vec<u8> {
    let stamp = if number == 0 { 0 } else { number << 8 | block as u64 };
    stamp.to_be_bytes().repeat(64)
}

fn number_in(data: &[u8]) -> u64 {
    u64::from_be_bytes(data[..8].try_into().expect("a sector")) >> 8
}

impl MultipathHosts {
    pub(super) fn is_registered(&self) -> bool {
        self.changes >= 2
    }

    pub(super) fn has_all_paths(&self) -> bool {
        self.paths.iter().flatten().all(|path| path.socket.is_some())
    }

    /// Nothing passes between the hosts and this gateway until `until`.
    pub(super) fn stall(&mut self, gateway: usize, until: u64) {
        self.stalled_until[gateway] = until;
    }

    pub(super) fn is_stalled(&self, gateway: usize, now: u64) -> bool {
        now < self.stalled_until[gateway]
    }

    /// The volume is a clone, or has been rolled back.
    pub(super) fn expect_inherited_data(&mut self) {
        self.lanes.iter_mut().for_each(|lane| lane.is_inherited = true);
    }

    /// Lets each lane end with a read.
    pub(super) fn finish(&mut self) {
        self.is_finishing = true;
    }

    pub(super) fn is_finished(&self) -> bool {
        self.changes.is_multiple_of(2) && self.lanes[..BLOCKS as usize].iter().all(|lane| lane.has_finished)
    }

    /// Checks a write that the volume's latest session is about to start.
    pub(super) fn check_write(&self, world: &mut World, block: usize, data: &[u8]) {
        let (number, known) = (number_in(data), self.lanes[block].known);
        if number < known && world.current().losses[0] == self.losses {
            world.fail(Checker::Ghost, format!("write {number} of block {block} starts after write {known} has ended"));
        } else if block % HOSTS == VICTIM && self.is_fenced && self.changes.is_multiple_of(2) {
            world.fail(
                Checker::Forwarded,
                format!("write {number} of block {block} starts although its host is fenced"),
            );
        }
    }

    pub(super) fn step(&mut self, world: &mut World, fronts: &mut [Front; 2]) {
        // The hosts' blocks are in the first chunk.
        let losses = world.current().losses[0];
        if std::mem::replace(&mut self.losses, losses) != losses {
            for lane in &mut self.lanes {
                (lane.known, lane.expected, lane.may_differ, lane.spans_loss) = (0, None, true, true);
            }
        }
        for host in 0..HOSTS {
            for (gateway, front) in fronts.iter_mut().enumerate() {
                self.tend_path(world, host, gateway, front);
            }
        }
        for lane in 0..self.lanes.len() {
            if self.lanes[lane].sent.is_none() && world.now() >= self.lanes[lane].not_before {
                self.lanes[lane].job = self.lanes[lane].job.or_else(|| self.next_job(world, lane));
                self.send(world, lane);
            }
        }
    }

    fn host_of(&self, lane: usize) -> usize {
        if let Some(Job::Reserve { host, .. }) = self.lanes[lane].job { host } else { lane % HOSTS }
    }

    fn tend_path(&mut self, world: &mut World, host: usize, gateway: usize, front: &mut Front) {
        let (now, is_stalled) = (world.now(), self.is_stalled(gateway, world.now()));
        let path = &mut self.paths[host][gateway];
        if path.socket.is_none() {
            if now >= path.login_at && !is_stalled {
                *path = Path { socket: front.login(world, host), heard: now, login_at: now + SECOND };
            }
            return;
        }
        let mut is_lost = now >= path.heard + SILENT;
        while !is_stalled && let Some(arrived) = self.paths[host][gateway].socket.as_ref().and_then(Socket::receive) {
            self.paths[host][gateway].heard = now;
            match arrived {
                Some(Some((tag, answer))) => {
                    let lane = self.lanes.iter().position(|lane| lane.sent == Some((gateway, tag)));
                    match lane {
                        Some(lane) => self.answered(world, lane, &answer),
                        None => world.fail(Checker::Answered, format!("command {tag} is answered twice")),
                    }
                }
                Some(None) => self.paths[host][gateway].socket.iter().for_each(|socket| socket.send(None)),
                None => (is_lost, self.dropped) = (true, self.dropped + 1),
            }
        }
        if is_lost {
            world.log(|| format!("host {host} loses its path to gateway {gateway}"));
            self.paths[host][gateway] = Path { socket: None, heard: now, login_at: now + SECOND };
            for lane in 0..self.lanes.len() {
                if self.host_of(lane) == host && self.lanes[lane].sent.take_if(|sent| sent.0 == gateway).is_some() {
                    (self.lanes[lane].in_doubt, self.lanes[lane].not_before) = (true, now + REPLACEMENT);
                }
            }
        }
    }

    fn next_job(&mut self, world: &mut World, index: usize) -> Option<Job> {
        if index < BLOCKS as usize {
            let is_ready = self.is_registered();
            let lane = &mut self.lanes[index];
            if !is_ready || lane.has_finished {
                return None;
            }
            let may_write =
                !self.is_finishing && !lane.is_inherited && (index % HOSTS != COMPARER || lane.expected.is_some());
            if !may_write || self.prefer.is_none() && !world.rng.chance(650) {
                return Some(Job::Read);
            }
            (lane.issued, lane.compared) = (lane.issued + 1, lane.expected.take().unwrap_or_default());
            return Some(Job::Write);
        }
        if !world.setup.reservations {
            // There is nothing to register.
            self.changes = 2;
        } else if self.script.is_empty() && (!self.is_finishing || self.changes == 0) {
            let register =
                |host| (0..2).map(move |path| Job::Reserve { host, path: Some(path), action: REGISTER_AND_IGNORE });
            let holder = |path, action| Job::Reserve { host: 0, path, action };
            self.script = match self.is_fenced {
                _ if self.changes == 0 => (0..HOSTS).flat_map(register).chain([holder(Some(0), RESERVE)]).collect(),
                true => register(VICTIM).collect(),
                false => [holder(None, PREEMPT_AND_ABORT)].into(),
            };
            self.changes += 1;
        }
        self.script.front().copied()
    }

    fn send(&mut self, world: &mut World, index: usize) {
        let (host, lane) = (self.host_of(index), &mut self.lanes[index]);
        let Some(job) = lane.job else { return };
        let first = self.prefer.unwrap_or_else(|| world.rng.below(2) as usize);
        let choices = if let Job::Reserve { path: Some(path), .. } = job { [path; 2] } else { [first, 1 - first] };
        let Some((gateway, socket)) =
            choices.into_iter().find_map(|at| Some((at, self.paths[host][at].socket.as_ref()?)))
        else {
            return;
        };
        let (mut cdb, lba) = ([0; 16], 8 * index as u8);
        let data = match job {
            Job::Read => {
                (cdb[0], cdb[5], cdb[8]) = (0x28, lba, 1);
                Vec::new()
            }
            Job::Write if host == COMPARER => {
                (cdb[0], cdb[9], cdb[13]) = (0x89, lba, 1);
                [sector(index, lane.compared), sector(index, lane.issued)].concat()
            }
            Job::Write => {
                (cdb[0], cdb[5], cdb[8]) = (0x2a, lba, 1);
                sector(index, lane.issued)
            }
            Job::Reserve { action, .. } => {
                (cdb[0], cdb[1], cdb[2], cdb[8]) = (0x5f, action, 5, 24);
                let named = if action == PREEMPT_AND_ABORT { VICTIM } else { host };
                [host as u64 + 1, named as u64 + 1, 0].into_iter().flat_map(u64::to_be_bytes).collect()
            }
        };
        self.next_tag += 1;
        let (tag, read, data) = (self.next_tag, data.is_empty(), Bytes::from(data));
        let expected_len = if read { 512 } else { data.len() as u32 };
        world.log(|| format!("host {host} -> gateway {gateway}: #{tag} {job:?} {} in lane {index}", lane.issued));
        socket.send(Some(WholeCommand { tag, cdb, lun: 0, expected_len, read, write: !read, data, held: false }));
        (lane.sent, lane.changes, lane.spans_loss) = (Some((gateway, tag)), self.changes, false);
    }

    fn answered(&mut self, world: &mut World, index: usize, answer: &Answer) {
        let lane = &mut self.lanes[index];
        let (job, sent) = (lane.job.expect("it was sent"), lane.sent.take());
        let (status, key) = (answer.status, answer.sense.get(4).map_or(0, |key| key & 0xf));
        world.log(|| format!("lane {index}: {sent:?} has status {status:#x}, sense key {key:#x}"));
        world.fold(&(index, status, key));
        if status == TASK_ABORTED || (status, key) == (CHECK_CONDITION, UNIT_ATTENTION) {
            return;
        }
        // Whether the lane's host was fenced for the whole attempt. `None` if that may have changed.
        let is_settled = lane.changes == self.changes && self.changes.is_multiple_of(2);
        let is_fenced = if index % HOSTS == VICTIM { is_settled.then_some(self.is_fenced) } else { Some(false) };
        let is_checked = !world.history().is_given_up(index as u64);
        let is_damaged = world.current().suspect[index] || world.may_inherit_damage(world.current().id, index as u64);
        // A close fails the writes that wait for `min_in_sync`.
        let may_fail = !world.injector.is_lossless() || world.setup.min_in_sync > 1;
        let has_failed = status == CHECK_CONDITION && [MEDIUM_ERROR, HARDWARE_ERROR, DATA_PROTECT].contains(&key);
        match (job, status) {
            (Job::Read, GOOD) => {
                let data = answer.data.concat();
                let number = number_in(&data);
                if std::mem::take(&mut lane.is_inherited) && is_checked {
                    lane.issued = number;
                }
                if is_checked && (data != sector(index, number) || !(lane.known..=lane.issued).contains(&number)) {
                    let what = format!("block {index} holds write {number} after write {} has ended", lane.known);
                    return world.fail(Checker::Ghost, what);
                }
                if is_checked && !lane.spans_loss {
                    (lane.known, lane.expected) = (number, Some(number));
                }
                lane.has_finished = self.is_finishing;
            }
            (Job::Read, _) if has_failed && is_damaged => lane.has_finished = self.is_finishing,
            (Job::Write, GOOD) if is_fenced != Some(true) => {
                self.writes += 1;
                if !lane.spans_loss {
                    (lane.known, lane.expected, lane.may_differ) = (lane.issued, Some(lane.issued), false);
                }
            }
            (Job::Write, RESERVATION_CONFLICT) if is_fenced != Some(false) => {}
            (Job::Write, CHECK_CONDITION) if key == MISCOMPARE && (lane.may_differ || !is_checked) => {}
            (Job::Write, CHECK_CONDITION) if key == MISCOMPARE && lane.in_doubt => lane.known = lane.issued,
            (Job::Write, _) if has_failed && may_fail => lane.may_differ = true,
            // The flush that precedes the change has failed.
            (Job::Reserve { .. }, _) if has_failed && may_fail => return,
            (Job::Reserve { action, .. }, _)
                if status == GOOD || status == RESERVATION_CONFLICT && action == PREEMPT_AND_ABORT && lane.in_doubt =>
            {
                world.counters.preemptions += u64::from(action == PREEMPT_AND_ABORT);
                self.script.pop_front();
                if self.script.is_empty() {
                    (self.changes, self.is_fenced) = (self.changes + 1, action == PREEMPT_AND_ABORT);
                }
            }
            _ => {
                let what = format!("{job:?} in lane {index} ends with status {status:#x}, sense key {key:#x}");
                return world.fail(Checker::Forwarded, format!("{what}; fenced: {is_fenced:?}"));
            }
        }
        world.counters.forwarded += 1;
        let longest = match job {
            Job::Reserve { .. } if self.script.is_empty() => 10 * SECOND,
            _ => 400 * MS,
        };
        (lane.job, lane.in_doubt, lane.not_before) = (None, false, world.now() + world.rng.below(longest));
    }
}
