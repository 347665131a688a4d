//! Simulated initiators. Each client has one request in flight, on whichever gateway serves the
//! volume. `scsi` adds clustered hosts.

mod scsi;

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use client::allocation::Allocation;
use client::block::{BlockOutcome, BlockRequest, SECTOR};
use client::mirror::Standing;
use client::volume::{Ended, SessionInput};
use proto::id::{Epoch, RegionIndex, ReplicaId, VolumeId};
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};

use self::scsi::{Hosts, start_hosts};
use crate::checker::Checker;
use crate::counters::Counters;
use crate::env::Env;
use crate::event::Event;
use crate::gateway::Gateway;
use crate::history::{Asked, BLOCK_SECTORS, Told, Value, bytes_of, values_of};
use crate::model::{Covered, Model};
use crate::net::Party;
use crate::node::Replicas;
use crate::setup::Setup;
use crate::snapshots::Snapshots;
use crate::world::{MS, World};

/// Number of clients. They compete for the same blocks.
const CLIENTS: usize = 14;
/// The clients from this one on use the companion, if there is one; see `snapshots`.
const FIRST_COMPANION_CLIENT: usize = 10;

/// A request in flight.
#[derive(Clone, Debug)]
struct Pending {
    number: Value,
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

/// The initiators' side of a run.
pub struct Work {
    clients: Vec<Option<Pending>>,
    issued: u64,
    /// No more requests.
    paused: bool,
    /// Total number of requests that initiators may send.
    budget: u64,

    /// Where the sequential reader continues.
    next_read: u64,
    think: u64,
    /// The blocks before this one belong to the hosts of a pair.
    first_block: u64,
    /// Initiators pause until this time.
    quiet_until: u64,
    hosts: Hosts,
}

impl Work {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            clients: vec![None; CLIENTS],
            issued: 0,
            paused: false,
            budget: setup.ops,

            think: [50, 300, 1000][(setup.seed % 3) as usize] * MS,
            next_read: 0,
            first_block: 0,
            quiet_until: 0,
            hosts: Hosts::default(),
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
    fn may_issue(&self) -> bool {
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
    fn idle_client(&mut self, first: usize) -> usize {
        let client = (first..self.clients.len()).find(|client| self.clients[*client].is_none());
        let client = client.unwrap_or(self.clients.len().max(first));
        self.clients
            .resize(self.clients.len().max(client + 1), None);
        client
    }

    /// No request and no command is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.clients.iter().all(Option::is_none) && self.hosts.is_idle()
    }

    /// The volume and the blocks of each client's request in flight. A flush and a comparison have
    /// no blocks.
    pub(crate) fn open_ranges(&self) -> impl Iterator<Item = (VolumeId, std::ops::Range<u64>)> {
        let open = self.clients.iter().flatten();
        open.map(|it| (it.volume, it.blocks.clone()))
    }

    pub(crate) fn on_rollback(&mut self, volume: VolumeId) {
        self.hosts.forget_values(volume);
    }

    pub(crate) fn issued(&self) -> u64 {
        self.issued
    }

    /// The oldest open request and its age, counted from `from` at the earliest.
    pub(crate) fn oldest_request(&self, env: &Env, from: u64) -> Option<(Value, u64)> {
        let ages = self
            .clients
            .iter()
            .flatten()
            .map(|o| (o.number, env.now() - o.asked_at.max(from)));
        ages.max_by_key(|(_, age)| *age)
    }

