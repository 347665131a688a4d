//! A gateway's NVMe subsystem: the hosts' controllers, and the arbiter above the volume session.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use client::block::{DeviceState, SECTOR};
use client_export::arbiter::{self, Arbiter, Input};
use client_export::logins::{Logins, SessionStatus, Transport};
use client_export::{Host, Termination};
use client_nvme::command::{Completion, Status};
use client_nvme::controller::{Controller, End, Identity, Namespace, Output};
use proto::cluster::NexusId;
use proto::id::VolumeId;
use proto::limits::BLOCK_SIZE;
use tokio::sync::watch;

use super::{Capsule, keep_alive_ms};
use crate::checker::Checker;
use crate::gateway::Gateway;
use crate::net::Party;
use crate::pair::Socket;
use crate::pair::device::Device;
use crate::pair::initiator::MultipathHosts;
use crate::world::World;

/// The hosts never flush, so the controllers need not know of cache losses.
const STATE: DeviceState = DeviceState {
    power_on: 0,
    own_lost: 0,
    capacity: 0,
    gone: false,
};

/// What [`Logins`] and one connection tell each other.
#[derive(Default)]
struct Signals {
    /// The host's network card.
    card: usize,
    is_admitted: Cell<bool>,
    stands_by: Cell<bool>,
    termination: Cell<Option<Termination>>,
}

impl Transport for Signals {
    const KEEP_ALIVE_GRACE: Duration = Duration::ZERO;

    fn terminate(&self, why: Termination) {
        self.termination.set(Some(why));
    }

    fn overdue_at(&self) -> Option<Instant> {
        None
    }

    fn has_same_route(&self, other: &Self) -> bool {
        self.card == other.card
    }
}

fn identity_of(host: usize) -> Host {
    Host::Nvme(NexusId::nvme(
        &format!("nqn.sim:host-{host}"),
        [host as u8 + 1; 16],
    ))
}

/// Ends if the login is refused. Otherwise it keeps the entry in `logins` until it is dropped.
async fn log_in(logins: Rc<Logins<Signals>>, host: usize, signals: Rc<Signals>) {
    let peer = ([10, 0, 0, host as u8], 1).into();
    let status = SessionStatus {
        initiator: String::new(),
        alias: String::new(),
        peer,
        tsih: 0,
    };
    let entering = logins.enter(
        identity_of(host),
        status,
        signals.clone(),
        |_, _| {},
        std::future::pending::<()>(),
    );
    if let Some(admitted) = entering.await {
        signals.is_admitted.set(true);
        std::future::poll_fn(|_| {
            signals.stands_by.set(admitted.must_stand_by());
            Poll::<()>::Pending
        })
        .await;
    }
}

struct Connection {
    host: usize,
    /// `None` once the controller has ended.
    socket: Option<Socket<Completion, Capsule>>,
    /// The network delivers nothing until then, in true time.
    delayed_until: Rc<Cell<u64>>,
    login: Pin<Box<dyn Future<Output = ()>>>,
    signals: Rc<Signals>,
    /// `None` until the login is admitted.
    controller: Option<Controller>,
    /// The arbiter's number for the controller, while it is attached.
    session: Option<u64>,
    /// When each unanswered command arrived, by its id.
    arrivals: BTreeMap<u16, u64>,
    out: Vec<Output>,
}

impl Connection {
    /// Advances the login, and creates the controller once it is admitted. Returns false if it is
    /// refused.
    fn tend_login(&mut self, number: u64, namespace: Namespace, now: u64) -> bool {
        let is_refused = self
            .login
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_ready();
        if self.controller.is_none() && self.signals.is_admitted.get() {
            let host_id = [self.host as u8 + 1; 16];
            let keep_alive_ms = keep_alive_ms(self.host);
            let identity = Identity {
                id: number as u16,
                host_id,
                keep_alive_ms,
                ..Identity::default()
            };
            self.controller = Some(Controller::new(identity, namespace, now));
        }
        !is_refused
    }

