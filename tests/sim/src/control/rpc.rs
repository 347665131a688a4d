//! Control requests. The client finds the leader by asking, and retries an unanswered attempt at
//! another member under the same request id.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::control::route::{Route, Routes};
use node::control::core::{Reply, Request};
use proto::catalogue::Report;
use proto::cluster::{ClusterView, OpenedSession, Refusal};
use proto::id::{Epoch, ReplicaId, SetVersion, VolumeId};

use super::{ControlPlane, member_of};
use crate::env::Env;
use crate::event::Event;
use crate::faults::Injector;
use crate::net::{Net, Party};
use crate::world::{MS, SECOND, World};

/// Timeout of one attempt.
const TRY: u64 = 1_500 * MS;
/// Delay before the next attempt.
const BACK_OFF: u64 = 100 * MS;
/// Timeout of a lease renewal. A lease outlasts several.
const RENEWAL: u64 = 1_500 * MS;

/// The purpose of a request.
#[derive(Clone, Debug)]
pub enum Purpose {
    Register,
    Open {
        volume: VolumeId,
    },
    Renew,
    Propose {
        volume: VolumeId,
        epoch: Epoch,
        mirror: usize,
        expected: SetVersion,
        members: Vec<ReplicaId>,
        /// It replaces a proposal that the mirror has withdrawn.
        withdraws: bool,
    },
    /// Hears from the leader before this proposal is sent.
    Contact(Box<(Purpose, Request)>),
    /// Finds the outcome of a proposal whose reply raft no longer remembers.
    Decided {
        volume: VolumeId,
        epoch: Epoch,
        mirror: usize,
        expected: SetVersion,
        members: Vec<ReplicaId>,
        withdraws: bool,
    },
    Close {
        volume: VolumeId,
    },
    /// Stores a logical unit's record.
    Store {
        volume: VolumeId,
        epoch: Epoch,
    },
    FinishRecovery,
    Operator,
    /// Reads the catalogue that a new session starts with.
    FirstCatalogue(Box<OpenedSession>),
    Catalogue {
        volume: VolumeId,
        epoch: Epoch,
    },
    Report {
        volume: VolumeId,
        epoch: Epoch,
        report: Report,
    },
}

impl Purpose {
    /// The volume, epoch and mirror of a proposal, at any of its steps.
    fn proposer(&self) -> Option<(VolumeId, Epoch, usize)> {
        match *self {
            Self::Propose {
                volume,
                epoch,
                mirror,
                ..
            }
            | Self::Decided {
                volume,
                epoch,
                mirror,
                ..
            } => Some((volume, epoch, mirror)),
            Self::Contact(ref next) => next.0.proposer(),
            _ => None,
        }
    }
}

/// A request that has no final reply yet.
#[derive(Clone, Debug)]
pub struct Rpc {
    pub from: Party,
    boot: u32,
    pub purpose: Purpose,
    request: Request,
    attempt: u32,
    /// Where it was sent.
    route: Route<usize>,
    /// The member that holds the request now, which may be the target of a relay.
    member: usize,
    /// Some reply has arrived, though not a final one.
    heard: bool,
    /// When it was first sent, by the sender's clock. The next field holds the true time.
    pub sent: u64,
    began: u64,
}

/// The control requests that are open, and the replies and views that are in transit.
#[derive(Default)]
pub(super) struct Rpcs {
    open: BTreeMap<u64, Rpc>,
    last_id: u64,
    replies: BTreeMap<u64, Result<Reply, Refusal>>,
    views: BTreeMap<u64, Arc<ClusterView>>,
    /// Numbers both the replies and the views.
    last_sent: u64,
}

impl Rpcs {
    pub fn in_flight(&self) -> usize {
        self.open.len() + self.replies.len()
    }
}

impl ControlPlane {
    pub(crate) fn rpc_sender(&self, id: u64) -> Option<Party> {
        self.rpcs.open.get(&id).map(|rpc| rpc.from)
    }

    /// The member that holds a request now.
    pub(crate) fn rpc_receiver(&self, id: u64) -> Option<usize> {
        self.rpcs.open.get(&id).map(|rpc| rpc.member)
    }

    /// The sender stops waiting. An attempt that has arrived may still take effect.
    pub(crate) fn cancel_rpc(&mut self, id: u64) {
        self.rpcs.open.remove(&id);
    }

    /// Cancels a mirror's open proposal. Returns whether it had one.
    pub(crate) fn cancel_proposal(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        mirror: usize,
    ) -> bool {
        let before = self.rpcs.open.len();
        let proposer = Some((volume, epoch, mirror));
        self.rpcs
            .open
            .retain(|_, rpc| rpc.purpose.proposer() != proposer);
        self.rpcs.open.len() < before
    }

    /// Returns the number under which the view arrives.
    pub(crate) fn send_view(&mut self, view: Arc<ClusterView>) -> u64 {
        self.rpcs.last_sent += 1;
        self.rpcs.views.insert(self.rpcs.last_sent, view);
        self.rpcs.last_sent
    }

