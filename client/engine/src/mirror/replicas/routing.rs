//! Chooses how a write's payload travels: to each replica directly, or through one of them. See
//! `docs/design/relay.md`.

use std::collections::BTreeMap;

use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::WritePath;

use crate::mirror::mask::Mask;
use crate::mirror::types::Reach;

/// On a LAN, `auto` relays a write of this size, or one of as many smaller writes as add up to it.
const BULK_BYTES: usize = 32 << 10;
/// Below this size, a LAN is limited by packets rather than by bytes, and a relay only adds
/// packets.
const SMALL_BYTES: usize = 8 << 10;
/// If every replica is on the gateway's host, `auto` relays a write of this size. That saves no
/// network traffic, but the gateway encrypts and sends one copy, and the nodes share the others.
const LOCAL_BYTES: usize = 128 << 10;
/// After a failure, a replica does not relay to that target for this long. The pause doubles while
/// the failures go on.
const PAUSE_MS: u64 = 2_000;
const MAX_PAUSE_MS: u64 = 64_000;

/// What the choice depends on.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub bytes: usize,
    /// About how many of the mirror's requests are in flight already.
    pub depth: usize,
    /// Rises with the write's chunk, and selects the relay.
    pub turn: u64,
    pub targets: Mask,
    /// The in-sync replicas among the targets. Only they relay.
    pub members: Mask,
}

/// The replica that gets the payload, and the replicas that it forwards to. Other targets are
/// written directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub relay: usize,
    pub others: Mask,
}

/// The slot that forwards a payload, and the slot that receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Hop {
    relay: usize,
    target: usize,
}

#[derive(Clone, Copy, Debug)]
struct Pause {
    until: u64,
    length_ms: u64,
}

#[derive(Debug, Default)]
pub struct Router {
    path: WritePath,
    reach: [Reach; MAX_REPLICAS],
    pauses: BTreeMap<Hop, Pause>,
}

impl Router {
    pub fn set_path(&mut self, path: WritePath) {
        self.path = path;
    }

    pub fn set_reach(&mut self, slot: usize, reach: Reach) {
        self.reach[slot] = reach;
    }

    /// The slot holds another replica now.
    pub fn forget(&mut self, slot: usize) {
        self.reach[slot] = Reach::default();
        self.pauses
            .retain(|hop, _| hop.relay != slot && hop.target != slot);
    }

    /// Whether a second copy from the gateway to this replica costs more than a wait for the relay.
    pub fn is_costly(&self, slot: usize) -> bool {
        self.path == WritePath::Relay || self.reach[slot] == Reach::Slow
    }

    /// `None` if every target is written directly. `rank` orders the slots alike in all mirrors.
    pub fn route<K: Ord>(
        &self,
        now: u64,
        write: Write,
        rank: impl Fn(usize) -> K,
    ) -> Option<Route> {
        let with = |reach: Reach| {
            write
                .targets
                .iter()
                .filter(|slot| self.reach[*slot] == reach)
                .collect::<Mask>()
        };
        let is_bulk = write.bytes >= SMALL_BYTES && write.bytes * (write.depth + 1) >= BULK_BYTES;
        let group = match self.path {
            WritePath::Relay => write.targets - with(Reach::DirectOnly),
            WritePath::Auto
                if write.bytes >= LOCAL_BYTES && with(Reach::Local) == write.targets =>
            {
                write.targets
            }
            WritePath::Auto if is_bulk => with(Reach::Lan) | with(Reach::Slow),
            WritePath::Auto => with(Reach::Slow),
            WritePath::Direct => return None,
        };
        if group.len() < 2 {
            return None;
        }
        // A payload must not travel to a distant replica and back.
        let near = (group & write.members) - with(Reach::Slow);
        let mut relays: Vec<usize> = if near.is_empty() {
            group & write.members
        } else {
            near
        }
        .iter()
        .collect();
        relays.sort_by_key(|slot| rank(*slot));
        let first = write.turn.checked_rem(relays.len() as u64)?;
        relays.rotate_left(first as usize);
        let route = |relay: usize| {
            let works = |target: &usize| {
                self.pauses
                    .get(&Hop {
                        relay,
                        target: *target,
                    })
                    .is_none_or(|pause| now >= pause.until)
            };
            Route {
                relay,
                others: (group - Mask::one(relay)).iter().filter(works).collect(),
            }
        };
        let best = relays
            .into_iter()
            .map(route)
            .min_by_key(|route| std::cmp::Reverse(route.others.len()));
        best.filter(|route| !route.others.is_empty())
    }

