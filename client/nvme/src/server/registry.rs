//! The state that portals share with the volumes' threads: the subsystems, their controllers' ids,
//! and the session table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client_export::Termination;
use client_export::access::{Denial, Policy};
use client_export::table::{Handle, SessionTable};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};

use super::connection::{Connected, LINGER, close_gently};
use super::resolver::Resolver;
use crate::connect::{Connect, Refusal};
use crate::controller::Namespace;
use crate::controller::discovery::Record;

/// Controller ids for each of a volume's two gateways. Linux refuses two controllers of a subsystem
/// with the same id.
const IDS_PER_TAG: u16 = 0x7ff0;

/// A portal of a subsystem. What is `None` is the same as in the host's connection to the discovery
/// controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub tag: u16,
    pub host: Option<String>,
    pub port: Option<u16>,
}

/// A subsystem that this gateway serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub namespace: Namespace,
    /// This gateway's portal tag for the volume: 1 or 2.
    pub tag: u16,
    pub is_owner: bool,
    pub portals: Vec<Address>,
}

/// A new controller's admin queue, with its places in the registry and in the session table.
pub(super) struct Arrival {
    pub admin: Connected,
    pub id: ControllerId,
    /// Its I/O queues. Each queue id arrives at most once.
    pub queues: mpsc::UnboundedReceiver<Connected>,
    pub read_only: bool,
    /// This gateway was the owner when the host connected.
    pub is_at_owner: bool,
    pub handle: Handle,
    pub terminated: oneshot::Receiver<Termination>,
}

/// A subsystem's end of its entry in the registry, for
/// [`Subsystem::listen`](super::Subsystem::listen).
pub struct Listing {
    pub(super) table: SessionTable,
    /// The session table's size bounds this queue.
    pub(super) arrivals: mpsc::UnboundedReceiver<Box<Arrival>>,
    pub(super) namespace: watch::Receiver<Namespace>,
}

struct Entry {
    tag: u16,
    is_owner: bool,
    records: Vec<Arc<Record>>,
    arrivals: mpsc::UnboundedSender<Box<Arrival>>,
    namespace: watch::Sender<Namespace>,
}

/// A subsystem that only other gateways serve.
struct Foreign {
    policy: Policy,
    records: Vec<Arc<Record>>,
}

struct Slot {
    admin: Connect,
    /// Bit `n` is set once queue `n` has connected.
    used_queues: u32,
    queues: mpsc::UnboundedSender<Connected>,
}

struct State {
    subsystems: BTreeMap<String, Entry>,
    foreign: BTreeMap<String, Foreign>,
    /// See [`Registry::expect`].
    expected: Option<BTreeSet<String>>,
    controllers: BTreeMap<u16, Slot>,
    last_id: u16,
}

impl State {
    fn subsystem(&self, nqn: &str) -> Result<&Entry, Refusal> {
        let may_come = || {
            self.expected
                .as_ref()
                .is_none_or(|names| names.contains(nqn))
        };
        self.subsystems.get(nqn).ok_or_else(|| {
            if may_come() {
                Refusal::NotServed
            } else {
                Refusal::NoSubsystem
            }
        })
    }

    /// The controller that an I/O queue may join.
    fn controller(&mut self, connect: &Connect) -> Result<&mut Slot, Refusal> {
        let is_own = |Connect {
                          subsystem,
                          host,
                          host_id,
                          ..
                      }: &Connect| {
            (subsystem, host, host_id) == (&connect.subsystem, &connect.host, &connect.host_id)
        };
        let slot = self
            .controllers
            .get_mut(&connect.controller)
            .filter(|slot| is_own(&slot.admin));
        let slot = slot.ok_or(Refusal::NoController)?;
        if slot.used_queues & 1 << connect.queue == 0 {
            Ok(slot)
        } else {
            Err(Refusal::Queue)
        }
    }
}

/// The subsystems of a gateway. Clones share their state.
#[derive(Clone)]
pub struct Registry {
    state: Arc<Mutex<State>>,
    pub(super) table: SessionTable,
    pub(super) resolver: Resolver,
    /// Changes when a discovery log may have changed.
    pub(super) changed: watch::Sender<()>,
    /// Each controller and each lingering connection has a receiver.
    open: watch::Sender<()>,
}