    pub(crate) fn receive_view(&mut self, number: u64) -> Arc<ClusterView> {
        self.rpcs
            .views
            .remove(&number)
            .expect("a view arrives once")
    }

    pub(super) fn send_answer(
        &mut self,
        env: &mut Env,
        net: &Net,
        injector: &Injector,
        member: usize,
        id: u64,
        attempt: u32,
        answer: Result<Reply, Refusal>,
    ) {
        let Some(rpc) = self.rpcs.open.get(&id).filter(|a| a.attempt == attempt) else {
            return;
        };
        // The reply retraces the request's route.
        let relay = Some(rpc.route.member)
            .filter(|relay| *relay != member)
            .map(|relay| self.party(relay));
        let from = rpc.from;
        let mut party = self.party(member);
        let mut delay = 0;
        for to in relay.into_iter().chain([from]) {
            if net.cut_from_control(party, to) {
                return;
            }
            delay += net.delay(party, to, &mut env.rng);
            party = to;
        }
        if injector.is_injecting() && env.rng.chance(20) {
            return;
        }
        self.rpcs.last_sent += 1;
        self.rpcs.replies.insert(self.rpcs.last_sent, answer);
        env.after(
            delay,
            Event::AnswerArrives {
                rpc: id,
                attempt,
                answer: self.rpcs.last_sent,
            },
        );
    }
}

/// A client's knowledge of the members.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    routes: Routes<usize>,
    next: usize,
    /// The highest revision seen.
    pub revision: u64,
}

impl World {
    fn contact(&mut self, party: Party) -> &mut Contact {
        match party {
            Party::Gateway(gateway) => self.gateways[gateway].contact_mut(),
            _ => self.operator.contact_mut(),
        }
    }

    /// The party's next request goes to the next member, as it does after a member was unavailable.
    pub(crate) fn forget_leader(&mut self, party: Party) {
        self.contact(party).routes = Routes::default();
    }

    fn boot_of(&self, party: Party) -> u32 {
        match party {
            Party::Gateway(gateway) => self.gateways[gateway].boot(),
            _ => 0,
        }
    }

    /// Retries a request until it has a final reply or its sender is gone.
    pub(crate) fn call(&mut self, from: Party, purpose: Purpose, request: Request) -> u64 {
        self.control.rpcs.last_id += 1;
        let id = self.control.rpcs.last_id;
        let sent = self.env.clock(from);
        let began = self.env.now();
        let boot = self.boot_of(from);
        self.env.fold(&(id, from, std::mem::discriminant(&purpose)));
        self.control.rpcs.open.insert(
            id,
            Rpc {
                from,
                boot,
                purpose,
                request,
                attempt: 0,
                route: Route::to(0),
                member: 0,
                heard: false,
                sent,
                began,
            },
        );
        self.send_attempt(id);
        id
    }

    fn send_attempt(&mut self, id: u64) {
        let Some(from) = self.control.rpcs.open.get(&id).map(|a| a.from) else {
            return;
        };
        let count = self.control.members.len();
        let now = self.env.now() / MS;
        let skips_silent = self.setup.reports_links;
        let contact = self.contact(from);
        let route = contact.routes.leader(now).unwrap_or_else(|| {
            contact.next += 1;
            if skips_silent && contact.routes.is_silent(&(contact.next % count)) {
                contact.next += 1;
            }
            Route::to(contact.next % count)
        });
        let rpc = self.control.rpcs.open.get_mut(&id).expect("found above");
        rpc.attempt += 1;
        rpc.route = route;
        rpc.member = route.member;
        rpc.heard = false;
        let attempt = rpc.attempt;
        let to = self.member_party(route.member);
        let lost = self.net.loses_call(from, to)
            || self.injector.is_injecting() && self.env.rng.chance(20);
        if !lost {
            let delay = self.net.delay(from, to, &mut self.env.rng);
            self.env
                .after(delay, Event::RpcArrives { rpc: id, attempt });
        }
        self.env.after(TRY, Event::RetryRpc { rpc: id, attempt });
    }

    pub(crate) fn rpc_arrives(&mut self, id: u64, attempt: u32) {
        let Some(rpc) = self
            .control
            .rpcs
            .open
            .get(&id)
            .filter(|a| a.attempt == attempt)
        else {
            return;
        };
        let member = rpc.member;
        let route = rpc.route;
        let request = rpc.request.clone();
        if self.control.members[member].is_down() {
            // Refused at once.
            return self
                .env
                .after(BACK_OFF, Event::RetryRpc { rpc: id, attempt });
        }
        let passes_on = route
            == Route {
                member,
                relayed: true,
            };
        let leader = self.control.members[member]
            .leader()
            .filter(|leader| passes_on && *leader != member);
        if let Some(leader) = leader {
            let from = self.member_party(member);
            let to = self.member_party(leader);
            if !self.net.loses_call(from, to) {
                self.control
                    .rpcs
                    .open
                    .get_mut(&id)
                    .expect("found above")
                    .member = leader;
                let delay = self.net.delay(from, to, &mut self.env.rng);
                self.env
                    .after(delay, Event::RpcArrives { rpc: id, attempt });
            }
            return;
        }
        self.deliver_rpc(member, id, attempt, request);
    }

