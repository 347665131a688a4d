//! Groups a gateway's connections into one link, without I/O.
//!
//! Lane 0 owns the link's channels and attaches (R1). A request on another lane, or from the link's
//! seat on a shared link, is served as if it had arrived on lane 0. Its reply returns the way that
//! it came.

use std::collections::BTreeMap;

use proto_base::limits::MAX_LANES;
use proto_frame::frame::Code;
use proto_frame::frame::sharing::seated_channel;
use rustc_hash::FxHashMap;

use crate::data::channel::RequestKey;
use crate::replica::ConnId;

/// One way by which a link's requests arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane {
    pub conn: ConnId,
    /// 0 unless the connection is a shared link.
    pub seat: u32,
}

impl Lane {
    /// A connection that belongs to one link.
    pub fn whole(conn: ConnId) -> Self {
        Self { conn, seat: 0 }
    }

    /// How a frame on this lane names one of the link's channels.
    #[inline]
    pub fn channel(self, channel: u32) -> u32 {
        seated_channel(self.seat, channel)
    }
}

#[derive(Debug)]
struct Link {
    key: u64,
    others: Vec<ConnId>,
    seat: Option<Lane>,
    /// The gateway's number for that seat, among those of this link.
    turn: u32,
    /// The lane of each unanswered request that did not arrive on lane 0.
    carriers: FxHashMap<RequestKey, Lane>,
}

#[derive(Debug, Default)]
pub struct Lanes {
    /// By the connection of lane 0.
    links: BTreeMap<ConnId, Link>,
    /// Lane 0 of each other lane.
    owners: BTreeMap<Lane, ConnId>,
}

impl Lanes {
    /// Makes `conn` a lane of link `key`; repeating that changes nothing. `is_same_peer` tests the
    /// link's lane 0.
    ///
    /// # Errors
    /// The code to reply with.
    pub fn join(
        &mut self,
        conn: ConnId,
        key: u64,
        lane: u32,
        is_same_peer: impl Fn(ConnId) -> bool,
    ) -> Result<(), Code> {
        if let Some(link) = self.links.get(&self.owner(conn)) {
            return if link.key == key {
                Ok(())
            } else {
                Err(Code::Invalid)
            };
        }
        if lane == 0 {
            self.links.insert(
                conn,
                Link {
                    key,
                    others: Vec::new(),
                    seat: None,
                    turn: 0,
                    carriers: FxHashMap::default(),
                },
            );
            return Ok(());
        }
        let (owner, link) = self.find(key, is_same_peer)?;
        // The lanes that the gateway has closed may not have ended here yet.
        if link.others.len() >= 2 * MAX_LANES {
            return Err(Code::Busy);
        }
        link.others.push(conn);
        self.owners.insert(Lane::whole(conn), owner);
        Ok(())
    }

    /// Gives link `key` a seat on a shared link, in place of its last one. Repeating that changes
    /// nothing. A request with an earlier `turn` was delayed on another shared link, and is refused.
    ///
    /// # Errors
    /// The code to reply with.
    pub fn seat(
        &mut self,
        seat: Lane,
        key: u64,
        turn: u32,
        is_same_peer: impl Fn(ConnId) -> bool,
    ) -> Result<(), Code> {
        if let Some(owner) = self.seated(seat) {
            let is_repeated = self.links[&owner].key == key;
            return is_repeated.then_some(()).ok_or(Code::Invalid);
        }
        let (owner, link) = self.find(key, is_same_peer)?;
        if turn <= link.turn {
            return Err(Code::Invalid);
        }
        link.turn = turn;
        if let Some(last) = link.seat.replace(seat) {
            self.owners.remove(&last);
        }
        self.owners.insert(seat, owner);
        Ok(())
    }

    fn find(
        &mut self,
        key: u64,
        is_same_peer: impl Fn(ConnId) -> bool,
    ) -> Result<(ConnId, &mut Link), Code> {
        let mut links = self.links.iter_mut().map(|(owner, link)| (*owner, link));
        let found = links.find(|(owner, link)| link.key == key && is_same_peer(*owner));
        found.ok_or(Code::NotAttached)
    }

    /// The connection that owns the channels of `conn`.
    pub fn owner(&self, conn: ConnId) -> ConnId {
        self.seated(Lane::whole(conn)).unwrap_or(conn)
    }

    /// Lane 0 of the link that has this seat, unless that link has ended.
    pub fn seated(&self, seat: Lane) -> Option<ConnId> {
        self.owners.get(&seat).copied()
    }

