//! When a share's server starts and stops. There is no clock and no I/O.

use client_gateway::gateway::shares::Order;

/// A server outlasts its lease by this much, so that an election does not restart it. A client
/// renews its own lease 5 s before its end, so such a pause costs it no lock (F3).
const LEASE_SLACK_MS: u64 = 1_500;
/// The delay before the next start doubles from the first to the last.
const FIRST_DELAY_MS: u64 = 500;
const LAST_DELAY_MS: u64 = 16_000;
/// A host whose servers fail this often in a row counts as unready.
const MAX_FAILURES: u32 = 3;
/// So does a host whose server takes this long to stop.
const STUCK_MS: u64 = 30_000;
/// Failures are forgotten after this long without another.
const MEMORY_MS: u64 = 120_000;

/// Until when a server may talk to clients under this order.
pub fn serves_until_ms(order: &Order) -> u64 {
    order
        .grant
        .as_ref()
        .map_or(0, |grant| grant.lease_until_ms + LEASE_SLACK_MS)
}

/// From when no earlier server talks to clients. A client that returned to one would lose the locks
/// that it had already reclaimed (F3).
pub fn serves_from_ms(order: &Order) -> u64 {
    order
        .grant
        .as_ref()
        .map_or(0, |grant| grant.old_lease_until_ms + LEASE_SLACK_MS)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Start,
    Stop,
}

/// What a server's failure says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// Another host might serve the share.
    Host,
    /// The volume's contents or its address would fail on any host.
    Share,
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// With the order under which the server started.
    Running(Box<Order>),
    Stopping,
}

/// The successive servers of one share on this host. At most one exists at a time.
#[derive(Default)]
pub struct Keeper {
    phase: Phase,
    failures: u32,
    failed_ms: u64,
    blame: Option<Blame>,
    /// When the server began to stop, on order or after a failure.
    stopping_since_ms: Option<u64>,
}

impl Keeper {
    pub fn step(&mut self, now_ms: u64, order: &Order, is_host_ready: bool) -> Option<Action> {
        if now_ms > self.failed_ms + MEMORY_MS {
            self.failures = 0;
        }
        match &self.phase {
            Phase::Idle => {
                let is_leased = order
                    .grant
                    .as_ref()
                    .is_some_and(|it| now_ms < it.lease_until_ms);
                if !is_leased || !is_host_ready || now_ms < self.retry_at_ms() {
                    return None;
                }
                self.phase = Phase::Running(Box::new(order.clone()));
                Some(Action::Start)
            }
            Phase::Running(first)
                if now_ms >= serves_until_ms(order) || needs_new_server(first, order) =>
            {
                self.phase = Phase::Stopping;
                Some(Action::Stop)
            }
            Phase::Running(_) | Phase::Stopping => None,
        }
    }

    /// The server has disconnected from the volume. Returns true if that counts as a failure: a
    /// server that is stopping on order may have lost its volume first.
    pub fn on_ended(&mut self, now_ms: u64, blame: Option<Blame>) -> bool {
        let has_failed = blame.is_some() && matches!(self.phase, Phase::Running(_));
        self.phase = Phase::Idle;
        self.stopping_since_ms = None;
        if has_failed {
            self.failures = self.failures.saturating_add(1);
            self.failed_ms = now_ms;
            self.blame = blame;
        }
        has_failed
    }

    /// Call it while the server stops. Returns true once that takes too long.
    pub fn on_stopping(&mut self, now_ms: u64) -> bool {
        now_ms > *self.stopping_since_ms.get_or_insert(now_ms) + STUCK_MS
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// Whether the partner should try the share instead.
    pub fn keeps_failing(&self) -> bool {
        self.failures >= MAX_FAILURES && self.blame == Some(Blame::Host)
    }

    fn retry_at_ms(&self) -> u64 {
        match self.failures {
            0 => 0,
            count => self.failed_ms + LAST_DELAY_MS.min(FIRST_DELAY_MS << (count - 1).min(16)),
        }
    }
}

/// A mount belongs to one volume session (F2). Of its settings, only the clients' access changes
/// while it runs.
fn needs_new_server(first: &Order, now: &Order) -> bool {
    let fixed = |order: &Order| {
        let epoch = order.grant.as_ref().map(|grant| grant.epoch);
        (
            epoch,
            order.listen,
            order.floating_ip,
            order.options.trust_root,
            order.options.manage_gids,
            order.options.nfs_4_2,
        )
    };
    fixed(first) != fixed(now)
}

#[cfg(test)]
pub mod tests {
    use client_gateway::gateway::shares::Grant;
    use proto_base::id::Epoch;

    use super::*;

    pub fn order(epoch: u64, lease_until_ms: u64) -> Order {
        Order {
            volume: Default::default(),
            name: "media".into(),
            options: Default::default(),
            floating_ip: None,
            has_floating_command: false,
            listen: ([127, 0, 0, 1], 0).into(),
            is_portal_private: true,
            portal: ([127, 0, 0, 1], 0).into(),
            subsystem: String::new(),
            grant: Some(Grant {
                epoch: Epoch(epoch),
                lease_until_ms,
                old_lease_until_ms: 0,
                admitted: None,
            }),
        }
    }

