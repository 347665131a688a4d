//! Simulated TCP connections. Packets are ordered within a connection, but not between connections.
//! A packet may be late or lost, but is never duplicated. Closing does not recall packets in
//! transit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use proto_cluster::network::Port;

use super::bottleneck::Traffic;
use super::env::Env;
use super::event::Event;
use super::rng::Rng;

/// A process, and the host that it runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Party {
    Gateway(usize),
    Node(usize),
    /// A member with a vote and no storage.
    Witness(usize),
    /// The control plane as a whole. It is used only to cut control traffic.
    Control,
    /// The source of administrative commands. It never fails.
    Operator,
}

/// A packet.
#[derive(Clone, Debug)]
pub enum Packet {
    /// Header and body, and the payload.
    Frame(Bytes, Bytes),
    /// The other side's end is closed.
    End,
}

/// The two directions of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// From the side that connected.
    Forward,
    Reverse,
}

#[derive(Debug, Default)]
struct Pipe {
    queue: VecDeque<Packet>,
    /// Arrival time of the last packet, which no later packet may overtake.
    last_at: u64,
    /// The sender's end is closed: nothing more is sent.
    ended: bool,
    /// The receiver is gone, so arriving packets are dropped.
    deaf: bool,
}

/// A connection.
#[derive(Debug)]
pub struct Conn {
    pub dialler: Party,
    pub listener: Party,
    forth: Pipe,
    back: Pipe,
}

impl Conn {
    fn pipe(&mut self, direction: Direction) -> &mut Pipe {
        match direction {
            Direction::Forward => &mut self.forth,
            Direction::Reverse => &mut self.back,
        }
    }

    pub fn ends(&self, direction: Direction) -> (Party, Party) {
        match direction {
            Direction::Forward => (self.dialler, self.listener),
            Direction::Reverse => (self.listener, self.dialler),
        }
    }
}

/// The network.
#[derive(Debug, Default)]
pub struct Net {
    conns: BTreeMap<u64, Conn>,
    next: u64,
    /// The cut directions, each with the number of faults that cut it.
    cuts: BTreeMap<(Party, Party), u32>,
    /// The connections that a firewall drops, by dialler and listener.
    blocked: BTreeSet<(Party, Party, Port)>,
    slow: BTreeSet<Party>,
    /// How long the queue at each bottleneck is, in microseconds.
    queued: BTreeMap<Traffic, u64>,
}

impl Net {
    pub(crate) fn connect(&mut self, dialler: Party, listener: Party) -> u64 {
        self.next += 1;
        self.conns.insert(
            self.next,
            Conn {
                dialler,
                listener,
                forth: Pipe::default(),
                back: Pipe::default(),
            },
        );
        self.next
    }

    pub(crate) fn conn(&self, id: u64) -> Option<&Conn> {
        self.conns.get(&id)
    }

    pub(crate) fn is_cut(&self, from: Party, to: Party) -> bool {
        self.cuts.contains_key(&(from, to))
    }

    pub(crate) fn block(&mut self, dialler: Party, listener: Party, port: Port) {
        self.blocked.insert((dialler, listener, port));
    }

    pub(crate) fn is_blocked(&self, dialler: Party, listener: Party, port: Port) -> bool {
        self.blocked.contains(&(dialler, listener, port))
    }

    /// Whether a new connection would work.
    pub(crate) fn connects(&self, dialler: Party, listener: Party, port: Port) -> bool {
        !self.is_cut(dialler, listener)
            && !self.is_cut(listener, dialler)
            && !self.is_blocked(dialler, listener, port)
    }

    /// Whether a control message is lost on a connection that its sender has opened.
    pub(crate) fn loses_call(&self, from: Party, to: Party) -> bool {
        self.cut_from_control(from, to) || self.is_blocked(from, to, Port::Control)
    }

    /// Whether nothing is cut anywhere.
    pub(crate) fn is_healthy(&self) -> bool {
        self.cuts.is_empty() && self.blocked.is_empty()
    }

