//! A simulated gateway: the driver of its volume sessions, with their links, leases and control requests. Like the real
//! one, it interprets replies with `client::gateway::decide`. `owner` opens and closes its sessions.

mod owner;
mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;

use client::gateway::decide::{self, Want};
use client::link::{Due, Liveness};
use client::mirror::{Desired, Event as MirrorEvent, SetDecision, StopReason, TICK_MS};
use client::volume::{Ended, SessionInput, SessionOutput, Stripe, VolumeSession};
use client_engine::owner::{SequenceInput, SessionSupervisor, SupervisorInput};
use node::control::core::{Reply as ControlReply, Request as ControlRequest};
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use proto::catalogue::Catalogue;
use proto::cluster::{ClusterView, GatewayInfo, OpenedSession, Refusal, RenewalOutcome, SessionRenewal};
use proto::frame::{Capabilities, HEADER_LEN, Header, Kind, PeerRole, Reply, Request};
use proto::id::{AttachId, Epoch, NodeId, ReplicaId, SetVersion, VolumeId};
use proto::limits::LEASE_RENEW_MS;

use self::owner::VolumeTask;
use self::snapshots::Followed;
use crate::checker::Checker;
use crate::control::rpc::{Contact, Purpose, Rpc};
use crate::event::Event;
use crate::net::{Direction, Packet, Party};
use crate::node::{decode_header, show_reply, show_request};
use crate::pair::UNIT;
use crate::snapshots::LinkOwner;
use crate::world::{MS, World};

const REDIAL_MS: u64 = 250;
/// Interval of link liveness checks.
const LIVENESS_CHECK_MS: u64 = 100;
/// After a renewal that was not answered.
const RENEW_AGAIN_MS: u64 = 200;
/// Interval for polling the metadata, which replaces the real stream of views.
const VIEW_EVERY: u64 = 200 * MS;
/// How long the observed member may lag behind revisions that others reported.
const LAG: u64 = 2_000 * MS;
/// Interval for checking on a forced recovery.
const RECOVERY_MS: u64 = 500;

#[derive(Debug)]
enum Link {
    Down { retry_at: u64 },
    Dialling,
    Up { conn: u64, has_handshake: bool, live: Liveness, check_at: u64 },
}

/// One session, from its opening to its end.
pub struct Session {
    /// Unique within the run.
    number: u64,
    pub epoch: Epoch,
    pub volume: VolumeId,
    pub core: VolumeSession,
    /// The volume's size as the session knows it.
    pub blocks: u64,
    /// The options that came with the session.
    pub scsi: proto::cluster::ScsiOptions,
    links: BTreeMap<usize, Link>,
    /// On the gateway's clock.
    pub lease_until: u64,
    supervisor: SessionSupervisor,
    /// Maps each open request to its client.
    pub ops: BTreeMap<u64, usize>,
    pub next_op: u64,
    pub closing: bool,
    /// A close waits until `pair` has drained its nexuses, and sets `wants_close` meanwhile.
    pub held_open: bool,
    pub wants_close: bool,
    /// The results of the logical unit's requests, until `pair` takes them.
    pub unit_results: Vec<(u64, Ended)>,
    /// The forced recovery that was passed on.
    recovery: decide::Recovery,
    recovery_at: Option<u64>,
    /// By mirror: whether this session has finished reconciling it, so that its replay buffer is complete (R9).
    settled: Vec<bool>,
    /// What the mirrors were last asked to do.
    pub desired: Vec<Desired>,
    /// When it last reported POWER ON.
    pub power_on_at: u64,
    /// By mirror: when it was last below `min_in_sync`; `u64::MAX` while it is.
    pub short_until: Vec<u64>,
    followed: Followed,
}

impl Session {
    /// Whether hosts can use it.
    pub fn is_offered(&self) -> bool {
        self.supervisor.is_offered()
    }

    /// Every mirror serves.
    pub fn is_serving(&self) -> bool {
        self.core.mirrors().iter().all(client::mirror::Mirror::is_serving)
    }
}

/// One gateway process.
#[derive(Default)]
pub struct Gateway {
    pub boot: u32,
    pub alive: bool,
    /// Take volumes over even if another gateway's lease may be valid.
    pub take_over: bool,
    pub(crate) contact: Contact,
    registered: bool,
    registering: bool,
    pub(crate) view: Option<Arc<ClusterView>>,
    follows: usize,
    /// Since when the observed member has lagged behind the others.
    lags_since: Option<u64>,
    renewing: bool,
    renew_at: u64,
    owners: BTreeMap<VolumeId, VolumeTask>,
    /// How the last close ended.
    pub closed_clean: Option<bool>,
    /// An empty buffer for the outputs of the next step.
    outputs: Vec<SessionOutput>,
}

