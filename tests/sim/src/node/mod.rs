//! A simulated storage node: a thin driver for its replica cores. Its raft member is in `control`.

mod agent;
mod connections;
mod faults;
mod growth;
mod show;
mod turns;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use bytes::Bytes;
use node::data::channel::RequestKey;
use node::data::plane::is_unmade;
use node::data::shard::lanes::{Lane, Lanes};
use node::metadata::Command;
use node::replica::format::PageCodec;
use node::replica::history::AreaLimits;
use node::replica::layout::{Layout, MAP_BLOCKS};
use node::replica::superblock::Superblock;
use node::replica::{
    CHECKSUM_MEMORY_WORDS, ChecksumMemory, Config, ConnId, CopyToken, Create, DiskIo, FileKind,
    FileLengths, Input, OpId, OpenError, Output, ReplicaCore, ReplicaIds,
};
use proto::cluster::RequestId;
use proto::flow::Heartbeat;
use proto::frame::{Code, HEADER_LEN, Header, Kind, PeerRole, Reply, Request};
use proto::id::{AttachId, Incarnation, MirrorId, ReplicaId, VolumeId};

pub(crate) use self::connections::dial;
use self::growth::Growth;
use self::show::show_io;
pub(crate) use self::show::{show_reply, show_request};
use self::turns::{Holder, Turns};
use crate::checker::Checker;
use crate::disk::{Changed, Disk, DiskFaults, HANGS_FOR, LOG_PAGES, PAGE};
use crate::env::Env;
use crate::event::Event;
use crate::gateway::Gateway;
use crate::layout_7::check_named_before_overwrite;
use crate::model::{Model, Observed, check_drained, check_epoch_stored, check_fenced};
use crate::net::{Direction, Party};
use crate::world::{MS, World, cluster_id};

const TICK: u64 = 250 * MS;
/// The map cache limit. It is small, so that pages are often evicted and reloaded.
const CACHE_PAGES: usize = 2;
/// The number of the event that ends a batch of requests. No disk operation has it.
const UNPLUG: OpId = OpId(0);
/// Delay before reopening a faulted replica, and between failed attempts.
const REOPEN: u64 = 500 * MS;

/// A copy in flight to a peer.
#[derive(Clone, Debug)]
struct Copy {
    peer: usize,
    volume: VolumeId,
    replica: usize,
    /// The number of the core that waits for the reply.
    boot: u32,
    token: CopyToken,
    attach: AttachId,
    request: Request,
}

#[derive(Debug)]
enum Peer {
    Dialling(Vec<u64>),
    Up(u64),
}

/// An accepted connection.
#[derive(Debug)]
struct Served {
    volume: VolumeId,
    role: PeerRole,
    /// The replica of each channel.
    channels: BTreeMap<u32, usize>,
    heartbeat: Heartbeat,
    /// When the last request arrived, in true time.
    heard_at: u64,
}

/// The state of one storage node.
#[derive(Default)]
pub struct Node {
    /// Incremented whenever the process starts or stops.
    process: u32,
    up: bool,
    /// The faults that currently affect the node's disks.
    pub faults: DiskFaults,
    /// The volume whose replicas here have a disk of their own that hangs.
    pub hung_volume: Option<VolumeId>,
    /// Operations on a hung disk may be outstanding until this time.
    hung_until: u64,
    /// The number of reboots, most of them after power cuts.
    boots: u32,
    incarnation: u64,
    served: BTreeMap<u64, Served>,
    lanes: Lanes,
    peers: BTreeMap<(usize, VolumeId), Peer>,
    copies: BTreeMap<u64, Copy>,
    next_copy: u64,
    turns: Turns,
    /// The agent has sent a command to confirm that the locally applied metadata is current.
    confirms: bool,
    /// The command that the agent wants applied.
    wish: Option<(RequestId, Command)>,
    /// The ticket under which it submitted that command.
    asked: Option<u64>,
}

impl Node {
    /// Whether the node's process is not running.
    pub fn is_down(&self) -> bool {
        !self.up
    }

