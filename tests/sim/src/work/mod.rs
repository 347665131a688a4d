//! Simulated initiators. Each client has one request in flight, on whichever gateway serves the volume.

pub(crate) mod scsi;

use std::collections::{BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use client::allocation::Allocation;
use client::block::{BlockOutcome, BlockRequest, SECTOR};
use client::mirror::Standing;
use client::volume::{Ended, SessionInput};
use proto::id::{Epoch, RegionIndex, ReplicaId, VolumeId};
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};

use crate::checker::Checker;
use crate::event::Event;
use crate::history::{Asked, BLOCK_SECTORS, Told, Value, bytes_of, values_of};
use crate::net::Party;
use crate::setup::Setup;
use crate::world::{MS, World};

/// Number of clients. They compete for the same blocks.
const CLIENTS: usize = 14;
/// The clients from this one on use the companion, if there is one; see `snapshots`.
const FIRST_COMPANION_CLIENT: usize = 10;

/// A request in flight.
#[derive(Clone, Debug)]
pub(crate) struct Pending {
    pub number: Value,
    gateway: usize,
    volume: VolumeId,
    /// Its id within the session.
    id: u64,
    /// The blocks that it touches.
    blocks: std::ops::Range<u64>,
    /// The data of a whole-block write.
    data: Option<Bytes>,
    fua: bool,
    /// The first sector that a read returns.
    first_sector: u64,
    /// It is an allocation query.
    query: bool,
    /// It spans several mirror requests, so an abort may find part of it done.
    split: bool,
    /// The initiator aborted it, and does not learn the outcome.
    is_aborted: bool,
    moment: u64,
    asked_at: u64,
    /// Its start time on the gateway's clock.
    asked_ms: u64,
    /// For a flush: the writes acknowledged before it that have not been overwritten since (R9).
    covers: Vec<Covered>,
}

/// An acknowledged whole-block write that no later request has touched.
#[derive(Clone, Debug)]
pub(crate) struct Covered {
    volume: VolumeId,
    pub number: Value,
    pub block: u64,
    pub data: Bytes,
    moment: u64,
}

/// The initiators' side of a run.
#[derive(Debug)]
pub struct Work {
    clients: Vec<Option<Pending>>,
    issued: u64,
    /// No more requests.
    paused: bool,
    /// Total number of requests that initiators may send.
    budget: u64,
    /// The latest acknowledged writes that no later request has touched.
    settled: Vec<Covered>,
    /// The latest of those that a flush has covered.
    flushed: VecDeque<Covered>,
    /// Where the sequential reader continues.
    next_read: u64,
    think: u64,
    /// The blocks before this one belong to the hosts of a pair.
    first_block: u64,
    /// Initiators pause until this time.
    quiet_until: u64,
}

/// Number of writes tracked until a flush covers them.
const MAX_SETTLED: usize = 12;

impl Work {
    pub fn new(setup: &Setup) -> Self {
        Self {
            clients: vec![None; CLIENTS],
            issued: 0,
            paused: false,
            budget: setup.ops,
            settled: Vec::new(),
            flushed: VecDeque::new(),
            think: [50, 300, 1000][(setup.seed % 3) as usize] * MS,
            next_read: 0,
            first_block: 0,
            quiet_until: 0,
        }
    }

    /// The writes that every in-sync replica must have, and whether each must be durable.
    pub(crate) fn acknowledged(&self, volume: VolumeId) -> Vec<(Covered, bool)> {
        let all = self.settled.iter().map(|c| (c, false)).chain(self.flushed.iter().map(|c| (c, true)));
        all.filter(|(c, _)| c.volume == volume).map(|(c, durable)| (c.clone(), durable)).collect()
    }

    /// Stops expecting unflushed writes, and optionally flushed ones too.
    pub(crate) fn forget(&mut self, flushed_too: bool) {
        self.settled.clear();
        if flushed_too {
            self.flushed.clear();
        }
    }

    pub(crate) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Keeps the clients' random requests off the first `blocks`.
    pub(crate) fn reserve_blocks(&mut self, blocks: u64) {
        self.first_block = blocks;
    }

