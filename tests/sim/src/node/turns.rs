//! The driver of a node's background budget. A simulated node has one disk.

use std::collections::BTreeMap;

use node::data::budget::{Budget, Load, Pace, Rank, TurnId, is_foreground};
use node::replica::history::Folds;
use node::replica::{ConnId, Input};
use proto::frame::{Header, Reply, Request};

use crate::event::Event;
use crate::net::Party;
use crate::world::{MS, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Request { conn: u64, channel: u32, tag: u64 },
    Sweep { replica: usize },
}

enum Waiter {
    Request {
        replica: usize,
        conn: u64,
        header: Header,
        request: Box<Request>,
    },
    Sweep {
        replica: usize,
    },
    /// The resync of a volume that is not simulated. With `None` it never ends its turn.
    Neighbour {
        worked_ms: Option<u64>,
    },
}

#[derive(Default)]
pub(super) struct Turns {
    budget: Budget<Waiter>,
    ids: BTreeMap<Holder, TurnId>,
    /// When each turn that the node times itself was granted.
    began_at: BTreeMap<Holder, u64>,
    last_request_ms: u64,
    /// The true time of the earliest timer.
    timer_at: Option<u64>,
}

impl World {
    pub(super) fn has_budget(&self, node: usize) -> bool {
        self.setup.tuning.background.nodes >> node & 1 == 1
    }

    /// Queues turns of other volumes, which go before every simulated one.
    pub(crate) fn queue_neighbours(&mut self, node: usize, turns: usize, worked_ms: Option<u64>) {
        for _ in 0..turns {
            self.nodes[node]
                .turns
                .budget
                .ask(Rank::Copies(0), Waiter::Neighbour { worked_ms });
        }
        self.set_turn_timer(node);
    }

    /// Returns the request unless the budget has taken it.
    pub(super) fn pass_budget(
        &mut self,
        replica: usize,
        conn: u64,
        header: Header,
        request: Request,
    ) -> Option<Request> {
        let node = self.replicas[replica].node;
        let holder = Holder::Request {
            conn,
            channel: header.channel,
            tag: header.tag,
        };
        let rank = match request {
            Request::BackgroundRead(read) if !self.has_budget(node) => return Some(*read),
            Request::BackgroundRead(_) => Rank::Upkeep,
            Request::Turn { copies } => copies.map_or(Rank::Upkeep, Rank::Copies),
            Request::EndTurn { worked_ms } => {
                self.end_turn(node, holder, worked_ms.map(u64::from));
                return None;
            }
            _ => {
                if is_foreground(&request) {
                    self.nodes[node].turns.last_request_ms = self.env.clock(Party::Node(node));
                }
                return Some(request);
            }
        };
        assert!(self.has_budget(node), "an older node was asked for a turn");
        let request = Box::new(request);
        self.ask_turn(
            node,
            holder,
            rank,
            Waiter::Request {
                replica,
                conn,
                header,
                request,
            },
        );
        None
    }

    /// Due after every step of a core.
    pub(super) fn follow_folds(&mut self, replica: usize) {
        let node = self.replicas[replica].node;
        let Some(core) = &self.replicas[replica].core else {
            return;
        };
        let folds = core.folds();
        let holder = Holder::Sweep { replica };
        if folds != Folds::Running {
            self.end_timed_turn(node, holder);
        }
        if folds == Folds::Waiting && !self.nodes[node].turns.ids.contains_key(&holder) {
            self.ask_turn(node, holder, Rank::Upkeep, Waiter::Sweep { replica });
        }
    }

    fn ask_turn(&mut self, node: usize, holder: Holder, rank: Rank, waiter: Waiter) {
        let turns = &mut self.nodes[node].turns;
        turns.ids.insert(holder, turns.budget.ask(rank, waiter));
        self.set_turn_timer(node);
    }