    /// The incarnation of its process.
    pub(crate) fn process(&self) -> u32 {
        self.process
    }

    /// Ends the faults of its disks. An operation that hangs may complete much later.
    pub(crate) fn end_faults(&mut self, now: u64) {
        if self.faults.hangs {
            self.hung_until = now + HANGS_FOR.end;
        }
        self.faults = DiskFaults::default();
    }

    /// Whether it runs and its disks work. A sync that is yet to fail does not count.
    pub(crate) fn is_fault_free(&self, now: u64) -> bool {
        self.up && (self.faults.is_none() || self.faults.fail_sync) && now >= self.hung_until
    }
}

/// A replica: its files, and the core that has them open.
pub struct Replica {
    pub node: usize,
    pub id: ReplicaId,
    pub volume: VolumeId,
    /// The position of its mirror in the stripe.
    pub mirror: usize,
    mirror_id: MirrorId,
    pub blocks: u64,
    pub layout: Layout,
    pub disk: Disk,
    /// The files exist.
    files: bool,
    pub core: Option<ReplicaCore>,
    /// Incremented for each new core.
    boot: u32,
    pub is_open: bool,
    /// Its core has faulted, and waits to be reopened.
    pub is_faulted: bool,
    /// Its last core has flushed everything before it ended.
    has_stopped_cleanly: bool,
    /// Its core has failed to read a map page, and may be waiting to retry.
    has_unread_map: bool,
    /// Its list of unflushed checksums. It also outlasts a reboot, as where `/run` is on a disk.
    checksum_memory: Option<ChecksumMemory>,
    /// Counts the events that ended a page-cache generation. See `node::store::era`.
    cache_generation: u64,
    /// It was added to an existing mirror.
    is_added: bool,
    /// How to create the replica if its files turn out to be empty.
    creation_mode: Option<Create>,
    /// The earliest time for the next open.
    retry_at: u64,
    /// The replica was deleted because of its tombstone.
    pub gone: bool,
    /// A fault has deleted or rolled back some of its files.
    pub was_replaced: bool,
    pub observed: Observed,
    growth: Growth,
    /// A backup of its files, for the fault that restores a stale replica.
    image: Option<(Disk, Observed)>,
}

impl Replica {
    pub(crate) fn boot(&self) -> u32 {
        self.boot
    }

    /// The core has received `Ending`, and has become idle. One that could not finish its work has
    /// not stopped cleanly.
    pub(crate) fn note_clean_stop(&mut self) {
        self.has_stopped_cleanly = self.is_open && !self.is_faulted && !self.has_unread_map;
    }

    /// Whether a fault has deleted or rolled back its files, and no session has repaired it since.
    pub(crate) fn is_destroyed(&self) -> bool {
        self.was_replaced && self.observed.lacks_writes()
    }

    /// Decodes the pages of its bitmaps and its map.
    pub fn codec(&self) -> PageCodec {
        PageCodec {
            format: self.disk.format,
            replica: self.id,
        }
    }

    /// The newer copy of its superblock. With `durable`, the cache is lost first.
    pub fn superblock(&self, durable: bool) -> Option<Superblock> {
        let pages = [0, 1].map(|copy| {
            self.disk
                .meta
                .page(self.layout.superblock(copy) / PAGE, durable)
                .as_ref()
        });
        let known = pages
            .into_iter()
            .flatten()
            .filter_map(|page| Superblock::decode(page).ok());
        known.max_by_key(|superblock| superblock.generation)
    }
}

/// Every replica that the run has had. A replica keeps its index after it is deleted.
#[derive(Default)]
pub struct Replicas {
    all: Vec<Replica>,
    indices: BTreeMap<ReplicaId, usize>,
    /// An empty buffer for the outputs of the next step.
    outputs: Vec<Output>,
}

impl Replicas {
    pub(crate) fn index_of(&self, id: &ReplicaId) -> Option<usize> {
        self.indices.get(id).copied()
    }

    pub(crate) fn by_id(&self, id: &ReplicaId) -> Option<&Replica> {
        self.index_of(id).map(|index| &self.all[index])
    }