    /// Whether initiators may send another request.
    pub(crate) fn may_issue(&self) -> bool {
        !self.paused && self.issued < self.budget
    }

    pub(crate) fn budget(&self) -> u64 {
        self.budget
    }

    pub(crate) fn set_budget(&mut self, budget: u64) {
        self.budget = budget;
    }

    /// The number of the request that a client has in flight.
    pub(crate) fn request_of(&self, client: usize) -> Option<Value> {
        self.clients.get(client)?.as_ref().map(|out| out.number)
    }

    /// The first client from `first` on that has no request in flight. It is added if necessary.
    pub(crate) fn idle_client(&mut self, first: usize) -> usize {
        let client = (first..self.clients.len()).find(|client| self.clients[*client].is_none());
        let client = client.unwrap_or(self.clients.len().max(first));
        self.clients.resize(self.clients.len().max(client + 1), None);
        client
    }

    /// No request is in flight.
    pub fn is_idle(&self) -> bool {
        self.clients.iter().all(Option::is_none)
    }
}

impl World {
    pub(crate) fn start_clients(&mut self) {
        for client in 0..CLIENTS {
            let at = self.rng.below(100 * MS);
            self.after(at, Event::Client { client });
        }
        // A pair has a logical unit of its own, whose hosts make the reservations.
        if self.setup.reservations && !self.setup.has_multipath_hosts() {
            self.start_hosts();
        }
    }

    pub(crate) fn client(&mut self, client: usize) {
        if client >= crate::work::scsi::DELIVERY {
            return self.scsi_event(client);
        }
        // A burst's clients send only one request each.
        if client >= CLIENTS || self.work.clients[client].is_some() {
            return;
        }
        if self.time.now() < self.work.quiet_until {
            return self.after(self.work.quiet_until - self.time.now(), Event::Client { client });
        }
        match self.snapshots.companion().filter(|_| client >= FIRST_COMPANION_CLIENT) {
            Some(companion) => self.on_volume(companion, |world| world.send_next_request(client)),
            None => self.send_next_request(client),
        }
    }

    fn send_next_request(&mut self, client: usize) {
        let ready = !self.volumes.is_empty() && self.work.may_issue();
        let serving: Vec<usize> = (0..self.gateways.len()).filter(|g| ready && self.takes_requests(*g)).collect();
        if serving.is_empty() {
            self.after(50 * MS, Event::Client { client });
            return;
        }
        let gateway = self.rng.pick(&serving);
        self.work.issued += 1;
        self.send_random_request(client, gateway);
    }

    /// Sends more small requests at once than a mirror or a replica accepts (R11).
    pub fn burst(&mut self) {
        if self.volumes.is_empty() {
            return;
        }
        self.counters.bursts += 1;
        let count = self.rng.pick(&[60, 200, 400]);
        let most = CLIENTS + count;
        let known = self.work.clients.len().max(most);
        self.work.clients.resize(known, None);
        let blocks = (0..self.gateways.len()).map(|gateway| self.blocks_at(gateway)).min().expect("there are gateways");
        let first = self.rng.below(blocks);
        let lowest = self.work.first_block;
        let everything = self.rng.chance(200);
        for client in CLIENTS..most {
            let serving = (0..self.gateways.len()).find(|g| self.takes_requests(*g));
            let Some(gateway) = serving.filter(|_| self.work.clients[client].is_none()) else { continue };
            self.work.issued += 1;
            let block = ((first + client as u64) % blocks).max(lowest);
            match self.rng.below(20) {
                _ if everything && client == CLIENTS => {
                    self.zero(client, gateway, lowest, blocks - lowest, false, true)
                }
                0 => self.flush(client, gateway),
                1..4 => self.read(client, gateway, block, 1),
                n => self.write(client, gateway, block, 1, n == 4),
            }
        }
    }

    /// The oldest open request and its age, counted from `from` at the earliest.
    pub(crate) fn oldest_request(&self, from: u64) -> Option<(Value, u64)> {
        let ages = self.work.clients.iter().flatten().map(|o| (o.number, self.time.now() - o.asked_at.max(from)));
        ages.max_by_key(|(_, age)| *age)
    }

