//! Chooses the member to ask: the leader, or a relay if the leader is unreachable from here. There
//! is no I/O, so the simulator runs this code too.

use std::collections::BTreeMap;

/// How long requests for an unresponsive member are relayed through others before it is tried
/// directly again.
const SILENT_MS: u64 = 10_000;

/// Where a request goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route<M> {
    /// The member to contact.
    pub member: M,
    /// Whether that member should relay the request to its leader.
    pub relayed: bool,
}

impl<M> Route<M> {
    /// A direct route to this member.
    pub fn to(member: M) -> Self {
        Self {
            member,
            relayed: false,
        }
    }
}

/// The known route to the leader. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Routes<M> {
    leader: Option<Route<M>>,
    /// Members that did not respond, and when. A member that names one of them as the leader
    /// becomes the relay.
    silent: BTreeMap<M, u64>,
}

impl<M> Default for Routes<M> {
    fn default() -> Self {
        Self {
            leader: None,
            silent: BTreeMap::new(),
        }
    }
}

impl<M: Clone + Ord> Routes<M> {
    /// The route to the leader, if one is known. A relayed route expires after a while.
    pub fn leader(&mut self, now: u64) -> Option<Route<M>> {
        self.silent.retain(|_, since| now < *since + SILENT_MS);
        if self.silent.is_empty() {
            self.leader.take_if(|route| route.relayed);
        }
        self.leader.clone()
    }

    /// Whether the member has lately failed to respond.
    #[doc(hidden)]
    pub fn is_silent(&self, member: &M) -> bool {
        self.silent.contains_key(member)
    }

    /// Records that the leader answered over this route.
    pub fn answered(&mut self, route: Route<M>) {
        self.heard(&route);
        self.leader = Some(route);
    }

    /// Records that the member asked is not the leader, and which leader it named, if any.
    pub fn named(&mut self, by: &Route<M>, leader: Option<M>) {
        self.heard(by);
        if by.relayed {
            // The relay knows no leader, or does not support relaying.
            self.silent.clear();
        }
        self.leader = leader.map(|leader| {
            if self.silent.contains_key(&leader) {
                Route {
                    member: by.member.clone(),
                    relayed: true,
                }
            } else {
                Route::to(leader)
            }
        });
    }

    /// Records an attempt without a definite answer. `heard` says whether the member responded at
    /// all.
    pub fn failed(&mut self, route: &Route<M>, heard: bool, now: u64) {
        if heard {
            self.heard(route);
        } else if !route.relayed {
            self.silent.insert(route.member.clone(), now);
        }
        self.leader = None;
    }

    fn heard(&mut self, route: &Route<M>) {
        if !route.relayed {
            self.silent.remove(&route.member);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THROUGH_1: Route<u8> = Route {
        member: 1,
        relayed: true,
    };

    #[test]
    fn unresponsive_leader_is_reached_through_a_relay_for_a_while() {
        let mut routes = Routes::default();
        routes.failed(&Route::to(3), false, 0);
        routes.failed(&Route::to(2), false, 100);
        routes.named(&Route::to(1), Some(3));
        assert_eq!(routes.leader(200), Some(THROUGH_1));
        routes.answered(THROUGH_1);
        assert_eq!(
            routes.leader(SILENT_MS),
            Some(THROUGH_1),
            "one member is still unresponsive"
        );
        assert_eq!(routes.leader(SILENT_MS + 100), None);
        routes.named(&Route::to(1), Some(3));
        assert_eq!(routes.leader(SILENT_MS + 100), Some(Route::to(3)));
    }

    #[test]
    fn responsive_leader_is_asked_directly() {
        let mut routes = Routes::default();
        routes.failed(&Route::to(3), false, 0);
        routes.failed(&Route::to(3), true, 1);
        routes.named(&Route::to(1), Some(3));
        assert_eq!(routes.leader(2), Some(Route::to(3)));
        // A member that does not relay is no longer used as a relay.
        routes.failed(&Route::to(3), false, 3);
        routes.named(&Route::to(1), Some(3));
        routes.named(&THROUGH_1, Some(3));
        assert_eq!(routes.leader(4), Some(Route::to(3)));
    }
}