    fn add(&mut self, replica: Replica) -> usize {
        self.indices.insert(replica.id, self.all.len());
        self.all.push(replica);
        self.all.len() - 1
    }

    pub(crate) fn on_node(&self, node: usize) -> Vec<usize> {
        (0..self.len())
            .filter(|r| self.all[*r].node == node && !self.all[*r].gone)
            .collect()
    }

    /// Drops the core. Each of its disk operations takes effect or is dropped before another core
    /// opens the files (R1).
    fn end_core(&mut self, env: &mut Env, model: &mut Model, replica: usize) {
        self.interrupt_growth(env, model, replica);
        let r = &mut self.all[replica];
        r.boot += 1;
        r.core = None;
        r.is_open = false;
        r.retry_at = 0;
        let changed = r.disk.process_gone(&mut env.rng);
        r.observed.on_process_ended();
        let torn = r.disk.take_torn();
        r.observed.on_map_lost(torn.map_pages);
        for block in torn.blocks {
            model.mark_damaged(self, replica, block..block + 1);
        }
        for what in changed {
            self.disk_changed(env, model, replica, what);
        }
    }

    fn disk_changed(&mut self, env: &mut Env, model: &mut Model, replica: usize, changed: Changed) {
        if let Some((file, pages)) = changed {
            model.check_dirty_before_data(env, self, replica, file, pages);
        }
    }

    pub(crate) fn lose_cache(
        &mut self,
        env: &mut Env,
        gateways: &[Gateway],
        model: &mut Model,
        replica: usize,
    ) {
        model.allow_losses(gateways);
        let now = env.moment();
        let r = &mut self.all[replica];
        r.disk.lose_cache(&mut env.rng);
        r.observed.on_cache_lost(now);
        if !r.has_stopped_cleanly {
            Model::on_unclean_cache_loss(self, replica);
        }
        model.note_dirty_bitmap(self, replica);
        model.check_allocated(env, self, replica);
        model.check_old_contents(env, self, replica);
        model.check_snapshots_on(env, self, replica);
        model.cache_lost(self, replica);
    }

    /// Ends the replica's page-cache generation, as after a failed sync.
    fn end_cache_generation(
        &mut self,
        env: &mut Env,
        gateways: &[Gateway],
        model: &mut Model,
        replica: usize,
    ) {
        model.allow_losses(gateways);
        let now = env.moment();
        let r = &mut self.all[replica];
        r.cache_generation += 1;
        r.observed.on_cache_lost(now);
        Model::on_unclean_cache_loss(self, replica);
        model.cache_lost(self, replica);
    }

    /// Records the blocks that depend on metadata pages which the disk has failed to read.
    pub(crate) fn on_unread_metadata(
        &mut self,
        model: &mut Model,
        replica: usize,
        pages: Range<u64>,
    ) {
        let r = &mut self.all[replica];
        let presence = r.layout.presence(0) / PAGE;
        let map = r.layout.map(0) / PAGE;
        let blocks = r.blocks;
        if pages.end <= presence {
            return;
        }
        r.has_unread_map = true;
        if pages.start < map {
            r.observed.on_map_lost(0..r.layout.map_pages);
            model.mark_unreadable(self, replica);
        } else {
            r.observed.on_map_lost(pages.start - map..pages.end - map);
            let end = ((pages.end - map) * MAP_BLOCKS).min(blocks);
            model.mark_damaged(self, replica, (pages.start - map) * MAP_BLOCKS..end);
        }
    }

    fn begin_disk(
        &mut self,
        env: &mut Env,
        nodes: &mut [Node],
        model: &mut Model,
        replica: usize,
        op: OpId,
        io: DiskIo,
    ) {
        self.check_not_growing(env, replica);
        env.log(|| format!("  replica {replica} disk {} {}", op.0, show_io(&io)));
        model.check_dirty_before_version(env, self, replica, &io);
        check_named_before_overwrite(env, model, &self.all[replica], replica, &io);
        let r = &mut self.all[replica];
        let faults = &mut nodes[r.node].faults;
        let (mut micros, changed) = r.disk.begin(op, io, faults, &mut env.rng);
        if nodes[r.node].hung_volume == Some(r.volume) {
            micros += HANGS_FOR.start;
        }
        let boot = r.boot;
        self.disk_changed(env, model, replica, changed);
        env.after(
            micros,
            Event::DiskEnds {
                replica,
                boot,
                op: op.0,
            },
        );
    }
}