    /// Retries after an inconclusive attempt.
    pub(crate) fn retry_rpc(&mut self, id: u64, attempt: u32) {
        let Some(rpc) = self
            .control
            .rpcs
            .open
            .get(&id)
            .filter(|a| a.attempt == attempt)
        else {
            return;
        };
        let from = rpc.from;
        let boot = rpc.boot;
        let began = rpc.began;
        let route = rpc.route;
        let heard = rpc.heard;
        let renews = matches!(rpc.purpose, Purpose::Renew);
        // Never ask the same member twice in a row, even if it is the leader.
        if self.boot_of(from) == boot {
            let now = self.env.now() / MS;
            self.contact(from).routes.failed(&route, heard, now);
        }
        if self.boot_of(from) != boot || renews && self.env.now() >= began + RENEWAL {
            let rpc = self.control.rpcs.open.remove(&id).expect("found above");
            if self.boot_of(from) == boot {
                self.renewal_failed(rpc);
            }
            return;
        }
        self.send_attempt(id);
    }

    pub(crate) fn answer_arrives(&mut self, id: u64, attempt: u32, answer: u64) {
        let answer = self
            .control
            .rpcs
            .replies
            .remove(&answer)
            .expect("an answer arrives once");
        let Some(rpc) = self
            .control
            .rpcs
            .open
            .get(&id)
            .filter(|a| a.attempt == attempt)
        else {
            return;
        };
        let from = rpc.from;
        let boot = rpc.boot;
        let route = rpc.route;
        if self.boot_of(from) != boot {
            self.control.rpcs.open.remove(&id);
            return;
        }
        match answer {
            Err(Refusal::NotLeader { leader }) => {
                let leader = leader
                    .map(|(_, addr)| member_of(&addr))
                    .filter(|l| *l != route.member);
                self.contact(from).routes.named(&route, leader);
                let micros = if leader.is_some() { 0 } else { BACK_OFF };
                self.env.after(micros, Event::Redirect { rpc: id, attempt });
            }
            Err(refusal) if refusal.may_retry() => {
                self.control
                    .rpcs
                    .open
                    .get_mut(&id)
                    .expect("found above")
                    .heard = true;
                self.env
                    .after(BACK_OFF, Event::RetryRpc { rpc: id, attempt });
            }
            answer => {
                let rpc = self.control.rpcs.open.remove(&id).expect("found above");
                self.contact(from).routes.answered(route);
                self.env
                    .log(|| format!("{from:?} #{id} {:?}: {}", rpc.purpose, show(&answer)));
                if let Ok(reply) = &answer {
                    let revision = revision_of(reply);
                    let contact = self.contact(from);
                    contact.revision = contact.revision.max(revision);
                }
                match from {
                    Party::Gateway(gateway) => self.gateway_answered(gateway, rpc, answer),
                    _ => self.operator.on_answer(
                        &self.env,
                        &mut self.counters,
                        &mut self.snapshots,
                        answer,
                    ),
                }
            }
        }
    }

    pub(crate) fn follow_redirect(&mut self, id: u64, attempt: u32) {
        if self
            .control
            .rpcs
            .open
            .get(&id)
            .is_some_and(|a| a.attempt == attempt)
        {
            self.send_attempt(id);
        }
    }
}

fn revision_of(reply: &Reply) -> u64 {
    match reply {
        Reply::Done(revision) | Reply::Volume(_, revision) | Reply::Set(_, revision) => *revision,
        Reply::Catalogue(_, revision) => *revision,
        Reply::Waiting => 0,
        Reply::Opened(opened) => opened.revision,
        Reply::Renewed(renewals) => renewals.revision,
        Reply::Status(status) => status.view.revision,
    }
}

fn show(answer: &Result<Reply, Refusal>) -> String {
    match answer {
        Ok(Reply::Done(revision)) => format!("done by {revision}"),
        Ok(Reply::Volume(volume, _)) => format!("volume {} {}", volume.name, volume.state),
        Ok(Reply::Set(set, _)) => format!("set version {}", set.version),
        Ok(Reply::Opened(o)) => format!(
            "epoch {}, an older lease lasts {} ms",
            o.epoch, o.old_lease_ms
        ),
        Ok(Reply::Renewed(renewals)) => {
            let all: Vec<String> = renewals
                .results
                .iter()
                .map(|r| format!("epoch {} {:?}", r.epoch, r.outcome))
                .collect();
            all.join(", ")
        }
        Ok(Reply::Status(_)) => "status".to_owned(),
        Ok(Reply::Catalogue(catalogue, _)) => format!("catalogue {}", catalogue.version),
        Ok(Reply::Waiting) => "waiting".to_owned(),
        Err(refusal) => format!("refused: {refusal}"),
    }
}

/// The operator's polling interval, long enough for one request.
pub const OPERATOR_TICK: u64 = SECOND / 10;