    /// The size of the volume as a gateway's initiators see it.
    pub(crate) fn blocks_at(&self, gateway: usize) -> u64 {
        self.session(gateway).map_or(self.current().blocks, |session| session.blocks)
    }

    fn send_random_request(&mut self, client: usize, gateway: usize) {
        let blocks = self.blocks_at(gateway);
        let longest = self.rng.pick(&[1, 4, 16, 64]);
        let count = self.rng.between(1, longest).min(blocks);
        // Half of the requests go to a few blocks, so that they overlap.
        let span = if self.rng.chance(500) { 24.max(count) } else { blocks };
        let hot = (self.setup.seed * 37) % (blocks - span.min(blocks) + 1);
        let first = if span == blocks { 0 } else { hot };
        let block = (first + self.rng.below(span - count + 1)).clamp(self.work.first_block, blocks - count);
        let fua = self.rng.chance(80);
        match self.rng.below(100) {
            0..3 => self.query(client, gateway, block, (count * 8).min(blocks - block)),
            3..30 if self.setup.remote => self.read_sequentially(client, gateway),
            3..36 => self.read(client, gateway, block, count),
            36..40 => {
                let (first, sectors) = self.odd_range(block, count);
                self.read_sectors(client, gateway, first, sectors);
            }
            40..74 => self.write(client, gateway, block, count, fua),
            74..86 => {
                let count = if self.rng.chance(500) { 1 } else { count };
                let (first, sectors) = self.odd_range(block, count);
                self.write_sectors(client, gateway, first, sectors, fua);
            }
            86..91 => {
                let discard = self.rng.chance(500);
                if self.rng.chance(700) {
                    self.zero(client, gateway, block, count, fua, discard);
                } else {
                    let (first, sectors) = self.odd_range(block, count);
                    self.zero_sectors(client, gateway, first, sectors, fua, discard);
                }
            }
            91..99 => self.flush(client, gateway),
            _ => {
                let repair = self.rng.chance(500);
                let (mirror, at) = self.current().place(block);
                self.compare(client, gateway, mirror, (at / REGION_BLOCKS) as u32, repair);
            }
        }
        if self.injector.is_injecting() && self.rng.chance(30) {
            let number = self.work.clients[client].as_ref().map_or(0, |o| o.number);
            let after = self.rng.between(0, 500 * MS);
            self.after(after, Event::Abort { client, number });
        }
    }

    /// The next blocks of a sequential reader, which the clients take turns to be. It competes with their writes.
    fn read_sequentially(&mut self, client: usize, gateway: usize) {
        let blocks = self.blocks_at(gateway);
        let block = if self.work.next_read < blocks { self.work.next_read } else { 0 };
        let count = self.rng.between(1, 24).min(blocks - block);
        self.work.next_read = block + count;
        self.read(client, gateway, block, count);
    }

    /// An unaligned sector range within these blocks.
    fn odd_range(&mut self, block: u64, count: u64) -> (u64, u64) {
        let all = count * BLOCK_SECTORS;
        let from = self.rng.below(BLOCK_SECTORS.min(all));
        let end = all - self.rng.below(BLOCK_SECTORS.min(all - from));
        (block * BLOCK_SECTORS + from, end - from)
    }

    /// Sends a request; its history entry has been made.
    fn submit(&mut self, client: usize, mut out: Pending, input: impl FnOnce(u64) -> SessionInput) {
        let gateway = out.gateway;
        let volume = out.volume;
        let writes = out.data.is_some() || !out.blocks.is_empty() && out.first_sector == u64::MAX;
        if writes {
            self.work.settled.retain(|s| !out.blocks.contains(&s.block));
            self.work.flushed.retain(|s| !out.blocks.contains(&s.block));
            for other in self.work.clients.iter_mut().flatten() {
                other.covers.retain(|s| !out.blocks.contains(&s.block));
            }
        }
        let session = self.gateways[gateway].session_mut(volume).expect("the gateway serves");
        out.id = session.next_op;
        session.next_op += 1;
        session.ops.insert(out.id, client);
        let id = out.id;
        self.work.clients[client] = Some(out);
        self.session_step(gateway, volume, input(id));
    }