impl Deref for Replicas {
    type Target = [Replica];

    fn deref(&self) -> &[Replica] {
        &self.all
    }
}

impl DerefMut for Replicas {
    fn deref_mut(&mut self) -> &mut [Replica] {
        &mut self.all
    }
}

pub fn decode_header(head: &Bytes) -> Header {
    let bytes: &[u8; HEADER_LEN] = head[..HEADER_LEN].try_into().expect("a header's length");
    Header::decode(bytes).expect("our own header")
}

pub fn data_addr(node: usize) -> String {
    format!("node-{node}:7400")
}

pub(crate) fn node_of(addr: &str) -> usize {
    addr.trim_start_matches("node-")
        .trim_end_matches(":7400")
        .parse()
        .expect("an address of ours")
}

impl World {
    /// Starts a node's process: first its raft member, then its replicas as the metadata becomes
    /// known.
    pub fn start_node(&mut self, node: usize) {
        for (conn, direction, at) in
            self.net
                .refuse_stale(self.env.now(), Party::Node(node), &mut self.env.rng)
        {
            self.env.schedule(at, Event::Deliver { conn, direction });
        }
        let incarnation = self.env.rng.next();
        let n = &mut self.nodes[node];
        n.process += 1;
        n.up = true;
        n.confirms = false;
        n.incarnation = incarnation;
        let process = n.process;
        self.env
            .log(|| format!("node {node} starts, incarnation {incarnation:x}"));
        self.start_member(node);
        self.env.after(TICK, Event::NodeTick { node, process });
        // Like the real node, it opens the replicas in its raft snapshot without waiting for a
        // quorum.
        self.env.after(MS, Event::Agent { node, process });
    }

    pub(crate) fn node_starts(&mut self, node: usize, process: u32) {
        let is_due = !self.late_boots.keeps_off(node, self.env.now());
        if is_due && self.nodes[node].process == process && self.nodes[node].is_down() {
            self.start_node(node);
        }
    }

    /// Kills the node's process. With `power`, the host also loses its disk caches, and peers are
    /// not notified.
    pub fn kill_node(&mut self, node: usize, power: bool) {
        if self.nodes[node].is_down() {
            return;
        }
        self.env.log(|| {
            format!(
                "node {node} {}",
                if power { "loses power" } else { "is killed" }
            )
        });
        self.env.thaw(Party::Node(node));
        self.kill_member(node);
        self.relays.drop_matcher(node);
        let n = &mut self.nodes[node];
        n.process += 1;
        n.up = false;
        n.served.clear();
        n.lanes = Lanes::default();
        n.peers.clear();
        n.copies.clear();
        n.turns = Turns::default();
        n.wish = None;
        n.asked = None;
        if power {
            self.model.allow_losses(&self.gateways);
            self.nodes[node].boots += 1;
        }
        for replica in self.replicas_of(node) {
            self.replicas
                .end_core(&mut self.env, &mut self.model, replica);
            if power {
                self.replicas
                    .lose_cache(&mut self.env, &self.gateways, &mut self.model, replica);
            }
        }
        for (conn, direction) in self.net.of(Party::Node(node)) {
            if power {
                self.net.fall_silent(conn, Party::Node(node));
            } else {
                let reset = self.env.rng.chance(500);
                self.net.close(&mut self.env, conn, direction, reset);
            }
        }
    }