    /// A payload from `relay` has not reached `target` intact. Returns the length of the pause if
    /// this starts one.
    pub fn on_failure(&mut self, now: u64, relay: usize, target: usize) -> Option<u64> {
        let length_ms = match self.pauses.get(&Hop { relay, target }) {
            Some(last) if now < last.until => return None,
            Some(last) if now < last.until + MAX_PAUSE_MS => (2 * last.length_ms).min(MAX_PAUSE_MS),
            _ => PAUSE_MS,
        };
        self.pauses.insert(
            Hop { relay, target },
            Pause {
                until: now + length_ms,
                length_ms,
            },
        );
        Some(length_ms)
    }
}

#[cfg(test)]
mod tests {
    use Reach::{DirectOnly, Lan, Local, Slow};
    use WritePath::{Auto, Direct, Relay};

    use super::*;

    fn router(path: WritePath, reach: [Reach; 3]) -> Router {
        let mut router = Router {
            path,
            ..Router::default()
        };
        router.reach[..3].copy_from_slice(&reach);
        router
    }

    fn write(kib: usize, depth: usize, turn: u64) -> Write {
        Write {
            bytes: kib << 10,
            depth,
            turn,
            targets: (0..3).collect(),
            members: (0..3).collect(),
        }
    }

    fn relay_of(router: &Router, now: u64, write: Write) -> Option<usize> {
        router
            .route(now, write, |slot| slot)
            .map(|route| route.relay)
    }

    #[test]
    fn the_copies_that_the_gateway_sends_depend_on_the_size_and_the_network() {
        for (path, reach, kib, depth, copies) in [
            (Auto, [Local; 3], 64, 8, 3),
            (Auto, [Local; 3], 256, 0, 1),
            (Auto, [Lan; 3], 4, 32, 3),
            (Auto, [Lan; 3], 16, 0, 3),
            (Auto, [Lan; 3], 16, 1, 1),
            (Auto, [Lan; 3], 32, 0, 1),
            (Auto, [Slow; 3], 4, 0, 1),
            (Auto, [Lan, Slow, Lan], 4, 0, 3),
            (Auto, [Local, Lan, Lan], 256, 0, 2),
            (Auto, [Slow, DirectOnly, Slow], 4, 0, 2),
            (Direct, [Slow; 3], 256, 0, 3),
            (Relay, [Local; 3], 4, 0, 1),
            (Relay, [DirectOnly, DirectOnly, Lan], 256, 0, 3),
        ] {
            let route = router(path, reach).route(0, write(kib, depth, 0), |slot| slot);
            assert_eq!(
                3 - route.map_or(0, |route| route.others.len()),
                copies,
                "{path} {reach:?} {kib} KiB"
            );
        }
    }

    #[test]
    fn the_relay_rotates_over_the_in_sync_replicas() {
        let router = router(Auto, [Lan; 3]);
        let members = Mask::one(0) | Mask::one(2);
        assert_eq!(
            [0, 1, 2, 3].map(|turn| relay_of(&router, 0, write(64, 0, turn))),
            [0, 1, 2, 0].map(Some)
        );
        let with_joiner = |turn| {
            relay_of(
                &router,
                0,
                Write {
                    members,
                    ..write(64, 0, turn)
                },
            )
        };
        assert_eq!([0, 1, 2].map(with_joiner), [0, 2, 0].map(Some));
    }

    #[test]
    fn a_distant_replica_does_not_relay_to_near_ones() {
        let router = router(Auto, [Lan, Slow, Lan]);
        assert_eq!(
            [0, 1, 2].map(|turn| relay_of(&router, 0, write(64, 0, turn))),
            [0, 2, 0].map(Some)
        );
    }

    #[test]
    fn a_failing_relay_is_avoided_for_longer_each_time() {
        let mut router = router(Auto, [Lan; 3]);
        assert_eq!(
            [0, 1, 2_000].map(|now| router.on_failure(now, 0, 2)),
            [Some(2_000), None, Some(4_000)]
        );
        assert_eq!(
            [5_999, 6_000].map(|now| relay_of(&router, now, write(64, 0, 0))),
            [Some(1), Some(0)]
        );
        assert_eq!(router.on_failure(100_000, 0, 2), Some(2_000));
    }
}
