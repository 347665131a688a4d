//! The logins to one volume. A host's new session starts only after its stale sessions have ended
//! and the device has finished their commands. An old write could otherwise overwrite what the host
//! sends from now on (R4).
//!
//! A session is stale if its host logs in again on the same path. It is also stale if its
//! keep-alive is overdue when its host logs in from the same address under another port.
//!
//! An NVMe host has one identity on all its paths, so its route identifies a path. Its sessions on
//! different routes take turns; see [`Admitted::must_stand_by`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use proto_base::mutant::{self, Mutant};
use tokio::sync::{Notify, watch};

use crate::block::DeviceState;
use crate::{Host, Termination};

/// Maximum sessions per volume, including those that wait for an older session to end. Further
/// logins are refused.
pub const MAX_SESSIONS: usize = 256;

/// Interval at which a login checks whether an older session has answered its keep-alive.
const KEEP_ALIVE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A session as shown in status output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// The host's name.
    pub initiator: String,
    /// The host's alias, empty if none.
    pub alias: String,
    /// The host's address.
    pub peer: SocketAddr,
    /// The session's [handle](crate::table::Handle), or 0 if it is forwarded.
    pub tsih: u16,
}

/// The front end's side of a session.
pub trait Transport {
    /// The longest that an unanswered keep-alive takes to become overdue. A login waits at most
    /// this long for an answer.
    const KEEP_ALIVE_GRACE: Duration;
    /// Asks the session to start no more commands. It drops its [`Admitted`] once the device has
    /// finished the others.
    fn terminate(&self, why: Termination);
    /// When the unanswered keep-alive is overdue; `None` if the host owes no answer.
    fn overdue_at(&self) -> Option<Instant>;
    /// Whether two sessions of one [`Host`] are on the same path, so that the newer one replaces
    /// the older one.
    fn has_same_route(&self, _other: &Self) -> bool {
        true
    }
}

struct Entry<T> {
    host: Host,
    status: SessionStatus,
    transport: Rc<T>,
    /// Whether the session still waits for an older one.
    waits: bool,
    /// Whether a newer login has ended the session because its keep-alive was overdue.
    abandoned: bool,
}

/// A volume's sessions at one front end.
pub struct Logins<T> {
    /// In the order of arrival.
    entries: RefCell<BTreeMap<u64, Entry<T>>>,
    next: Cell<u64>,
    changed: Notify,
    closed: Cell<bool>,
    device: watch::Receiver<DeviceState>,
}

/// A session's entry. Keep it until the device has finished the session's commands.
pub struct Admitted<'a, T> {
    logins: &'a Logins<T>,
    number: u64,
}

impl<T> Admitted<'_, T> {
    /// A number that no other login to the volume has had.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The other sessions that have started.
    pub fn others(&self) -> Vec<Rc<T>> {
        let entries = self.logins.entries.borrow();
        let others = entries
            .iter()
            .filter(|(number, entry)| **number != self.number && !entry.waits);
        others.map(|(_, entry)| entry.transport.clone()).collect()
    }

    /// The older sessions with this host's name, including those that wait. This session may
    /// replace any of them, because a host may reconnect from another port and address.
    pub fn older_of_same_name(&self) -> Vec<Rc<T>> {
        let entries = self.logins.entries.borrow();
        let Some(name) = entries[&self.number].host.name() else {
            return Vec::new();
        };
        let older = entries
            .range(..self.number)
            .filter(|(_, entry)| entry.host.name() == Some(name));
        older.map(|(_, entry)| entry.transport.clone()).collect()
    }
}

impl<T: Transport> Admitted<'_, T> {
    /// Whether the host has an older session on another route. This session must then start no I/O.
    /// The host repeats a write here without telling that it has given the other session up, and
    /// that session could still deliver it.
    pub fn must_stand_by(&self) -> bool {
        let entries = self.logins.entries.borrow();
        let own = &entries[&self.number];
        let is_other_route = |older: &Entry<T>| {
            own.host.is_same_path(&older.host) && !own.transport.has_same_route(&older.transport)
        };
        entries
            .range(..self.number)
            .any(|(_, older)| is_other_route(older))
            && !mutant::is(Mutant::BothPathsOptimised)
    }
}

impl<T> Drop for Admitted<'_, T> {
    fn drop(&mut self) {
        self.logins.entries.borrow_mut().remove(&self.number);
        self.logins.changed.notify_waiters();
    }
}