impl Gateway {
    pub fn name(gateway: usize) -> String {
        format!("gateway-{gateway}")
    }

    fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.owners.values().filter_map(|task| task.session.as_deref())
    }

    /// The open session of a volume.
    pub fn session(&self, volume: VolumeId) -> Option<&Session> {
        self.sessions().find(|s| s.volume == volume)
    }

    pub fn session_mut(&mut self, volume: VolumeId) -> Option<&mut Session> {
        self.owners.get_mut(&volume)?.session.as_deref_mut()
    }

    /// The largest number of unanswered replica requests of any mirror.
    pub fn most_sent(&self) -> usize {
        let mirrors = self.sessions().flat_map(|s| s.core.mirrors());
        mirrors.map(client::mirror::Mirror::sent_requests).max().unwrap_or(0)
    }
}

fn with_software(request: ControlRequest) -> ControlRequest {
    ControlRequest::FromGateway(proto::level::Software::current(), Box::new(request))
}

impl World {
    pub fn start_gateway(&mut self, gateway: usize) {
        self.log(|| format!("gateway {gateway} starts"));
        let g = &mut self.gateways[gateway];
        *g = Gateway { boot: g.boot + 1, alive: true, take_over: g.take_over, follows: gateway, ..Gateway::default() };
        let boot = g.boot;
        self.after(TICK_MS * MS, Event::GatewayTick { gateway, boot });
        self.after(MS, Event::Follow { gateway, boot });
    }

    pub fn kill_gateway(&mut self, gateway: usize) {
        if !self.gateways[gateway].alive {
            return;
        }
        self.log(|| format!("gateway {gateway} is killed"));
        self.processes.thaw(Party::Gateway(gateway));
        for volume in self.gateways[gateway].owners.keys().copied().collect::<Vec<_>>() {
            self.end_session(gateway, volume);
        }
        let g = &mut self.gateways[gateway];
        g.boot += 1;
        g.alive = false;
    }

    /// Whether the ordinary clients find the volume here. Unlike real initiators, they stay with a gateway that is cut
    /// off, which tests its lease harder.
    pub fn takes_requests(&self, gateway: usize) -> bool {
        let is_maintained = |volume| self.gateways[gateway].owners[&volume].want == Want::Maintain;
        self.session(gateway).is_some_and(|s| !s.closing && !is_maintained(s.volume))
    }

    /// Whether the gateway accepts logins and links. It stops once it has had no lease for a whole lease period.
    pub(crate) fn is_offered(&self, gateway: usize) -> bool {
        self.session(gateway).is_some_and(Session::is_offered)
    }

    /// Whether a gateway has a volume open, apart from those that are set aside.
    pub fn has_sessions(&self, gateway: usize) -> bool {
        self.gateways[gateway].sessions().any(|session| !self.is_aside(session.volume))
    }

    fn is_aside(&self, volume: VolumeId) -> bool {
        self.committed.aside.contains(&volume)
            || self.committed.volumes.get(&volume).is_some_and(|v| v.snapshots.hidden)
    }

    /// The session of the volume that initiators use now.
    pub fn session(&self, gateway: usize) -> Option<&Session> {
        self.gateways[gateway].session(self.current().id)
    }

    // ---- what it should serve -------------------------------------------------------------------------------

    /// Polls a member for its view, which may be stale and may arrive late.
    pub(crate) fn follow(&mut self, gateway: usize, boot: u32) {
        if self.gateways[gateway].boot != boot {
            return;
        }
        self.after(VIEW_EVERY, Event::Follow { gateway, boot });
        let count = self.members.len();
        let member = self.gateways[gateway].follows % count;
        let (party, from) = (Party::Gateway(gateway), self.member_party(member));
        let cut = self.cut_from_control(party, from) || self.cut_from_control(from, party);
        let core = self.members[member].core.as_ref().filter(|_| !cut && !self.processes.is_frozen(from));
        let known = self.gateways[gateway].view.as_ref().map_or(0, |v| v.revision);
        match core {
            Some(core) if core.raft().leader().is_some() => {
                let revision = core.machine().revision();
                let lags = revision <= known && known < self.gateways[gateway].contact.revision;
                let since = self.gateways[gateway].lags_since.filter(|_| lags).unwrap_or(self.time.now());
                self.gateways[gateway].lags_since = lags.then_some(since);
                if self.time.now() >= since + LAG {
                    let g = &mut self.gateways[gateway];
                    (g.follows, g.lags_since) = (g.follows + 1, None);
                } else if revision > known {
                    let view = Arc::new(core.machine().view(false));
                    let delay = self.net.delay(from, party, &mut self.rng);
                    let view = self.rpcs.send_view(view);
                    self.after(delay, Event::ViewArrives { gateway, boot, view });
                }
            }
            // It does not answer, or knows no leader.
            _ => self.gateways[gateway].follows += 1,
        }
    }