    /// Checks that the write is on every in-sync replica, unless another write overlaps it (R2,
    /// R9).
    fn check_done(
        &self,
        env: &mut Env,
        replicas: &Replicas,
        snapshots: &Snapshots,
        model: &mut Model,
        volume: VolumeId,
        epoch: Epoch,
        out: &mut Pending,
    ) {
        let meets = |other: &Pending| {
            other.volume == volume
                && other.blocks.start < out.blocks.end
                && out.blocks.start < other.blocks.end
        };
        if let Some(data) = out.data.take() {
            let data = model.as_stored(volume, out.blocks.start, data);
            if !out.is_aborted {
                model.check_enough(
                    env,
                    replicas,
                    volume,
                    epoch,
                    out.number,
                    out.blocks.start,
                    out.moment,
                );
            }
            model.check_set_stored(
                env,
                replicas,
                volume,
                epoch,
                out.number,
                out.blocks.start,
                out.moment,
            );
            let met = model
                .volume(volume)
                .was_written_since(out.blocks.clone(), out.moment);
            let alone = !met
                && !self
                    .clients
                    .iter()
                    .flatten()
                    .any(|o| o.first_sector == u64::MAX && meets(o));
            if alone {
                let Pending { number, moment, .. } = *out;
                model.check_acknowledged(
                    env,
                    replicas,
                    volume,
                    epoch,
                    number,
                    out.blocks.start,
                    &data,
                    moment,
                    false,
                );
                if out.fua {
                    model.check_acknowledged(
                        env,
                        replicas,
                        volume,
                        epoch,
                        number,
                        out.blocks.start,
                        &data,
                        moment,
                        true,
                    );
                }
                if snapshots.is_in_use(model, volume) {
                    model.track_write(volume, epoch, number, out.blocks.clone(), &data, moment);
                }
            }
        }
        for covered in std::mem::take(&mut out.covers) {
            model.check_flushed(env, replicas, epoch, covered);
        }
    }

    /// A session ended, so its requests are never answered.
    pub(crate) fn on_session_ended(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        model: &mut Model,
        volume: VolumeId,
        clients: impl Iterator<Item = usize>,
    ) {
        // Those requests may still take effect.
        model.forget_unflushed();
        for out in self.clients.iter_mut().flatten() {
            out.covers.clear();
        }
        for client in clients {
            counters.unanswered += 1;
            if let Some(out) = self.clients[client].take() {
                has_ended(env, model, &out);
                model.history_of(volume).give_up(out.number);
            }
            let wait = env.rng.below(200 * MS);
            env.after(wait, Event::Client { client });
        }
    }
}

/// An unaligned sector range within these blocks.
fn odd_range(env: &mut Env, block: u64, count: u64) -> (u64, u64) {
    let all = count * BLOCK_SECTORS;
    let from = env.rng.below(BLOCK_SECTORS.min(all));
    let end = all - env.rng.below(BLOCK_SECTORS.min(all - from));
    (block * BLOCK_SECTORS + from, end - from)
}

/// The history checks one unmapped run of a query's reply, as a read that returned zeroes.
fn unmapped_values(
    model: &mut Model,
    out: &Pending,
    pieces: &[Bytes],
) -> Result<Vec<Value>, String> {
    let runs: Vec<_> = Allocation::from_pieces(pieces)
        .runs(out.first_sector * SECTOR)
        .collect();
    if runs
        .last()
        .is_none_or(|(last, _)| last.end > out.blocks.end * BLOCK_SIZE)
    {
        return Err(format!(
            "query {} of blocks {:?} returned {runs:?}",
            out.number, out.blocks
        ));
    }
    let unmapped: Vec<_> = runs
        .into_iter()
        .filter(|(_, mapped)| !mapped)
        .map(|(run, _)| run)
        .collect();
    let Some(run) = unmapped.get(out.number as usize % unmapped.len().max(1)) else {
        return Ok(Vec::new());
    };
    let sectors = (run.end - run.start) / SECTOR;
    model
        .history_of(out.volume)
        .set_range(out.number, run.start / SECTOR, sectors);
    Ok(vec![0; sectors as usize])
}

/// Decodes a read's data. The result is empty if it covers an untracked block with invalid
/// contents.
fn read_values(
    model: &mut Model,
    volume: VolumeId,
    out: &Pending,
    pieces: &[Bytes],
) -> Result<Vec<Value>, String> {
    if out.query {
        return unmapped_values(model, out, pieces);
    }
    let mut data = BytesMut::new();
    let data = match pieces {
        [one] => one.clone(),
        many => {
            for piece in many.iter() {
                data.put_slice(piece);
            }
            data.freeze()
        }
    };
    let history = &model.volume(volume).history;
    match values_of(out.first_sector, &data, history.salt()) {
        Ok(values) => Ok(values),
        Err((sector, _)) if history.is_given_up(sector / BLOCK_SECTORS) => Ok(Vec::new()),
        Err((_, why)) => Err(format!(
            "R10: read {} returned data that was never written: {why}",
            out.number
        )),
    }
}

fn has_ended(env: &mut Env, model: &mut Model, out: &Pending) {
    if out.first_sector == u64::MAX {
        model.on_write_ended(out.volume, out.blocks.clone(), env.moment());
    }
}

/// Whether the request may fail: a write only if every in-sync disk refused it (R2), a flush only
/// if data that it covers was lost (R9), and a read never.
fn may_have_failed(
    replicas: &Replicas,
    gateways: &[Gateway],
    model: &Model,
    out: &Pending,
) -> bool {
    let Some(session) = gateways[out.gateway].session(out.volume) else {
        return true;
    };
    if out.first_sector != u64::MAX {
        return false;
    }
    if out.blocks.is_empty() {
        return session.has_reported_power_on_since(out.moment);
    }
    let volume = model.volume(out.volume);
    let mirrors: BTreeSet<usize> = out
        .blocks
        .clone()
        .map(|block| volume.place(block).0)
        .collect();
    mirrors.into_iter().any(|mirror| {
        // It waited for `min_in_sync` until the session closed.
        if session.was_short_since(mirror, out.moment) {
            return true;
        }
        let status = session.core.mirrors()[mirror].status();
        // A replica that joined since may not have received it.
        let mut asked = status
            .replicas
            .iter()
            .filter(|r| r.standing == Standing::InSync && r.since <= out.asked_ms);
        let refused = |id: &ReplicaId| {
            replicas
                .by_id(id)
                .is_some_and(|r| r.observed.has_refused_since(out.moment))
        };
        asked.all(|r| refused(&r.replica))
    })
}

impl World {
    pub(crate) fn start_clients(&mut self) {
        for client in 0..CLIENTS {
            let at = self.env.rng.below(100 * MS);
            self.env.after(at, Event::Client { client });
        }
        // A pair has a logical unit of its own, whose hosts make the reservations.
        if self.setup.reservations && !self.setup.has_multipath_hosts() {
            start_hosts(&mut self.env);
        }
    }

