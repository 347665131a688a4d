//! The owner's order of overlapping writes. It lets a front repeat a write that may already have
//! run, because no other write to those blocks can have come in between.
//!
//! A write that a front may repeat takes a *turn* when it arrives, and keeps it until that front
//! is known to have its answer. Every write waits for the earlier turns that it overlaps. Reads
//! never wait.
//!
//! | The turn of | Ends when |
//! |---|---|
//! | A write from the other gateway, or one that was held for this owner | The front echoes a beat that followed the answer. |
//! | Such a write on a link to the other gateway that has ended | Raft has stored the volume's record with a new stamp. The front then repeats nothing. |
//! | The repetitions that this gateway's own front may bring | The front echoes the second beat, which it does after it has sent them. |
//! | Any other write that has to wait | It starts, or is aborted. |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use proto_base::mutant::{self, Mutant};

use super::{Call, ROLL_CALL, Reply, Request, Return};
use crate::block::BlockRequest;
use crate::iscsi::session::Outputs;
use crate::scsi::arbiter::Ask;
use crate::scsi::blocks_to_repeat;

/// A session of the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// From [`WriteOrder::start_link`], or 0 for a session that is not forwarded.
    pub link: u64,
    pub nexus: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No front repeats the write, and it has yet to start.
    Waiting,
    Unanswered,
    /// The turn ends with this echo of its link.
    Answered(u64),
    /// It stands for the repetitions that have yet to arrive.
    Reserved,
    /// Its link has ended.
    Orphaned,
    /// It ends with the record that raft is storing.
    Revoking,
}

struct Turn {
    writer: Writer,
    tag: u64,
    bytes: Range<u64>,
    stage: Stage,
}

#[derive(Default)]
struct Link {
    local: bool,
    /// A front echoes each beat once, in order.
    beats: u64,
    echoes: u64,
    /// The record's stamp, as the front knows it.
    announced: Option<u64>,
    /// The nexuses that will answer a new command.
    nexuses: BTreeSet<u64>,
}

/// The turns of one volume session.
pub struct WriteOrder {
    block_bytes: u64,
    /// Earliest first. The fronts' command windows bound their number.
    turns: Vec<Turn>,
    turns_taken: u64,
    links: BTreeMap<u64, Link>,
    last_link: u64,
    /// An initiator's session has started, so something may have been written.
    is_used: bool,
    wants_revocation: bool,
    is_closed: bool,
}

impl WriteOrder {
    pub fn new(block_bytes: u32) -> Self {
        Self {
            block_bytes: block_bytes.into(),
            turns: Vec::new(),
            turns_taken: 0,
            links: BTreeMap::new(),
            last_link: 0,
            is_used: false,
            wants_revocation: false,
            is_closed: false,
        }
    }

    /// Whether no write has a turn, so that none waits.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Changes whenever a turn has ended or lost its link, which may concern a write that waits.
    #[inline]
    pub fn progress(&self) -> u64 {
        self.turns_taken - self.turns.len() as u64 + self.last_link - self.links.len() as u64
    }

    fn take_turn(&mut self, at: usize, turn: Turn) {
        self.turns_taken += 1;
        self.turns.insert(at, turn);
    }

    /// Call when a session starts that is not forwarded.
    pub fn start_session(&mut self) {
        self.is_used = true;
    }

    /// Call when the sessions stop taking commands. One that arrives later gets no turn, because it
    /// will neither run nor be answered.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns the number of a new link. `local`: its front is in the owner's process.
    pub fn start_link(&mut self, local: bool) -> u64 {
        self.last_link += 1;
        let link = self.last_link;
        self.links.insert(
            link,
            Link {
                local,
                ..Link::default()
            },
        );
        if local && !self.is_used {
            self.take_turn(
                0,
                Turn {
                    writer: Writer {
                        link,
                        nexus: ROLL_CALL,
                    },
                    tag: 0,
                    bytes: 0..u64::MAX,
                    stage: Stage::Reserved,
                },
            );
        }
        // A link that keeps failing must not pile up turns.
        self.wants_revocation |= self.turns.iter().any(|turn| turn.stage == Stage::Orphaned);
        link
    }

