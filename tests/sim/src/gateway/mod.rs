//! A simulated gateway: the driver of its volume sessions, with their links, leases and control
//! requests. Like the real one, it interprets replies with `client::gateway::decide`. `owner` opens
//! and closes its sessions, `links` connects them to the nodes, and `shared` lets them share
//! connections.

mod links;
mod owner;
mod shared;
mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;

use client::gateway::decide::{self, Want};
use client::link::Liveness;
use client::mirror::{Desired, Event as MirrorEvent, SetDecision, StopReason, TICK_MS};
use client::volume::{Ended, SessionInput, SessionOutput, Stripe, VolumeSession};
use client_engine::owner::{SequenceInput, SessionSupervisor, SupervisorInput};
use node::control::core::{Reply as ControlReply, Request as ControlRequest};
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use proto::catalogue::Catalogue;
use proto::cluster::{
    ClusterView, GatewayInfo, OpenedSession, Refusal, RenewalOutcome, SessionRenewal,
};
use proto::frame::Capabilities;
use proto::id::{Epoch, ReplicaId, SetVersion, VolumeId};
use proto::limits::LEASE_RENEW_MS;

use self::owner::VolumeTask;
use self::shared::{Rider, SharedLink};
use self::snapshots::Followed;
use crate::checker::Checker;
use crate::connectivity::session_report;
use crate::control::{Contact, Purpose, Rpc};
use crate::event::Event;
use crate::model::Model;
use crate::net::{Direction, Party};
use crate::node::show_request;
use crate::pair::UNIT;
use crate::snapshots::LinkOwner;
use crate::world::{MS, World};

/// After a renewal that was not answered.
const RENEW_AGAIN_MS: u64 = 200;
/// Interval for polling the metadata, which replaces the real stream of views.
const VIEW_EVERY: u64 = 200 * MS;
/// How long the observed member may lag behind revisions that others reported.
const LAG: u64 = 2_000 * MS;
/// Keeps a flapping replica's return within the deadlines for a recovery.
const LONGEST_HOLD_MS: u64 = 60_000;
/// Interval for checking on a forced recovery.
const RECOVERY_MS: u64 = 500;

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most links are up")]
enum Link {
    Down {
        retry_at: u64,
    },
    Dialling,
    Up {
        conn: u64,
        has_handshake: bool,
        live: Liveness,
        check_at: u64,
        rider: Rider,
    },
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
    lease_until: u64,
    supervisor: SessionSupervisor,
    /// Maps each open request to its client.
    ops: BTreeMap<u64, usize>,
    next_op: u64,
    closing: bool,
    /// A close waits until `pair` has drained its nexuses, and sets `wants_close` meanwhile.
    held_open: bool,
    wants_close: bool,
    /// A renewal has named this session.
    has_asked_for_lease: bool,
    /// The leader has left this session out of its last answer.
    is_handed_over: bool,
    /// The results of the logical unit's requests, until `pair` takes them.
    unit_results: Vec<(u64, Ended)>,
    /// The forced recovery that was passed on.
    recovery: decide::Recovery,
    recovery_at: Option<u64>,
    /// By mirror: whether this session has finished reconciling it, so that its replay buffer is
    /// complete (R9).
    settled: Vec<bool>,
    /// What the mirrors were last asked to do.
    desired: Vec<Desired>,
    /// When it last reported POWER ON.
    power_on_at: u64,
    /// By mirror: when it was last below `min_in_sync`; `u64::MAX` while it is.
    short_until: Vec<u64>,
    followed: Followed,
}

impl Session {
    /// Whether it has outlived the nodes' restarts with a complete replay buffer (R9).
    pub(crate) fn can_replay(&self, mirror: usize) -> bool {
        self.settled[mirror]
    }

    /// Whether hosts can use it.
    pub fn is_offered(&self) -> bool {
        self.supervisor.is_offered()
    }

    /// Every mirror serves.
    pub fn is_serving(&self) -> bool {
        self.core
            .mirrors()
            .iter()
            .all(client::mirror::Mirror::is_serving)
    }

    /// The end of its lease, on the gateway's clock.
    pub(crate) fn lease_until(&self) -> u64 {
        self.lease_until
    }

    /// Registers a request of a client, and returns its id.
    pub(crate) fn begin_request(&mut self, client: usize) -> u64 {
        let id = self.next_op;
        self.next_op += 1;
        self.ops.insert(id, client);
        id
    }

    pub(crate) fn has_request(&self, id: u64, client: usize) -> bool {
        self.ops.get(&id) == Some(&client)
    }

