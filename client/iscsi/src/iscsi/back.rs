//! The owner's end of a link: runs each forwarded nexus as a session of the target, without a
//! connection.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use proto_base::id::Epoch;
use proto_base::invariant::contain_task;
use tokio::sync::{Notify, mpsc};
use tokio::time::MissedTickBehavior;

use super::access::Grant;
use super::connection::{Drained, Event, Inbox, apply_outputs, clear_tasks};
use super::registry::{Registry, forwarded_grant};
use super::session::{End, IscsiSession, Outputs};
use super::target::{SessionStatus, Target};
use super::turns::Turns;
use crate::clock::now_ms;
use crate::forward::{
    BEAT_MS, Call, Initiator, LinkLease, ROLL_CALL, Reply, Request, Return, Writer,
};

/// Requests that are taken from the link at once.
const BATCH: usize = 256;

/// The owner's end of a link.
pub struct Link {
    /// The portal group of the front.
    pub tag: u16,
    pub requests: mpsc::UnboundedReceiver<Request>,
    pub replies: mpsc::UnboundedSender<Reply>,
    /// Set if the front is another gateway, whose access lists may be old.
    pub registry: Option<Registry>,
}

/// The link's record of a forwarded nexus.
struct BackHalf {
    initiator: Initiator,
    inbox: Rc<Inbox>,
    grant: Option<Grant>,
}

impl BackHalf {
    /// Whether the access list admits the nexus. A local front has no `registry`, because it has
    /// checked the same list.
    fn is_allowed(&mut self, registry: Option<&Registry>, iqn: &str) -> bool {
        registry.is_none_or(|it| it.allows_forwarded(iqn, &self.initiator, &mut self.grant))
    }
}

/// The forwarded nexuses of one link.
struct Nexuses {
    target: Rc<Target>,
    /// The portal group of the front.
    tag: u16,
    /// See [`Link::registry`].
    registry: Option<Registry>,
    outlet: Rc<Outlet>,
    by_number: BTreeMap<u64, BackHalf>,
    relays_roll_calls: bool,
}

impl Nexuses {
    /// Carries out a request that the link's lease has admitted.
    fn handle(&mut self, request: Request) {
        match request {
            Request::Echo(_) => {}
            Request::Open {
                nexus,
                initiator,
                resumed,
            } => self.open(nexus, initiator, resumed),
            Request::Call { nexus, call } => self.call(nexus, call),
            Request::Close { nexus: ROLL_CALL } => self.relays_roll_calls = true,
            Request::Close { nexus } => {
                if let Some(closed) = self.by_number.remove(&nexus) {
                    closed.inbox.end(End::Logout);
                }
            }
        }
    }

    /// Starts the session of a nexus, or reports that the nexus has ended.
    fn open(&mut self, number: u64, initiator: Initiator, resumed: bool) {
        let mut nexus = BackHalf {
            initiator: initiator.clone(),
            inbox: Rc::default(),
            grant: resumed.then(|| forwarded_grant(&initiator)),
        };
        if !nexus.is_allowed(self.registry.as_ref(), self.target.iqn())
            || self.target.is_full()
            || self.by_number.contains_key(&number)
        {
            self.outlet.send(Reply::Ended {
                nexus: number,
                drained: false,
            });
            return;
        }
        if self.relays_roll_calls {
            // The session that replaces this one may have arrived first, through the other gateway.
            nexus.inbox.gate.doubt();
        } else {
            nexus.inbox.gate.exempt();
        }
        let writer = Writer {
            link: self.outlet.link,
            nexus: number,
        };
        nexus
            .inbox
            .turns
            .get_or_init(|| (self.target.turns.clone(), writer));
        let route = ReplyRoute {
            number,
            tag: self.tag,
            inbox: nexus.inbox.clone(),
            outlet: self.outlet.clone(),
        };
        let session = self.target.clone().serve_nexus(route, initiator, resumed);
        tokio::task::spawn_local(contain_task(session));
        // A nexus whose session has ended leaves only this reference to its inbox.
        self.by_number
            .retain(|_, nexus| Rc::strong_count(&nexus.inbox) > 1);
        self.by_number.insert(number, nexus);
    }