    fn open_core(&mut self, replica: usize, create: Option<Create>) {
        let r = &mut self.replicas[replica];
        let n = &self.nodes[r.node];
        r.boot += 1;
        r.disk.drop_clean();
        let config = Config {
            ids: ReplicaIds {
                cluster: cluster_id(),
                volume: r.volume,
                mirror: r.mirror_id,
                replica: r.id,
            },
            blocks: r.blocks,
            incarnation: Incarnation(n.incarnation),
            era: (u128::from(n.boots + 1) << 64 | u128::from(r.cache_generation)).to_le_bytes(),
            map_cache_pages: CACHE_PAGES,
        };
        let lengths = FileLengths {
            data: r.disk.data.bytes(),
            meta: r.disk.meta.bytes(),
        };
        let mut out = Vec::new();
        let core = r.core.insert(match create {
            Some(create) => ReplicaCore::create_as(r.disk.format, config, create, &mut out),
            None => ReplicaCore::open_as(r.disk.format, config, lengths, &mut out),
        });
        let new_memory = || {
            Arc::new(
                (0..CHECKSUM_MEMORY_WORDS)
                    .map(|_| AtomicU32::new(0))
                    .collect::<Vec<_>>(),
            ) as _
        };
        core.set_checksum_memory(r.checksum_memory.get_or_insert_with(new_memory).clone());
        core.set_log_pages(LOG_PAGES);
        core.set_bulk_copy_blocks(1);
        if (self.setup.tuning.file_nodes >> r.node) & 1 == 1 {
            r.disk.set_file();
            core.trust_punches();
        }
        if (self.setup.tuning.scattered_nodes >> r.node) & 1 == 1 {
            core.treat_writes_as_scattered();
        }
        if self
            .setup
            .snapshots
            .is_some_and(|snapshots| snapshots.small_areas)
        {
            core.set_area_limits(AreaLimits::SMALL);
        }
        r.is_faulted = false;
        r.has_stopped_cleanly = false;
        r.has_unread_map = false;
        r.is_open = false;
        self.env
            .log(|| format!("replica {replica} opens, {create:?}"));
        self.limit_folds(replica, 0);
        self.convert_if_due(replica);
        self.replica_outputs(replica, out);
    }

    /// Reopens a replica. After a fault this drops the cache, which loses what the failed sync did
    /// not write.
    pub(crate) fn replica_opens(&mut self, replica: usize, boot: u32) {
        if self.replicas[replica].boot != boot {
            return;
        }
        if !self.replicas[replica]
            .core
            .as_ref()
            .is_some_and(ReplicaCore::is_quiet)
        {
            return self
                .env
                .after(REOPEN, Event::ReplicaOpens { replica, boot });
        }
        self.replicas
            .lose_cache(&mut self.env, &self.gateways, &mut self.model, replica);
        self.open_core(replica, None);
    }

    pub(crate) fn node_tick(&mut self, node: usize, process: u32) {
        if self.nodes[node].process != process {
            return;
        }
        for replica in self.replicas_of(node) {
            self.note_tick(replica);
            self.convert_if_due(replica);
            self.replica_step(replica, Input::Tick);
        }
        self.tick_matcher(node);
        self.env.after(TICK, Event::NodeTick { node, process });
        let waits = |r: &usize| {
            self.replicas[*r].core.is_none() && self.env.now() >= self.replicas[*r].retry_at
        };
        if self.setup.resizes || self.replicas_of(node).iter().any(waits) {
            self.agent(node, process);
        }
    }