    /// A front repeats nothing after the end of a link inside its own process (R1).
    pub fn end_link(&mut self, link: u64) {
        let is_local = self.links.remove(&link).is_some_and(|it| it.local);
        self.turns.retain_mut(|turn| {
            if turn.writer.link != link || turn.stage == Stage::Waiting {
                return true;
            }
            turn.stage = Stage::Orphaned;
            !is_local
        });
    }

    /// Call just before each beat, and send the result first. `stamp` is that of the committed
    /// record.
    pub fn before_beat(&mut self, number: u64, stamp: u64) -> Vec<Reply> {
        let Some(link) = self.links.get_mut(&number) else {
            return Vec::new();
        };
        link.beats += 1;
        let is_reserved = |turn: &Turn| turn.writer.link == number && turn.stage == Stage::Reserved;
        let is_unwritten = link.beats == 1 && self.turns.iter().any(is_reserved);
        let is_news = link.announced.replace(stamp) != Some(stamp);
        let notices = [
            is_news.then_some(Return::Managed(stamp)),
            is_unwritten.then_some(Return::Aborted(0)),
        ];
        let reply = |result| Reply::Return {
            nexus: ROLL_CALL,
            result,
        };
        notices.into_iter().flatten().map(reply).collect()
    }

    /// Whether a turn awaits an echo, and no beat is in flight. The caller then sends one at once.
    pub fn wants_beat(&self, number: u64) -> bool {
        let awaits_echo = |turn: &Turn| {
            turn.writer.link == number && matches!(turn.stage, Stage::Answered(_) | Stage::Reserved)
        };
        self.links
            .get(&number)
            .is_some_and(|link| link.echoes >= link.beats)
            && self.turns.iter().any(awaits_echo)
    }

    /// Call with each request of a link, in order, before it is used.
    pub fn received(&mut self, number: u64, request: &Request) {
        let Some(link) = self.links.get_mut(&number) else {
            return;
        };
        match request {
            Request::Echo(_) => {
                link.echoes += 1;
                self.turns.retain(|turn| match turn.stage {
                    _ if turn.writer.link != number => true,
                    Stage::Answered(echo) => link.echoes < echo,
                    Stage::Reserved => link.echoes < 2,
                    _ => true,
                });
            }
            Request::Open { nexus, .. } => {
                self.is_used = true;
                link.nexuses.insert(*nexus);
            }
            Request::Call {
                nexus,
                call: Call::Command(command),
            } if (command.held || !link.local)
                && link.nexuses.contains(nexus)
                && !self.is_closed =>
            {
                let Some(blocks) = blocks_to_repeat(&command.cdb, &command.data) else {
                    return;
                };
                let bytes = |block: u64| block.saturating_mul(self.block_bytes);
                let turn = Turn {
                    writer: Writer {
                        link: number,
                        nexus: *nexus,
                    },
                    tag: command.tag,
                    bytes: bytes(blocks.start)..bytes(blocks.end),
                    stage: Stage::Unanswered,
                };
                let is_reserved =
                    |turn: &Turn| turn.writer.link == number && turn.stage == Stage::Reserved;
                let at = self.turns.iter().position(is_reserved);
                self.take_turn(at.unwrap_or(self.turns.len()), turn);
            }
            Request::Call { .. } | Request::Close { .. } => {}
        }
    }

    /// Call with each reply of a link's nexuses, when it is sent.
    pub fn replied(&mut self, number: u64, reply: &Reply) {
        let Some(link) = self.links.get_mut(&number) else {
            return;
        };
        let (nexus, tag) = match reply {
            Reply::Return {
                nexus,
                result: Return::Answer { tag, .. } | Return::Aborted(tag),
            } => (*nexus, Some(*tag)),
            Reply::Ended { nexus, .. } => {
                link.nexuses.remove(nexus);
                (*nexus, None)
            }
            Reply::Return { .. } | Reply::Beat { .. } => return,
        };
        let writer = Writer {
            link: number,
            nexus,
        };
        for turn in &mut self.turns {
            if turn.writer == writer
                && turn.stage == Stage::Unanswered
                && tag.is_none_or(|tag| tag == turn.tag)
            {
                turn.stage = Stage::Answered(link.beats + 1);
            }
        }
    }