    fn end_turn(&mut self, node: usize, holder: Holder, worked_ms: Option<u64>) {
        let turns = &mut self.nodes[node].turns;
        if let Some(id) = turns.ids.remove(&holder) {
            turns.budget.end(id, worked_ms);
            self.set_turn_timer(node);
        }
    }

    pub(super) fn end_timed_turn(&mut self, node: usize, holder: Holder) {
        if let Some(at) = self.nodes[node].turns.began_at.remove(&holder) {
            let worked_ms = self.env.clock(Party::Node(node)) - at;
            self.end_turn(node, holder, Some(worked_ms));
        }
    }

    pub(super) fn end_turns_of(&mut self, node: usize, lost: u64) {
        let holders: Vec<_> = self.nodes[node].turns.ids.keys().copied().collect();
        for holder in holders {
            if matches!(holder, Holder::Request { conn, .. } if conn == lost) {
                self.end_turn(node, holder, None);
            }
        }
    }

    fn disk_load(&self, node: usize) -> Load {
        let background = self.setup.tuning.background;
        Load {
            last_request_ms: if background.is_always_busy {
                self.env.clock(Party::Node(node))
            } else {
                self.nodes[node].turns.last_request_ms
            },
            share_percent: background.share_percent,
        }
    }

    fn set_turn_timer(&mut self, node: usize) {
        let Some(due) = self.nodes[node].turns.budget.due_at(self.disk_load(node)) else {
            return;
        };
        let at = self.env.now() + due.saturating_sub(self.env.clock(Party::Node(node))) * MS;
        let timer_at = &mut self.nodes[node].turns.timer_at;
        if timer_at.is_none_or(|earliest| at < earliest) {
            *timer_at = Some(at);
            self.env.schedule(at, Event::TurnsDue { node });
        }
    }

    pub(crate) fn grant_turns(&mut self, node: usize) {
        let now = self.env.clock(Party::Node(node));
        let load = self.disk_load(node);
        self.nodes[node]
            .turns
            .timer_at
            .take_if(|at| *at <= self.env.now());
        while let Some((id, waiter, pace)) = self.nodes[node].turns.budget.grant(now, load) {
            self.begin_turn(node, id, waiter, pace);
        }
        self.set_turn_timer(node);
    }

    fn begin_turn(&mut self, node: usize, id: TurnId, waiter: Waiter, pace: Pace) {
        let now = self.env.clock(Party::Node(node));
        let turns = &mut self.nodes[node].turns;
        match waiter {
            Waiter::Neighbour { worked_ms: None } => {}
            Waiter::Neighbour { worked_ms } => turns.budget.end(id, worked_ms),
            Waiter::Sweep { replica } => {
                turns.began_at.insert(Holder::Sweep { replica }, now);
                self.limit_folds(replica, pace.fold_blocks());
                // A plugged core would start no fold.
                self.replica_step(replica, Input::Unplug);
            }
            Waiter::Request {
                replica,
                conn,
                header,
                request,
            } => {
                let Header {
                    channel,
                    tag,
                    attach,
                    ..
                } = header;
                let holder = Holder::Request { conn, channel, tag };
                if let Request::BackgroundRead(read) = *request {
                    turns.began_at.insert(holder, now);
                    let conn = ConnId(conn);
                    return self.replica_step(
                        replica,
                        Input::Request {
                            conn,
                            channel,
                            tag,
                            attach,
                            request: *read,
                        },
                    );
                }
                let core = self.replicas[replica].core.as_ref();
                if core.is_none_or(|core| core.current_attach() != Some(attach)) {
                    self.end_turn(node, holder, None);
                }
                let slice_ms = pace.slice_ms();
                self.answer_frame(conn, channel, tag, attach, &Reply::Turn { slice_ms });
            }
        }
    }

    pub(super) fn limit_folds(&mut self, replica: usize, blocks: usize) {
        if self.has_budget(self.replicas[replica].node)
            && let Some(core) = &mut self.replicas[replica].core
        {
            core.limit_folds(blocks);
        }
    }
}
