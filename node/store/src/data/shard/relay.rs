//! Drives the thread's [`Matcher`](crate::data::matcher::Matcher), which stands between the
//! connections and the replicas for relayed writes.

use std::rc::Rc;

use proto_frame::frame::{Code, Header, Kind, Reply, Request};

use super::{ReplicaCell, Thread};
use crate::data::channel::{Conn, RequestKey};
use crate::data::matcher::{Origin, Output};
use crate::data::now_ms;
use crate::replica::Input;

impl Thread {
    /// Passes a request to the matcher. It arrived on `via`, which is `conn` or one of its lanes.
    pub(super) fn relay(
        &mut self,
        conn: &Conn,
        via: &Conn,
        cell: &Rc<ReplicaCell>,
        header: &Header,
        request: Request,
    ) {
        let Header {
            channel,
            attach,
            tag,
            ..
        } = *header;
        let from = Origin {
            role: conn.role,
            conn: conn.id,
            channel,
            attach,
            tag,
        };
        let mut out = Vec::new();
        self.matcher.on_request(
            now_ms(),
            (cell.spec().replica, cell.current_attach()),
            from,
            request,
            &mut out,
        );
        for output in out {
            if let Output::Forward { to, data } = output {
                self.forwarders.send(
                    &self.config.trust,
                    (self.config.cluster, via.volume),
                    via.id,
                    to,
                    data,
                );
            } else {
                self.matched(cell, output);
            }
        }
    }

    pub(super) fn tick_matcher(&mut self, now: u64) {
        for replica in self.matcher.replicas() {
            let cell = self.replicas.get(replica).cloned();
            let mut out = Vec::new();
            self.matcher.on_tick(
                now,
                replica,
                cell.as_ref().and_then(|cell| cell.current_attach()),
                &mut out,
            );
            if let Some(cell) = cell {
                for output in out {
                    self.matched(&cell, output);
                }
            }
        }
    }

    fn matched(&mut self, cell: &Rc<ReplicaCell>, output: Output) {
        let refusal = |code| Reply::Failed {
            kind: Kind::Write,
            code,
            block: 0,
        };
        let (to, reply) = match output {
            Output::Write {
                from,
                request,
                relayed,
            } => {
                let Origin {
                    conn,
                    channel,
                    attach,
                    tag,
                    ..
                } = from;
                let Some(via) = self.conns.carrier(conn, channel, tag) else {
                    return;
                };
                match cell.refusal() {
                    Some(code) => (from, refusal(code)),
                    // The gateway sends the write again itself, and its own connection has
                    // back-pressure.
                    None if relayed && via.is_overloaded() => (from, refusal(Code::Busy)),
                    None => {
                        if let Request::Write { data, .. } = request.parts().1 {
                            via.count_bytes(RequestKey::new(channel, tag), data.len());
                        }
                        return self.input(
                            cell,
                            Input::Request {
                                conn,
                                channel,
                                tag,
                                attach,
                                request,
                            },
                        );
                    }
                }
            }
            Output::Reply { to, reply } => (to, reply),
            Output::Forward { .. } => unreachable!("only a request is forwarded"),
        };
        if let Some(conn) = self.conns.get(to.conn) {
            self.conns
                .reply(&conn, to.channel, to.tag, to.attach, &reply);
        }
    }
}