    pub(crate) fn client(&mut self, client: usize) {
        if client >= scsi::DELIVERY {
            return self.scsi_event(client);
        }
        // A burst's clients send only one request each.
        if client >= CLIENTS || self.work.clients[client].is_some() {
            return;
        }
        if self.env.now() < self.work.quiet_until {
            return self.env.after(
                self.work.quiet_until - self.env.now(),
                Event::Client { client },
            );
        }
        match self.snapshots.companion() {
            Some(companion) if client >= FIRST_COMPANION_CLIENT => {
                self.on_volume(companion, |world| world.send_next_request(client))
            }
            _ => self.send_next_request(client),
        }
    }

    fn send_next_request(&mut self, client: usize) {
        let ready = !self.model.volumes().is_empty() && self.work.may_issue();
        let serving: Vec<usize> = (0..self.gateways.len())
            .filter(|g| ready && self.takes_requests(*g))
            .collect();
        if serving.is_empty() {
            self.env.after(50 * MS, Event::Client { client });
            return;
        }
        let gateway = self.env.rng.pick(&serving);
        self.work.issued += 1;
        self.send_random_request(client, gateway);
    }

    /// Sends more small requests at once than a mirror or a replica accepts (R11).
    pub fn burst(&mut self) {
        if self.model.volumes().is_empty() {
            return;
        }
        self.counters.bursts += 1;
        let count = self.env.rng.pick(&[60, 200, 400]);
        let most = CLIENTS + count;
        let known = self.work.clients.len().max(most);
        self.work.clients.resize(known, None);
        let blocks = (0..self.gateways.len())
            .map(|gateway| self.blocks_at(gateway))
            .min()
            .expect("there are gateways");
        let first = self.env.rng.below(blocks);
        let lowest = self.work.first_block;
        let everything = self.env.rng.chance(200);
        for client in CLIENTS..most {
            let serving = (0..self.gateways.len()).find(|g| self.takes_requests(*g));
            let Some(gateway) = serving else { continue };
            if self.work.clients[client].is_some() {
                continue;
            }
            self.work.issued += 1;
            let block = ((first + client as u64) % blocks).max(lowest);
            match self.env.rng.below(20) {
                _ if everything && client == CLIENTS => {
                    self.zero(client, gateway, lowest, blocks - lowest, false, true)
                }
                0 => self.flush(client, gateway),
                1..4 => self.read(client, gateway, block, 1),
                n => self.write(client, gateway, block, 1, n == 4),
            }
        }
    }