    pub(crate) fn cut(&mut self, from: Party, to: Party) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub(crate) fn heal(&mut self, from: Party, to: Party) {
        if let Some(n) = self.cuts.get_mut(&(from, to)) {
            *n -= 1;
            if *n == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    pub(crate) fn heal_all(&mut self) {
        self.cuts.clear();
        self.blocked.clear();
        self.slow.clear();
    }

    /// Draws a one-way delay.
    pub(crate) fn delay(&self, from: Party, to: Party, rng: &mut Rng) -> u64 {
        let slow = if self.slow.contains(&from) || self.slow.contains(&to) {
            100
        } else {
            1
        };
        let queued = [Traffic::From(from), Traffic::To(to)]
            .iter()
            .filter_map(|traffic| self.queued.get(traffic))
            .sum::<u64>();
        rng.tail(20, 4_000) * slow + queued
    }

    /// Sends a packet, and returns its arrival time if the connection accepts it.
    pub(crate) fn send(
        &mut self,
        now: u64,
        id: u64,
        direction: Direction,
        packet: Packet,
        rng: &mut Rng,
    ) -> Option<u64> {
        let (from, to) = self.conns.get(&id)?.ends(direction);
        let delay = self.delay(from, to, rng);
        let pipe = self.conns.get_mut(&id)?.pipe(direction);
        if pipe.ended {
            return None;
        }
        pipe.ended = matches!(packet, Packet::End);
        pipe.queue.push_back(packet);
        pipe.last_at = pipe.last_at.max(now + delay);
        Some(pipe.last_at)
    }

    /// The next packet, if it gets through now.
    pub(crate) fn receive(&mut self, id: u64, direction: Direction) -> Option<Packet> {
        let conn = self.conns.get(&id)?;
        let (from, to) = conn.ends(direction);
        if self.is_cut(from, to) || self.is_blocked(conn.dialler, conn.listener, Port::Data) {
            return None;
        }
        let conn = self.conns.get_mut(&id)?;
        let pipe = conn.pipe(direction);
        let packet = pipe.queue.pop_front();
        let deaf = pipe.deaf;
        if conn.forth.ended
            && conn.back.ended
            && conn.forth.queue.is_empty()
            && conn.back.queue.is_empty()
        {
            self.conns.remove(&id);
        }
        if deaf { None } else { packet }
    }

    /// Closes one end. Its packets in transit still arrive, unless `reset` truncates them.
    fn close_end(
        &mut self,
        now: u64,
        id: u64,
        outgoing: Direction,
        reset: bool,
        rng: &mut Rng,
    ) -> Option<u64> {
        let conn = self.conns.get_mut(&id)?;
        let incoming = if outgoing == Direction::Forward {
            Direction::Reverse
        } else {
            Direction::Forward
        };
        conn.pipe(incoming).deaf = true;
        let out = conn.pipe(outgoing);
        if reset && !out.ended {
            let keep = rng.below(out.queue.len() as u64 + 1) as usize;
            out.queue.truncate(keep);
        }
        self.send(now, id, outgoing, Packet::End, rng)
    }

    /// One end loses power, without notifying the other.
    pub(crate) fn fall_silent(&mut self, id: u64, party: Party) {
        if let Some(conn) = self.conns.get_mut(&id) {
            let (outgoing, incoming) = if conn.dialler == party {
                (Direction::Forward, Direction::Reverse)
            } else {
                (Direction::Reverse, Direction::Forward)
            };
            conn.pipe(incoming).deaf = true;
            conn.pipe(outgoing).ended = true;
        }
    }

    /// A rebooted host resets the connections that it no longer knows.
    pub(crate) fn refuse_stale(
        &mut self,
        now: u64,
        party: Party,
        rng: &mut Rng,
    ) -> Vec<(u64, Direction, u64)> {
        let mut due = Vec::new();
        for (id, conn) in &mut self.conns {
            let direction = match party {
                p if conn.dialler == p => Direction::Forward,
                p if conn.listener == p => Direction::Reverse,
                _ => continue,
            };
            let pipe = conn.pipe(direction);
            if pipe.ended && !matches!(pipe.queue.back(), Some(Packet::End)) {
                pipe.queue.push_back(Packet::End);
                pipe.last_at = pipe.last_at.max(now + rng.between(100, 2_000));
                due.push((*id, direction, pipe.last_at));
            }
        }
        due
    }

    /// Number of open connections.
    pub(crate) fn open(&self) -> usize {
        self.conns.len()
    }

    /// The connection ends that `party` holds.
    pub(crate) fn of(&self, party: Party) -> Vec<(u64, Direction)> {
        self.conns
            .iter()
            .filter_map(|(id, conn)| match party {
                p if conn.dialler == p => Some((*id, Direction::Forward)),
                p if conn.listener == p => Some((*id, Direction::Reverse)),
                _ => None,
            })
            .collect()
    }

    /// The queued packets as (connection, direction, count), for delivery after a cut heals.
    fn waiting(&self) -> Vec<(u64, Direction, usize)> {
        let mut all = Vec::new();
        for (id, conn) in &self.conns {
            all.extend([
                (*id, Direction::Forward, conn.forth.queue.len()),
                (*id, Direction::Reverse, conn.back.queue.len()),
            ]);
        }
        all.retain(|(_, _, n)| *n > 0);
        all
    }

    /// Multiplies the delays of a host's packets, or ends that.
    pub(crate) fn set_slow(&mut self, party: Party, is_slow: bool) {
        if is_slow {
            self.slow.insert(party);
        } else {
            self.slow.remove(&party);
        }
    }

    pub(crate) fn has_slow_host(&self) -> bool {
        !self.slow.is_empty()
    }

    /// Sets the length of the queue at each bottleneck, in microseconds.
    pub(crate) fn set_queued(&mut self, queued: BTreeMap<Traffic, u64>) {
        self.queued = queued;
    }

    /// Closes one end of a connection, and schedules the news for the other end.
    pub(crate) fn close(&mut self, env: &mut Env, conn: u64, outgoing: Direction, reset: bool) {
        if let Some(at) = self.close_end(env.now(), conn, outgoing, reset, &mut env.rng) {
            env.schedule(
                at,
                Event::Deliver {
                    conn,
                    direction: outgoing,
                },
            );
        }
    }

    /// Resumes delivery of the packets that a cut held back.
    pub(crate) fn resume_delivery(&self, env: &mut Env) {
        for (conn, direction, n) in self.waiting() {
            for _ in 0..n {
                let delay = env.rng.between(20, 2_000);
                env.after(delay, Event::Deliver { conn, direction });
            }
        }
    }

    /// Whether control traffic from `from` to `to` is lost.
    pub(crate) fn cut_from_control(&self, from: Party, to: Party) -> bool {
        self.is_cut(from, to)
            || self.is_cut(from, Party::Control)
            || self.is_cut(Party::Control, to)
    }

    pub(crate) fn cut_for(&mut self, env: &mut Env, from: Party, to: Party, micros: u64) {
        env.log(|| format!("{from:?} is cut off from {to:?}"));
        self.cut(from, to);
        env.after(micros, Event::Heal { from, to });
    }

    /// Heals a cut, and delivers the queued packets.
    pub(crate) fn reconnect(&mut self, env: &mut Env, from: Party, to: Party) {
        env.log(|| format!("{from:?} reaches {to:?} again"));
        self.heal(from, to);
        self.resume_delivery(env);
    }
}
