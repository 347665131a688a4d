//! Chooses the voters. The leader applies the result by joint consensus.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::NodeId;
use proto_cluster::cluster::{
    ClusterStatus, MAX_VOTERS, Member, MembershipView, Role, failures_survived,
};

/// A voter that is silent for this long is replaced or demoted, if that lets the cluster survive
/// more failures.
pub const DEAD_AFTER_MS: u64 = 30_000;

/// A member's condition, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// Up, and its log has caught up.
    Ready,
    /// Behind, or briefly down. It keeps its vote but does not get one.
    Unready,
    /// Silent for [`DEAD_AFTER_MS`].
    Dead,
}

/// The facts about one member.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub id: NodeId,
    pub role: Role,
    /// The failure domain.
    pub host: &'a str,
    pub votes: bool,
    pub leads: bool,
    /// The member is being removed.
    pub leaving: bool,
    pub liveness: Liveness,
}

impl<'a> Candidate<'a> {
    /// The facts about `member`.
    pub fn new(
        member: &'a Member,
        state: &'a MembershipView,
        leader: Option<NodeId>,
        liveness: Liveness,
    ) -> Self {
        Self {
            id: member.id,
            role: member.role,
            host: state.host_of(member),
            votes: !state.is_dynamic() || state.voters.contains(&member.id),
            leads: leader == Some(member.id),
            leaving: state.leaving.contains(&member.id),
            liveness,
        }
    }

    fn is_eligible(&self) -> bool {
        !self.leaving
            && (self.liveness == Liveness::Ready
                || self.votes && self.liveness == Liveness::Unready)
    }
}

