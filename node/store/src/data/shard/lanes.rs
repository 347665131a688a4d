//! Groups a gateway's connections into one link, without I/O.
//!
//! Lane 0 owns the link's channels and attaches (R1). A request on another lane is served as if it
//! had arrived on lane 0, and its reply returns on the lane that brought it.

use std::collections::BTreeMap;

use proto_base::limits::MAX_LANES;
use proto_frame::frame::Code;
use rustc_hash::FxHashMap;

use crate::data::channel::RequestKey;
use crate::replica::ConnId;

#[derive(Debug)]
struct Link {
    key: u64,
    others: Vec<ConnId>,
    /// The lane of each unanswered request that did not arrive on lane 0.
    carriers: FxHashMap<RequestKey, ConnId>,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// By the connection of lane 0.
    links: BTreeMap<ConnId, Link>,
    /// Lane 0 of each other lane.
    owners: BTreeMap<ConnId, ConnId>,
}

impl Lanes {
    /// Makes `conn` a lane of link `key`; repeating that changes nothing. `is_same_peer` tests the
    /// link's lane 0.
    pub(super) fn join(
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
                    carriers: FxHashMap::default(),
                },
            );
            return Ok(());
        }
        let found = self
            .links
            .iter_mut()
            .find(|(owner, link)| link.key == key && is_same_peer(**owner));
        let (owner, link) = found.ok_or(Code::NotAttached)?;
        // The lanes that the gateway has closed may not have ended here yet.
        if link.others.len() >= 2 * MAX_LANES {
            return Err(Code::Busy);
        }
        link.others.push(conn);
        self.owners.insert(conn, *owner);
        Ok(())
    }

    /// The connection that owns the channels of `conn`.
    pub(super) fn owner(&self, conn: ConnId) -> ConnId {
        self.owners.get(&conn).copied().unwrap_or(conn)
    }

    /// Records that a request, which will be answered, has arrived on a lane other than 0.
    pub(super) fn on_request(&mut self, via: ConnId, request: RequestKey) {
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
            .copied()
            .unwrap_or(owner)
    }

    /// Like [`carrier`](Self::carrier), and forgets the request.
    pub(super) fn on_reply(&mut self, owner: ConnId, request: RequestKey) -> ConnId {
        self.links
            .get_mut(&owner)
            .and_then(|link| link.carriers.remove(&request))
            .unwrap_or(owner)
    }

    /// Forgets a connection that has ended. Returns the lanes that must end with it.
    pub(super) fn remove(&mut self, conn: ConnId) -> Vec<ConnId> {
        if let Some(link) = self
            .owners
            .remove(&conn)
            .and_then(|owner| self.links.get_mut(&owner))
        {
            link.others.retain(|other| *other != conn);
        }
        let others = self
            .links
            .remove(&conn)
            .map_or_else(Vec::new, |link| link.others);
        for other in others.iter() {
            self.owners.remove(other);
        }
        others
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
    fn a_reply_returns_on_the_lane_of_its_request() {
        let mut lanes = Lanes::default();
        lanes.join(FIRST, 7, 0, |_| true).unwrap();
        lanes.join(SECOND, 7, 1, |_| true).unwrap();
        lanes.on_request(SECOND, RequestKey::new(3, 9));
        assert_eq!(
            [8, 9, 9].map(|tag| lanes.on_reply(FIRST, RequestKey::new(3, tag))),
            [FIRST, SECOND, FIRST]
        );
        assert_eq!(
            (lanes.remove(SECOND), lanes.remove(FIRST)),
            (vec![], vec![])
        );
    }
}