    /// Moves the writes that must wait from `out` to the result. The caller submits the remaining
    /// requests at once, and offers those writes again whenever a turn has ended.
    pub fn hold_writes(&mut self, writer: Writer, out: &mut Outputs) -> HeldWrites {
        let requests = out.requests.extract_if(.., |(tag, request)| {
            let (offset, len) = match request {
                BlockRequest::Write { offset, data, .. } => (*offset, data.len() as u64),
                BlockRequest::Discard { offset, len }
                | BlockRequest::WriteZeroes { offset, len, .. } => (*offset, *len),
                BlockRequest::Read { .. } | BlockRequest::Flush => return false,
            };
            !self.may_start(writer, *tag, offset..offset + len)
        });
        let requests = requests.collect();
        let asks = out.asks.extract_if(.., |(tag, ask)| {
            let Ask::Update(update) = ask else {
                return false;
            };
            let end = update.offset + update.data.len() as u64;
            !self.may_start(writer, *tag, update.offset..end)
        });
        HeldWrites {
            requests,
            asks: asks.collect(),
        }
    }

    /// Whether a request may start. If not, it gets a turn, so that no later write overtakes it.
    ///
    /// A command that has a turn waits for all its blocks before its first request. Two commands
    /// with several requests could otherwise each await the other's answer.
    fn may_start(&mut self, writer: Writer, tag: u64, bytes: Range<u64>) -> bool {
        let is_own = |turn: &Turn| turn.writer == writer && turn.tag == tag;
        let at = self.turns.iter().position(is_own);
        let own = at.map(|at| &self.turns[at]);
        let stage = own.map(|turn| turn.stage);
        if matches!(stage, Some(Stage::Orphaned | Stage::Revoking)) {
            // Its nexus is about to abort it.
            return false;
        }
        let bytes = own.map_or(bytes, |turn| turn.bytes.clone());
        let at = at.unwrap_or(self.turns.len());
        let overlaps = |other: &&Turn| {
            bytes.start.max(other.bytes.start) < bytes.end.min(other.bytes.end)
                && !mutant::is(Mutant::UnconfirmedOverwritten)
        };
        let mut may_start = true;
        for earlier in self.turns[..at].iter().filter(overlaps) {
            self.wants_revocation |= earlier.stage == Stage::Orphaned;
            may_start = false;
        }
        match stage {
            Some(Stage::Waiting) if may_start => _ = self.turns.remove(at),
            None if !may_start => {
                let stage = Stage::Waiting;
                self.take_turn(
                    at,
                    Turn {
                        writer,
                        tag,
                        bytes,
                        stage,
                    },
                );
            }
            _ => {}
        }
        may_start
    }

    /// Call when a request that has not been submitted is aborted.
    pub fn withdraw(&mut self, writer: Writer, tag: u64) {
        self.turns.retain(|turn| {
            turn.writer != writer || turn.tag != tag || turn.stage != Stage::Waiting
        });
    }

    /// Returns true if the caller must have raft store the record with a new stamp, and then call
    /// [`Self::revoked`].
    pub fn start_revocation(&mut self) -> bool {
        if !self.wants_revocation || self.is_revoking() {
            return false;
        }
        self.wants_revocation = false;
        for turn in &mut self.turns {
            if turn.stage == Stage::Orphaned {
                turn.stage = Stage::Revoking;
            }
        }
        self.is_revoking()
    }

    pub fn is_revoking(&self) -> bool {
        self.turns.iter().any(|turn| turn.stage == Stage::Revoking)
    }

    pub fn revoked(&mut self) {
        self.turns.retain(|turn| turn.stage != Stage::Revoking);
    }
}

/// The result of [`WriteOrder::hold_writes`].
#[derive(Default)]
pub struct HeldWrites {
    requests: Vec<(u64, BlockRequest)>,
    asks: Vec<(u64, Ask)>,
}

impl HeldWrites {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.asks.is_empty()
    }

    /// Returns the writes to `out`, once its other requests have been submitted.
    #[inline]
    pub fn put_back(self, out: &mut Outputs) {
        out.requests.extend(self.requests);
        out.asks.extend(self.asks);
    }
}

#[cfg(test)]
mod tests;