/// Like [`pick_in_zones`], for a cluster without zones.
pub fn pick(members: &[Candidate<'_>]) -> Option<Vec<NodeId>> {
    pick_in_zones(members, &BTreeMap::new())
}

/// The voters that the cluster should change to, sorted, or `None` if the current voters should
/// stay. The host of a member that is not in `zones` counts as a zone of its own.
///
/// Voters are compared by these criteria, in order:
///
/// 1. More zone failures survived.
/// 2. More host failures survived.
/// 3. More member failures survived.
/// 4. No witness votes while an eligible storage node does not.
/// 5. No change.
/// 6. Fewer voters, because an even number survives no more than the odd number below it.
#[doc(hidden)]
pub fn pick_in_zones(
    members: &[Candidate<'_>],
    zones: &BTreeMap<NodeId, &str>,
) -> Option<Vec<NodeId>> {
    let current: Vec<&Candidate<'_>> = members.iter().filter(|member| member.votes).collect();
    let spreads = [Domain::Host, Domain::Zone].map(|first| spread(members, zones, first));
    let is_one_host = members.iter().all(|member| member.host == members[0].host);
    let is_safe = |voters: &&[&Candidate<'_>]| {
        let count = |counts: &dyn Fn(&Candidate<'_>) -> bool| {
            voters.iter().filter(|voter| counts(voter)).count()
        };
        // A gateway host is switched off more readily than a server, so it must not hold a quorum.
        let holds_quorum = |host| {
            count(&|voter| voter.role == Role::Witness && voter.host == host) > voters.len() / 2
        };
        count(&|voter| voter.liveness == Liveness::Ready) > voters.len() / 2
            && (is_one_host || !voters.iter().any(|voter| holds_quorum(voter.host)))
    };
    let stay = Some(&current[..]).filter(|current| current.iter().all(|voter| !voter.leaving));
    let prefixes = spreads
        .iter()
        .flat_map(|spread| (1..=spread.len()).map(move |size| &spread[..size]));
    let options = prefixes.filter(is_safe).chain(stay);
    let ids =
        |voters: &[&Candidate<'_>]| voters.iter().map(|voter| voter.id).collect::<BTreeSet<_>>();
    let best = options.max_by_key(|voters| {
        let chosen = ids(voters);
        let quorum = voters.len() / 2 + 1;
        let alive = || {
            voters
                .iter()
                .filter(|voter| voter.liveness != Liveness::Dead)
        };
        let is_idle = |member: &Candidate<'_>| member.is_eligible() && !chosen.contains(&member.id);
        let passes_over_node = voters.iter().any(|voter| voter.role == Role::Witness)
            && members
                .iter()
                .any(|member| member.role == Role::Node && is_idle(member));
        let zones_survived =
            failures_survived(alive().map(|voter| zone_of(voter, zones)), quorum, |_| true);
        let hosts_survived = failures_survived(alive().map(|voter| voter.host), quorum, |_| true);
        let spare = alive().count().checked_sub(quorum);
        (
            zones_survived,
            hosts_survived,
            spare,
            !passes_over_node,
            chosen == ids(&current),
            Reverse(voters.len()),
        )
    })?;
    Some(ids(best))
        .filter(|best| *best != ids(&current))
        .map(Vec::from_iter)
}

/// A kind of failure domain.
#[derive(Clone, Copy)]
enum Domain {
    Host,
    Zone,
}

fn zone_of<'a>(member: &Candidate<'a>, zones: &BTreeMap<NodeId, &'a str>) -> &'a str {
    zones.get(&member.id).copied().unwrap_or(member.host)
}

/// Up to [`MAX_VOTERS`] eligible members, ordered so that every prefix is spread over as many
/// domains of the kind `first` as possible, and then over those of the other kind.
fn spread<'a, 'b>(
    members: &'a [Candidate<'b>],
    zones: &BTreeMap<NodeId, &str>,
    first: Domain,
) -> Vec<&'a Candidate<'b>> {
    let mut chosen: Vec<&Candidate<'_>> = Vec::new();
    for _ in 0..MAX_VOTERS {
        let rest = members
            .iter()
            .filter(|member| member.is_eligible() && chosen.iter().all(|c| c.id != member.id));
        let next = rest.min_by_key(|member| {
            let on_host = chosen
                .iter()
                .filter(|other| other.host == member.host)
                .count();
            let in_zone = chosen
                .iter()
                .filter(|other| zone_of(other, zones) == zone_of(member, zones))
                .count();
            let crowding = match first {
                Domain::Host => (on_host, in_zone),
                Domain::Zone => (in_zone, on_host),
            };
            (
                crowding,
                member.role,
                !member.votes,
                member.liveness != Liveness::Ready,
                !member.leads,
                member.id,
            )
        });
        chosen.extend(next);
    }
    chosen
}

/// Whether the leader has finished changing the voters for the members that are up now.
pub fn is_settled(status: &ClusterStatus) -> bool {
    let state = &status.view.membership;
    let candidate = |member| {
        let is_up = |member: &Member| {
            status
                .members
                .iter()
                .any(|known| known.id == member.id && known.up)
        };
        Candidate::new(
            member,
            state,
            status.leader,
            if is_up(member) {
                Liveness::Ready
            } else {
                Liveness::Unready
            },
        )
    };
    let members: Vec<_> = status.view.members.iter().map(candidate).collect();
    let zones = state.zones_of(&status.view.members, &status.view.healing.zones);
    !status.stale
        && state.outgoing.is_empty()
        && state.leaving.is_empty()
        && pick_in_zones(&members, &zones).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a member, with ids from 1. Its letter is the host: upper case for a storage
    /// node, lower case for a witness. `*` votes, `!` is dead, `?` is unready and `-` is leaving.
    /// `/` precedes a zone.
    fn picked(members: &str) -> Option<String> {
        let words = (1..).zip(members.split(' '));
        let zones: BTreeMap<_, _> = words
            .filter_map(|(id, word)| Some((NodeId(id), word.split_once('/')?.1)))
            .collect();
        let hosts = members.to_lowercase();
        let members =
            (1..)
                .zip(members.split(' ').zip(hosts.split(' ')))
                .map(|(id, (word, host))| Candidate {
                    id: NodeId(id),
                    role: if word == host {
                        Role::Witness
                    } else {
                        Role::Node
                    },
                    host: &host[..1],
                    votes: word.contains('*'),
                    leads: false,
                    leaving: word.contains('-'),
                    liveness: match (word.contains('!'), word.contains('?')) {
                        (true, _) => Liveness::Dead,
                        (_, true) => Liveness::Unready,
                        _ => Liveness::Ready,
                    },
                });
        pick_in_zones(&members.collect::<Vec<_>>(), &zones)
            .map(|voters| voters.iter().map(NodeId::to_string).collect())
    }

    #[track_caller]
    fn check(cases: &[(&str, Option<&str>)]) {
        for (members, voters) in cases {
            assert_eq!(picked(members).as_deref(), *voters, "{members}");
        }
    }

    #[test]
    fn a_growing_cluster_keeps_an_odd_number_of_voters() {
        check(&[
            ("A* B", None),
            ("A* B C?", None),
            ("A* B C", Some("123")),
            ("A* B* C* D", None),
            ("A* B* C* D E F G", Some("12345")),
            ("A* B* C* D* E* F G", None),
            ("A* B* C* D*", None),
        ]);
    }

    #[test]
    fn witnesses_give_way_to_other_hosts_and_to_storage_nodes() {
        check(&[
            ("A* x x", None),
            ("A* x x B", Some("124")),
            ("A* B* C* x x", Some("12345")),
            ("A* B* C* x* x* y", Some("12346")),
            ("A* B* C* x* x* D", Some("12346")),
            ("A* B* C* x* x D* E", Some("12367")),
            ("A* B* C* a a", None),
            ("A* A* A* a a", Some("12345")),
            ("A* A* B* B C", Some("12345")),
        ]);
    }

    #[test]
    fn no_zone_holds_a_quorum_if_that_can_be_avoided() {
        check(&[
            ("A*/1 B*/1 C*/1 D*/2 E*/3 F/2", Some("12456")),
            ("A*/1 B*/1 C/1 D*/2 E*/3 F*/2", None),
            ("A*/1 B*/1 C*/1 D*/2 E*/3", Some("145")),
            ("A*/1 B*/1 C*/1 D*/2 E*/2 F/2 x", Some("12457")),
            ("A*/1 B*/1 C*/1 D*/2 E*/2 F/2", None),
            ("A*/1 B*/1 C*/1 D/1 E/1 F/2 F/2", Some("12346")),
            ("A*!/1 B*!/1 C*/2 D*/2 E*/3", Some("345")),
        ]);
    }

    #[test]
    fn a_dead_voter_is_replaced_if_the_cluster_then_survives_more() {
        check(&[
            ("A*? B* C* D", None),
            ("A*! B* C* D", Some("234")),
            ("A*! B* C*", None),
            ("A*! B* C* D* E* x", Some("23456")),
            ("A*! B* C* D* E*", None),
            ("A*! B*! C* D* E*", Some("345")),
            ("A* B* C* x*! x*!", Some("123")),
            ("A*! B* C* x* x*", Some("234")),
            ("A*! B*! C* x* x*", None),
        ]);
    }

    #[test]
    fn a_leaving_voter_hands_over_only_to_a_ready_quorum() {
        check(&[
            ("A*- B", Some("2")),
            ("A*- B?", None),
            ("A*- B* C*? D", Some("234")),
            ("A*? B*- C*", Some("3")),
            ("A* B* C* D* E*-", Some("123")),
        ]);
    }
}