    /// The size of the volume as a gateway's initiators see it.
    pub(crate) fn blocks_at(&self, gateway: usize) -> u64 {
        self.session(gateway)
            .map_or(self.current().blocks, |session| session.blocks)
    }

    fn send_random_request(&mut self, client: usize, gateway: usize) {
        let blocks = self.blocks_at(gateway);
        let longest = self.env.rng.pick(&[1, 4, 16, 64]);
        let count = self.env.rng.between(1, longest).min(blocks);
        // Half of the requests go to a few blocks, so that they overlap.
        let span = if self.env.rng.chance(500) {
            24.max(count)
        } else {
            blocks
        };
        let hot = (self.setup.seed * 37) % (blocks - span.min(blocks) + 1);
        let first = if span == blocks { 0 } else { hot };
        let block = (first + self.env.rng.below(span - count + 1))
            .clamp(self.work.first_block, blocks - count);
        let fua = self.env.rng.chance(80);
        match self.env.rng.below(100) {
            0..3 => self.query(client, gateway, block, (count * 8).min(blocks - block)),
            3..30 if self.setup.remote => self.read_sequentially(client, gateway),
            3..36 => self.read(client, gateway, block, count),
            36..40 => {
                let (first, sectors) = odd_range(&mut self.env, block, count);
                self.read_sectors(client, gateway, first, sectors);
            }
            40..74 => self.write(client, gateway, block, count, fua),
            74..86 => {
                let count = if self.env.rng.chance(500) { 1 } else { count };
                let (first, sectors) = odd_range(&mut self.env, block, count);
                self.write_sectors(client, gateway, first, sectors, fua);
            }
            86..91 => {
                let discard = self.env.rng.chance(500);
                if self.env.rng.chance(700) {
                    let count = if discard {
                        self.discard_length(count).min(blocks - block)
                    } else {
                        count
                    };
                    self.zero(client, gateway, block, count, fua, discard);
                } else {
                    let (first, sectors) = odd_range(&mut self.env, block, count);
                    self.zero_sectors(client, gateway, first, sectors, fua, discard);
                }
            }
            91..99 => self.flush(client, gateway),
            _ => {
                let repair = self.env.rng.chance(500);
                let (mirror, at) = self.current().place(block);
                self.compare(client, gateway, mirror, (at / REGION_BLOCKS) as u32, repair);
            }
        }
        if self.injector.is_injecting() && self.env.rng.chance(30) {
            let number = self.work.clients[client].as_ref().map_or(0, |o| o.number);
            let after = self.env.rng.between(0, 500 * MS);
            self.env.after(after, Event::Abort { client, number });
        }
    }

    /// The next blocks of a sequential reader, which the clients take turns to be. It competes with
    /// their writes.
    fn read_sequentially(&mut self, client: usize, gateway: usize) {
        let blocks = self.blocks_at(gateway);
        let block = if self.work.next_read < blocks {
            self.work.next_read
        } else {
            0
        };
        let count = self.env.rng.between(1, 24).min(blocks - block);
        self.work.next_read = block + count;
        self.read(client, gateway, block, count);
    }