    pub(crate) fn disk_ends(&mut self, replica: usize, boot: u32, op: OpId) {
        if self.replicas[replica].boot != boot {
            return;
        }
        if op == UNPLUG {
            return self.replica_step(replica, Input::Unplug);
        }
        self.sometimes_preview_power_cut(replica);
        let r = &mut self.replicas[replica];
        let touched = r.disk.touches(op);
        let in_area = r.disk.area_blocks(op);
        let syncs = r.disk.is_sync(op);
        let reads = r.disk.is_read(op);
        let (result, changed) = r.disk.end(op, &mut self.env.rng);
        self.env.log(|| {
            format!(
                "  replica {replica} disk {} {}",
                op.0,
                if result.is_ok() { "done" } else { "FAILED" }
            )
        });
        if result.is_err() {
            match touched {
                Some((FileKind::Data, pages)) => {
                    self.model.mark_damaged(&self.replicas, replica, pages)
                }
                Some((FileKind::Meta, pages)) if reads => {
                    self.replicas
                        .on_unread_metadata(&mut self.model, replica, pages)
                }
                // A version of zeroes is not recognised by its contents.
                Some((FileKind::Area, pages)) if reads && in_area.len() < pages.clone().count() => {
                    self.model.mark_unreadable(&self.replicas, replica);
                }
                _ => {}
            }
            for block in in_area {
                self.model
                    .mark_damaged(&self.replicas, replica, block..block + 1);
            }
        }
        self.replicas
            .disk_changed(&mut self.env, &mut self.model, replica, changed);
        if syncs {
            self.model.note_dirty_bitmap(&mut self.replicas, replica);
            self.model.note_corruption(
                &self.env,
                &mut self.counters,
                &mut self.replicas,
                &self.gateways,
                replica,
            );
            self.model
                .check_allocated(&mut self.env, &mut self.replicas, replica);
            self.model
                .check_old_contents(&mut self.env, &self.replicas, replica);
        }
        self.replica_step(replica, Input::DiskDone { op, result });
    }

    pub(crate) fn replica_step(&mut self, replica: usize, input: Input) {
        let share = self.pool_share(self.replicas[replica].node);
        let now = self.env.clock(Party::Node(self.replicas[replica].node));
        if let Input::Request {
            attach, request, ..
        } = &input
        {
            self.model.on_request(
                &self.env,
                &mut self.replicas,
                replica,
                attach.epoch,
                request,
            );
        }
        let r = &mut self.replicas.all[replica];
        if let Input::Request { request, .. } = &input
            && self.setup.snapshots.is_some()
        {
            let volume = r.volume;
            let mirror = r.mirror;
            r.disk.area.note_request(request, |at| {
                self.model.may_be_certified(volume, mirror, at)
            });
        }
        let Some(core) = &mut r.core else { return };
        // The real driver plugs a core for each batch of inputs.
        let may_plug = r.disk.format.has_log() && !matches!(input, Input::Unplug);
        let plugged = may_plug && self.env.rng.chance(200) && core.plug();
        let boot = r.boot;
        let mut out = std::mem::take(&mut self.replicas.outputs);
        core.set_pool_share(Some(share));
        core.step(now, input, &mut out);
        if plugged {
            let micros = self.env.rng.below(200);
            self.env.after(
                micros,
                Event::DiskEnds {
                    replica,
                    boot,
                    op: UNPLUG.0,
                },
            );
        }
        self.replica_outputs(replica, out);
        self.follow_folds(replica);
    }