impl<T: Transport> Logins<T> {
    /// The logins to the device with this state.
    pub fn new(device: watch::Receiver<DeviceState>) -> Self {
        Self {
            entries: RefCell::default(),
            next: Cell::new(0),
            changed: Notify::new(),
            closed: Cell::new(false),
            device,
        }
    }

    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Whether a further login must be refused.
    pub fn is_full(&self) -> bool {
        self.entries.borrow().len() >= MAX_SESSIONS
    }

    /// All sessions, including those that wait.
    pub fn statuses(&self) -> Vec<SessionStatus> {
        self.entries
            .borrow()
            .values()
            .map(|entry| entry.status.clone())
            .collect()
    }

    /// The transports of the same sessions.
    pub fn transports(&self) -> Vec<Rc<T>> {
        self.entries
            .borrow()
            .values()
            .map(|entry| entry.transport.clone())
            .collect()
    }

    /// Adds a session, ends the stale ones, and awaits their commands. `on_replace` is called for
    /// each started session on the same path. Returns `None` if the session must not start, which
    /// includes the completion of `cancelled`.
    ///
    /// 1. The gateway asks the older sessions on the same path to end.
    /// 2. It also ends the host's sessions from the same address under another port, if their
    ///    keep-alive is overdue.
    /// 3. The login waits until those sessions are gone, which is after the device has finished
    ///    their commands (R4).
    pub async fn enter(
        &self,
        host: Host,
        status: SessionStatus,
        transport: Rc<T>,
        on_replace: impl Fn(&SessionStatus, &T),
        mut cancelled: impl Future + Unpin,
    ) -> Option<Admitted<'_, T>> {
        let address = status.peer.ip();
        let number = self.next.get();
        self.next.set(number + 1);
        let entry = Entry {
            host: host.clone(),
            status,
            transport: transport.clone(),
            waits: true,
            abandoned: false,
        };
        self.entries.borrow_mut().insert(number, entry);
        let admitted = Admitted {
            logins: self,
            number,
        };
        let is_same_path = |entry: &Entry<T>| {
            host.is_same_path(&entry.host) && transport.has_same_route(&entry.transport)
        };
        let is_same_host = |entry: &Entry<T>| {
            host.name().is_some()
                && entry.host.name() == host.name()
                && entry.status.peer.ip() == address
        };
        for (_, older) in self
            .entries
            .borrow()
            .range(..number)
            .filter(|(_, entry)| is_same_path(entry))
        {
            older.transport.terminate(Termination::Reinstated);
            if !older.waits {
                on_replace(&older.status, &older.transport);
            }
        }
        self.changed.notify_waiters();
        self.end_abandoned(|entry| is_same_host(entry) && host.is_other_port(&entry.host))
            .await;
        let mut device = self.device.clone();
        loop {
            let changed = self.changed.notified();
            let (has_older, has_newer) = {
                let entries = self.entries.borrow();
                let is_stale = |entry: &Entry<T>| {
                    is_same_path(entry) || entry.abandoned && is_same_host(entry)
                };
                let has_older = entries.range(..number).any(|(_, entry)| is_stale(entry));
                (
                    has_older,
                    entries
                        .range(number + 1..)
                        .any(|(_, entry)| is_same_path(entry)),
                )
            };
            // A session that is still waiting ends itself when it sees a newer one.
            if has_newer || self.closed.get() {
                return None;
            }
            if !has_older || mutant::is(Mutant::LoginBeforeDrain) {
                break;
            }
            tokio::select! {
                () = changed => {}
                _ = &mut cancelled => return None,
                _ = device.wait_for(|state| state.gone) => return None,
            }
        }
        self.entries.borrow_mut().get_mut(&number)?.waits = false;
        Some(admitted)
    }

    /// Ends the selected sessions whose keep-alive is overdue, because their sockets may still hold
    /// writes. A keep-alive that is about to become overdue is awaited.
    async fn end_abandoned(&self, is_selected: impl Fn(&Entry<T>) -> bool) {
        let limit = Instant::now() + T::KEEP_ALIVE_GRACE;
        loop {
            let now = Instant::now();
            let mut undecided = false;
            for entry in self
                .entries
                .borrow_mut()
                .values_mut()
                .filter(|entry| !entry.abandoned && is_selected(entry))
            {
                match entry.transport.overdue_at() {
                    Some(at) if at <= now => {
                        entry.abandoned = true;
                        entry.transport.terminate(Termination::Abandoned);
                    }
                    at => undecided |= at.is_some_and(|at| at <= limit),
                }
            }
            if !undecided {
                return;
            }
            tokio::time::sleep(KEEP_ALIVE_POLL_INTERVAL).await;
        }
    }

    /// Lets no further session start. The front end ends those that have started.
    pub fn close(&self) {
        self.closed.set(true);
        self.changed.notify_waiters();
    }

    /// Waits until no session is left.
    pub async fn drained(&self) {
        loop {
            let changed = self.changed.notified();
            if self.entries.borrow().is_empty() {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use proto_cluster::cluster::NexusId;

    use super::*;

    #[derive(Default)]
    struct Recorder {
        ended: Cell<Option<Termination>>,
        overdue_at: Cell<Option<Instant>>,
        route: u8,
    }

    impl Transport for Recorder {
        const KEEP_ALIVE_GRACE: Duration = Duration::ZERO;

        fn terminate(&self, why: Termination) {
            self.ended.set(Some(why));
        }

        fn overdue_at(&self) -> Option<Instant> {
            self.overdue_at.get()
        }

        fn has_same_route(&self, other: &Self) -> bool {
            self.route == other.route
        }
    }

    fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn host(name: &str, port: u8, portal_group: u16) -> Host {
        Host::Iscsi(NexusId {
            initiator: name.into(),
            isid: [port; 6],
            portal_group,
        })
    }

    #[test]
    fn session_on_another_route_stands_by_until_the_older_one_is_gone() {
        let device = watch::Sender::new(DeviceState {
            power_on: 0,
            own_lost: 0,
            capacity: 0,
            gone: false,
        });
        let logins = Logins::new(device.subscribe());
        let enter = |name: &str, transport: &Rc<Recorder>| {
            let peer = SocketAddr::from(([10, 0, 0, 1], 1));
            let status = SessionStatus {
                initiator: String::new(),
                alias: String::new(),
                peer,
                tsih: 0,
            };
            let host = Host::Nvme(NexusId::nvme(name, [1; 16]));
            let entering = logins.enter(
                host,
                status,
                transport.clone(),
                |_, _| {},
                std::future::pending::<()>(),
            );
            let Poll::Ready(Some(admitted)) = poll(pin!(entering)) else {
                panic!("not admitted")
            };
            admitted
        };
        let routes = [0, 1].map(|route| {
            Rc::new(Recorder {
                route,
                ..Recorder::default()
            })
        });
        let first = enter("nqn.a", &routes[0]);
        let second = enter("nqn.a", &routes[1]);
        assert_eq!(
            [first.must_stand_by(), second.must_stand_by()],
            [false, true]
        );
        assert!(!enter("nqn.b", &routes[1]).must_stand_by());
        assert_eq!(routes[0].ended.get(), None);
        drop(first);
        assert!(!second.must_stand_by());
        assert!(
            enter("nqn.a", &routes[0]).must_stand_by(),
            "nothing fails back"
        );
    }

    #[test]
    fn login_waits_only_for_the_stale_sessions_of_its_host() {
        let first = host("a", 1, 1);
        for (old, is_overdue, new, expected) in [
            (&first, false, first.clone(), Some(Termination::Reinstated)),
            (&first, true, host("a", 2, 1), Some(Termination::Abandoned)),
            (&first, false, host("a", 2, 1), None),
            (&first, true, host("a", 1, 2), None),
            (&first, true, host("b", 1, 1), None),
            (&Host::Unnamed, true, Host::Unnamed, None),
        ] {
            let device = watch::Sender::new(DeviceState {
                power_on: 0,
                own_lost: 0,
                capacity: 0,
                gone: false,
            });
            let logins = Logins::new(device.subscribe());
            let transport = Rc::new(Recorder::default());
            let enter = |host: &Host, transport| {
                let peer = SocketAddr::from(([10, 0, 0, 1], 1));
                let status = SessionStatus {
                    initiator: String::new(),
                    alias: String::new(),
                    peer,
                    tsih: 0,
                };
                logins.enter(
                    host.clone(),
                    status,
                    transport,
                    |_, _| {},
                    std::future::pending::<()>(),
                )
            };
            let Poll::Ready(Some(older)) = poll(pin!(enter(old, transport.clone()))) else {
                panic!("not admitted")
            };
            transport.overdue_at.set(is_overdue.then(Instant::now));
            let mut newer = pin!(enter(&new, Rc::default()));
            assert_eq!(
                poll(newer.as_mut()).is_pending(),
                expected.is_some(),
                "{new:?}"
            );
            assert_eq!(transport.ended.get(), expected, "{new:?}");
            drop(older);
            assert!(
                expected.is_none() || matches!(poll(newer), Poll::Ready(Some(_))),
                "{new:?}"
            );
        }
    }
}