    fn out(&mut self, gateway: usize, number: Value, first: u64, sectors: u64) -> Pending {
        let moment = self.time.moment();
        let volume = self.current();
        let blocks = first / BLOCK_SECTORS..(first + sectors).div_ceil(BLOCK_SECTORS);
        let pieces = volume.stripe.pieces(first * SECTOR, sectors * SECTOR).count();
        let odd = !first.is_multiple_of(BLOCK_SECTORS) || !sectors.is_multiple_of(BLOCK_SECTORS);
        Pending {
            number,
            gateway,
            volume: volume.id,
            id: 0,
            blocks: if sectors == 0 { 0..0 } else { blocks },
            data: None,
            fua: false,
            first_sector: u64::MAX,
            query: false,
            split: pieces > 1 || odd,
            is_aborted: false,
            moment,
            asked_at: self.time.now(),
            asked_ms: self.clock(Party::Gateway(gateway)),
            covers: Vec::new(),
        }
    }

    fn asks(&mut self, asked: Asked, first: u64, sectors: u64, fua: bool) -> Value {
        let durable = fua || !self.current().write_cache;
        self.current_mut().history.ask(asked, first, sectors, durable)
    }

    pub fn read(&mut self, client: usize, gateway: usize, block: u64, count: u64) {
        self.read_sectors(client, gateway, block * BLOCK_SECTORS, count * BLOCK_SECTORS);
    }

    pub fn read_sectors(&mut self, client: usize, gateway: usize, first: u64, sectors: u64) {
        let number = self.asks(Asked::Read, first, sectors, false);
        self.log(|| format!("client {client} on gateway {gateway}: {number} read {}", show_range(first, sectors)));
        let mut out = self.out(gateway, number, first, sectors);
        out.first_sector = first;
        let request = BlockRequest::Read { offset: first * SECTOR, len: (sectors * SECTOR) as u32 };
        self.submit(client, out, |id| SessionInput::Submit { id, request });
    }

    /// Asks which blocks are mapped.
    pub fn query(&mut self, client: usize, gateway: usize, block: u64, count: u64) {
        let (first, sectors) = (block * BLOCK_SECTORS, count * BLOCK_SECTORS);
        let number = self.asks(Asked::Read, first, sectors, false);
        self.log(|| format!("client {client} on gateway {gateway}: {number} query {}", show_range(first, sectors)));
        let out = Pending { first_sector: first, query: true, ..self.out(gateway, number, first, sectors) };
        let bytes = first * SECTOR..(first + sectors) * SECTOR;
        self.submit(client, out, |id| SessionInput::Allocation { id, bytes });
    }

    /// The history checks one unmapped run of a query's reply, as a read that returned zeroes.
    fn unmapped_values(&mut self, out: &Pending, pieces: &[Bytes]) -> Result<Vec<Value>, String> {
        let runs: Vec<_> = Allocation::from_pieces(pieces).runs(out.first_sector * SECTOR).collect();
        if runs.last().is_none_or(|(last, _)| last.end > out.blocks.end * BLOCK_SIZE) {
            return Err(format!("query {} of blocks {:?} returned {runs:?}", out.number, out.blocks));
        }
        let unmapped: Vec<_> = runs.into_iter().filter(|(_, mapped)| !mapped).map(|(run, _)| run).collect();
        let Some(run) = unmapped.get(out.number as usize % unmapped.len().max(1)) else { return Ok(Vec::new()) };
        let sectors = (run.end - run.start) / SECTOR;
        self.history_of(out.volume).set_range(out.number, run.start / SECTOR, sectors);
        Ok(vec![0; sectors as usize])
    }

    pub fn write(&mut self, client: usize, gateway: usize, block: u64, count: u64, fua: bool) {
        self.write_sectors(client, gateway, block * BLOCK_SECTORS, count * BLOCK_SECTORS, fua);
    }

    /// A write of sectors of one block.
    pub fn merge(&mut self, client: usize, gateway: usize, block: u64, sector: u64, sectors: u64, fua: bool) {
        self.write_sectors(client, gateway, block * BLOCK_SECTORS + sector, sectors, fua);
    }