    pub(crate) fn view_arrives(&mut self, gateway: usize, boot: u32, view: u64) {
        let view = self.rpcs.receive_view(view);
        let g = &mut self.gateways[gateway];
        if g.boot != boot || g.view.as_ref().is_some_and(|v| v.revision >= view.revision) {
            return;
        }
        g.contact.revision = g.contact.revision.max(view.revision);
        g.view = Some(view);
    }

    /// Passes what the view says about the volume to its open session.
    fn follow_metadata(&mut self, gateway: usize, volume: VolumeId, view: &ClusterView, now: u64) {
        let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
        let seen = view.volume(volume);
        if session.recovery.is_new(seen) {
            session.recovery_at = Some(now);
            self.recover_here(gateway, volume);
        }
        seen.into_iter().for_each(|info| self.follow_size(gateway, info));
        if seen.is_none_or(|info| info.recover_unix_ms.is_none())
            && let Some(session) = self.gateways[gateway].session_mut(volume)
        {
            session.recovery_at = None;
        }
        if self.setup.moves {
            self.pass_on_plan(gateway, volume, view);
        }
        if self.setup.snapshots.is_some() {
            self.follow_snapshots(gateway, volume, view);
        }
    }

    fn pass_on_plan(&mut self, gateway: usize, volume: VolumeId, view: &ClusterView) {
        let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
        if let Some(desired) = decide::desired(view, volume, session.epoch).filter(|new| *new != session.desired) {
            session.desired.clone_from(&desired);
            self.session_step(gateway, volume, SessionInput::Desire(desired));
        }
    }

    fn recover_here(&mut self, gateway: usize, volume: VolumeId) {
        // Data that only a lost cache held is abandoned, so the history may roll back to the flushed state.
        self.log(|| format!("an operator recovers the volume on gateway {gateway}"));
        let width = self.gateways[gateway].session(volume).map_or(0, |s| s.core.mirrors().len());
        for mirror in 0..width {
            self.volume_mut(volume).lose_cache(mirror);
        }
        if let Some(session) = self.gateways[gateway].session_mut(volume) {
            // That may include writes in the replay buffer.
            session.settled.fill(false);
        }
        self.work.forget(true);
        self.session_step(gateway, volume, SessionInput::Recover);
    }

    /// Ends the session without answering its requests.
    fn end_session(&mut self, gateway: usize, volume: VolumeId) {
        let task = self.gateways[gateway].owners.get_mut(&volume);
        let Some(session) = task.and_then(|task| task.session.take()) else { return };
        self.log(|| format!("gateway {gateway} ends session {}", session.epoch));
        self.lease_over(volume, session.epoch);
        self.drop_links(LinkOwner::Session { gateway, volume });
        for link in session.links.values() {
            if let Link::Up { conn, .. } = link {
                let reset = self.rng.chance(500);
                self.close(*conn, Direction::Forward, reset);
            }
        }
        for status in session.core.status() {
            self.counters.copied_bytes += status.copied_bytes;
            self.counters.recomputed_checksums += status.restamped_blocks;
        }
        self.dropped(volume, session.ops.into_values().filter(|client| *client != UNIT));
    }

    pub(crate) fn gateway_tick(&mut self, gateway: usize, boot: u32) {
        if self.gateways[gateway].boot != boot {
            return;
        }
        self.after(TICK_MS * MS, Event::GatewayTick { gateway, boot });
        let now = self.clock(Party::Gateway(gateway));
        self.register(gateway);
        self.reconcile(gateway, now);
        for volume in self.gateways[gateway].owners.keys().copied().collect::<Vec<_>>() {
            if self.gateways[gateway].session(volume).is_none() {
                continue;
            }
            self.tend_links(gateway, volume, now);
            self.session_step(gateway, volume, SessionInput::Tick);
            self.tend_session(gateway, volume, now);
            self.close_if_drained(gateway, volume);
        }
        self.renew(gateway, now);
    }

    fn register(&mut self, gateway: usize) {
        let g = &mut self.gateways[gateway];
        if g.registered || g.registering {
            return;
        }
        g.registering = true;
        let since = g.contact.revision;
        let (name, is_remote) = (Gateway::name(gateway), self.setup.remote && gateway == 0);
        let control_addr = if is_remote { GatewayInfo::address_via(&name, "member:1") } else { String::new() };
        let info = GatewayInfo { name, control_addr, portal: String::new(), nvme_portal: None };
        let request = self.new_request(since);
        let command = Command::RegisterGateway { gateway: info };
        self.call(Party::Gateway(gateway), Purpose::Register, ControlRequest::Lead(request, command));
    }