    /// Takes the results of the logical unit's requests whose ids satisfy `is_own`.
    pub(crate) fn take_unit_results(&mut self, is_own: impl Fn(u64) -> bool) -> Vec<(u64, Ended)> {
        self.unit_results
            .extract_if(.., |(id, _)| is_own(*id))
            .collect()
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing
    }

    pub(crate) fn wants_close(&self) -> bool {
        self.wants_close
    }

    /// A close waits while the session is held open.
    pub(crate) fn hold_open(&mut self, is_held: bool) {
        self.held_open = is_held;
    }

    /// What a mirror was last asked to do.
    pub(crate) fn desired(&self, mirror: usize) -> &Desired {
        &self.desired[mirror]
    }

    pub(crate) fn has_reported_power_on_since(&self, moment: u64) -> bool {
        self.power_on_at > moment
    }

    /// Whether a mirror has been below `min_in_sync` after this moment.
    pub(crate) fn was_short_since(&self, mirror: usize, moment: u64) -> bool {
        self.short_until[mirror] > moment
    }
}

/// One gateway process.
#[derive(Default)]
pub struct Gateway {
    boot: u32,
    alive: bool,
    /// Take volumes over even if another gateway's lease may be valid.
    take_over: bool,
    contact: Contact,
    registered: bool,
    registering: bool,
    view: Option<Arc<ClusterView>>,
    follows: usize,
    /// Since when the observed member has lagged behind the others.
    lags_since: Option<u64>,
    renewing: bool,
    renew_at: u64,
    owners: BTreeMap<VolumeId, VolumeTask>,
    /// By node.
    shared: BTreeMap<usize, SharedLink>,
    /// How the last close ended.
    closed_clean: Option<bool>,
    /// An empty buffer for the outputs of the next step.
    outputs: Vec<SessionOutput>,
}

impl Gateway {
    pub fn name(gateway: usize) -> String {
        format!("gateway-{gateway}")
    }

    fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.owners
            .values()
            .filter_map(|task| task.session.as_deref())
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
        mirrors
            .map(client::mirror::Mirror::sent_requests)
            .max()
            .unwrap_or(0)
    }

    /// The incarnation of its process.
    pub(crate) fn boot(&self) -> u32 {
        self.boot
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.alive
    }

    pub(crate) fn view(&self) -> Option<&Arc<ClusterView>> {
        self.view.as_ref()
    }

    /// The highest revision of the metadata that it has seen.
    pub(crate) fn revision(&self) -> u64 {
        self.contact.revision
    }

    pub(crate) fn contact_mut(&mut self) -> &mut Contact {
        &mut self.contact
    }

    pub(crate) fn set_take_over(&mut self, take_over: bool) {
        self.take_over = take_over;
    }

    /// Whether the last close was clean, if one has ended since the previous call.
    pub(crate) fn take_closed_clean(&mut self) -> Option<bool> {
        self.closed_clean.take()
    }

    /// The volume and node that a connection belongs to.
    fn link_of(&self, conn: u64) -> Option<(VolumeId, usize)> {
        let is = |l: &Link| matches!(l, Link::Up { conn: c, .. } if *c == conn);
        let found = |s: &Session| {
            s.links
                .iter()
                .find(|(_, l)| is(l))
                .map(|(node, _)| (s.volume, *node))
        };
        self.sessions().find_map(found)
    }
}

fn with_software(request: ControlRequest) -> ControlRequest {
    ControlRequest::FromGateway(proto::level::Software::current(), Box::new(request))
}

impl World {
    pub fn start_gateway(&mut self, gateway: usize) {
        self.env.log(|| format!("gateway {gateway} starts"));
        let g = &mut self.gateways[gateway];
        *g = Gateway {
            boot: g.boot + 1,
            alive: true,
            take_over: g.take_over,
            follows: gateway,
            ..Gateway::default()
        };
        let boot = g.boot;
        self.env
            .after(TICK_MS * MS, Event::GatewayTick { gateway, boot });
        self.env.after(MS, Event::Follow { gateway, boot });
    }

    pub(crate) fn gateway_starts(&mut self, gateway: usize, boot: u32) {
        if self.gateways[gateway].boot == boot && !self.gateways[gateway].alive {
            self.start_gateway(gateway);
        }
    }