    pub fn write_sectors(&mut self, client: usize, gateway: usize, first: u64, sectors: u64, fua: bool) {
        let number = self.asks(Asked::Write, first, sectors, fua);
        self.log(|| {
            format!("client {client} on gateway {gateway}: {number} write {} fua {fua}", show_range(first, sectors))
        });
        let data = bytes_of(number, first, sectors, self.current().history.salt());
        let mut out = self.out(gateway, number, first, sectors);
        if first.is_multiple_of(BLOCK_SECTORS) && sectors.is_multiple_of(BLOCK_SECTORS) {
            out.data = Some(data.clone());
        }
        out.fua = fua || !self.current().write_cache;
        let request = BlockRequest::Write { offset: first * SECTOR, data, fua };
        self.submit(client, out, |id| SessionInput::Submit { id, request });
    }

    pub fn zero(&mut self, client: usize, gateway: usize, block: u64, count: u64, fua: bool, discard: bool) {
        self.zero_sectors(client, gateway, block * BLOCK_SECTORS, count * BLOCK_SECTORS, fua, discard);
    }

    pub fn zero_sectors(&mut self, client: usize, gateway: usize, first: u64, sectors: u64, fua: bool, discard: bool) {
        // A discard has no FUA: it is durable once flushed.
        let number = self.asks(Asked::Zero, first, sectors, fua && !discard);
        self.log(|| {
            format!(
                "client {client} on gateway {gateway}: {number} zero {} discard {discard} fua {fua}",
                show_range(first, sectors)
            )
        });
        let out = self.out(gateway, number, first, sectors);
        let (offset, len) = (first * SECTOR, sectors * SECTOR);
        let request = match discard {
            true => BlockRequest::Discard { offset, len },
            false => BlockRequest::WriteZeroes { offset, len, fua },
        };
        self.submit(client, out, |id| SessionInput::Submit { id, request });
    }

    pub fn flush(&mut self, client: usize, gateway: usize) {
        // The flush covers writes from before a POWER ON only if the mirror has been reconciled since.
        self.note_reconciled(gateway, self.current().id);
        let number = self.asks(Asked::Flush, 0, 0, false);
        self.log(|| format!("client {client} on gateway {gateway}: {number} flush"));
        let mut out = self.out(gateway, number, 0, 0);
        out.covers = self.work.settled.iter().filter(|covered| covered.volume == out.volume).cloned().collect();
        self.submit(client, out, |id| SessionInput::Submit { id, request: BlockRequest::Flush });
    }

    pub fn compare(&mut self, client: usize, gateway: usize, mirror: usize, region: u32, repair: bool) {
        // The history checks nothing about it, and only assigns its number.
        let number = self.asks(Asked::Read, 0, 0, false);
        self.log(|| format!("client {client} on gateway {gateway}: {number} compare mirror {mirror} region {region}"));
        let out = self.out(gateway, number, 0, 0);
        let region = RegionIndex(region);
        self.submit(client, out, |id| SessionInput::Compare { id, mirror, region, repair });
    }

    pub(crate) fn abort(&mut self, client: usize, number: u32) {
        let Some(out) = self.work.clients[client].as_mut().filter(|o| o.number == number) else { return };
        out.is_aborted = true;
        let (gateway, volume, id) = (out.gateway, out.volume, out.id);
        self.log(|| format!("client {client} aborts {number}"));
        // The abort goes to the session that got the request. If that session is gone, so is the request.
        if self.gateways[gateway].session(volume).is_some_and(|s| s.ops.get(&id) == Some(&client)) {
            self.session_step(gateway, volume, SessionInput::Abort { id });
        }
    }