    fn tend_session(&mut self, gateway: usize, volume: VolumeId, now: u64) {
        self.note_reconciled(gateway, volume);
        let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
        for (settled, mirror) in session.settled.iter_mut().zip(session.core.mirrors()) {
            *settled |= mirror.is_settled();
        }
        if session.recovery_at.is_some_and(|at| now >= at) {
            session.recovery_at = Some(now + RECOVERY_MS);
            let epoch = session.epoch;
            let since = self.gateways[gateway].contact.revision;
            let request = self.new_request(since);
            let command = Command::FinishRecovery { volume, epoch };
            self.call(Party::Gateway(gateway), Purpose::FinishRecovery, ControlRequest::Lead(request, command));
        }
    }

    /// Renews the leases of all sessions together.
    fn renew(&mut self, gateway: usize, now: u64) {
        let g = &mut self.gateways[gateway];
        if g.renewing || now < g.renew_at || !g.registered {
            return;
        }
        g.renewing = true;
        let sessions =
            g.sessions().map(|s| SessionRenewal { volume: s.volume, epoch: s.epoch, report: None }).collect();
        let request = ControlRequest::Renew { gateway: Gateway::name(gateway), sessions };
        self.call(Party::Gateway(gateway), Purpose::Renew, with_software(request));
    }

    // ---- links ----------------------------------------------------------------------------------------------