    /// Sends a request; its history entry has been made.
    fn submit(&mut self, client: usize, mut out: Pending, input: impl FnOnce(u64) -> SessionInput) {
        let gateway = out.gateway;
        let volume = out.volume;
        let writes = out.data.is_some() || !out.blocks.is_empty() && out.first_sector == u64::MAX;
        if writes {
            self.model.on_overwrite(&out.blocks);
            for other in self.work.clients.iter_mut().flatten() {
                other
                    .covers
                    .retain(|covered| !covered.is_within(&out.blocks));
            }
        }
        let session = self.gateways[gateway]
            .session_mut(volume)
            .expect("the gateway serves");
        out.id = session.begin_request(client);
        let id = out.id;
        self.work.clients[client] = Some(out);
        self.session_step(gateway, volume, input(id));
    }

    fn out(&mut self, gateway: usize, number: Value, first: u64, sectors: u64) -> Pending {
        let moment = self.env.moment();
        let volume = self.current();
        let blocks = first / BLOCK_SECTORS..(first + sectors).div_ceil(BLOCK_SECTORS);
        let pieces = volume
            .stripe
            .pieces(first * SECTOR, sectors * SECTOR)
            .count();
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
            asked_at: self.env.now(),
            asked_ms: self.env.clock(Party::Gateway(gateway)),
            covers: Vec::new(),
        }
    }

    pub fn read(&mut self, client: usize, gateway: usize, block: u64, count: u64) {
        self.read_sectors(
            client,
            gateway,
            block * BLOCK_SECTORS,
            count * BLOCK_SECTORS,
        );
    }

    pub fn read_sectors(&mut self, client: usize, gateway: usize, first: u64, sectors: u64) {
        let number = self.model.ask(Asked::Read, first, sectors, false);
        self.env.log(|| {
            format!(
                "client {client} on gateway {gateway}: {number} read {}",
                show_range(first, sectors)
            )
        });
        let mut out = self.out(gateway, number, first, sectors);
        out.first_sector = first;
        let request = BlockRequest::Read {
            offset: first * SECTOR,
            len: (sectors * SECTOR) as u32,
        };
        self.submit(client, out, |id| SessionInput::Submit { id, request });
    }

    /// Asks which blocks are mapped.
    pub fn query(&mut self, client: usize, gateway: usize, block: u64, count: u64) {
        let first = block * BLOCK_SECTORS;
        let sectors = count * BLOCK_SECTORS;
        let number = self.model.ask(Asked::Read, first, sectors, false);
        self.env.log(|| {
            format!(
                "client {client} on gateway {gateway}: {number} query {}",
                show_range(first, sectors)
            )
        });
        let out = Pending {
            first_sector: first,
            query: true,
            ..self.out(gateway, number, first, sectors)
        };
        let bytes = first * SECTOR..(first + sectors) * SECTOR;
        self.submit(client, out, |id| SessionInput::Allocation { id, bytes });
    }

    pub fn write(&mut self, client: usize, gateway: usize, block: u64, count: u64, fua: bool) {
        self.write_sectors(
            client,
            gateway,
            block * BLOCK_SECTORS,
            count * BLOCK_SECTORS,
            fua,
        );
    }

    /// A write of sectors of one block.
    pub fn merge(
        &mut self,
        client: usize,
        gateway: usize,
        block: u64,
        sector: u64,
        sectors: u64,
        fua: bool,
    ) {
        self.write_sectors(
            client,
            gateway,
            block * BLOCK_SECTORS + sector,
            sectors,
            fua,
        );
    }

    pub fn write_sectors(
        &mut self,
        client: usize,
        gateway: usize,
        first: u64,
        sectors: u64,
        fua: bool,
    ) {
        let number = self.model.ask(Asked::Write, first, sectors, fua);
        self.env.log(|| {
            format!(
                "client {client} on gateway {gateway}: {number} write {} fua {fua}",
                show_range(first, sectors)
            )
        });
        let data = bytes_of(number, first, sectors, self.current().history.salt());
        let mut out = self.out(gateway, number, first, sectors);
        if first.is_multiple_of(BLOCK_SECTORS) && sectors.is_multiple_of(BLOCK_SECTORS) {
            out.data = Some(data.clone());
        }
        out.fua = fua || !self.current().write_cache;
        let request = BlockRequest::Write {
            offset: first * SECTOR,
            data,
            fua,
        };
        self.submit(client, out, |id| SessionInput::Submit { id, request });
    }