    /// A request's outcome reaches its initiator.
    pub(crate) fn answered_by(&mut self, volume: VolumeId, epoch: Epoch, client: usize, ended: Ended) {
        let mut out = self.work.clients[client].take().expect("its client waits for it");
        let number = out.number;
        self.counters.completed += 1;
        self.scsi_completed(client, &ended);
        let mut values = Vec::new();
        let mut show = String::new();
        let told = match ended {
            Ended::Compared(_) => Told::Done,
            Ended::Block(BlockOutcome::Done(pieces)) => {
                if out.first_sector != u64::MAX {
                    values = match self.read_values(volume, &out, &pieces) {
                        Ok(values) => values,
                        Err(what) => return self.fail(Checker::InventedData, what),
                    };
                    show = if self.setup.trace { show_values(&values) } else { String::new() };
                    self.fold(&values);
                }
                self.check_done(volume, epoch, &mut out);
                Told::Done
            }
            // A split request may be partly done when the abort drops the rest.
            Ended::Block(BlockOutcome::Aborted) => {
                self.counters.aborted += 1;
                if out.split { Told::Nothing } else { Told::Aborted }
            }
            Ended::Block(BlockOutcome::WriteFailed | BlockOutcome::NoSpace) => {
                self.counters.failed_writes += 1;
                if !self.may_have_failed(&out) {
                    return self.fail(Checker::Refused, format!("R2: request {number} failed, and no disk refused it"));
                }
                Told::Nothing
            }
            Ended::Block(BlockOutcome::Medium { offset }) => {
                self.counters.medium += 1;
                let block = offset / BLOCK_SIZE;
                if !self.may_be_bad(out.gateway, volume, block, out.asked_ms) {
                    return self.fail(
                        Checker::Medium,
                        format!("R10: medium error at block {block}, where nothing was damaged"),
                    );
                }
                show = format!("medium error at block {block}");
                Told::Nothing
            }
        };
        self.fold(&(number, client));
        self.log(|| format!("client {client}: {number} {told:?} {show}"));
        self.has_ended(&out);
        // A failed read reveals nothing, and a failed write may have taken effect.
        let told =
            if told == Told::Done && values.is_empty() && out.first_sector != u64::MAX { Told::Nothing } else { told };
        self.history_of(volume).tell(number, told, values);
        if self.setup.lulls && self.rng.chance(1) {
            self.counters.lulls += 1;
            self.work.quiet_until = self.time.now() + self.rng.between(3_500 * MS, 8_000 * MS);
        }
        // Short pauses are common, so that requests for the same blocks overlap.
        let longest = if self.rng.chance(400) { 300 } else { self.work.think };
        let wait = self.rng.below(longest + 1);
        self.after(wait, Event::Client { client });
    }

    /// Whether the request may fail: a write only if every in-sync disk refused it (R2), a flush only if data that it
    /// covers was lost (R9), and a read never.
    fn may_have_failed(&self, out: &Pending) -> bool {
        let Some(session) = self.gateways[out.gateway].session(out.volume) else { return true };
        if out.first_sector != u64::MAX {
            return false;
        }
        if out.blocks.is_empty() {
            return session.power_on_at > out.moment;
        }
        let volume = self.volume(out.volume);
        let mirrors: BTreeSet<usize> = out.blocks.clone().map(|block| volume.place(block).0).collect();
        mirrors.into_iter().any(|mirror| {
            // It waited for `min_in_sync` until the session closed.
            if session.short_until[mirror] > out.moment {
                return true;
            }
            let status = session.core.mirrors()[mirror].status();
            // A replica that joined since may not have received it.
            let mut asked =
                status.replicas.iter().filter(|r| r.standing == Standing::InSync && r.since <= out.asked_ms);
            let refused = |id: &ReplicaId| self.replicas.by_id(id).is_some_and(|r| r.observed.refused_at > out.moment);
            asked.all(|r| refused(&r.replica))
        })
    }

    /// Decodes a read's data. The result is empty if it covers an untracked block with invalid contents.
    fn read_values(&mut self, volume: VolumeId, out: &Pending, pieces: &[Bytes]) -> Result<Vec<Value>, String> {
        if out.query {
            return self.unmapped_values(out, pieces);
        }
        let mut data = BytesMut::new();
        let data = match pieces {
            [one] => one.clone(),
            many => {
                many.iter().for_each(|piece| data.put_slice(piece));
                data.freeze()
            }
        };
        let history = &self.volume(volume).history;
        match values_of(out.first_sector, &data, history.salt()) {
            Ok(values) => Ok(values),
            Err((sector, _)) if history.is_given_up(sector / BLOCK_SECTORS) => Ok(Vec::new()),
            Err((_, why)) => Err(format!("R10: read {} returned data that was never written: {why}", out.number)),
        }
    }