    fn receive(&mut self, world: &mut World, now: u64, is_stalled: bool) {
        let (Some(controller), Some(socket)) = (&mut self.controller, &self.socket) else {
            return;
        };
        if let Some(why) = self.signals.termination.take() {
            world.counters.replaced_controllers += 1;
            controller.end(End::Terminated(why), &mut self.out);
        }
        let is_delayed = is_stalled || world.now() < self.delayed_until.get();
        while !is_delayed && let Some(arrived) = socket.receive() {
            controller.heard(now, &mut self.out);
            match arrived {
                Some((queue, submission)) => {
                    self.arrivals.insert(submission.command.id(), now);
                    controller.submit(queue, submission, &mut self.out);
                }
                None => controller.end(End::Lost, &mut self.out),
            }
        }
        // A process that wakes from a freeze may read its sockets before it runs its timers.
        controller.check_keep_alive(now, &mut self.out);
    }
}

/// Whether a status is a final failure, other than an abort.
fn is_refusal(status: Status) -> bool {
    status != status.temporary() && status != Status::PREEMPTED
}

/// The connection that has this number in the arbiter, with its own number.
fn find(connections: &mut BTreeMap<u64, Connection>, session: u64) -> (u64, &mut Connection) {
    let found = connections
        .iter_mut()
        .find(|(_, connection)| connection.session == Some(session));
    found
        .map(|(number, connection)| (*number, connection))
        .expect("a controller outlives its requests")
}

/// The volume session that controllers attach to.
struct Unit {
    device: Device,
    arbiter: Arbiter,
    bytes: u64,
    /// The host and the connection of each request that the device has, by the arbiter's id.
    in_device: BTreeMap<u64, (usize, u64)>,
}

pub(in crate::pair) struct Target {
    gateway: usize,
    boot: u32,
    /// `None` while the gateway refuses connections.
    namespace: Option<Namespace>,
    logins: Rc<Logins<Signals>>,
    /// The logins outlive each volume session, so their device is never gone.
    _state: watch::Sender<DeviceState>,
    /// In the order of arrival.
    connections: BTreeMap<u64, Connection>,
    last_connection: u64,
    unit: Option<Unit>,
}

impl Target {
    pub(in crate::pair) fn new(gateway: usize) -> Self {
        let state = watch::Sender::new(STATE);
        Self {
            gateway,
            boot: 0,
            namespace: None,
            logins: Rc::new(Logins::new(state.subscribe())),
            _state: state,
            connections: BTreeMap::new(),
            last_connection: 0,
            unit: None,
        }
    }

    /// Starts afresh if the process has ended. This runs even while the gateway is frozen.
    pub(in crate::pair) fn follow_process(&mut self, world: &World) {
        let boot = world.gateways[self.gateway].boot();
        if self.boot != boot {
            *self = Self {
                boot,
                ..Self::new(self.gateway)
            };
        }
    }

    /// Whether a controller keeps the volume session from closing.
    pub(in crate::pair) fn is_in_use(&self) -> bool {
        self.connections
            .values()
            .any(|connection| connection.session.is_some())
    }

    pub(super) fn connect(
        &mut self,
        world: &mut World,
        host: usize,
        card: usize,
        delayed_until: Rc<Cell<u64>>,
    ) -> Option<Socket<Capsule, Completion>> {
        if self.namespace.is_none() || world.env.is_frozen(Party::Gateway(self.gateway)) {
            return None;
        }
        self.last_connection += 1;
        world.env.log(|| {
            format!(
                "host {host} connects controller {} at gateway {}",
                self.last_connection, self.gateway
            )
        });
        let is_busy = |earlier: &Connection| {
            earlier
                .controller
                .as_ref()
                .is_some_and(|it| !it.is_drained())
        };
        let awaits_device = self
            .connections
            .values()
            .any(|earlier| earlier.host == host && is_busy(earlier));
        world.counters.busy_controllers += u64::from(awaits_device);
        let (socket, theirs) = Socket::pair();
        let signals = Rc::new(Signals {
            card,
            ..Signals::default()
        });
        let connection = Connection {
            host,
            socket: Some(socket),
            delayed_until,
            login: Box::pin(log_in(self.logins.clone(), host, signals.clone())),
            signals,
            controller: None,
            session: None,
            arrivals: BTreeMap::new(),
            out: Vec::new(),
        };
        self.connections.insert(self.last_connection, connection);
        Some(theirs)
    }