    pub fn zero(
        &mut self,
        client: usize,
        gateway: usize,
        block: u64,
        count: u64,
        fua: bool,
        discard: bool,
    ) {
        self.zero_sectors(
            client,
            gateway,
            block * BLOCK_SECTORS,
            count * BLOCK_SECTORS,
            fua,
            discard,
        );
    }

    pub fn zero_sectors(
        &mut self,
        client: usize,
        gateway: usize,
        first: u64,
        sectors: u64,
        fua: bool,
        discard: bool,
    ) {
        // A discard has no FUA: it is durable once flushed.
        let number = self.model.ask(Asked::Zero, first, sectors, fua && !discard);
        self.env.log(|| {
            format!(
                "client {client} on gateway {gateway}: {number} zero {} discard {discard} fua \
                 {fua}",
                show_range(first, sectors)
            )
        });
        let out = self.out(gateway, number, first, sectors);
        let offset = first * SECTOR;
        let len = sectors * SECTOR;
        let request = if discard {
            BlockRequest::Discard { offset, len }
        } else {
            BlockRequest::WriteZeroes { offset, len, fua }
        };
        self.submit(client, out, |id| SessionInput::Submit { id, request });
    }

    pub fn flush(&mut self, client: usize, gateway: usize) {
        self.flush_as(client, gateway, |id| SessionInput::Submit {
            id,
            request: BlockRequest::Flush,
        });
    }

    fn flush_as(&mut self, client: usize, gateway: usize, input: fn(u64) -> SessionInput) {
        // The flush covers writes from before a POWER ON only if the mirror has been reconciled
        // since.
        self.model.note_reconciled(
            &mut self.replicas,
            &self.gateways,
            gateway,
            self.model.current().id,
        );
        let number = self.model.ask(Asked::Flush, 0, 0, false);
        self.env
            .log(|| format!("client {client} on gateway {gateway}: {number} flush"));
        let mut out = self.out(gateway, number, 0, 0);
        out.covers = self.model.unflushed(out.volume);
        self.submit(client, out, input);
    }

    pub fn compare(
        &mut self,
        client: usize,
        gateway: usize,
        mirror: usize,
        region: u32,
        repair: bool,
    ) {
        // The history checks nothing about it, and only assigns its number.
        let number = self.model.ask(Asked::Read, 0, 0, false);
        self.env.log(|| {
            format!(
                "client {client} on gateway {gateway}: {number} compare mirror {mirror} region \
                 {region}"
            )
        });
        let out = self.out(gateway, number, 0, 0);
        let region = RegionIndex(region);
        self.submit(client, out, |id| SessionInput::Compare {
            id,
            mirror,
            region,
            repair,
        });
    }

    pub(crate) fn abort(&mut self, client: usize, number: u32) {
        let Some(out) = self.work.clients[client]
            .as_mut()
            .filter(|o| o.number == number)
        else {
            return;
        };
        out.is_aborted = true;
        let gateway = out.gateway;
        let volume = out.volume;
        let id = out.id;
        self.env.log(|| format!("client {client} aborts {number}"));
        // The abort goes to the session that got the request. If that session is gone, so is the
        // request.
        if self.gateways[gateway]
            .session(volume)
            .is_some_and(|s| s.has_request(id, client))
        {
            self.session_step(gateway, volume, SessionInput::Abort { id });
        }
    }

