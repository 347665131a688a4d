//! Serves a shared link, which carries the small requests of several volumes. See "Shared links" in
//! `docs/design/io-path.md`.
//!
//! Each request is served as if it had arrived on its volume's own connection. Whatever closes that
//! connection, or ends its attaches, therefore leaves the shared link and the other volumes alone.

use std::rc::Rc;

use proto_frame::frame::{Code, Header, Reply, Request, sharing};

use super::Thread;
use super::lanes::Lane;
use crate::data::channel::Conn;

impl Thread {
    pub(super) fn shared_request(
        &mut self,
        now: u64,
        via: &Rc<Conn>,
        header: &Header,
        request: Request,
    ) {
        let (seat, channel) = sharing::split_channel(header.channel);
        let result = match request {
            Request::Ping => Ok(()),
            _ if seat == 0 => Err(Code::Invalid),
            Request::Lane { link, lane } => self.conns.seat(via, seat, link, lane),
            request if sharing::is_small(&request) => {
                // Otherwise the volume's connection has ended, and so its requests get no reply.
                if let Some(conn) = self.conns.seated(Lane { conn: via.id, seat }) {
                    let header = Header { channel, ..*header };
                    self.request(now, &conn, (via, seat), &header, request);
                }
                return;
            }
            _ => Err(Code::Invalid),
        };
        let kind = header.kind;
        let reply = match result {
            Ok(()) => Reply::Done(kind),
            Err(code) => Reply::Failed {
                kind,
                code,
                block: 0,
            },
        };
        self.conns
            .reply(via, header.channel, header.tag, header.attach, &reply);
    }
}