    fn running() -> Keeper {
        let mut keeper = Keeper::default();
        assert_eq!(keeper.step(0, &order(1, 6_000), true), Some(Action::Start));
        keeper
    }

    #[test]
    fn server_needs_a_lease_and_a_ready_host() {
        assert_eq!(Keeper::default().step(6_000, &order(1, 6_000), true), None);
        assert_eq!(Keeper::default().step(0, &order(1, 6_000), false), None);
    }

    #[test]
    fn server_outlasts_an_election_but_not_an_outage() {
        let mut keeper = running();
        assert_eq!(keeper.step(7_499, &order(1, 6_000), true), None);
        assert_eq!(
            keeper.step(7_500, &order(1, 6_000), true),
            Some(Action::Stop)
        );
    }

    #[test]
    fn new_session_gets_a_new_server_once_the_old_one_has_ended() {
        let mut keeper = running();
        let next = order(2, 6_000);
        assert_eq!(keeper.step(1, &next, true), Some(Action::Stop));
        assert_eq!(keeper.step(2, &next, true), None);
        assert!(!keeper.on_ended(3, Some(Blame::Host)));
        assert_eq!(keeper.step(3, &next, true), Some(Action::Start));
    }

    #[test]
    fn new_network_keeps_the_server_and_trusted_root_restarts_it() {
        let mut keeper = running();
        let mut order = order(1, 6_000);
        order.options.allow.insert("10.0.0.0/8".parse().unwrap());
        assert_eq!(keeper.step(1, &order, true), None);
        order.options.trust_root = true;
        assert_eq!(keeper.step(2, &order, true), Some(Action::Stop));
    }

    #[test]
    fn only_repeated_failures_of_the_host_send_the_share_to_the_partner() {
        for blame in [Blame::Host, Blame::Share] {
            let mut keeper = running();
            let order = order(1, 1_000_000);
            for (failed_ms, retry_ms) in [(0, 500), (500, 1_500), (1_500, 3_500)] {
                assert!(!keeper.keeps_failing());
                assert!(keeper.on_ended(failed_ms, Some(blame)));
                assert_eq!(keeper.step(retry_ms - 1, &order, true), None);
                assert_eq!(keeper.step(retry_ms, &order, true), Some(Action::Start));
            }
            assert_eq!(keeper.keeps_failing(), blame == Blame::Host);
            keeper.step(2 * MEMORY_MS, &order, true);
            assert!(!keeper.keeps_failing());
        }
    }

    /// An agent with its last order. It is frozen between its turns.
    struct Host {
        keeper: Keeper,
        order: Order,
        /// The order under which its server has started, and whether that is stopping.
        server: Option<(Order, bool)>,
    }

    impl Host {
        fn take_turn(&mut self, now_ms: u64) {
            match self.keeper.step(now_ms, &self.order, true) {
                Some(Action::Start) => {
                    assert!(self.server.replace((self.order.clone(), false)).is_none());
                }
                Some(Action::Stop) => self.server.as_mut().unwrap().1 = true,
                None => {}
            }
        }

        /// The session whose server passes messages.
        fn serving(&self, now_ms: u64) -> Option<Epoch> {
            let (first, is_stopping) = self.server.as_ref()?;
            let span = serves_from_ms(first)..serves_until_ms(&self.order);
            (!is_stopping && span.contains(&now_ms)).then_some(first.grant.as_ref()?.epoch)
        }
    }

    /// F2 and F3.
    #[test]
    fn no_server_answers_after_that_of_a_later_session_has() {
        let mut take_overs = 0;
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut hosts = [(); 2].map(|()| Host {
                keeper: Keeper::default(),
                order: Order {
                    grant: None,
                    ..order(0, 0)
                },
                server: None,
            });
            let mut grant = order(1, 6_000).grant.unwrap();
            let (mut now_ms, mut owner, mut latest) = (0, 0, Epoch(1));
            for step in 0..300 {
                now_ms += random.u64(..1_000);
                let index = random.usize(..hosts.len());
                let host = &mut hosts[index];
                match random.u8(..24) {
                    0 => {
                        owner = index;
                        grant.epoch = grant.epoch.next();
                        grant.old_lease_until_ms = grant.lease_until_ms.max(now_ms);
                        grant.lease_until_ms = now_ms + 6_000;
                    }
                    1..8 => grant.lease_until_ms = now_ms + 6_000,
                    8..16 => {
                        host.order.grant = (index == owner).then(|| grant.clone());
                        host.take_turn(now_ms);
                    }
                    16..19 if host.server.is_some() => {
                        host.server = None;
                        host.keeper
                            .on_ended(now_ms, random.bool().then_some(Blame::Host));
                    }
                    _ => host.take_turn(now_ms),
                }
                let serving: Vec<_> = hosts.iter().filter_map(|it| it.serving(now_ms)).collect();
                if let [epoch, ref others @ ..] = serving[..] {
                    assert!(
                        others.is_empty() && epoch >= latest,
                        "seed {seed}, step {step}"
                    );
                    take_overs += usize::from(epoch > latest);
                    latest = epoch;
                }
            }
        }
        assert!(take_overs > 100, "{take_overs}");
    }
}
