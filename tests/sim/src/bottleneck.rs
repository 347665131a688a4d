//! Links of limited bandwidth. All traffic that leaves a host, or all that enters it, passes
//! through one queue with an unlimited buffer.
//!
//! Data connections feed the queue through the production [`Pacer`], and frames arrive piece by
//! piece. The receiver's kernel acknowledges every piece, even if its process is frozen. Control
//! messages wait as long as the queue is.

use std::collections::{BTreeMap, VecDeque};

use node::data::copy_window::{CopyWindow, Due};
use proto::flow::Pacer;
use proto::socket::TcpStats;

use super::env::Env;
use super::event::Event;
use super::net::{Direction, Net, Party};
use super::world::{MS, SECOND, World};

/// The interval at which the queues advance.
const STEP: u64 = 5 * MS;
/// The interval between checks of a copy that passes a bottleneck.
const COPY_CHECK: u64 = 250 * MS;
const SEGMENT_BYTES: u64 = 1_448;

/// The traffic that a bottleneck limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    From(Party),
    To(Party),
}

/// One direction of a connection.
type Pipe = (u64, Direction);

#[derive(Debug, Default)]
struct Queue {
    bytes_per_s: u64,
    packets: VecDeque<(Pipe, u64)>,
}

impl Queue {
    fn delay(&self) -> u64 {
        self.packets.iter().map(|(_, bytes)| bytes).sum::<u64>() * SECOND / self.bytes_per_s
    }
}

/// A pipe that passes a bottleneck. The counters are stream offsets.
#[derive(Debug)]
struct Flow {
    through: Traffic,
    pacer: Pacer,
    offered: u64,
    arrived: u64,
    /// Where each frame that has not arrived ends.
    frame_ends: VecDeque<u64>,
}

/// The bottlenecks of a network.
#[derive(Debug, Default)]
pub struct Bottlenecks {
    queues: BTreeMap<Traffic, Queue>,
    flows: BTreeMap<Pipe, Flow>,
    /// The connection and the timeout of each copy that passes one, by node and tag.
    copies: BTreeMap<(usize, u64), (u64, CopyWindow<()>)>,
    longest_queue: u64,
}

fn tcp_stats(unacknowledged: u64) -> TcpStats {
    TcpStats {
        unacknowledged,
        in_transit: unacknowledged > 0,
        segment_bytes: SEGMENT_BYTES,
        ..TcpStats::default()
    }
}

impl Bottlenecks {
    /// The longest that a queue has been, in microseconds.
    pub fn longest_queue(&self) -> u64 {
        self.longest_queue
    }

    fn between(&self, from: Party, to: Party) -> Option<Traffic> {
        [Traffic::From(from), Traffic::To(to)]
            .into_iter()
            .find(|traffic| self.queues.contains_key(traffic))
    }

    /// How long a packet would be queued now, in microseconds.
    pub fn delay(&self, from: Party, to: Party) -> u64 {
        self.between(from, to)
            .map_or(0, |traffic| self.queues[&traffic].delay())
    }

    /// Takes over the delivery of a frame, and returns true, if it passes a bottleneck.
    pub fn offer(&mut self, now: u64, pipe: Pipe, (from, to): (Party, Party), bytes: u64) -> bool {
        let Some(through) = self.between(from, to) else {
            return false;
        };
        let flow = self.flows.entry(pipe).or_insert_with(|| {
            let pacer = Pacer::new(now / MS, now / MS, &tcp_stats(0));
            Flow {
                through,
                pacer,
                offered: 0,
                arrived: 0,
                frame_ends: VecDeque::new(),
            }
        });
        flow.offered += bytes;
        flow.frame_ends.push_back(flow.offered);
        true
    }

    fn arrived(&self, pipe: Pipe) -> u64 {
        self.flows.get(&pipe).map_or(0, |flow| flow.arrived)
    }

    /// TCP's statistics for a connection, and the bytes that it has moved through bottlenecks.
    pub fn sample(&self, conn: u64, near: Party, far: Party) -> (TcpStats, u64) {
        let rtt_ms = (self.delay(near, far) + self.delay(far, near)) / MS;
        (
            TcpStats {
                rtt_ms,
                ..tcp_stats(0)
            },
            self.arrived((conn, Direction::Forward)) + self.arrived((conn, Direction::Reverse)),
        )
    }

