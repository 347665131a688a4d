//! A simulated storage node: a thin driver for its replica cores, and the agent that creates, opens and deletes
//! replicas according to the metadata. Its raft member is in `voter`.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use client::forward::Observation;
use node::control::ReplicaWish;
use node::control::agent::{ReplicaAssignment, assignments};
use node::control::core::{Reply as ControlReply, Request as ControlRequest};
use node::data::copy_window::Due;
use node::data::matcher::Matcher;
use node::data::plane::{is_unmade, made_as};
use node::metadata::Command;
use node::replica::format::PageCodec;
use node::replica::layout::Layout;
use node::replica::{
    Config, ConnId, CopyError, CopyToken, Create, DiskIo, FileKind, FileLengths, Format, Input, Notice, OpId,
    OpenError, Output, ReplicaCore, ReplicaIds,
};
use node::store::Found;
use proto::cluster::{Pool, Refusal, RequestId};
use proto::flow::{COPYING_TAG, Heartbeat, KEEPALIVE_TAG};
use proto::frame::{Code, CopyTarget, HEADER_LEN, Header, Kind, PeerRole, Reply, Request};
use proto::id::{AttachId, Incarnation, MirrorId, NodeId, RegionIndex, ReplicaId, VolumeId};
use proto::limits::{BLOCK_SIZE, REGION_BLOCKS};
use uuid::Uuid;

use super::checker::Checker;
use super::disk::{Changed, Disk, DiskFaults, LOG_PAGES};
use super::event::Event;
use super::invariants::Observed;
use super::net::{Direction, Packet, Party};
use super::resize::Growth;
use super::voter::control_addr;
use super::world::{MS, SECOND, World, cluster_id};

const TICK: u64 = 250 * MS;
/// How long a node waits for a peer's reply to a copy.
const COPY_TIMEOUT: u64 = 3 * SECOND;
/// Timeout for connecting to a peer.
pub const DIAL_TIMEOUT: u64 = 1_500 * MS;
/// The map cache limit. It is small, so that pages are often evicted and reloaded.
const CACHE_PAGES: usize = 2;
/// The number of the event that ends a batch of requests. No disk operation has it.
const UNPLUG: OpId = OpId(0);
/// Delay before reopening a faulted replica, and between failed attempts.
const REOPEN: u64 = 500 * MS;
/// Delay before the agent retries a command that was not applied.
const AGENT_RETRY: u64 = 200 * MS;
/// Limit on copies that await a reply (R11), as in the real driver.
const MAX_COPIES: usize = 1024;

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
    pub process: u32,
    pub up: bool,
    /// The faults that currently affect the node's disks.
    pub faults: DiskFaults,
    /// Operations on a hung disk may be outstanding until this time.
    pub hung_until: u64,
    /// The number of reboots, most of them after power cuts.
    pub boots: u32,
    incarnation: u64,
    served: BTreeMap<u64, Served>,
    peers: BTreeMap<(usize, VolumeId), Peer>,
    copies: BTreeMap<u64, Copy>,
    next_copy: u64,
    /// The agent has sent a command to confirm that the locally applied metadata is current.
    confirms: bool,
    /// The command that the agent wants applied.
    wish: Option<(RequestId, Command)>,
    /// The ticket under which it submitted that command.
    pub(super) asked: Option<u64>,
}