    pub(in crate::pair) fn step(
        &mut self,
        world: &mut World,
        volume: VolumeId,
        hosts: &MultipathHosts,
    ) {
        self.follow_session(world, volume);
        self.follow_view(world, volume);
        let Some(namespace) = self.namespace else {
            return self.connections.clear();
        };
        let now = world.env.clock(Party::Gateway(self.gateway));
        self.connections
            .retain(|number, connection| connection.tend_login(*number, namespace, now));
        self.follow_offer(world, volume);
        let is_stalled = hosts.is_stalled(self.gateway, world.now());
        for connection in self.connections.values_mut() {
            connection.receive(world, now, is_stalled);
        }
        self.run(world, hosts);
        self.remove_ended(world);
    }

    fn follow_view(&mut self, world: &World, volume: VolumeId) {
        let info = world.gateways[self.gateway]
            .view()
            .and_then(|view| view.volume(volume));
        let info = info
            .filter(|info| self.unit.is_some() || info.is_served_by(&Gateway::name(self.gateway)));
        self.namespace = info.map(|info| Namespace {
            id: volume.0,
            bytes: info.size,
            block_bytes: SECTOR as u32,
            stripe_bytes: info.chunk_size.into(),
            write_cache: info.write_cache,
            read_only: false,
        });
    }

    fn follow_session(&mut self, world: &World, volume: VolumeId) {
        let session = world.gateways[self.gateway].session(volume);
        if self
            .unit
            .take_if(|unit| session.is_none_or(|session| session.epoch != unit.device.epoch))
            .is_some()
        {
            for Connection {
                controller,
                session,
                out,
                ..
            } in self.connections.values_mut()
            {
                *session = None;
                for controller in controller.iter_mut() {
                    controller.detach(out);
                }
            }
        }
        if let Some(session) = session
            && self.unit.is_none()
        {
            self.unit = Some(Unit {
                device: Device::new(self.gateway, volume, session.epoch),
                arbiter: Arbiter::new(session.scsi.clone()),
                bytes: 0,
                in_device: BTreeMap::new(),
            });
        }
    }

    /// Attaches the controllers while the session is offered, and closes or ends them afterwards.
    fn follow_offer(&mut self, world: &World, volume: VolumeId) {
        let (Some(unit), Some(open)) =
            (&mut self.unit, world.gateways[self.gateway].session(volume))
        else {
            return;
        };
        let bytes = open.blocks * BLOCK_SIZE;
        let has_grown = std::mem::replace(&mut unit.bytes, bytes) != bytes;
        for Connection {
            host,
            signals,
            controller,
            session,
            out,
            ..
        } in self.connections.values_mut()
        {
            let Some(controller) = controller.as_mut().filter(|it| it.ending().is_none()) else {
                continue;
            };
            match (*session, open.is_offered()) {
                (None, false) => {}
                (None, true) if signals.stands_by.get() => {}
                (None, true) => {
                    let attached = unit.arbiter.connect(identity_of(*host));
                    *session = Some(attached.number());
                    controller.attach(attached, Rc::default(), STATE, bytes, out);
                }
                (Some(_), true) if has_grown => controller.update(STATE, bytes, out),
                (Some(_), true) => {}
                (Some(_), false) if open.wants_close() && !open.is_closing() => controller.close(),
                (Some(_), false) => controller.end(End::Withdrawn, out),
            }
        }
    }