    fn replica_outputs(&mut self, replica: usize, mut out: Vec<Output>) {
        let node = self.replicas[replica].node;
        for output in out.drain(..) {
            match output {
                Output::Reply {
                    conn,
                    channel,
                    tag,
                    attach,
                    mut reply,
                } => {
                    if let Reply::Attached(info) = &mut reply {
                        info.grants_turns = self.has_budget(node);
                    }
                    self.end_timed_turn(
                        node,
                        Holder::Request {
                            conn: conn.0,
                            channel,
                            tag,
                        },
                    );
                    self.env.log(|| {
                        format!(
                            "  replica {replica} -> conn {} {attach} #{tag} {}",
                            conn.0,
                            show_reply(&reply)
                        )
                    });
                    match &reply {
                        Reply::Failed {
                            kind,
                            code: Code::NoSpace,
                            ..
                        } if *kind != Kind::Grow && !self.replicas[replica].disk.was_full => {
                            let what = format!(
                                "replica {replica} has no space, although its pool has never been full"
                            );
                            self.env.fail(Checker::Refused, what);
                        }
                        Reply::Failed {
                            code: Code::WriteFailed | Code::NoSpace,
                            ..
                        } => {
                            self.replicas[replica]
                                .observed
                                .on_refused(self.env.moment());
                        }
                        Reply::Failed { .. } => {}
                        // A snapshot reader has no attach (S8).
                        _ if attach == AttachId::default() => {}
                        _ => check_fenced(&mut self.env, &mut self.replicas, replica, attach),
                    }
                    if let Reply::Attached(_) = &reply {
                        check_drained(&mut self.env, &self.replicas, replica, attach);
                        check_epoch_stored(&mut self.env, &self.replicas, replica, attach);
                    }
                    self.answer_frame(conn.0, channel, tag, attach, &reply);
                }
                Output::Disk { op, io } => self.replicas.begin_disk(
                    &mut self.env,
                    &mut self.nodes,
                    &mut self.model,
                    replica,
                    op,
                    io,
                ),
                Output::Grow { blocks, .. } => {
                    self.replicas
                        .begin_growth(&mut self.env, &self.nodes, replica, blocks)
                }
                Output::SendCopy { to, token, request } => {
                    self.begin_copy(replica, &to, token, request)
                }
                Output::CloseConnection { conn, reason } => {
                    self.env.fail(
                        Checker::Bounds,
                        format!("R11: node {node} closes connection {}: {reason}", conn.0),
                    );
                }
                Output::Opened(report) => {
                    self.replicas[replica].is_open = true;
                    self.env
                        .log(|| format!("replica {replica} open: {report:?}"));
                    self.model.note_dirty_bitmap(&mut self.replicas, replica);
                    self.model.history_opened(
                        &mut self.env,
                        &mut self.replicas,
                        replica,
                        report.lost_history,
                    );
                    self.model
                        .replica_opened(&self.env, &self.replicas, replica);
                    self.replicas[replica].disk.area.dropped.clear();
                    self.wake_agent(node);
                }
                Output::OpenFailed(error) => {
                    self.env
                        .log(|| format!("replica {replica} can't be opened: {error}"));
                    self.replicas
                        .end_core(&mut self.env, &mut self.model, replica);
                    self.replicas[replica].retry_at = self.env.now() + REOPEN;
                    if matches!(error, OpenError::Disk { .. }) {
                        self.replicas.end_cache_generation(
                            &mut self.env,
                            &self.gateways,
                            &mut self.model,
                            replica,
                        );
                    }
                    match self.replicas[replica].creation_mode {
                        Some(create) if is_unmade(&error) => {
                            return self.make_files(replica, create);
                        }
                        _ if is_unmade(&error) || matches!(error, OpenError::Disk { .. }) => {}
                        _ => self.env.fail(
                            Checker::Files,
                            format!("replica {replica} can't be opened: {error}"),
                        ),
                    }
                    return;
                }
                Output::Faulted(reason) => {
                    self.env
                        .log(|| format!("replica {replica} faulted: {reason}"));
                    self.replicas[replica].is_faulted = true;
                    let boot = self.replicas[replica].boot;
                    self.replicas.end_cache_generation(
                        &mut self.env,
                        &self.gateways,
                        &mut self.model,
                        replica,
                    );
                    self.env
                        .after(REOPEN, Event::ReplicaOpens { replica, boot });
                }
                Output::EraOver => self.replicas.end_cache_generation(
                    &mut self.env,
                    &self.gateways,
                    &mut self.model,
                    replica,
                ),
                Output::Notice(notice) => {
                    self.env.log(|| format!("  replica {replica} {notice:?}"))
                }
            }
        }
        if self.replicas.outputs.capacity() < out.capacity() {
            self.replicas.outputs = out;
        }
    }

    pub(crate) fn answer_frame(
        &mut self,
        conn: u64,
        channel: u32,
        tag: u64,
        attach: AttachId,
        reply: &Reply,
    ) {
        let via = match (self.net.conn(conn).map(|it| it.listener), reply.kind()) {
            (Some(Party::Node(node)), kind)
                if !matches!(kind, Kind::Ping | Kind::Lane | Kind::Payload) =>
            {
                let request = RequestKey::new(channel, tag);
                self.nodes[node].lanes.on_reply(ConnId(conn), request)
            }
            _ => Lane::whole(ConnId(conn)),
        };
        let frame = reply.encode(via.channel(channel), attach, tag);
        self.send_frame(via.conn.0, Direction::Reverse, frame);
    }
}