impl Default for Registry {
    fn default() -> Self {
        Self::new(SessionTable::default())
    }
}

/// A controller's id, released on drop.
pub(super) struct ControllerId {
    registry: Registry,
    open: watch::Receiver<()>,
    pub number: u16,
}

impl ControllerId {
    /// Closes a connection of this controller. Only [`Registry::close`] waits for that.
    pub(super) fn linger(&self, stream: TcpStream) {
        let open = self.open.clone();
        tokio::task::spawn_local(async move {
            close_gently(stream, LINGER).await;
            drop(open);
        });
    }
}

impl Drop for ControllerId {
    fn drop(&mut self) {
        self.registry.state().controllers.remove(&self.number);
    }
}

impl Registry {
    /// An empty registry. `table` has the access lists, keyed by NQN.
    pub fn new(table: SessionTable) -> Self {
        // A host may still have a dead controller at the gateway that had the same tag before.
        let last_id = uuid::Uuid::new_v4().as_fields().1 % IDS_PER_TAG;
        let subsystems = BTreeMap::new();
        let foreign = BTreeMap::new();
        let controllers = BTreeMap::new();
        let state = State {
            subsystems,
            foreign,
            expected: Some(BTreeSet::new()),
            controllers,
            last_id,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            table,
            resolver: Resolver::default(),
            changed: watch::Sender::default(),
            open: watch::Sender::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock, and the maps would be consistent even then.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds or updates a subsystem, and returns its listing if it is new. Another volume or tag
    /// under the same NQN is a new subsystem.
    pub fn set(
        &self,
        nqn: &str,
        Description {
            namespace,
            tag,
            is_owner,
            portals,
        }: Description,
    ) -> Option<Listing> {
        let records = records_of(nqn, portals, Some(tag));
        let mut state = self.state();
        let is_same =
            |entry: &&mut Entry| entry.tag == tag && entry.namespace.borrow().id == namespace.id;
        if let Some(entry) = state.subsystems.get_mut(nqn).filter(is_same) {
            entry
                .namespace
                .send_if_modified(|known| std::mem::replace(known, namespace) != namespace);
            entry.is_owner = is_owner;
            // Discovery controllers still hold the old records.
            if entry.records != records {
                entry.records = records;
            }
            return None;
        }
        let (sender, arrivals) = mpsc::unbounded_channel();
        let (described, namespace) = watch::channel(namespace);
        state.subsystems.insert(
            nqn.to_owned(),
            Entry {
                tag,
                is_owner,
                records,
                arrivals: sender,
                namespace: described,
            },
        );
        Some(Listing {
            table: self.table.clone(),
            arrivals,
            namespace,
        })
    }

    /// Replaces the subsystems that discovery lists at other gateways: each with its NQN, its
    /// access list and its portals.
    pub fn set_foreign(&self, subsystems: Vec<(String, Policy, Vec<Address>)>) {
        let mut state = self.state();
        let mut earlier = std::mem::take(&mut state.foreign);
        for (nqn, policy, portals) in subsystems {
            let records = records_of(&nqn, portals, None);
            // Discovery controllers still hold the old records.
            let same = earlier
                .remove(&nqn)
                .map(|old| old.records)
                .filter(|old| *old == records);
            state.foreign.insert(
                nqn,
                Foreign {
                    policy,
                    records: same.unwrap_or(records),
                },
            );
        }
    }

    /// Closes all controllers, and waits briefly until their hosts have closed too.
    pub async fn close(&self) {
        self.retain(|_| false);
        let _ = tokio::time::timeout(LINGER, self.open.closed()).await;
    }

    /// Removes the other subsystems, which closes their controllers. Call it after each round of
    /// changes, including those of access lists, because it also updates the discovery controllers.
    pub fn retain(&self, keeps: impl Fn(&str) -> bool) {
        self.state().subsystems.retain(|nqn, _| keeps(nqn));
        self.changed.send_replace(());
    }

    /// Sets the NQNs that may be added later; `None` stands for any. Only those get a retryable
    /// status.
    pub fn expect(&self, names: Option<BTreeSet<String>>) {
        self.state().expected = names;
    }

    /// Checks that a Connect command has a subsystem, and a controller if it is for an I/O queue.
    pub(super) fn check(&self, connect: &Connect) -> Result<(), Refusal> {
        let is_stale = self.table.freshness().is_stale();
        let mut state = self.state();
        state.subsystem(&connect.subsystem).map_err(|refusal| {
            if is_stale {
                Refusal::NotServed
            } else {
                refusal
            }
        })?;
        if connect.queue == 0 {
            Ok(())
        } else {
            state.controller(connect).map(drop)
        }
    }

    /// Gives a new controller its id, and the receiver of its I/O queues.
    pub(super) fn reserve(
        &self,
        admin: &Connect,
    ) -> Result<(ControllerId, mpsc::UnboundedReceiver<Connected>), Refusal> {
        let mut state = self.state();
        let first = if state.subsystem(&admin.subsystem)?.tag == 1 {
            1
        } else {
            1 + IDS_PER_TAG
        };
        let mut following =
            (1..=IDS_PER_TAG).map(|step| first + (state.last_id + step) % IDS_PER_TAG);
        let number = following.find(|number| !state.controllers.contains_key(number));
        let number = number.ok_or(Refusal::Denied(Denial::TooManySessions))?;
        let (sender, queues) = mpsc::unbounded_channel();
        state.controllers.insert(
            number,
            Slot {
                admin: admin.clone(),
                used_queues: 0,
                queues: sender,
            },
        );
        state.last_id = number - first;
        Ok((
            ControllerId {
                registry: self.clone(),
                open: self.open.subscribe(),
                number,
            },
            queues,
        ))
    }

    /// Whether this gateway is the owner of a subsystem's volume.
    pub(super) fn is_owner(&self, nqn: &str) -> bool {
        self.state()
            .subsystem(nqn)
            .is_ok_and(|entry| entry.is_owner)
    }

    /// Passes a new controller to its subsystem. If that has gone, the connection closes and the
    /// host retries.
    pub(super) fn hand_over(&self, arrival: Arrival) -> Result<(), Refusal> {
        // A refused arrival must be dropped outside the lock, because it releases its id.
        let arrivals = self
            .state()
            .subsystem(&arrival.admin.connect.subsystem)?
            .arrivals
            .clone();
        arrivals
            .send(Box::new(arrival))
            .map_err(|_| Refusal::NotServed)
    }

    /// Passes an I/O queue to its controller.
    pub(super) fn join(&self, queue: Connected) -> Result<(), Refusal> {
        let mut state = self.state();
        let slot = state.controller(&queue.connect)?;
        slot.used_queues |= 1 << queue.connect.queue;
        slot.queues.send(queue).map_err(|_| Refusal::NoController)
    }

    /// The discovery log for a host at the address `peer`.
    pub(super) fn records(&self, host: &str, peer: IpAddr) -> Vec<Arc<Record>> {
        let mut records: Vec<_> = self
            .state()
            .subsystems
            .values()
            .flat_map(|entry| &entry.records)
            .cloned()
            .collect();
        records.retain(|record| self.table.lists(&record.subsystem, host, peer));
        let state = self.state();
        let foreign = state
            .foreign
            .values()
            .filter(|foreign| foreign.policy.lists(host, peer));
        records.extend(foreign.flat_map(|foreign| &foreign.records).cloned());
        records
    }
}

/// `own_tag` is this gateway's tag for the volume, if it has one.
fn records_of(nqn: &str, portals: Vec<Address>, own_tag: Option<u16>) -> Vec<Arc<Record>> {
    let record = |Address { tag, host, port }| {
        let is_local = own_tag == Some(tag) || host.is_none();
        Arc::new(Record {
            subsystem: nqn.to_owned(),
            tag,
            is_local,
            host,
            port,
        })
    };
    portals.into_iter().map(record).collect()
}
