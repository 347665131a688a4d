//! Gets turns from the disks' budgets for gateways and for background reads. Each turn has a task.

use std::rc::Rc;
use std::time::Duration;

use proto_frame::frame::{Code, Header, Kind, Reply, Request};
use tokio::sync::oneshot;

use super::{ReplicaCell, Shard, Thread};
use crate::data::budget::{EXPIRY_MS, Rank};
use crate::data::channel::{Conn, MAX_CHANNELS, RequestKey};
use crate::replica::Input;

/// Turns per connection (R11). Further ones are refused with `Busy`.
const MAX_CONN_TURNS: usize = 16 * MAX_CHANNELS;
/// A read is also charged for sending its data, which happens after its turn.
const SENT_BLOCKS_PER_MS: u32 = 64;
/// A read goes ahead without a turn after this time. Its reader would ignore the reply after 10 s,
/// and send the read again.
const MAX_READ_WAIT: Duration = Duration::from_secs(5);

/// A request that waits for a turn.
struct Asker {
    shard: Shard,
    conn: Rc<Conn>,
    cell: Rc<ReplicaCell>,
    header: Header,
    /// Gets the time that a gateway has worked. See [`Conn::end_turn`].
    ended: oneshot::Receiver<u32>,
}

impl Thread {
    /// Serves a `Turn`, an `EndTurn` or a `BackgroundRead`.
    pub(super) fn turn_request(
        &mut self,
        conn: &Rc<Conn>,
        cell: Rc<ReplicaCell>,
        header: &Header,
        request: Request,
    ) {
        let key = RequestKey::new(header.channel, header.tag);
        if let Request::EndTurn { worked_ms } = request {
            return conn.end_turn(key, worked_ms);
        }
        if conn.turns.borrow().len() >= MAX_CONN_TURNS {
            return self.answer(conn, header, &refusal(header, Code::Busy));
        }
        let (end, ended) = oneshot::channel();
        conn.turns.borrow_mut().insert(key, end);
        let asker = Asker {
            shard: self.shard(),
            conn: conn.clone(),
            cell,
            header: *header,
            ended,
        };
        match request {
            Request::Turn { copies } => {
                tokio::task::spawn_local(asker.lend(copies.map_or(Rank::Upkeep, Rank::Copies)))
            }
            Request::BackgroundRead(read) => tokio::task::spawn_local(asker.read(*read)),
            other => unreachable!("{:?} needs no turn", other.kind()),
        };
    }

    fn answer(&mut self, conn: &Rc<Conn>, header: &Header, reply: &Reply) {
        self.conns
            .reply(conn, header.channel, header.tag, header.attach, reply);
    }
}

impl Asker {
    /// Holds a turn for a gateway. A withdrawn request is answered too, because lanes count replies.
    async fn lend(mut self, rank: Rank) {
        let turn = tokio::select! {
            biased;
            _ = &mut self.ended => return self.refuse(Code::Busy),
            turn = self.cell.budget().turn(rank) => turn,
        };
        // The connection of a dead gateway can outlast its attach by minutes.
        if self.cell.current_attach() != Some(self.header.attach) {
            return self.refuse(Code::NotAttached);
        }
        self.reply(&Reply::Turn {
            slice_ms: turn.pace.slice_ms(),
        });
        // A gateway does not end the turns of an evicted replica.
        match tokio::time::timeout(Duration::from_millis(EXPIRY_MS), self.ended).await {
            Ok(Ok(worked_ms)) => turn.end_after(worked_ms.into()),
            Ok(Err(_)) => {}
            Err(_) => {
                self.conn
                    .end_turn(RequestKey::new(self.header.channel, self.header.tag), None);
                turn.end(0);
            }
        }
    }

    /// Runs a reader's read in a turn, which the core's reply ends.
    async fn read(mut self, request: Request) {
        let turn = tokio::select! {
            biased;
            _ = &mut self.ended => return,
            turn = self.cell.budget().turn_within(Rank::Upkeep, MAX_READ_WAIT) => turn,
        };
        if let Some(code) = self.cell.refusal() {
            return self.refuse(code);
        }
        let Header {
            channel,
            tag,
            attach,
            count,
            ..
        } = self.header;
        let input = Input::Request {
            conn: self.conn.id,
            channel,
            tag,
            attach,
            request,
        };
        self.shard.with(|thread| {
            thread.input(&self.cell, input);
            thread.pump();
        });
        let _ = self.ended.await;
        if let Some(turn) = turn {
            turn.end((count / SENT_BLOCKS_PER_MS).into());
        }
    }

    fn refuse(&self, code: Code) {
        self.conn
            .end_turn(RequestKey::new(self.header.channel, self.header.tag), None);
        self.reply(&refusal(&self.header, code));
    }

    fn reply(&self, reply: &Reply) {
        self.shard.with(|thread| {
            thread.answer(&self.conn, &self.header, reply);
            thread.conns.flush();
        });
    }
}

fn refusal(request: &Header, code: Code) -> Reply {
    let kind = if request.kind == Kind::Turn {
        Kind::Turn
    } else {
        Kind::Read
    };
    Reply::Failed {
        kind,
        code,
        block: 0,
    }
}