    /// A request's outcome reaches its initiator.
    pub(crate) fn answered_by(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        client: usize,
        ended: Ended,
    ) {
        let mut out = self.work.clients[client]
            .take()
            .expect("its client waits for it");
        let number = out.number;
        self.counters.completed += 1;
        self.work.hosts.on_completed(&mut self.env, client, &ended);
        let mut values = Vec::new();
        let mut show = String::new();
        let told = match ended {
            Ended::Compared(_) => Told::Done,
            Ended::Block(BlockOutcome::Done(pieces)) => {
                if out.first_sector != u64::MAX {
                    values = match read_values(&mut self.model, volume, &out, &pieces) {
                        Ok(values) => values,
                        Err(what) => return self.env.fail(Checker::InventedData, what),
                    };
                    show = if self.setup.trace {
                        show_values(&values)
                    } else {
                        String::new()
                    };
                    self.env.fold(&values);
                }
                self.work.check_done(
                    &mut self.env,
                    &self.replicas,
                    &self.snapshots,
                    &mut self.model,
                    volume,
                    epoch,
                    &mut out,
                );
                Told::Done
            }
            // A split request may be partly done when the abort drops the rest.
            Ended::Block(BlockOutcome::Aborted) => {
                self.counters.aborted += 1;
                if out.split {
                    Told::Nothing
                } else {
                    Told::Aborted
                }
            }
            Ended::Block(BlockOutcome::WriteFailed | BlockOutcome::NoSpace) => {
                self.counters.failed_writes += 1;
                if !may_have_failed(&self.replicas, &self.gateways, &self.model, &out) {
                    return self.env.fail(
                        Checker::Refused,
                        format!("R2: request {number} failed, and no disk refused it"),
                    );
                }
                Told::Nothing
            }
            Ended::Block(BlockOutcome::Medium { offset }) => {
                self.counters.medium += 1;
                let block = offset / BLOCK_SIZE;
                if !self.model.may_be_bad(
                    &self.replicas,
                    &self.gateways,
                    out.gateway,
                    volume,
                    block,
                    out.asked_ms,
                ) {
                    return self.env.fail(
                        Checker::Medium,
                        format!("R10: medium error at block {block}, where nothing was damaged"),
                    );
                }
                show = format!("medium error at block {block}");
                Told::Nothing
            }
        };
        self.env.fold(&(number, client));
        self.env
            .log(|| format!("client {client}: {number} {told:?} {show}"));
        has_ended(&mut self.env, &mut self.model, &out);
        // A failed read reveals nothing, and a failed write may have taken effect.
        let told = if told == Told::Done && values.is_empty() && out.first_sector != u64::MAX {
            Told::Nothing
        } else {
            told
        };
        self.model.history_of(volume).tell(number, told, values);
        if self.setup.lulls && self.env.rng.chance(1) {
            self.counters.lulls += 1;
            self.work.quiet_until = self.env.now() + self.env.rng.between(3_500 * MS, 8_000 * MS);
        }
        // Short pauses are common, so that requests for the same blocks overlap.
        let longest = if self.env.rng.chance(400) {
            300
        } else {
            self.work.think
        };
        let wait = self.env.rng.below(longest + 1);
        self.env.after(wait, Event::Client { client });
    }

    /// Allows this many more requests.
    pub fn allow(&mut self, ops: u64) {
        self.work.budget = self.work.issued + ops;
    }

    pub fn spent(&self) -> bool {
        self.work.issued >= self.work.budget
    }

    pub fn idle(&self) -> bool {
        self.work.is_idle()
    }

    /// Runs `act` with another volume as the current one.
    pub(crate) fn on_volume<T>(&mut self, id: VolumeId, act: impl FnOnce(&mut Self) -> T) -> T {
        let current = self.model.select(id);
        let result = act(self);
        self.model.select(current);
        result
    }
}

fn show_range(first: u64, sectors: u64) -> String {
    if first.is_multiple_of(BLOCK_SECTORS) && sectors.is_multiple_of(BLOCK_SECTORS) {
        return format!(
            "blocks {}+{}",
            first / BLOCK_SECTORS,
            sectors / BLOCK_SECTORS
        );
    }
    format!(
        "block {} from sector {}, {sectors} sectors",
        first / BLOCK_SECTORS,
        first % BLOCK_SECTORS
    )
}

fn show_values(values: &[Value]) -> String {
    let mut runs: Vec<(Value, u32)> = Vec::new();
    for v in values {
        match runs.last_mut().filter(|(last, _)| last == v) {
            Some((_, n)) => *n += 1,
            None => runs.push((*v, 1)),
        }
    }
    let shown: Vec<String> = runs
        .iter()
        .map(|(v, n)| format!("{n} sectors of {v}"))
        .collect();
    shown.join(", ")
}