    pub fn kill_gateway(&mut self, gateway: usize) {
        if !self.gateways[gateway].alive {
            return;
        }
        self.env.log(|| format!("gateway {gateway} is killed"));
        self.env.thaw(Party::Gateway(gateway));
        for volume in self.gateways[gateway]
            .owners
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
            self.end_session(gateway, volume);
        }
        for node in 0..self.nodes.len() {
            self.close_shared_link(gateway, node, false);
        }
        let g = &mut self.gateways[gateway];
        g.boot += 1;
        g.alive = false;
    }

    /// Whether the ordinary clients find the volume here. Unlike real initiators, they stay with a
    /// gateway that is cut off, which tests its lease harder.
    pub fn takes_requests(&self, gateway: usize) -> bool {
        let is_maintained = |volume| self.gateways[gateway].owners[&volume].want == Want::Maintain;
        self.session(gateway)
            .is_some_and(|s| !s.closing && !is_maintained(s.volume))
    }

    /// Whether the gateway accepts logins and links. It stops once it has had no lease for a whole
    /// lease period.
    pub(crate) fn is_offered(&self, gateway: usize) -> bool {
        self.session(gateway).is_some_and(Session::is_offered)
    }

    /// Whether a gateway has a volume open, apart from those that are set aside.
    pub fn has_sessions(&self, gateway: usize) -> bool {
        self.gateways[gateway]
            .sessions()
            .any(|session| !self.model.is_aside(session.volume))
    }

    /// The session of the volume that initiators use now.
    pub fn session(&self, gateway: usize) -> Option<&Session> {
        self.gateways[gateway].session(self.current().id)
    }

    /// Polls a member for its view, which may be stale and may arrive late.
    pub(crate) fn follow(&mut self, gateway: usize, boot: u32) {
        if self.gateways[gateway].boot != boot {
            return;
        }
        self.env.after(VIEW_EVERY, Event::Follow { gateway, boot });
        let count = self.control.member_count();
        let member = self.gateways[gateway].follows % count;
        let party = Party::Gateway(gateway);
        let from = self.member_party(member);
        let cut = self.net.loses_call(party, from) || self.net.cut_from_control(from, party);
        let core = if cut || self.env.is_frozen(from) {
            None
        } else {
            self.control.core(member)
        };
        let known = self.gateways[gateway]
            .view
            .as_ref()
            .map_or(0, |v| v.revision);
        match core {
            Some(core) if core.raft().leader().is_some() => {
                let revision = core.machine().revision();
                let lags = revision <= known && known < self.gateways[gateway].revision();
                let since = match self.gateways[gateway].lags_since {
                    Some(since) if lags => since,
                    _ => self.env.now(),
                };
                self.gateways[gateway].lags_since = lags.then_some(since);
                if self.env.now() >= since + LAG {
                    let g = &mut self.gateways[gateway];
                    g.follows += 1;
                    g.lags_since = None;
                } else if revision > known {
                    let view = Arc::new(core.machine().view(false));
                    let delay = self.net.delay(from, party, &mut self.env.rng);
                    let view = self.control.send_view(view);
                    self.env.after(
                        delay,
                        Event::ViewArrives {
                            gateway,
                            boot,
                            view,
                        },
                    );
                }
            }
            // It does not answer, or knows no leader.
            _ => self.gateways[gateway].follows += 1,
        }
    }

    pub(crate) fn view_arrives(&mut self, gateway: usize, boot: u32, view: u64) {
        let view = self.control.receive_view(view);
        let g = &mut self.gateways[gateway];
        if g.boot != boot || g.view.as_ref().is_some_and(|v| v.revision >= view.revision) {
            return;
        }
        g.contact.revision = g.contact.revision.max(view.revision);
        g.view = Some(view);
    }

    /// Passes what the view says about the volume to its open session.
    fn follow_metadata(&mut self, gateway: usize, volume: VolumeId, view: &ClusterView, now: u64) {
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        let seen = view.volume(volume);
        if session.recovery.is_new(seen) {
            session.recovery_at = Some(now);
            self.recover_here(gateway, volume);
        }
        if let Some(info) = seen {
            self.follow_size(gateway, info);
        }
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
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        if let Some(desired) =
            decide::desired(view, volume, session.epoch).filter(|new| *new != session.desired)
        {
            session.desired.clone_from(&desired);
            self.session_step(gateway, volume, SessionInput::Desire(desired));
        }
    }

    fn recover_here(&mut self, gateway: usize, volume: VolumeId) {
        // Data that only a lost cache held is abandoned, so the history may roll back to the
        // flushed state.
        self.env
            .log(|| format!("an operator recovers the volume on gateway {gateway}"));
        let width = self.gateways[gateway]
            .session(volume)
            .map_or(0, |s| s.core.mirrors().len());
        self.model.on_forced_recovery(volume, width);
        Model::abandon_peers(&mut self.replicas, volume);
        if let Some(session) = self.gateways[gateway].session_mut(volume) {
            // That may include writes in the replay buffer.
            session.settled.fill(false);
        }

        self.session_step(gateway, volume, SessionInput::Recover);
    }

    /// Ends the session without answering its requests.
    fn end_session(&mut self, gateway: usize, volume: VolumeId) {
        let task = self.gateways[gateway].owners.get_mut(&volume);
        let Some(session) = task.and_then(|task| task.session.take()) else {
            return;
        };
        self.env
            .log(|| format!("gateway {gateway} ends session {}", session.epoch));
        self.model.lease_over(&self.env, volume, session.epoch);
        self.drop_links(LinkOwner::Session { gateway, volume });
        for link in session.links.values() {
            if let Link::Up { conn, .. } = link {
                let reset = self.env.rng.chance(500);
                self.net
                    .close(&mut self.env, *conn, Direction::Forward, reset);
            }
        }
        for status in session.core.status() {
            self.counters.copied_bytes += status.copied_bytes;
            self.counters.recomputed_checksums += status.restamped_blocks;
        }
        self.work.on_session_ended(
            &mut self.env,
            &mut self.counters,
            &mut self.model,
            volume,
            session.ops.into_values().filter(|client| *client != UNIT),
        );
    }

    pub(crate) fn gateway_tick(&mut self, gateway: usize, boot: u32) {
        if self.gateways[gateway].boot != boot {
            return;
        }
        self.env
            .after(TICK_MS * MS, Event::GatewayTick { gateway, boot });
        let now = self.env.clock(Party::Gateway(gateway));
        self.register(gateway);
        self.reconcile(gateway, now);
        self.tend_shared_links(gateway, now);
        for volume in self.gateways[gateway]
            .owners
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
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
        let name = Gateway::name(gateway);
        let is_remote = self.setup.remote && gateway == 0;
        let control_addr = if is_remote {
            GatewayInfo::address_via(&name, "member:1")
        } else if self.setup.guest_wait_ms.is_some() {
            // An owner follows a guest only to another host.
            format!("host-{gateway}:7410")
        } else {
            String::new()
        };
        let info = GatewayInfo {
            name,
            control_addr,
            portal: String::new(),
            nvme_portal: None,
        };
        let request = self.env.new_request(since);
        let command = Command::RegisterGateway { gateway: info };
        self.call(
            Party::Gateway(gateway),
            Purpose::Register,
            ControlRequest::Lead(request, command),
        );
    }

    fn tend_session(&mut self, gateway: usize, volume: VolumeId, now: u64) {
        self.model
            .note_reconciled(&mut self.replicas, &self.gateways, gateway, volume);
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        for (settled, mirror) in session.settled.iter_mut().zip(session.core.mirrors()) {
            *settled |= mirror.is_settled();
        }
        if session.recovery_at.is_some_and(|at| now >= at) {
            session.recovery_at = Some(now + RECOVERY_MS);
            let epoch = session.epoch;
            let since = self.gateways[gateway].revision();
            let request = self.env.new_request(since);
            let command = Command::FinishRecovery { volume, epoch };
            self.call(
                Party::Gateway(gateway),
                Purpose::FinishRecovery,
                ControlRequest::Lead(request, command),
            );
        }
    }

    /// Renews the leases of all sessions together.
    fn renew(&mut self, gateway: usize, now: u64) {
        let g = &mut self.gateways[gateway];
        if g.renewing || now < g.renew_at || !g.registered {
            return;
        }
        g.renewing = true;
        for session in g.owners.values_mut().filter_map(|it| it.session.as_mut()) {
            session.has_asked_for_lease = true;
        }
        let sessions = g
            .sessions()
            .map(|s| SessionRenewal {
                volume: s.volume,
                epoch: s.epoch,
                report: self
                    .setup
                    .reports_links
                    .then(|| session_report(now, &s.core.status())),
            })
            .collect();
        let request = ControlRequest::Renew {
            gateway: Gateway::name(gateway),
            sessions,
        };
        self.call(
            Party::Gateway(gateway),
            Purpose::Renew,
            with_software(request),
        );
    }

    pub(crate) fn session_step(&mut self, gateway: usize, volume: VolumeId, input: SessionInput) {
        let now = self.env.clock(Party::Gateway(gateway));
        let mut out = std::mem::take(&mut self.gateways[gateway].outputs);
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        session.core.step(now, session.lease_until, input, &mut out);
        let number = session.number;
        if out
            .iter()
            .any(|output| matches!(output, SessionOutput::PowerOn { .. }))
        {
            // The flushes that fail with it come first.
            let now = self.env.moment();
            self.gateways[gateway]
                .session_mut(volume)
                .expect("it is stepping")
                .power_on_at = now;
        }
        for output in out.drain(..) {
            if self.gateways[gateway]
                .session(volume)
                .is_none_or(|s| s.number != number)
            {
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
        if self.gateways[gateway]
            .session(volume)
            .is_some_and(|open| open.number == session)
        {
            self.session_step(gateway, volume, SessionInput::Worked { id, pieces });
        }
    }

    fn session_output(&mut self, gateway: usize, volume: VolumeId, output: SessionOutput) {
        let session = self.gateways[gateway]
            .session_mut(volume)
            .expect("it is stepping");
        match output {
            SessionOutput::Send {
                node,
                channel,
                attach,
                tag,
                request,
            } => {
                let node = node.0 as usize - 1;
                // A link lost in this same step accepts nothing. The session learns of the loss
                // next.
                if let Some(&Link::Up { conn, .. }) = session.links.get(&node) {
                    let request = request.for_peer(if self.offers_no_capabilities(node) {
                        Capabilities::default()
                    } else {
                        Capabilities::OURS
                    });
                    self.env.log(|| {
                        format!(
                            "  gateway {gateway} -> node {node} mirror {channel} {attach} #{tag} \
                             {}",
                            show_request(&request)
                        )
                    });
                    if let Some(replica) = self.replica_on_channel(node, conn, channel) {
                        let session = self.gateways[gateway]
                            .session(volume)
                            .expect("it is stepping");
                        self.model.check_repair(
                            &mut self.env,
                            &self.replicas,
                            session,
                            replica,
                            &request,
                        );
                    }
                    self.send_request((gateway, volume, node), &request, (channel, attach, tag));
                }
            }
            SessionOutput::Report(report) => {
                let epoch = session.epoch;
                self.send_report(gateway, volume, epoch, report);
            }
            SessionOutput::Origin(output) => {
                self.link_output(LinkOwner::Session { gateway, volume }, output)
            }
            SessionOutput::Fetch(fetch) => {
                let epoch = session.epoch.0;
                self.snapshots.fetch_from_backup(
                    &mut self.env,
                    &self.setup,
                    &self.injector,
                    gateway,
                    volume,
                    epoch,
                    fetch,
                );
            }
            SessionOutput::Work { id, work } => {
                let session = session.number;
                let delay = self.env.rng.tail(100, 20 * MS);
                self.env.after(
                    delay,
                    Event::Worked {
                        gateway,
                        volume,
                        session,
                        id,
                        pieces: work.run(),
                    },
                );
            }
            SessionOutput::Ended { id, ended } => self.reply(gateway, volume, id, ended),
            SessionOutput::ProposeSet {
                mirror,
                version,
                members,
                ..
            } => {
                let epoch = session.epoch;
                self.env.log(|| {
                    format!(
                        "gateway {gateway}: mirror {mirror} proposes {members:?} after version \
                         {version}"
                    )
                });
                self.propose(gateway, (volume, epoch), mirror, version, members, false);
            }
            SessionOutput::WithdrawSet {
                mirror,
                version,
                members,
            } => {
                let epoch = session.epoch;
                self.env
                    .log(|| format!("gateway {gateway}: mirror {mirror} withdraws its proposal"));
                if self.control.cancel_proposal(volume, epoch, mirror) {
                    self.propose(gateway, (volume, epoch), mirror, version, members, true);
                }
            }
            SessionOutput::ProposeRedefinition {
                mirror,
                version: expected,
                members,
                step,
            } => {
                let epoch = session.epoch;
                self.env.log(|| {
                    format!(
                        "gateway {gateway}: mirror {mirror} proposes {step:?} after version \
                         {expected}"
                    )
                });
                let request = self.env.new_request(self.gateways[gateway].revision());
                let command = HealingCommand::Redefine {
                    volume,
                    mirror: self.model.mirror_id(volume, mirror),
                    epoch,
                    expected,
                    step,
                };
                let purpose = Purpose::Propose {
                    volume,
                    epoch,
                    mirror,
                    expected,
                    members,
                    withdraws: false,
                };
                self.call(
                    Party::Gateway(gateway),
                    purpose,
                    ControlRequest::Lead(request, Command::Healing(command)),
                );
            }
            SessionOutput::Connect { node, .. } => {
                _ = session
                    .links
                    .insert(node.0 as usize - 1, Link::Down { retry_at: 0 })
            }
            SessionOutput::Disconnect { node } => {
                if let Some(Link::Up { conn, .. }) = session.links.remove(&(node.0 as usize - 1)) {
                    self.net
                        .close(&mut self.env, conn, Direction::Forward, false);
                }
            }
            SessionOutput::PowerOn { mirror, .. } => {
                let settled = session.settled[mirror];
                self.env
                    .log(|| format!("gateway {gateway}: POWER ON, mirror {mirror}"));
                self.counters.power_ons += 1;
                if settled {
                    return self.env.fail(
                        Checker::PowerOn,
                        format!(
                            "R9: gateway {gateway} lost writes that are in the replay buffer of \
                             mirror {mirror}"
                        ),
                    );
                }
                let absent = self.absent_replicas(gateway, volume, mirror);
                self.model
                    .on_power_on(&self.replicas, volume, mirror, &absent);
            }
            SessionOutput::Stop(reason) => {
                self.env
                    .log(|| format!("gateway {gateway} stops: {reason}"));
                self.supervise(gateway, volume, SupervisorInput::Stopped(reason));
            }
            SessionOutput::Closed { clean } => {
                let open = session.ops.len();
                self.env
                    .log(|| format!("gateway {gateway} closed, clean: {clean}"));
                // An unclean close ends the session like a kill. A clean close answers every
                // request, possibly later if the lease has expired.
                if open > 0 && clean && self.lease_lives(gateway, volume) {
                    return self.env.fail(
                        Checker::Answered,
                        format!("gateway {gateway} closed with {open} requests unanswered"),
                    );
                }
                if !self.model.is_aside(volume) {
                    self.gateways[gateway].closed_clean = Some(clean);
                }
                self.supervise(gateway, volume, SupervisorInput::Closed { clean });
            }
            SessionOutput::Log { mirror, event } => {
                self.env
                    .log(|| format!("gateway {gateway}: mirror {mirror}: {event}"));
                match event {
                    MirrorEvent::Lost { .. } => self.counters.lost += 1,
                    MirrorEvent::SetChanged { members, .. } => {
                        self.counters.set_changes += 1;
                        let short = members.len() < self.setup.min_in_sync;
                        let now = self.env.moment();
                        let session = self.gateways[gateway]
                            .session_mut(volume)
                            .expect("it is stepping");
                        let until = &mut session.short_until[mirror];
                        *until = if short { u64::MAX } else { now.min(*until) };
                    }
                    MirrorEvent::Retiring { .. } => self.model.check_retiring(
                        &mut self.env,
                        &self.gateways,
                        gateway,
                        volume,
                        mirror,
                    ),
                    MirrorEvent::Joining { .. } => self.counters.joins += 1,
                    _ => {}
                }
            }
        }
    }

    fn lease_lives(&self, gateway: usize, volume: VolumeId) -> bool {
        let now = self.env.clock(Party::Gateway(gateway));
        self.gateways[gateway]
            .session(volume)
            .is_some_and(|s| now < s.lease_until)
    }

    fn propose(
        &mut self,
        gateway: usize,
        (volume, epoch): (VolumeId, Epoch),
        mirror: usize,
        expected: SetVersion,
        mut members: Vec<ReplicaId>,
        withdraws: bool,
    ) {
        members.sort_unstable();
        let since = self.gateways[gateway].revision();
        let request = self.env.new_request(since);
        let mirror_id = self.model.mirror_id(volume, mirror);
        self.model
            .note_proposed(&self.replicas, volume, mirror, &members);
        let suspects_itself = !withdraws
            && self.setup.reports_links
            && decide::suspects_itself(members.len(), self.setup.replicas);
        let command = Command::ChangeSet {
            volume,
            mirror: mirror_id,
            epoch,
            expected,
            members: members.clone(),
            awaited: Vec::new(),
        };
        let purpose = Purpose::Propose {
            volume,
            epoch,
            mirror,
            expected,
            members,
            withdraws,
        };
        let proposal = ControlRequest::Lead(request, command);
        if suspects_itself {
            let renewal = ControlRequest::Renew {
                gateway: Gateway::name(gateway),
                sessions: Vec::new(),
            };
            let contact = Purpose::Contact(Box::new((purpose, proposal)));
            self.call(Party::Gateway(gateway), contact, with_software(renewal));
        } else {
            self.call(Party::Gateway(gateway), purpose, proposal);
        }
    }

    pub(crate) fn renewal_failed(&mut self, rpc: Rpc) {
        let Party::Gateway(gateway) = rpc.from else {
            return;
        };
        let now = self.env.clock(rpc.from);
        let g = &mut self.gateways[gateway];
        g.renewing = false;
        g.renew_at = now + RENEW_AGAIN_MS;
    }

    pub(crate) fn gateway_answered(
        &mut self,
        gateway: usize,
        rpc: Rpc,
        answer: Result<ControlReply, Refusal>,
    ) {
        let now = self.env.clock(rpc.from);
        let g = &mut self.gateways[gateway];
        match rpc.purpose.clone() {
            Purpose::Register => {
                g.registering = false;
                g.registered = answer.is_ok();
            }
            Purpose::Open { volume } => self.open_answered(gateway, volume, answer),
            Purpose::Contact(next) => {
                let (purpose, proposal) = *next;
                self.call(rpc.from, purpose, proposal);
            }
            Purpose::Renew => {
                g.renewing = false;
                g.renew_at = now + LEASE_RENEW_MS;
                if let Ok(ControlReply::Renewed(renewals)) = answer {
                    for session in g.owners.values_mut().filter_map(|it| it.session.as_mut()) {
                        session.is_handed_over = session.has_asked_for_lease
                            && renewals
                                .results
                                .iter()
                                .all(|it| it.volume != session.volume);
                    }
                    for result in renewals.results {
                        self.renewed(
                            gateway,
                            rpc.sent,
                            result.volume,
                            result.epoch,
                            &result.outcome,
                        );
                    }
                }
            }
            Purpose::Propose {
                volume,
                epoch,
                mirror,
                expected,
                members,
                withdraws,
            } => {
                let decision = decide::set_decision(match &answer {
                    Ok(ControlReply::Set(set, _)) => Ok(set),
                    Ok(_) => unreachable!("a set was asked for"),
                    Err(refusal) => Err(refusal),
                });
                match decision {
                    Some(decision) => {
                        let kept = withdraws.then_some(members);
                        self.set_decided(gateway, (volume, epoch), mirror, decision, kept)
                    }
                    // Raft has forgotten the reply, so the committed state shows the outcome.
                    None if matches!(answer, Err(Refusal::Forgotten { .. })) => {
                        let purpose = Purpose::Decided {
                            volume,
                            epoch,
                            mirror,
                            expected,
                            members,
                            withdraws,
                        };
                        self.call(Party::Gateway(gateway), purpose, ControlRequest::Status);
                    }
                    None => self.env.fail(
                        Checker::SetVersions,
                        format!("a proposed set is refused: {answer:?}"),
                    ),
                }
            }
            Purpose::Decided {
                volume,
                epoch,
                mirror,
                expected,
                members,
                withdraws,
            } => {
                let Ok(ControlReply::Status(status)) = answer else {
                    return;
                };
                let id = self.model.mirror_id(volume, mirror);
                let decision =
                    decide::decided_before(&status.view, volume, id, epoch, &members, expected);
                if let Some(decision) = decision {
                    let kept = withdraws.then_some(members);
                    self.set_decided(gateway, (volume, epoch), mirror, decision, kept);
                }
            }
            Purpose::Close { volume } => {
                self.step_sequence(gateway, volume, SequenceInput::Released, None)
            }
            Purpose::Store { volume, epoch } => self.store_answered((volume, epoch), answer),
            Purpose::FirstCatalogue(opened) => {
                self.first_catalogue_fetched(gateway, *opened, answer)
            }
            Purpose::Catalogue { volume, epoch } => {
                self.catalogue_fetched(gateway, volume, epoch, answer.ok())
            }
            Purpose::Report {
                volume,
                epoch,
                report,
            } => self.report_answered(gateway, (volume, epoch), report, answer),
            Purpose::FinishRecovery | Purpose::Operator => {}
        }
    }

    /// `kept`: the decision is about a proposal that keeps these members, in place of a withdrawn one.
    fn set_decided(
        &mut self,
        gateway: usize,
        (volume, epoch): (VolumeId, Epoch),
        mirror: usize,
        decision: SetDecision,
        kept: Option<Vec<ReplicaId>>,
    ) {
        let decision = match kept {
            Some(members) => decide::withdrawn(decision, members),
            None => decision,
        };
        if self.gateways[gateway]
            .session(volume)
            .is_some_and(|s| s.epoch == epoch)
        {
            self.session_step(
                gateway,
                volume,
                SessionInput::SetDecided { mirror, decision },
            );
        }
    }

    fn renewed(
        &mut self,
        gateway: usize,
        sent: u64,
        volume: VolumeId,
        epoch: Epoch,
        outcome: &RenewalOutcome,
    ) {
        let Some(session) = self.gateways[gateway]
            .session_mut(volume)
            .filter(|s| s.epoch == epoch)
        else {
            return;
        };
        match outcome {
            RenewalOutcome::Granted { lease_ms } => {
                session.lease_until = session
                    .lease_until
                    .max(decide::lease_until(sent, *lease_ms));
                let until = session.lease_until;
                self.model
                    .check_lease(&mut self.env, gateway, volume, epoch, until);
                self.session_step(gateway, volume, SessionInput::Tick);
            }
            RenewalOutcome::Refused { current } => {
                if decide::is_superseded(current.as_ref(), epoch) {
                    self.env.log(|| format!("gateway {gateway} is superseded"));
                    self.supervise(
                        gateway,
                        volume,
                        SupervisorInput::Stopped(StopReason::Superseded),
                    );
                }
            }
        }
    }

    fn opened(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        opened: OpenedSession,
        catalogue: Option<Arc<Catalogue>>,
    ) {
        let now = self.env.clock(Party::Gateway(gateway));
        self.env
            .log(|| format!("gateway {gateway} opens session {}", opened.epoch));
        self.counters.sessions += 1;
        let old_lease_until = decide::old_lease_until(now, opened.old_lease_ms);
        self.model.check_opening(
            &mut self.env,
            gateway,
            volume,
            opened.epoch,
            old_lease_until,
        );
        let view = self.gateways[gateway]
            .view
            .clone()
            .expect("it knows of the volume");
        let rng = &mut self.env.rng;
        let mirrors = decide::mirror_configs(&view, &opened, now, || {
            let mut seed = [0; 32];
            seed[..8].copy_from_slice(&rng.next().to_le_bytes());
            seed
        });
        let nodes = mirrors
            .iter()
            .flat_map(|m| &m.replicas)
            .map(|r| r.node.0 as usize - 1);
        let links = nodes
            .map(|node| (node, Link::Down { retry_at: 0 }))
            .collect();
        let stripe = Stripe {
            chunk: u64::from(opened.volume.chunk_size),
            width: mirrors.len() as u64,
        };
        let sets = opened
            .volume
            .mirrors
            .iter()
            .map(|m| m.in_sync.members.len());
        let short_until = sets
            .map(|n| {
                if n < self.setup.min_in_sync {
                    u64::MAX
                } else {
                    0
                }
            })
            .collect();
        let width = mirrors.len();
        let core =
            VolumeSession::new(now, stripe, mirrors).with_encryption(self.model.encryption(volume));
        let core = if self.setup.tuning.skips_flushes_on(gateway) {
            core.after_lease(old_lease_until)
        } else {
            core
        };
        let followed = Followed::new(catalogue.as_ref());
        let mut core = catalogue.into_iter().fold(
            core.with_workers(self.setup.tuning.worker_bytes),
            VolumeSession::with_catalogue,
        );
        core.limit_hold_outs(LONGEST_HOLD_MS);
        if self.setup.tuning.scattered_nodes & self.setup.tuning.layout_7_nodes != 0 {
            core.make_points_often();
        }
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
            core: if opened.volume.session.is_remote() {
                core.at_a_distance(opened.volume.size)
            } else {
                core
            },
            links,
            lease_until: 0,
            supervisor: SessionSupervisor::new(now),
            ops: BTreeMap::new(),
            next_op: 1,
            closing: false,
            held_open: false,
            wants_close: false,
            has_asked_for_lease: false,
            is_handed_over: false,
            unit_results: Vec::new(),
            recovery: decide::Recovery::of(opened.epoch),
            recovery_at: None,
        };
        let g = &mut self.gateways[gateway];
        g.owners.get_mut(&volume).expect("it was opening").session = Some(Box::new(session));
        g.renew_at = 0;
        self.follow_size(gateway, &opened.volume);
        self.session_step(gateway, volume, SessionInput::Limit(self.setup.qos.clone()));
        if self.setup.tuning.skips_flushes_on(gateway) {
            self.session_step(gateway, volume, SessionInput::SkipIdleFlushes);
        }
        self.tend_links(gateway, volume, now);
        self.observe_session(gateway, volume, self.gateways[gateway].owners[&volume].want);
    }

    fn follow_size(&mut self, gateway: usize, info: &proto::cluster::VolumeInfo) {
        let (bytes, in_blocks) = (info.size, |bytes| bytes / proto::limits::BLOCK_SIZE);
        let Some(session) = self.gateways[gateway]
            .session_mut(info.id)
            .filter(|s| s.blocks < in_blocks(bytes))
        else {
            return;
        };
        session.blocks = in_blocks(bytes);
        if info.resize.grown {
            let blocks = info
                .mirrors
                .iter()
                .map(|mirror| in_blocks(mirror.size))
                .collect();
            self.session_step(gateway, info.id, SessionInput::Grow { bytes, blocks });
        }
    }

    /// A request's outcome reaches its initiator.
    fn reply(&mut self, gateway: usize, volume: VolumeId, id: u64, ended: Ended) {
        let session = self.gateways[gateway]
            .session_mut(volume)
            .expect("a session replies");
        let epoch = session.epoch;
        let Some(client) = session.ops.remove(&id) else {
            return self.env.fail(
                Checker::Answered,
                format!("gateway {gateway} answers request {id}, which is not open"),
            );
        };
        if !self.lease_lives(gateway, volume) {
            return self.env.fail(
                Checker::ReplyUnderLease,
                format!("R3: gateway {gateway} answers request {id} without a lease"),
            );
        }
        match self.gateways[gateway].session_mut(volume) {
            Some(session) if client == UNIT => session.unit_results.push((id, ended)),
            _ => self.answered_by(volume, epoch, client, ended),
        }
    }
}