    fn has_ended(&mut self, out: &Pending) {
        if out.first_sector == u64::MAX {
            let now = self.time.moment();
            let blocks = out.blocks.start as usize..out.blocks.end as usize;
            self.volume_mut(out.volume).ended_at[blocks].fill(now);
        }
    }

    /// Checks that the write is on every in-sync replica, unless another write overlaps it (R2, R9).
    fn check_done(&mut self, volume: VolumeId, epoch: Epoch, out: &mut Pending) {
        let meets = |other: &Pending| {
            other.volume == volume && other.blocks.start < out.blocks.end && out.blocks.start < other.blocks.end
        };
        if let Some(data) = out.data.take() {
            let data = self.as_stored(volume, out.blocks.start, data);
            if !out.is_aborted {
                self.check_enough(volume, epoch, out.number, out.blocks.start, out.moment);
            }
            self.check_set_stored(volume, epoch, out.number, out.blocks.start, out.moment);
            let blocks = out.blocks.start as usize..out.blocks.end as usize;
            let met = self.volume(volume).ended_at[blocks].iter().any(|at| *at > out.moment);
            let alone = !met && !self.work.clients.iter().flatten().any(|o| o.first_sector == u64::MAX && meets(o));
            if alone {
                self.check_acknowledged(volume, epoch, out.number, out.blocks.start, &data, out.moment, false);
                if out.fua {
                    self.check_acknowledged(volume, epoch, out.number, out.blocks.start, &data, out.moment, true);
                }
                if self.work.settled.len() < MAX_SETTLED && self.is_in_use(volume) {
                    for (i, block) in out.blocks.clone().enumerate().take(2) {
                        let data = data.slice(i * BLOCK_SIZE as usize..(i + 1) * BLOCK_SIZE as usize);
                        self.work.settled.push(Covered { volume, number: out.number, block, data, moment: out.moment });
                    }
                }
            }
        }
        for covered in std::mem::take(&mut out.covers) {
            let Covered { number, block, ref data, moment, .. } = covered;
            self.check_acknowledged(volume, epoch, number, block, data, moment, true);
            self.work.settled.retain(|s| s.number != number);
            self.work.flushed.push_back(covered);
            if self.work.flushed.len() > MAX_SETTLED {
                self.work.flushed.pop_front();
            }
        }
    }

    /// A session ended, so its requests are never answered.
    pub(crate) fn dropped(&mut self, volume: VolumeId, clients: impl Iterator<Item = usize>) {
        // Those requests may still take effect.
        self.work.settled.clear();
        self.work.clients.iter_mut().flatten().for_each(|out| out.covers.clear());
        for client in clients {
            self.counters.unanswered += 1;
            if let Some(out) = self.work.clients[client].take() {
                self.has_ended(&out);
                self.history_of(volume).give_up(out.number);
            }
            let wait = self.rng.below(200 * MS);
            self.after(wait, Event::Client { client });
        }
    }

    /// Allows this many more requests.
    pub fn allow(&mut self, ops: u64) {
        self.work.budget = self.work.issued + ops;
    }

    pub fn issued(&self) -> u64 {
        self.work.issued
    }

    pub fn spent(&self) -> bool {
        self.work.issued >= self.work.budget
    }

    pub fn idle(&self) -> bool {
        self.work.is_idle() && self.hosts.is_idle()
    }
}

fn show_range(first: u64, sectors: u64) -> String {
    if first.is_multiple_of(BLOCK_SECTORS) && sectors.is_multiple_of(BLOCK_SECTORS) {
        return format!("blocks {}+{}", first / BLOCK_SECTORS, sectors / BLOCK_SECTORS);
    }
    format!("block {} from sector {}, {sectors} sectors", first / BLOCK_SECTORS, first % BLOCK_SECTORS)
}

fn show_values(values: &[Value]) -> String {
    let mut runs: Vec<(Value, u32)> = Vec::new();
    for v in values {
        match runs.last_mut().filter(|(last, _)| last == v) {
            Some((_, n)) => *n += 1,
            None => runs.push((*v, 1)),
        }
    }
    let shown: Vec<String> = runs.iter().map(|(v, n)| format!("{n} sectors of {v}")).collect();
    shown.join(", ")
}