    /// Passes requests and results between the controllers, the arbiter and the device until none
    /// is left.
    fn run(&mut self, world: &mut World, hosts: &MultipathHosts) {
        let mut inputs = VecDeque::new();
        if let Some(unit) = &mut self.unit {
            for (id, outcome) in unit.device.take_outcomes(world) {
                unit.in_device.remove(&id);
                inputs.push_back(Input::Completed { id, outcome });
            }
            if unit.device.take_stored(world) {
                inputs.push_back(Input::Stored(true));
            }
        }
        loop {
            for Connection {
                socket,
                session,
                arrivals,
                out,
                ..
            } in self.connections.values_mut()
            {
                for output in std::mem::take(out) {
                    match (output, *session) {
                        (Output::Complete { completion, .. }, _) => {
                            if let Some(arrived_at) = arrivals.remove(&completion.id)
                                && is_refusal(completion.status)
                                && let Some(unit) = &self.unit
                            {
                                unit.device.check_refusal(world, arrived_at);
                            }
                            socket
                                .as_ref()
                                .expect("an ended controller is silent")
                                .send(completion);
                        }
                        (Output::Submit { tag, request }, Some(session)) => {
                            inputs.push_back(Input::Submit {
                                session,
                                tag,
                                request,
                            });
                        }
                        (Output::Abort { tag }, Some(session)) => {
                            inputs.push_back(Input::Abort { session, tag })
                        }
                        (output, _) => unreachable!("{output:?} needs a volume session or a flush"),
                    }
                }
            }
            let (Some(input), Some(unit)) = (inputs.pop_front(), &mut self.unit) else {
                return;
            };
            let mut outputs = Vec::new();
            unit.arbiter.step(input, &mut outputs);
            for output in outputs {
                self.apply(world, hosts, output);
            }
        }
    }

    fn apply(&mut self, world: &mut World, hosts: &MultipathHosts, output: arbiter::Output) {
        let unit = self.unit.as_mut().expect("the arbiter has stepped");
        match output {
            arbiter::Output::Submit {
                session,
                id,
                request,
            } => {
                let (number, &mut Connection { host, .. }) = find(&mut self.connections, session);
                if let Some((_, earlier)) = unit
                    .in_device
                    .values()
                    .find(|other| other.0 == host && other.1 < number)
                {
                    let what = format!(
                        "controller {number} of host {host} serves I/O before {earlier} is drained"
                    );
                    world.env.fail(Checker::Reconnected, what);
                }
                unit.in_device.insert(id, (host, number));
                unit.device.submit(world, hosts, id, request);
            }
            arbiter::Output::Abort { id, .. } => unit.device.abort(world, id),
            arbiter::Output::Store(record) => unit.device.store(world, record),
            arbiter::Output::Notify { session } => {
                let (
                    _,
                    Connection {
                        controller, out, ..
                    },
                ) = find(&mut self.connections, session);
                controller.as_mut().expect("it is attached").notified(out);
            }
            arbiter::Output::Ended {
                session,
                tag,
                result,
            } => {
                let (
                    _,
                    Connection {
                        controller, out, ..
                    },
                ) = find(&mut self.connections, session);
                controller
                    .as_mut()
                    .expect("it is attached")
                    .ended(tag, result, out);
            }
            arbiter::Output::Query { .. } => {
                unreachable!("no NVMe command asks for the allocation")
            }
        }
    }

    /// Closes the connections of the controllers that have ended, and releases their logins once
    /// they are drained.
    fn remove_ended(&mut self, world: &World) {
        self.connections.retain(
            |number,
             Connection {
                 controller,
                 socket,
                 session,
                 ..
             }| {
                let Some((end, is_drained)) = controller
                    .as_ref()
                    .and_then(|it| Some((it.ending()?, it.is_drained())))
                else {
                    return true;
                };
                if socket.take().is_some() {
                    world.env.log(|| {
                        format!("gateway {}: controller {number} ends: {end}", self.gateway)
                    });
                }
                if let (Some(unit), Some(session), true) = (&mut self.unit, *session, is_drained) {
                    unit.arbiter
                        .step(Input::Disconnect { session }, &mut Vec::new());
                }
                !is_drained
            },
        );
    }
}