    fn tend_links(&mut self, gateway: usize, volume: VolumeId, now: u64) {
        let nodes: Vec<usize> = match self.gateways[gateway].session(volume) {
            Some(session) => session.links.keys().copied().collect(),
            None => return,
        };
        for node in nodes {
            let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
            let number = session.number;
            let link = session.links.get_mut(&node).expect("listed above");
            match link {
                Link::Down { retry_at } if now >= *retry_at => {
                    *link = Link::Dialling;
                    let (micros, reached) = self.dial(Party::Gateway(gateway), node);
                    self.after(micros, Event::Dialled { gateway, volume, session: number, node, reached });
                }
                Link::Up { conn, live, check_at, has_handshake } if now >= *check_at => {
                    *check_at = now + LIVENESS_CHECK_MS;
                    let (conn, has_handshake) = (*conn, *has_handshake);
                    match live.look(now) {
                        Due::GiveUp => {
                            self.log(|| format!("gateway {gateway}: node {node} is silent"));
                            self.close(conn, Direction::Forward, false);
                            self.link_down(gateway, volume, node);
                        }
                        Due::Ping if has_handshake => {
                            let ping = Request::Ping.encode(0, AttachId::default(), now);
                            self.send(conn, Direction::Forward, Packet::Frame(ping.head, ping.payload));
                        }
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }

    pub(crate) fn dialled(&mut self, gateway: usize, volume: VolumeId, number: u64, node: usize, reached: bool) {
        let now = self.clock(Party::Gateway(gateway));
        let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
        if session.number != number || !matches!(session.links.get(&node), Some(Link::Dialling)) {
            return;
        }
        if !reached || self.nodes[node].is_down() {
            return self.link_down(gateway, volume, node);
        }
        let conn = self.net.connect(Party::Gateway(gateway), Party::Node(node));
        let up = Link::Up { conn, has_handshake: false, live: Liveness::new(now), check_at: now + LIVENESS_CHECK_MS };
        session.links.insert(node, up);
        self.send_handshake(conn, PeerRole::Gateway, volume);
    }

    fn link_down(&mut self, gateway: usize, volume: VolumeId, node: usize) {
        let now = self.clock(Party::Gateway(gateway));
        let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
        session.links.insert(node, Link::Down { retry_at: now + REDIAL_MS });
        self.session_step(gateway, volume, SessionInput::LinkDown { node: NodeId(node as u64 + 1) });
    }

    /// The volume and node that a connection belongs to.
    fn link_of(&mut self, gateway: usize, conn: u64) -> Option<(VolumeId, usize)> {
        let is = |l: &Link| matches!(l, Link::Up { conn: c, .. } if *c == conn);
        let found = |s: &Session| s.links.iter().find(|(_, l)| is(l)).map(|(node, _)| (s.volume, *node));
        self.gateways[gateway].sessions().find_map(found)
    }

    /// Bytes have arrived on a link. `frame` is the header of the frame that they complete.
    pub(crate) fn gateway_hears(&mut self, gateway: usize, conn: u64, frame: Option<&Header>) {
        let now = self.clock(Party::Gateway(gateway));
        let Some((volume, at)) = self.link_of(gateway, conn) else { return };
        let (stats, moved_bytes) = self.bottlenecks.sample(conn, Party::Gateway(gateway), Party::Node(at));
        let session = self.gateways[gateway].session_mut(volume).expect("found above");
        let Some(Link::Up { live, .. }) = session.links.get_mut(&at) else { unreachable!("found above") };
        let reports = [
            live.on_received(now, frame.is_some()),
            frame.filter(|header| header.kind == Kind::Ping).and_then(|header| live.on_ping_reply(header.tag)),
            if live.wants_sample(now) { live.on_sample(now, &stats, moved_bytes) } else { None },
        ];
        for congestion in reports.into_iter().flatten() {
            self.session_step(gateway, volume, SessionInput::Congested { node: NodeId(at as u64 + 1), congestion });
        }
    }

    pub(crate) fn gateway_receives(&mut self, gateway: usize, conn: u64, packet: Packet) {
        if let Packet::Frame(head, _) = &packet {
            self.gateway_hears(gateway, conn, Some(&decode_header(head)));
        }
        let Some((volume, at)) = self.link_of(gateway, conn) else { return };
        let node = NodeId(at as u64 + 1);
        let session = self.gateways[gateway].session_mut(volume).expect("found above");
        let Some(Link::Up { has_handshake, .. }) = session.links.get_mut(&at) else { unreachable!("found above") };
        match packet {
            Packet::Frame(head, payload) => {
                let first = !std::mem::replace(has_handshake, true);
                let header = decode_header(&head);
                let Header { channel, tag, attach, kind, .. } = header;
                let reply = Reply::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
                if first {
                    self.announce_reach(gateway, volume, at);
                    self.announce_proximity(gateway, volume, at);
                    self.session_step(gateway, volume, SessionInput::LinkUp { node });
                } else if kind != Kind::Ping {
                    self.log(|| format!("  gateway {gateway} <- node {at} {attach} #{tag} {}", show_reply(&reply)));
                    self.session_step(gateway, volume, SessionInput::Reply { node, channel, tag, attach, reply });
                }
            }
            Packet::End => {
                self.close(conn, Direction::Forward, false);
                self.link_down(gateway, volume, at);
            }
        }
    }

    /// Resets the connection between a gateway and a node. Each end notices independently.
    pub fn reset_link(&mut self, gateway: usize, node: usize) {
        let Some(session) = self.session(gateway) else { return };
        let (volume, Some(Link::Up { conn, .. })) = (session.volume, session.links.get(&node)) else { return };
        let conn = *conn;
        self.log(|| format!("gateway {gateway}: connection to node {node} is reset"));
        self.close(conn, Direction::Reverse, true);
        self.close(conn, Direction::Forward, true);
        self.drop_connection(node, conn);
        self.link_down(gateway, volume, node);
    }

    // ---- the session ----------------------------------------------------------------------------------------

    pub(crate) fn session_step(&mut self, gateway: usize, volume: VolumeId, input: SessionInput) {
        let now = self.clock(Party::Gateway(gateway));
        let mut out = std::mem::take(&mut self.gateways[gateway].outputs);
        let Some(session) = self.gateways[gateway].session_mut(volume) else { return };
        session.core.step(now, session.lease_until, input, &mut out);
        let number = session.number;
        if out.iter().any(|output| matches!(output, SessionOutput::PowerOn { .. })) {
            // The flushes that fail with it come first.
            let now = self.time.moment();
            self.gateways[gateway].session_mut(volume).expect("it is stepping").power_on_at = now;
        }
        for output in out.drain(..) {
            if self.gateways[gateway].session(volume).is_none_or(|s| s.number != number) {
                break;
            }
            self.session_output(gateway, volume, output);
        }
        out.clear();
        self.gateways[gateway].outputs = out;
    }

    /// Gives a worker's result to the session that asked for it.
    pub(crate) fn worked(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        session: u64,
        id: u64,
        pieces: Vec<bytes::Bytes>,
    ) {
        if self.gateways[gateway].session(volume).is_some_and(|open| open.number == session) {
            self.session_step(gateway, volume, SessionInput::Worked { id, pieces });
        }
    }

    fn session_output(&mut self, gateway: usize, volume: VolumeId, output: SessionOutput) {
        let now = self.clock(Party::Gateway(gateway));
        let session = self.gateways[gateway].session_mut(volume).expect("it is stepping");
        match output {
            SessionOutput::Send { node, channel, attach, tag, request } => {
                let node = node.0 as usize - 1;
                // A link lost in this same step accepts nothing. The session learns of the loss next.
                if let Some(Link::Up { conn, live, .. }) = session.links.get_mut(&node) {
                    let conn = *conn;
                    if let Some(timeout_ms) = self.setup.tuning.node_timeout_ms {
                        live.on_waiting(now, timeout_ms);
                    }
                    // Nodes with layout 3 stand for those that offer no capabilities.
                    let is_old = self.setup.layout_4_nodes >> node & 1 == 0 && self.setup.snapshots.is_none();
                    let request = request.for_peer(if is_old { Capabilities::default() } else { Capabilities::OURS });
                    self.log(|| {
                        format!(
                            "  gateway {gateway} -> node {node} mirror {channel} {attach} #{tag} {}",
                            show_request(&request)
                        )
                    });
                    let encoded = request.encode(channel, attach, tag);
                    self.relays.gateway_bytes += encoded.payload.len() as u64;
                    self.fold(&encoded.head);
                    self.send(conn, Direction::Forward, Packet::Frame(encoded.head, encoded.payload));
                }
            }
            SessionOutput::Report(report) => {
                let epoch = session.epoch;
                self.send_report(gateway, volume, epoch, report);
            }
            SessionOutput::Origin(output) => self.link_output(LinkOwner::Session { gateway, volume }, output),
            SessionOutput::Fetch(fetch) => {
                let epoch = session.epoch.0;
                self.fetch_from_backup(gateway, volume, epoch, fetch);
            }
            SessionOutput::Work { id, work } => {
                let (session, delay) = (session.number, self.rng.tail(100, 20 * MS));
                self.after(delay, Event::Worked { gateway, volume, session, id, pieces: work.run() });
            }
            SessionOutput::Ended { id, ended } => self.reply(gateway, volume, id, ended),
            SessionOutput::ProposeSet { mirror, version, members, awaited } => {
                let epoch = session.epoch;
                self.log(|| format!("gateway {gateway}: mirror {mirror} proposes {members:?} after version {version}"));
                self.propose(gateway, volume, epoch, mirror, version, members, awaited);
            }
            SessionOutput::ProposeRedefinition { mirror, version: expected, members, step } => {
                let epoch = session.epoch;
                self.log(|| format!("gateway {gateway}: mirror {mirror} proposes {step:?} after version {expected}"));
                let request = self.new_request(self.gateways[gateway].contact.revision);
                let command =
                    HealingCommand::Redefine { volume, mirror: self.mirror_id(volume, mirror), epoch, expected, step };
                let purpose = Purpose::Propose { volume, epoch, mirror, expected, members };
                self.call(Party::Gateway(gateway), purpose, ControlRequest::Lead(request, Command::Healing(command)));
            }
            SessionOutput::Connect { node, .. } => {
                _ = session.links.insert(node.0 as usize - 1, Link::Down { retry_at: 0 })
            }
            SessionOutput::Disconnect { node } => {
                if let Some(Link::Up { conn, .. }) = session.links.remove(&(node.0 as usize - 1)) {
                    self.close(conn, Direction::Forward, false);
                }
            }
            SessionOutput::PowerOn { mirror, .. } => {
                let settled = session.settled[mirror];
                self.log(|| format!("gateway {gateway}: POWER ON, mirror {mirror}"));
                self.counters.power_ons += 1;
                if settled {
                    return self.fail(
                        Checker::PowerOn,
                        format!("R9: gateway {gateway} lost writes that are in the replay buffer of mirror {mirror}"),
                    );
                }
                self.on_power_on(volume, mirror);
            }
            SessionOutput::Stop(reason) => {
                self.log(|| format!("gateway {gateway} stops: {reason}"));
                self.supervise(gateway, volume, SupervisorInput::Stopped(reason));
            }
            SessionOutput::Closed { clean } => {
                let open = session.ops.len();
                self.log(|| format!("gateway {gateway} closed, clean: {clean}"));
                // An unclean close ends the session like a kill. A clean close answers every request, possibly later if
                // the lease has expired.
                if open > 0 && clean && self.lease_lives(gateway, volume) {
                    return self
                        .fail(Checker::Answered, format!("gateway {gateway} closed with {open} requests unanswered"));
                }
                if !self.is_aside(volume) {
                    self.gateways[gateway].closed_clean = Some(clean);
                }
                self.supervise(gateway, volume, SupervisorInput::Closed { clean });
            }
            SessionOutput::Log { mirror, event } => {
                self.log(|| format!("gateway {gateway}: mirror {mirror}: {event}"));
                match event {
                    MirrorEvent::Lost { .. } => self.counters.lost += 1,
                    MirrorEvent::SetChanged { members, .. } => {
                        self.counters.set_changes += 1;
                        let (short, now) = (members.len() < self.setup.min_in_sync, self.time.moment());
                        let session = self.gateways[gateway].session_mut(volume).expect("it is stepping");
                        let until = &mut session.short_until[mirror];
                        *until = if short { u64::MAX } else { now.min(*until) };
                    }
                    MirrorEvent::Retiring { .. } => self.check_retiring(gateway, volume, mirror),
                    MirrorEvent::Joining { .. } => self.counters.joins += 1,
                    MirrorEvent::Restamped { region, .. } => self.on_checksum_recomputed(volume, mirror, region),
                    MirrorEvent::Distrusted { region, replica, .. } => self.on_marked_bad(volume, region, replica),
                    _ => {}
                }
            }
        }
    }

    fn lease_lives(&self, gateway: usize, volume: VolumeId) -> bool {
        let now = self.clock(Party::Gateway(gateway));
        self.gateways[gateway].session(volume).is_some_and(|s| now < s.lease_until)
    }

    fn propose(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        epoch: Epoch,
        mirror: usize,
        expected: SetVersion,
        mut members: Vec<ReplicaId>,
        mut awaited: Vec<ReplicaId>,
    ) {
        members.sort_unstable();
        awaited.sort_unstable();
        let since = self.gateways[gateway].contact.revision;
        let request = self.new_request(since);
        let mirror_id = self.mirror_id(volume, mirror);
        self.note_proposed(volume, mirror, &members);
        let command =
            Command::ChangeSet { volume, mirror: mirror_id, epoch, expected, members: members.clone(), awaited };
        let purpose = Purpose::Propose { volume, epoch, mirror, expected, members };
        self.call(Party::Gateway(gateway), purpose, ControlRequest::Lead(request, command));
    }

    // ---- answers --------------------------------------------------------------------------------------------

    pub(crate) fn renewal_failed(&mut self, rpc: Rpc) {
        let Party::Gateway(gateway) = rpc.from else { return };
        let now = self.clock(rpc.from);
        let g = &mut self.gateways[gateway];
        g.renewing = false;
        g.renew_at = now + RENEW_AGAIN_MS;
    }

    pub(crate) fn gateway_answered(&mut self, gateway: usize, rpc: Rpc, answer: Result<ControlReply, Refusal>) {
        let now = self.clock(rpc.from);
        let g = &mut self.gateways[gateway];
        match rpc.purpose.clone() {
            Purpose::Register => {
                g.registering = false;
                g.registered = answer.is_ok();
            }
            Purpose::Open { volume } => self.open_answered(gateway, volume, answer),
            Purpose::Renew => {
                g.renewing = false;
                g.renew_at = now + LEASE_RENEW_MS;
                if let Ok(ControlReply::Renewed(renewals)) = answer {
                    for result in renewals.results {
                        self.renewed(gateway, rpc.sent, result.volume, result.epoch, &result.outcome);
                    }
                }
            }
            Purpose::Propose { volume, epoch, mirror, expected, members } => {
                let decision = decide::set_decision(match &answer {
                    Ok(ControlReply::Set(set, _)) => Ok(set),
                    Ok(_) => unreachable!("a set was asked for"),
                    Err(refusal) => Err(refusal),
                });
                match decision {
                    Some(decision) => self.set_decided(gateway, volume, epoch, mirror, decision),
                    // Raft has forgotten the reply, so the committed state shows the outcome.
                    None if matches!(answer, Err(Refusal::Forgotten { .. })) => {
                        let purpose = Purpose::Decided { volume, epoch, mirror, expected, members };
                        self.call(Party::Gateway(gateway), purpose, ControlRequest::Status);
                    }
                    None => self.fail(Checker::SetVersions, format!("a proposed set is refused: {answer:?}")),
                }
            }
            Purpose::Decided { volume, epoch, mirror, expected, members } => {
                let Ok(ControlReply::Status(status)) = answer else { return };
                let id = self.mirror_id(volume, mirror);
                let decision = decide::decided_before(&status.view, volume, id, epoch, &members, expected);
                if let Some(decision) = decision {
                    self.set_decided(gateway, volume, epoch, mirror, decision);
                }
            }
            Purpose::Close { volume } => self.step_sequence(gateway, volume, SequenceInput::Released, None),
            Purpose::Store { volume, epoch } => self.store_answered((volume, epoch), answer),
            Purpose::FirstCatalogue(opened) => self.first_catalogue_fetched(gateway, *opened, answer),
            Purpose::Catalogue { volume, epoch } => self.catalogue_fetched(gateway, volume, epoch, answer.ok()),
            Purpose::Report { volume, epoch, report } => self.report_answered(gateway, (volume, epoch), report, answer),
            Purpose::FinishRecovery | Purpose::Operator => {}
        }
    }

    fn set_decided(&mut self, gateway: usize, volume: VolumeId, epoch: Epoch, mirror: usize, decision: SetDecision) {
        if self.gateways[gateway].session(volume).is_some_and(|s| s.epoch == epoch) {
            self.session_step(gateway, volume, SessionInput::SetDecided { mirror, decision });
        }
    }

    fn renewed(&mut self, gateway: usize, sent: u64, volume: VolumeId, epoch: Epoch, outcome: &RenewalOutcome) {
        let Some(session) = self.gateways[gateway].session_mut(volume).filter(|s| s.epoch == epoch) else { return };
        match outcome {
            RenewalOutcome::Granted { lease_ms } => {
                session.lease_until = session.lease_until.max(decide::lease_until(sent, *lease_ms));
                let until = session.lease_until;
                self.check_lease(gateway, volume, epoch, until);
                self.session_step(gateway, volume, SessionInput::Tick);
            }
            RenewalOutcome::Refused { current } => {
                if decide::is_superseded(current.as_ref(), epoch) {
                    self.log(|| format!("gateway {gateway} is superseded"));
                    self.supervise(gateway, volume, SupervisorInput::Stopped(StopReason::Superseded));
                }
            }
        }
    }

    fn opened(&mut self, gateway: usize, volume: VolumeId, opened: OpenedSession, catalogue: Option<Arc<Catalogue>>) {
        let now = self.clock(Party::Gateway(gateway));
        self.log(|| format!("gateway {gateway} opens session {}", opened.epoch));
        self.counters.sessions += 1;
        let old_lease_until = decide::old_lease_until(now, opened.old_lease_ms);
        self.check_opening(gateway, volume, opened.epoch, old_lease_until);
        let view = self.gateways[gateway].view.clone().expect("it knows of the volume");
        let rng = &mut self.rng;
        let mirrors = decide::mirror_configs(&view, &opened, now, || {
            let mut seed = [0; 32];
            seed[..8].copy_from_slice(&rng.next().to_le_bytes());
            seed
        });
        let nodes = mirrors.iter().flat_map(|m| &m.replicas).map(|r| r.node.0 as usize - 1);
        let links = nodes.map(|node| (node, Link::Down { retry_at: 0 })).collect();
        let stripe = Stripe { chunk: u64::from(opened.volume.chunk_size), width: mirrors.len() as u64 };
        let sets = opened.volume.mirrors.iter().map(|m| m.in_sync.members.len());
        let short_until = sets.map(|n| if n < self.setup.min_in_sync { u64::MAX } else { 0 }).collect();
        let (width, core) =
            (mirrors.len(), VolumeSession::new(now, stripe, mirrors).with_encryption(self.encryption(volume)));
        let followed = Followed::new(catalogue.as_ref());
        let core = catalogue
            .into_iter()
            .fold(core.with_workers(self.setup.tuning.worker_bytes), VolumeSession::with_catalogue);
        let session = Session {
            followed,
            number: self.counters.sessions,
            epoch: opened.epoch,
            volume,
            settled: vec![false; width],
            desired: Vec::new(),
            blocks: 0,
            scsi: opened.volume.options.scsi.clone(),
            power_on_at: 0,
            short_until,
            core: if opened.volume.session.is_remote() { core.at_a_distance(opened.volume.size) } else { core },
            links,
            lease_until: 0,
            supervisor: SessionSupervisor::new(now),
            ops: BTreeMap::new(),
            next_op: 1,
            closing: false,
            held_open: false,
            wants_close: false,
            unit_results: Vec::new(),
            recovery: decide::Recovery::of(opened.epoch),
            recovery_at: None,
        };
        let g = &mut self.gateways[gateway];
        g.owners.get_mut(&volume).expect("it was opening").session = Some(Box::new(session));
        g.renew_at = 0;
        self.follow_size(gateway, &opened.volume);
        self.session_step(gateway, volume, SessionInput::Limit(self.setup.qos.clone()));
        self.tend_links(gateway, volume, now);
        self.observe_session(gateway, volume, self.gateways[gateway].owners[&volume].want);
    }

    fn follow_size(&mut self, gateway: usize, info: &proto::cluster::VolumeInfo) {
        let (bytes, in_blocks) = (info.size, |bytes| bytes / proto::limits::BLOCK_SIZE);
        let Some(session) = self.gateways[gateway].session_mut(info.id).filter(|s| s.blocks < in_blocks(bytes)) else {
            return;
        };
        session.blocks = in_blocks(bytes);
        if info.resize.grown {
            let blocks = info.mirrors.iter().map(|mirror| in_blocks(mirror.size)).collect();
            self.session_step(gateway, info.id, SessionInput::Grow { bytes, blocks });
        }
    }

    /// A request's outcome reaches its initiator.
    fn reply(&mut self, gateway: usize, volume: VolumeId, id: u64, ended: Ended) {
        let session = self.gateways[gateway].session_mut(volume).expect("a session replies");
        let epoch = session.epoch;
        let Some(client) = session.ops.remove(&id) else {
            return self.fail(Checker::Answered, format!("gateway {gateway} answers request {id}, which is not open"));
        };
        if !self.lease_lives(gateway, volume) {
            return self
                .fail(Checker::ReplyUnderLease, format!("R3: gateway {gateway} answers request {id} without a lease"));
        }
        match self.gateways[gateway].session_mut(volume).filter(|_| client == UNIT) {
            Some(session) => session.unit_results.push((id, ended)),
            None => self.answered_by(volume, epoch, client, ended),
        }
    }
}