    /// Passes a call to its nexus, unless that has ended.
    fn call(&self, number: u64, call: Call) {
        let inbox = self.by_number.get(&number).map(|it| &it.inbox);
        let Some(inbox) = inbox.filter(|it| Rc::strong_count(it) > 1) else {
            return;
        };
        match call {
            Call::Abort(tag) if inbox.cancel_queued(tag) => {
                self.outlet.send(Reply::Return {
                    nexus: number,
                    result: Return::Aborted(tag),
                });
            }
            call => inbox.push(Event::Call(call)),
        }
    }

    /// Ends the nexuses that the access list no longer admits.
    fn end_revoked(&mut self) {
        let registry = self.registry.as_ref();
        let iqn = self.target.iqn();
        for (_, revoked) in self
            .by_number
            .extract_if(.., |_, nexus| !nexus.is_allowed(registry, iqn))
        {
            revoked.inbox.end(End::Revoked);
        }
    }
}

impl Target {
    /// Serves a link until it ends or expires, and then ends its nexuses. Spawn it on the device's
    /// thread.
    ///
    /// 1. The link replaces the previous link of its portal group.
    /// 2. Each beat checks the link's lease, and ends the nexuses that the access list no longer
    ///    admits.
    /// 3. Each request is checked against that lease before it is used. A command that stalled in
    ///    the network or in a frozen gateway thus ends the link, and cannot overwrite its
    ///    repetition.
    /// 4. When the link ends, its nexuses drop the calls that have not started, and abort the
    ///    others.
    ///
    /// A further beat follows the answers to writes, because its echo ends their turns.
    pub async fn serve_link(
        self: Rc<Self>,
        link: Link,
        epoch: Epoch,
        is_leased: impl Fn() -> bool,
    ) {
        let Link {
            tag,
            mut requests,
            replies,
            registry,
        } = link;
        let mut replaced = self.replace_link(tag);
        let link = self
            .turns
            .update(|order| order.start_link(registry.is_none()));
        let outlet = Rc::new(Outlet {
            link,
            is_local: registry.is_none(),
            turns: self.turns.clone(),
            replies: replies.downgrade(),
            wants_beat: Notify::new(),
        });
        let send_beat = || {
            let record = self.turns.record_stamp();
            let notices = self.turns.update(|order| order.before_beat(link, record));
            let beat = Reply::Beat {
                stamp: now_ms(),
                epoch,
                leased: is_leased(),
            };
            for reply in notices.into_iter().chain([beat]) {
                let _ = replies.send(reply);
            }
        };
        let mut state = self.device().watch();
        let mut lease = LinkLease::new(now_ms());
        let mut nexuses = Nexuses {
            target: self.clone(),
            tag,
            registry,
            outlet: outlet.clone(),
            by_number: BTreeMap::new(),
            relays_roll_calls: false,
        };
        let mut beat = tokio::time::interval(Duration::from_millis(BEAT_MS));
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut batch = Vec::new();
        let is_expired = 'link: loop {
            tokio::select! {
                biased;
                _ = &mut replaced => break false,
                _ = state.wait_for(|state| state.gone) => break false,
                _ = beat.tick() => {
                    if lease.is_expired(now_ms(), self.link_timeout_ms()) {
                        break true;
                    }
                    send_beat();
                    nexuses.end_revoked();
                }
                count = requests.recv_many(&mut batch, BATCH) => if count == 0 {
                    break false;
                },
                () = outlet.wants_beat.notified() => {}
            }
            let now = now_ms();
            let timeout_ms = self.link_timeout_ms();
            for request in batch.drain(..) {
                if !lease.admits(now, timeout_ms, &request) {
                    break 'link true;
                }
                self.turns.update(|order| order.received(link, &request));
                nexuses.handle(request);
            }
            if self.turns.update(|order| order.wants_beat(link)) {
                send_beat();
            }
        };
        if is_expired {
            tracing::warn!(target = %self.iqn(), portal_group = tag, "link timed out; ending its sessions");
        }
        for nexus in nexuses.by_number.values() {
            nexus.inbox.end(End::Unlinked);
        }
        self.turns.update(|order| order.end_link(link));
    }

    /// Runs the back half of a forwarded session.
    ///
    /// 1. The nexus logs in like a local session, so it first awaits the commands of the sessions
    ///    that it replaces (R4).
    /// 2. It runs the front's calls and returns their results, unless the device is gone (R1).
    /// 3. It reports its end as `drained` only if the target is closing and none of its commands is
    ///    running. The front may then repeat all unanswered commands at the next owner.
    /// 4. After any other end it aborts its commands, and stays logged in until the device has
    ///    finished them (R4).
    async fn serve_nexus(self: Rc<Self>, route: ReplyRoute, initiator: Initiator, resumed: bool) {
        let ReplyRoute {
            number,
            tag,
            inbox,
            outlet,
        } = route;
        let send = |reply| outlet.send(reply);
        let Initiator {
            name,
            alias,
            isid,
            peer,
            ..
        } = initiator.clone();
        let status = SessionStatus {
            initiator: name,
            alias,
            peer,
            tsih: 0,
        };
        let mut state = self.device().watch();
        let Some(entered) = self
            .enter(
                status,
                isid,
                tag,
                &inbox,
                None,
                std::future::pending::<()>(),
            )
            .await
        else {
            if !state.borrow().gone {
                send(Reply::Ended {
                    nexus: number,
                    drained: self.is_closed(),
                });
            }
            return;
        };
        let (nexus, path) = entered.attach(*state.borrow_and_update());
        if !outlet.is_local {
            nexus.write_alone();
        }
        let mut session = IscsiSession::back(
            &initiator,
            resumed,
            self.iqn(),
            self.device().info(),
            nexus,
            Instant::now(),
        );
        let mut out = Outputs::default();
        let mut barriers = Vec::new();
        let mut has_ended = false;
        let mut watched = state.clone();
        let running = std::future::poll_fn(|cx| {
            loop {
                if state.has_changed().unwrap_or(false) {
                    let now = *state.borrow_and_update();
                    session.update(self.device().info(), now);
                }
                session.set_leased(path.is_leased());
                let Drained { events, was_empty } = inbox.drain(cx, &mut session, &mut out);
                let mut is_quiet = was_empty;
                let mut must_end = false;
                for event in events {
                    match event {
                        Event::Call(call) if !must_end => session.call(call, &mut out),
                        Event::Clear(clear, barrier) => {
                            clear_tasks(&mut session, clear, barrier, &mut barriers, &mut out)
                        }
                        Event::OthersDone(id) => session.others_done(id, &mut out),
                        Event::End(_) => must_end = true,
                        Event::Close => {
                            session.close(&mut out);
                            out.close = out.close.or(Some(End::Closed));
                        }
                        Event::Call(_) | Event::Return(_) | Event::AbandonCalls => {}
                    }
                }
                inbox.follow_roll_call(&mut session, &mut out);
                apply_outputs(
                    &mut out,
                    &path,
                    &inbox,
                    &mut barriers,
                    Some(&|clear, barrier| entered.clear_others(clear, &barrier)),
                );
                // A superseded gateway must not respond (R1). The front sees the link end instead.
                if state.borrow().gone {
                    return Poll::Ready(());
                }
                let results = session.take_returns();
                if !has_ended {
                    for result in results {
                        send(Reply::Return {
                            nexus: number,
                            result,
                        });
                    }
                }
                let closed = out
                    .close
                    .filter(|end| *end != End::Closed || session.is_idle());
                if (must_end || closed.is_some()) && !has_ended {
                    let drained = !must_end && closed == Some(End::Closed);
                    send(Reply::Ended {
                        nexus: number,
                        drained,
                    });
                    session.end(&mut out);
                    has_ended = true;
                    is_quiet = false;
                }
                if is_quiet {
                    // R4: the nexus is not over until the commands that hold range locks have
                    // finished.
                    return if has_ended && session.is_drained() {
                        Poll::Ready(())
                    } else {
                        Poll::Pending
                    };
                }
            }
        });
        tokio::select! {
            () = running => {}
            _ = watched.wait_for(|state| state.gone) => {}
        }
    }
}

/// Where a nexus's replies go.
struct ReplyRoute {
    number: u64,
    tag: u16,
    inbox: Rc<Inbox>,
    outlet: Rc<Outlet>,
}

/// Sends the replies of a link's nexuses.
struct Outlet {
    /// The link's number in the order of writes.
    link: u64,
    is_local: bool,
    turns: Rc<Turns>,
    /// Weak, so that the front sees the link end while a nexus still awaits its commands.
    replies: mpsc::WeakUnboundedSender<Reply>,
    wants_beat: Notify,
}

impl Outlet {
    fn send(&self, reply: Reply) {
        let wants_beat = self.turns.update(|order| {
            order.replied(self.link, &reply);
            order.wants_beat(self.link)
        });
        if wants_beat {
            self.wants_beat.notify_one();
        }
        if let Some(replies) = self.replies.upgrade() {
            let _ = replies.send(reply);
        }
    }
}