    /// Records the lane of a request that will be answered.
    pub fn on_request(&mut self, via: Lane, request: RequestKey) {
        if let Some(link) = self
            .owners
            .get(&via)
            .and_then(|owner| self.links.get_mut(owner))
        {
            link.carriers.insert(request, via);
        }
    }

    /// The connection that brought an unanswered request of `owner`.
    pub(super) fn carrier(&self, owner: ConnId, request: RequestKey) -> ConnId {
        self.links
            .get(&owner)
            .and_then(|link| link.carriers.get(&request))
            .map_or(owner, |lane| lane.conn)
    }

    /// The lane for the reply to a request of `owner`. Forgets the request.
    pub fn on_reply(&mut self, owner: ConnId, request: RequestKey) -> Lane {
        self.links
            .get_mut(&owner)
            .and_then(|link| link.carriers.remove(&request))
            .unwrap_or(Lane::whole(owner))
    }

    /// Forgets a connection that has ended. Returns the lanes that must end with it, which never
    /// include a shared link. A seat on an ended one leads nowhere, and stays until it is replaced.
    pub fn remove(&mut self, conn: ConnId) -> Vec<ConnId> {
        if let Some(link) = self
            .owners
            .remove(&Lane::whole(conn))
            .and_then(|owner| self.links.get_mut(&owner))
        {
            link.others.retain(|other| *other != conn);
        }
        let Some(link) = self.links.remove(&conn) else {
            return Vec::new();
        };
        let others = link.others.iter().map(|other| Lane::whole(*other));
        for lane in others.chain(link.seat) {
            self.owners.remove(&lane);
        }
        link.others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: ConnId = ConnId(1);
    const SECOND: ConnId = ConnId(2);

    #[test]
    fn a_lane_joins_only_a_link_of_the_same_peer() {
        let mut lanes = Lanes::default();
        assert_eq!(lanes.join(SECOND, 7, 1, |_| true), Err(Code::NotAttached));
        assert_eq!(lanes.join(FIRST, 7, 0, |_| true), Ok(()));
        assert_eq!(lanes.join(SECOND, 7, 1, |_| false), Err(Code::NotAttached));
        assert_eq!(
            [7, 7, 8].map(|key| lanes.join(SECOND, key, 1, |_| true)),
            [Ok(()), Ok(()), Err(Code::Invalid)]
        );
        assert_eq!(lanes.owner(SECOND), FIRST);
        assert_eq!(
            (lanes.remove(FIRST), lanes.owner(SECOND)),
            (vec![SECOND], SECOND)
        );
    }

    #[test]
    fn a_link_has_one_seat_which_ends_with_it() {
        let seat = |seat| Lane {
            conn: ConnId(3),
            seat,
        };
        let mut lanes = Lanes::default();
        lanes.join(FIRST, 7, 0, |_| true).unwrap();
        lanes.join(SECOND, 8, 0, |_| true).unwrap();
        assert_eq!(lanes.seat(seat(1), 7, 1, |_| false), Err(Code::NotAttached));
        let asked = [(1, 7), (1, 7), (1, 8), (2, 8), (3, 7), (1, 7)];
        assert_eq!(
            asked.map(|(number, key)| lanes.seat(seat(number), key, number, |_| true)),
            [
                Ok(()),
                Ok(()),
                Err(Code::Invalid),
                Ok(()),
                Ok(()),
                Err(Code::Invalid)
            ]
        );
        let owners = |lanes: &Lanes| [1, 2, 3].map(|number| lanes.seated(seat(number)));
        assert_eq!(owners(&lanes), [None, Some(SECOND), Some(FIRST)]);
        assert_eq!(lanes.remove(FIRST), []);
        assert_eq!(owners(&lanes), [None, Some(SECOND), None]);
    }

    #[test]
    fn a_reply_returns_on_the_lane_of_its_request() {
        let mut lanes = Lanes::default();
        lanes.join(FIRST, 7, 0, |_| true).unwrap();
        lanes.join(SECOND, 7, 1, |_| true).unwrap();
        lanes.on_request(Lane::whole(SECOND), RequestKey::new(3, 9));
        assert_eq!(
            [8, 9, 9].map(|tag| lanes.on_reply(FIRST, RequestKey::new(3, tag)).conn),
            [FIRST, SECOND, FIRST]
        );
        assert_eq!(
            (lanes.remove(SECOND), lanes.remove(FIRST)),
            (vec![], vec![])
        );
    }
}