impl Node {
    /// Whether the node's process is not running.
    pub fn is_down(&self) -> bool {
        !self.up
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
    pub boot: u32,
    pub is_open: bool,
    /// Its core has faulted, and waits to be reopened.
    is_faulted: bool,
    /// Counts the events that ended a page-cache generation. See `node::store::era`.
    pub cache_generation: u64,
    /// It was added to an existing mirror.
    is_added: bool,
    /// How to create the replica if its files turn out to be empty.
    unmade: Option<Create>,
    /// The earliest time for the next open.
    retry_at: u64,
    /// The replica was deleted because of its tombstone.
    pub gone: bool,
    pub observed: Observed,
    pub growth: Growth,
    /// A backup of its files, for the fault that restores a stale replica.
    pub image: Option<(Disk, Observed)>,
}

impl Replica {
    /// Decodes the pages of its bitmaps and its map.
    pub fn codec(&self) -> PageCodec {
        PageCodec { format: self.disk.format, replica: self.id }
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
    pub fn index_of(&self, id: &ReplicaId) -> Option<usize> {
        self.indices.get(id).copied()
    }

    pub fn by_id(&self, id: &ReplicaId) -> Option<&Replica> {
        self.index_of(id).map(|index| &self.all[index])
    }

    fn add(&mut self, replica: Replica) -> usize {
        self.indices.insert(replica.id, self.all.len());
        self.all.push(replica);
        self.all.len() - 1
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

pub(super) fn node_of(addr: &str) -> usize {
    addr.trim_start_matches("node-").trim_end_matches(":7400").parse().expect("an address of ours")
}

impl World {
    /// Starts a node's process: first its raft member, then its replicas as the metadata becomes known.
    pub fn start_node(&mut self, node: usize) {
        for (conn, direction, at) in self.net.refuse_stale(self.time.now(), Party::Node(node), &mut self.rng) {
            self.time.schedule(at, Event::Deliver { conn, direction });
        }
        let incarnation = self.rng.next();
        let n = &mut self.nodes[node];
        n.process += 1;
        n.up = true;
        n.confirms = false;
        n.incarnation = incarnation;
        let process = n.process;
        self.log(|| format!("node {node} starts, incarnation {incarnation:x}"));
        self.start_member(node);
        self.after(TICK, Event::NodeTick { node, process });
        // Like the real node, it opens the replicas in its raft snapshot without waiting for a quorum.
        self.after(MS, Event::Agent { node, process });
    }

    /// Kills the node's process. With `power`, the host also loses its disk caches, and peers are not notified.
    pub fn kill_node(&mut self, node: usize, power: bool) {
        if self.nodes[node].is_down() {
            return;
        }
        self.log(|| format!("node {node} {}", if power { "loses power" } else { "is killed" }));
        self.processes.thaw(Party::Node(node));
        self.kill_member(node);
        self.relays.matchers.remove(&node);
        let n = &mut self.nodes[node];
        n.process += 1;
        n.up = false;
        n.served.clear();
        n.peers.clear();
        n.copies.clear();
        (n.wish, n.asked) = (None, None);
        if power {
            self.allow_losses();
            self.nodes[node].boots += 1;
        }
        for replica in self.replicas_of(node) {
            self.end_core(replica);
            if power {
                self.lose_cache(replica);
            }
        }
        for (conn, direction) in self.net.of(Party::Node(node)) {
            if power {
                self.net.fall_silent(conn, Party::Node(node));
            } else {
                let reset = self.rng.chance(500);
                self.close(conn, direction, reset);
            }
        }
    }

    pub fn replicas_of(&self, node: usize) -> Vec<usize> {
        (0..self.replicas.len()).filter(|r| self.replicas[*r].node == node && !self.replicas[*r].gone).collect()
    }

    /// Drops the core. Each of its disk operations takes effect or is dropped before another core opens the files (R1).
    fn end_core(&mut self, replica: usize) {
        self.interrupt_growth(replica);
        let r = &mut self.replicas[replica];
        r.boot += 1;
        r.core = None;
        r.is_open = false;
        r.retry_at = 0;
        let changed = r.disk.process_gone(&mut self.rng);
        for what in changed {
            self.disk_changed(replica, what);
        }
    }

    fn lose_cache(&mut self, replica: usize) {
        self.allow_losses();
        let now = self.time.moment();
        let r = &mut self.replicas[replica];
        r.disk.lose_cache(&mut self.rng);
        r.observed.lost_at = now;
        self.note_dirty_bitmap(replica);
        self.check_allocated(replica);
        self.check_old_contents(replica);
        self.cache_lost(replica);
    }

    /// Ends the replica's page-cache generation, as after a failed sync.
    fn end_cache_generation(&mut self, replica: usize) {
        self.allow_losses();
        let now = self.time.moment();
        let r = &mut self.replicas[replica];
        r.cache_generation += 1;
        r.observed.lost_at = now;
        self.cache_lost(replica);
    }

    // ---- the agent ------------------------------------------------------------------------------------------

    /// Creates, opens and deletes replicas according to the metadata that this node has applied.
    pub(super) fn agent(&mut self, node: usize, process: u32) {
        if self.nodes[node].process != process || self.nodes[node].asked.is_some() {
            return;
        }
        if let Some((request, command)) = self.nodes[node].wish.clone() {
            return self.agent_asks(node, ControlRequest::Forward(request, command));
        }
        let Some(core) = &self.members[node].core else { return };
        let id = NodeId(node as u64 + 1);
        if !core.machine().members().contains_key(&id) {
            return;
        }
        let (view, confirmed) = (core.machine().view(false), core.is_confirmed());
        if !confirmed && !self.nodes[node].confirms {
            self.nodes[node].confirms = true;
            let (control_addr, data_addr) = (control_addr(node), data_addr(node));
            return self.agent_wants(node, view.revision, Command::UpdateMember { node: id, control_addr, data_addr });
        }
        if core.machine().pools_of(id).next().is_none() {
            let capacity = self.setup.pool_bytes;
            let pool = |name: &&str| Pool {
                node: id,
                name: (*name).into(),
                kind: "file".into(),
                path: "/p".into(),
                capacity,
                free: capacity,
                detail: None,
            };
            let pools = self.setup.pools_of(node).iter().map(pool).collect();
            return self.agent_wants(node, view.revision, Command::ReportPools { node: id, pools });
        }
        if let Some(report) = self.extend_storage(node, &view) {
            return self.agent_wants(node, view.revision, report);
        }
        for placed in assignments(&view, id) {
            let replica = placed.replica;
            match placed.wish {
                ReplicaWish::Keep { created } => {
                    let placed = if created { placed } else { node::control::resize::as_stored(&view, &placed) };
                    let at = self.register_replica(node, &placed);
                    let r = &mut self.replicas[at];
                    r.growth.placed = placed.size / BLOCK_SIZE;
                    // A replica is not opened while the node's metadata is older than its size.
                    let may_open = (created || confirmed) && r.growth.placed >= r.blocks;
                    if r.core.is_none() && self.time.now() >= r.retry_at && may_open {
                        self.open_files(at, created, confirmed);
                    }
                    if !created && self.replicas[at].is_open {
                        return self.agent_wants(node, view.revision, Command::ReplicaReady { node: id, replica });
                    }
                }
                ReplicaWish::Delete { .. } => {
                    self.delete_files(replica);
                    return self.agent_wants(node, view.revision, Command::ReplicaDeleted { node: id, replica });
                }
            }
        }
    }

    fn agent_wants(&mut self, node: usize, since: u64, command: Command) {
        let request = self.new_request(since);
        self.nodes[node].wish = Some((request, command.clone()));
        self.agent_asks(node, ControlRequest::Forward(request, command));
    }

    pub(super) fn agent_answered(&mut self, node: usize, ticket: u64, answer: Result<ControlReply, Refusal>) {
        let n = &mut self.nodes[node];
        if n.asked != Some(ticket) {
            return;
        }
        n.asked = None;
        // After a definite refusal the volume may have been deleted, which the next view will show.
        let again = answer.is_err_and(|refusal| refusal.may_retry());
        if !again {
            n.wish = None;
        }
        let process = n.process;
        self.after(if again { AGENT_RETRY } else { MS }, Event::Agent { node, process });
    }

    /// Returns the simulator's index for a replica placed on this node, registering it if necessary.
    fn register_replica(&mut self, node: usize, placed: &ReplicaAssignment) -> usize {
        if let Some(at) = self.replicas.index_of(&placed.replica) {
            return at;
        }
        let blocks = placed.size / BLOCK_SIZE;
        let layout = Layout::new(blocks);
        let format = match self.setup.layout_4_nodes >> node & 1 {
            0 => Format::V3,
            _ if (self.setup.seed / 2 + node as u64) % 5 == 4 => Format::V4(Uuid::nil()),
            _ => Format::V5(Uuid::nil()),
        };
        self.replicas.add(Replica {
            node,
            id: placed.replica,
            volume: placed.volume,
            mirror: placed.mirror_index as usize,
            mirror_id: placed.mirror,
            blocks,
            layout,
            disk: Disk::new(&layout).with_format(format),
            files: false,
            core: None,
            boot: 0,
            is_open: false,
            is_faulted: false,
            cache_generation: 0,
            is_added: placed.is_added,
            unmade: None,
            retry_at: 0,
            gone: false,
            observed: Observed::new(&layout),
            growth: Growth::default(),
            image: None,
        })
    }

    /// Mirrors the real data plane. A new replica is created and an existing one is opened. A replica is recreated only
    /// if its files are lost and the metadata is no older than this process.
    fn open_files(&mut self, replica: usize, created: bool, confirmed: bool) {
        let r = &mut self.replicas[replica];
        if r.gone {
            if !created || confirmed {
                self.fail(Checker::Files, format!("replica {replica} is made again, though its volume is deleted"));
            }
            return;
        }
        let written = (0..r.layout.data_len() / BLOCK_SIZE).any(|page| r.disk.data.cached(page).is_some());
        let found = Found { data: r.files && written, meta: r.files };
        r.unmade = match created {
            false => Some(made_as(found, if r.is_added { Create::Lost } else { Create::Clean })),
            true if confirmed => Some(made_as(found, Create::Lost)),
            true => None,
        };
        match (found.meta, r.unmade) {
            (true, _) => self.open_core(replica, None),
            (false, Some(create)) => self.make_files(replica, create),
            // The files are gone, and the replica may no longer belong here. It is unavailable until the metadata is
            // confirmed.
            (false, None) => r.retry_at = self.time.now() + REOPEN,
        }
    }

    fn make_files(&mut self, replica: usize, create: Create) {
        self.set_size(replica, self.replicas[replica].growth.placed.max(self.replicas[replica].blocks));
        self.files_replaced(replica);
        let r = &mut self.replicas[replica];
        r.files = true;
        match r.disk.format {
            Format::V3 => r.disk.wipe_meta(),
            format if create == Create::Rebuilt => r.disk.format_container(format),
            Format::V4(_) => r.disk.format_container(Format::V4(Uuid::from_u64_pair(self.rng.next(), 1))),
            Format::V5(_) => r.disk.format_container(Format::V5(Uuid::from_u64_pair(self.rng.next(), 1))),
        }
        let (lost_at, lacks) = (r.observed.lost_at, r.observed.lacks);
        r.observed = Observed::new(&r.layout);
        (r.observed.lost_at, r.observed.lacks) = (lost_at, lacks);
        self.open_core(replica, Some(create));
    }

    fn delete_files(&mut self, replica: ReplicaId) {
        let Some(at) = self.replicas.index_of(&replica) else { return };
        if self.replicas[at].gone {
            return;
        }
        self.log(|| format!("replica {at} is deleted"));
        self.end_core(at);
        let r = &mut self.replicas[at];
        r.gone = true;
        r.files = false;
        r.disk.replace(Disk::gone());
    }

    /// Deletes a replica's files while its node is down.
    pub fn lose_files(&mut self, replica: usize) {
        self.allow_losses();
        self.log(|| format!("replica {replica} has lost its files"));
        let now = self.time.moment();
        let r = &mut self.replicas[replica];
        assert!(r.core.is_none(), "files are lost under a running process");
        r.files = false;
        r.disk.replace(Disk::new(&r.layout).with_format(r.disk.format));
        r.observed = Observed::new(&r.layout);
        r.observed.lost_at = now;
        self.cache_lost(replica);
    }

    fn open_core(&mut self, replica: usize, create: Option<Create>) {
        let r = &mut self.replicas[replica];
        let n = &self.nodes[r.node];
        r.boot += 1;
        r.disk.drop_clean();
        let config = Config {
            ids: ReplicaIds { cluster: cluster_id(), volume: r.volume, mirror: r.mirror_id, replica: r.id },
            blocks: r.blocks,
            incarnation: Incarnation(n.incarnation),
            era: (u128::from(n.boots + 1) << 64 | u128::from(r.cache_generation)).to_le_bytes(),
            map_cache_pages: CACHE_PAGES,
        };
        let lengths = FileLengths { data: r.disk.data.bytes(), meta: r.disk.meta.bytes() };
        let mut out = Vec::new();
        let core = r.core.insert(match create {
            Some(create) => ReplicaCore::create_as(r.disk.format, config, create, &mut out),
            None => ReplicaCore::open_as(r.disk.format, config, lengths, &mut out),
        });
        core.set_log_pages(LOG_PAGES);
        core.set_bulk_copy_blocks(1);
        r.is_faulted = false;
        r.is_open = false;
        self.log(|| format!("replica {replica} opens, {create:?}"));
        self.replica_outputs(replica, out);
    }

    /// Reopens a replica. After a fault this drops the cache, which loses what the failed sync did not write.
    pub(super) fn replica_opens(&mut self, replica: usize, boot: u32) {
        if self.replicas[replica].boot != boot {
            return;
        }
        if !self.replicas[replica].core.as_ref().is_some_and(ReplicaCore::is_quiet) {
            return self.after(REOPEN, Event::ReplicaOpens { replica, boot });
        }
        self.lose_cache(replica);
        self.open_core(replica, None);
    }

    pub(super) fn node_tick(&mut self, node: usize, process: u32) {
        if self.nodes[node].process != process {
            return;
        }
        for replica in self.replicas_of(node) {
            self.replica_step(replica, Input::Tick);
        }
        self.tick_matcher(node);
        self.after(TICK, Event::NodeTick { node, process });
        let waits = |r: &usize| self.replicas[*r].core.is_none() && self.time.now() >= self.replicas[*r].retry_at;
        if self.setup.resizes || self.replicas_of(node).iter().any(waits) {
            self.agent(node, process);
        }
    }

    pub(super) fn disk_ends(&mut self, replica: usize, boot: u32, op: OpId) {
        if self.replicas[replica].boot != boot {
            return;
        }
        if op == UNPLUG {
            return self.replica_step(replica, Input::Unplug);
        }
        let r = &mut self.replicas[replica];
        let touched = r.disk.touches(op);
        let syncs = r.disk.is_sync(op);
        let (result, changed) = r.disk.end(op, &mut self.rng);
        self.log(|| format!("  replica {replica} disk {} {}", op.0, if result.is_ok() { "done" } else { "FAILED" }));
        if let (Err(_), Some((FileKind::Data, pages))) = (&result, &touched) {
            self.mark_damaged(replica, pages.clone());
        }
        self.disk_changed(replica, changed);
        if syncs {
            self.note_dirty_bitmap(replica);
            self.note_corruption(replica);
            self.check_allocated(replica);
            self.check_old_contents(replica);
        }
        self.replica_step(replica, Input::DiskDone { op, result });
    }

    pub(super) fn replica_step(&mut self, replica: usize, input: Input) {
        let now = self.clock(Party::Node(self.replicas[replica].node));
        let r = &mut self.replicas.all[replica];
        let Some(core) = &mut r.core else { return };
        // The real driver plugs a core for each batch of inputs.
        let may_plug = r.disk.format.has_log() && !matches!(input, Input::Unplug);
        let (plugged, boot) = (may_plug && self.rng.chance(200) && core.plug(), r.boot);
        let mut out = std::mem::take(&mut self.replicas.outputs);
        core.step(now, input, &mut out);
        if plugged {
            let micros = self.rng.below(200);
            self.after(micros, Event::DiskEnds { replica, boot, op: UNPLUG.0 });
        }
        self.replica_outputs(replica, out);
    }

    fn replica_outputs(&mut self, replica: usize, mut out: Vec<Output>) {
        let node = self.replicas[replica].node;
        for output in out.drain(..) {
            match output {
                Output::Reply { conn, channel, tag, attach, reply } => {
                    self.log(|| {
                        format!("  replica {replica} -> conn {} {attach} #{tag} {}", conn.0, show_reply(&reply))
                    });
                    match &reply {
                        Reply::Failed { code: Code::WriteFailed | Code::NoSpace, .. } => {
                            self.replicas[replica].observed.refused_at = self.time.moment();
                        }
                        Reply::Failed { .. } => {}
                        _ => self.check_fenced(replica, attach),
                    }
                    if let Reply::Attached(_) = &reply {
                        self.check_drained(replica, attach);
                        self.check_epoch_stored(replica, attach);
                    }
                    self.answer_frame(conn.0, channel, tag, attach, &reply);
                }
                Output::Disk { op, io } => self.begin_disk(replica, op, io),
                Output::Grow { blocks, .. } => self.begin_growth(replica, blocks),
                Output::SendCopy { to, token, request } => self.begin_copy(replica, &to, token, request),
                Output::CloseConnection { conn, reason } => {
                    self.fail(Checker::Bounds, format!("R11: node {node} closes connection {}: {reason}", conn.0));
                }
                Output::Opened(report) => {
                    self.replicas[replica].is_open = true;
                    self.log(|| format!("replica {replica} open: {report:?}"));
                    self.note_dirty_bitmap(replica);
                    self.replica_opened(replica);
                    let process = self.nodes[node].process;
                    self.after(MS, Event::Agent { node, process });
                }
                Output::OpenFailed(error) => {
                    self.log(|| format!("replica {replica} can't be opened: {error}"));
                    self.end_core(replica);
                    self.replicas[replica].retry_at = self.time.now() + REOPEN;
                    if matches!(error, OpenError::Disk { .. }) {
                        self.end_cache_generation(replica);
                    }
                    match self.replicas[replica].unmade {
                        Some(create) if is_unmade(&error) => return self.make_files(replica, create),
                        _ if is_unmade(&error) || matches!(error, OpenError::Disk { .. }) => {}
                        _ => self.fail(Checker::Files, format!("replica {replica} can't be opened: {error}")),
                    }
                    return;
                }
                Output::Faulted(reason) => {
                    self.log(|| format!("replica {replica} faulted: {reason}"));
                    self.replicas[replica].is_faulted = true;
                    let boot = self.replicas[replica].boot;
                    self.end_cache_generation(replica);
                    self.after(REOPEN, Event::ReplicaOpens { replica, boot });
                }
                Output::EraOver => self.end_cache_generation(replica),
                Output::Notice(notice) => {
                    self.log(|| format!("  replica {replica} {notice:?}"));
                    if let Notice::ReadFailed { block } = notice {
                        self.unreadable(replica, block.0);
                    }
                }
            }
        }
        if self.replicas.outputs.capacity() < out.capacity() {
            self.replicas.outputs = out;
        }
    }

    pub(super) fn answer_frame(&mut self, conn: u64, channel: u32, tag: u64, attach: AttachId, reply: &Reply) {
        let encoded = reply.encode(channel, attach, tag);
        self.fold(&encoded.head);
        self.send(conn, Direction::Reverse, Packet::Frame(encoded.head, encoded.payload));
    }

    fn begin_disk(&mut self, replica: usize, op: OpId, io: DiskIo) {
        self.check_not_growing(replica);
        self.log(|| format!("  replica {replica} disk {} {}", op.0, show_io(&io)));
        let r = &mut self.replicas[replica];
        let faults = &mut self.nodes[r.node].faults;
        let (micros, changed) = r.disk.begin(op, io, faults, &mut self.rng);
        let boot = r.boot;
        self.disk_changed(replica, changed);
        self.after(micros, Event::DiskEnds { replica, boot, op: op.0 });
    }

    // ---- connections ----------------------------------------------------------------------------------------

    pub(super) fn node_receives(&mut self, node: usize, conn: u64, direction: Direction, packet: Packet) {
        if self.nodes[node].is_down() {
            return;
        }
        match (direction, packet) {
            (Direction::Forward, Packet::Frame(head, payload)) => self.requested(node, conn, &head, payload),
            (Direction::Forward, Packet::End) => {
                self.close(conn, Direction::Reverse, false);
                self.drop_connection(node, conn);
            }
            (Direction::Reverse, Packet::Frame(head, payload)) => {
                let header = decode_header(&head);
                let reply = Reply::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
                // Tag 0 belongs to the handshake.
                let Some(copy) = self.nodes[node].copies.remove(&header.tag) else { return };
                let result = match reply {
                    Reply::Done(_) => Ok(()),
                    Reply::Failed { code, .. } => Err(CopyError::Refused(code)),
                    other => panic!("{other:?} answers a copy"),
                };
                self.copy_ended(copy, result);
            }
            (Direction::Reverse, Packet::End) => {
                self.close(conn, Direction::Forward, false);
                let peers = &mut self.nodes[node].peers;
                let gone = peers.iter().find(|(_, p)| matches!(p, Peer::Up(c) if *c == conn)).map(|(key, _)| *key);
                if let Some((peer, volume)) = gone {
                    peers.remove(&(peer, volume));
                    self.copies_failed(node, peer, volume);
                }
            }
        }
    }

    /// Part of a request has arrived.
    pub(super) fn node_hears(&mut self, node: usize, conn: u64) {
        let now = self.clock(Party::Node(node));
        let Some(served) = self.nodes[node].served.get_mut(&conn) else { return };
        if served.role == PeerRole::Gateway && served.heartbeat.on_received(now) {
            for replica in served.channels.values().copied().collect::<Vec<_>>() {
                self.replica_step(replica, Input::Heard { conn: ConnId(conn) });
            }
            self.answer_frame(conn, 0, KEEPALIVE_TAG, AttachId::default(), &Reply::Done(Kind::Ping));
        }
    }

    /// The node's answer to a partner that asks about the volume's owner.
    pub(super) fn observe(&self, node: usize, volume: VolumeId, owner: usize) -> Observation {
        let is_owners = |conn: u64| self.net.conn(conn).is_some_and(|conn| conn.dialler == Party::Gateway(owner));
        let served =
            self.nodes[node].served.iter().filter(|(conn, served)| served.volume == volume && is_owners(**conn));
        let is_intact = |r: &&Replica| r.is_open && r.core.as_ref().is_some_and(|core| core.dirty_regions().1 == 0);
        let here = self.replicas.iter().filter(|r| (r.node, r.volume) == (node, volume) && !r.is_faulted);
        Observation {
            node: NodeId(node as u64 + 1),
            silent_ms: served.map(|(_, served)| (self.time.now() - served.heard_at) / MS).min(),
            intact: Some(here.filter(is_intact).map(|r| r.id).collect()),
        }
    }

    /// Closes the node's end of an accepted connection.
    pub(super) fn drop_connection(&mut self, node: usize, conn: u64) {
        let Some(served) = self.nodes[node].served.remove(&conn) else { return };
        for replica in served.channels.into_values() {
            self.replica_step(replica, Input::ConnectionLost { conn: ConnId(conn) });
        }
    }

    fn requested(&mut self, node: usize, conn: u64, head: &Bytes, payload: Bytes) {
        let header = decode_header(head);
        let request = Request::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
        let Header { channel, tag, attach, kind, .. } = header;
        let heard_at = self.time.now();
        self.nodes[node].served.entry(conn).and_modify(|served| served.heard_at = heard_at);
        if let Request::Hello { role, volume, .. } = request {
            self.nodes[node].served.insert(
                conn,
                Served { volume, role, channels: BTreeMap::new(), heartbeat: Heartbeat::default(), heard_at },
            );
            return self.answer_frame(conn, channel, tag, attach, &Reply::Done(kind));
        }
        self.log(|| format!("  node {node} <- conn {conn} {attach} #{tag} {}", show_request(&request)));
        let Some(served) = self.nodes[node].served.get(&conn) else { return };
        let (volume, role) = (served.volume, served.role);
        if let Request::Ping = request {
            for replica in served.channels.values().copied().collect::<Vec<_>>() {
                self.replica_step(replica, Input::Heard { conn: ConnId(conn) });
            }
            return self.answer_frame(conn, channel, tag, attach, &Reply::Done(Kind::Ping));
        }
        let here = |id: &ReplicaId| {
            let at = self.replicas.index_of(id);
            at.filter(|r| self.replicas[*r].volume == volume && self.replicas[*r].core.is_some())
        };
        let found = match (&request, role) {
            (Request::Attach { replica, .. }, PeerRole::Gateway) => here(replica).ok_or(Code::UnknownReplica),
            (Request::CopyWrite { replica, .. }, PeerRole::Node) => here(replica).ok_or(Code::UnknownReplica),
            (Request::CopyWrite { .. }, _) | (_, PeerRole::Node) => Err(Code::Invalid),
            (_, PeerRole::Gateway) => served.channels.get(&channel).copied().ok_or(Code::NotAttached),
        };
        if let (Ok(replica), Request::Restamp { block, .. }) = (&found, &request) {
            // This also accepts corruption that occurred after the block was hashed.
            let region = RegionIndex((block.0 / REGION_BLOCKS) as u32);
            self.on_checksum_recomputed(volume, self.replicas[*replica].mirror, region);
        }
        let found = found.and_then(|r| match self.replicas[r].core {
            Some(_) => Ok(r),
            None if self.replicas[r].gone => Err(Code::UnknownReplica),
            None => Err(Code::Faulted),
        });
        match found {
            Ok(replica) => {
                if let Request::Attach { .. } = request {
                    let served = self.nodes[node].served.get_mut(&conn).expect("found above");
                    served.channels.insert(channel, replica);
                }
                self.replica_step(replica, Input::Heard { conn: ConnId(conn) });
                if Matcher::handles(kind) {
                    return self.match_request(replica, role, conn, &header, request);
                }
                self.replica_step(replica, Input::Request { conn: ConnId(conn), channel, tag, attach, request });
            }
            Err(_) if !kind.is_answered() => {}
            Err(code) => {
                self.answer_frame(conn, channel, tag, attach, &Reply::Failed { kind, code, block: 0 });
            }
        }
    }

    fn copy_ended(&mut self, copy: Copy, result: Result<(), CopyError>) {
        // A new core ignores replies to an older core's copies.
        if self.replicas[copy.replica].boot == copy.boot {
            self.replica_step(copy.replica, Input::CopySent { token: copy.token, result });
        }
    }

    fn copies_failed(&mut self, node: usize, peer: usize, volume: VolumeId) {
        let copies = &self.nodes[node].copies;
        let of_it = |c: &Copy| c.peer == peer && c.volume == volume;
        let tags: Vec<u64> = copies.iter().filter(|(_, c)| of_it(c)).map(|(t, _)| *t).collect();
        for tag in tags {
            let Some(copy) = self.nodes[node].copies.remove(&tag) else { continue };
            self.copy_ended(copy, Err(CopyError::Unreachable));
        }
    }

    fn begin_copy(&mut self, replica: usize, to: &CopyTarget, token: CopyToken, request: Request) {
        let (node, volume, boot) = {
            let r = &self.replicas[replica];
            (r.node, r.volume, r.boot)
        };
        let peer = node_of(&to.addr);
        self.log(|| {
            format!("  replica {replica} copy {} to node {peer} {} {}", token.0, to.attach, show_request(&request))
        });
        let n = &mut self.nodes[node];
        if n.copies.len() > MAX_COPIES {
            return self.fail(Checker::Bounds, format!("R11: node {node} has more than {MAX_COPIES} copies in flight"));
        }
        n.next_copy += 1;
        let tag = n.next_copy;
        n.copies.insert(tag, Copy { peer, volume, replica, boot, token, attach: to.attach, request });
        match n.peers.get_mut(&(peer, volume)) {
            Some(Peer::Up(conn)) => {
                let conn = *conn;
                self.send_copy(node, conn, tag);
            }
            Some(Peer::Dialling(waiting)) => waiting.push(tag),
            None => {
                n.peers.insert((peer, volume), Peer::Dialling(vec![tag]));
                let process = n.process;
                let (micros, reached) = self.dial(Party::Node(node), peer);
                self.after(micros, Event::PeerDialled { node, process, peer, volume, reached });
            }
        }
    }

    /// The duration of a connection attempt, and whether it succeeds.
    pub(super) fn dial(&mut self, from: Party, node: usize) -> (u64, bool) {
        let to = Party::Node(node);
        let cut = self.net.is_cut(from, to) || self.net.is_cut(to, from);
        let delay = 2 * self.net.delay(from, to, &mut self.rng);
        match (cut, self.nodes[node].is_down()) {
            (true, _) => (DIAL_TIMEOUT, false),
            // A host without power does not answer. A host without the process refuses the connection.
            (false, true) => (if self.rng.chance(500) { delay } else { DIAL_TIMEOUT }, false),
            (false, false) => (delay, true),
        }
    }

    fn send_copy(&mut self, node: usize, conn: u64, tag: u64) {
        let n = &self.nodes[node];
        let Some(copy) = n.copies.get(&tag) else { return };
        let encoded = copy.request.encode(0, copy.attach, tag);
        let process = n.process;
        self.fold(&encoded.head);
        self.send(conn, Direction::Forward, Packet::Frame(encoded.head, encoded.payload));
        let delay = self.bottlenecks.time_copy(self.time.now(), conn, node, tag).unwrap_or(COPY_TIMEOUT);
        self.after(delay, Event::CopyLate { node, process, tag });
    }

    pub(super) fn peer_dialled(&mut self, node: usize, process: u32, peer: usize, volume: VolumeId, reached: bool) {
        if self.nodes[node].process != process {
            return;
        }
        let Some(Peer::Dialling(waiting)) = self.nodes[node].peers.remove(&(peer, volume)) else { return };
        if !reached || self.nodes[peer].is_down() {
            return self.copies_failed(node, peer, volume);
        }
        let conn = self.net.connect(Party::Node(node), Party::Node(peer));
        self.nodes[node].peers.insert((peer, volume), Peer::Up(conn));
        self.send_handshake(conn, PeerRole::Node, volume);
        for tag in waiting {
            self.send_copy(node, conn, tag);
        }
    }

    pub(super) fn send_handshake(&mut self, conn: u64, role: PeerRole, volume: VolumeId) {
        let hello = Request::Hello { role, cluster: cluster_id(), volume, name: "sim".to_owned() };
        let encoded = hello.encode(0, AttachId::default(), 0);
        self.send(conn, Direction::Forward, Packet::Frame(encoded.head, encoded.payload));
    }

    /// Handles a copy timeout by abandoning the connection. The copies sent on it are no longer awaited, but may still
    /// be applied.
    pub(super) fn copy_late(&mut self, node: usize, process: u32, tag: u64) {
        if self.nodes[node].process != process {
            return;
        }
        let Some(copy) = self.nodes[node].copies.get(&tag) else { return };
        let (peer, volume) = (copy.peer, copy.volume);
        if let Some((due @ (Due::Nothing | Due::ReportSlow), delay)) =
            self.bottlenecks.check_copy(self.time.now(), node, tag)
        {
            let is_told = |s: &Served| due == Due::ReportSlow && s.role == PeerRole::Gateway && s.volume == volume;
            let told = self.nodes[node].served.iter().filter(|(_, served)| is_told(served)).map(|(conn, _)| *conn);
            for conn in told.collect::<Vec<_>>() {
                self.answer_frame(conn, 0, COPYING_TAG, AttachId::default(), &Reply::Done(Kind::Ping));
            }
            return self.after(delay, Event::CopyLate { node, process, tag });
        }
        self.counters.late_copies += 1;
        self.log(|| format!("  node {node}: copy {tag} is late"));
        if let Some(Peer::Up(conn)) = self.nodes[node].peers.remove(&(peer, volume)) {
            self.close(conn, Direction::Forward, false);
        }
        self.copies_failed(node, peer, volume);
    }

    fn disk_changed(&mut self, replica: usize, changed: Changed) {
        if let Some((file, pages)) = changed {
            self.check_dirty_before_data(replica, file, pages);
        }
    }
}

pub fn show_request(request: &Request) -> String {
    match request {
        Request::Write { block, fua, sums, .. } => {
            format!("Write {block}+{}{}", sums.len(), if *fua { " fua" } else { "" })
        }
        Request::CopyWrite { block, count, sums, .. } => {
            format!("CopyWrite {block}+{count}{}", if sums.is_empty() { " unallocated" } else { "" })
        }
        Request::WriteHeader { block, sums, .. } => format!("WriteHeader {block}+{}", sums.len()),
        Request::Payload { forward, .. } => format!("Payload, to forward to {} replicas", forward.len()),
        Request::Hashes { block, count, .. } => format!("Hashes {block}+{count}"),
        Request::CopyTo { block, blocks, target } => {
            let n: u32 = blocks.iter().map(|w| w.count_ones()).sum();
            format!("CopyTo {n} blocks from {block} to {} {}", target.addr, target.attach)
        }
        other => format!("{other:?}"),
    }
}

pub fn show_reply(reply: &Reply) -> String {
    match reply {
        Reply::Read { block, sums, .. } => format!("Read {block}+{}", sums.len()),
        Reply::Hashes(hashes) => {
            let bad = hashes.iter().filter(|h| !h.intact).count();
            format!("Hashes of {}, {bad} bad", hashes.len())
        }
        other => format!("{other:?}"),
    }
}

fn show_io(io: &DiskIo) -> String {
    match io {
        DiskIo::Write { file, offset, bytes } => format!("write {file} page {}+{}", offset / 4096, bytes.len() / 4096),
        DiskIo::Read { file, offset, len } => format!("read {file} page {}+{}", offset / 4096, len / 4096),
        DiskIo::Commit { offset, bytes } => format!("commit log page {}+{}", offset / 4096, bytes.len() / 4096),
        DiskIo::Punch { offset, len } => format!("punch page {}+{}", offset / 4096, len / 4096),
        DiskIo::Sync { file: FileKind::Meta, map: false } => "sync meta file but for the map".to_owned(),
        DiskIo::Sync { file, .. } => format!("sync {file}"),
    }
}