    /// Starts timing the copy that was last offered on `conn`. Returns the delay until
    /// [`check_copy`](Self::check_copy) is due, or `None` if the copy passes no bottleneck.
    pub fn time_copy(&mut self, now: u64, conn: u64, node: usize, tag: u64) -> Option<u64> {
        let flow = self.flows.get(&(conn, Direction::Forward))?;
        let mut window = CopyWindow::default();
        window.insert(now / MS, ());
        window.on_written(flow.offered);
        self.copies.insert((node, tag), (conn, window));
        Some(COPY_CHECK)
    }

    /// What is due for a copy, and the delay until its next check. `None` if the copy passes no
    /// bottleneck.
    pub fn check_copy(&mut self, now: u64, node: usize, tag: u64) -> Option<(Due, u64)> {
        let arrived = self.arrived((self.copies.get(&(node, tag))?.0, Direction::Forward));
        Some((
            self.copies
                .get_mut(&(node, tag))?
                .1
                .check(now / MS, arrived),
            COPY_CHECK,
        ))
    }

    /// Advances by one step. Returns the pipes on which bytes arrived, each with the number of
    /// frames completed.
    fn advance(&mut self, now_ms: u64, is_cut: impl Fn(Pipe) -> bool) -> Vec<(Pipe, usize)> {
        let sharers = self
            .flows
            .values()
            .filter(|flow| flow.offered > flow.pacer.sent())
            .count()
            .max(1) as u64;
        for (pipe, flow) in self.flows.iter_mut().filter(|(pipe, _)| !is_cut(**pipe)) {
            flow.pacer.observe(
                now_ms,
                &tcp_stats(flow.pacer.sent() - flow.arrived),
                sharers,
            );
            let bytes = flow
                .pacer
                .allowance(now_ms, sharers)
                .min(flow.offered - flow.pacer.sent());
            if bytes > 0 {
                flow.pacer.on_sent(now_ms, bytes);
                self.queues
                    .get_mut(&flow.through)
                    .expect("bottlenecks stay")
                    .packets
                    .push_back((*pipe, bytes));
            }
        }
        let mut arrivals = Vec::new();
        for queue in self.queues.values_mut() {
            let mut budget = queue.bytes_per_s * STEP / SECOND;
            while let Some((pipe, left)) = queue.packets.front_mut()
                && budget > 0
            {
                let bytes = budget.min(*left);
                let flow = self.flows.get_mut(pipe).expect("flows stay");
                budget -= bytes;
                *left -= bytes;
                flow.arrived += bytes;
                let frames = flow.frame_ends.partition_point(|end| *end <= flow.arrived);
                flow.frame_ends.drain(..frames);
                arrivals.push((*pipe, frames));
                queue.packets.pop_front_if(|(_, left)| *left == 0);
            }
        }
        arrivals
    }

    pub(crate) fn step(&mut self, env: &mut Env, net: &mut Net) {
        env.after(STEP, Event::Bottlenecks);
        let is_cut = |(conn, direction)| {
            net.conn(conn)
                .map(|conn| conn.ends(direction))
                .is_none_or(|(from, to)| net.is_cut(from, to))
        };
        for ((conn, direction), frames) in self.advance(env.now() / MS, is_cut) {
            if frames == 0 {
                env.after(0, Event::Trickle { conn, direction });
            }
            for _ in 0..frames {
                env.after(0, Event::Deliver { conn, direction });
            }
        }
        let queued: BTreeMap<Traffic, u64> = self
            .queues
            .iter()
            .map(|(traffic, queue)| (*traffic, queue.delay()))
            .collect();
        self.longest_queue = queued.values().copied().fold(self.longest_queue, u64::max);
        net.set_queued(queued);
    }

    /// Limits some traffic to this rate from now on.
    pub(crate) fn limit(&mut self, env: &mut Env, traffic: Traffic, kbit_per_s: u64) {
        env.log(|| format!("traffic {traffic:?} is limited to {kbit_per_s} kbit/s"));
        if self.queues.is_empty() {
            env.after(STEP, Event::Bottlenecks);
        }
        self.queues.entry(traffic).or_default().bytes_per_s = kbit_per_s * 125;
    }
}

impl World {
    /// Part of a frame has arrived.
    pub(super) fn trickle(&mut self, conn: u64, direction: Direction) {
        match self
            .net
            .conn(conn)
            .map(|conn| conn.ends(direction))
            .filter(|(from, to)| !self.net.is_cut(*from, *to))
        {
            Some((_, Party::Gateway(gateway))) => self.gateway_hears(gateway, conn, None),
            Some((_, Party::Node(node))) => self.node_hears(node, conn),
            _ => {}
        }
    }
}
