//! Decides whether a storage pod creates a cluster, joins it, runs or waits.

use proto_base::id::NodeId;
use proto_tls::tls::Token;
use serde::{Deserialize, Serialize};

use super::placement::{Holds, OPT_OUT_LABEL, Worker};

/// What the host's directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// No node, or an unfinished set-up.
    Empty,
    Member,
    /// A node that the cluster has removed.
    Removed,
}

/// A storage node, as the shared Secret lists it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Peer {
    pub id: NodeId,
    pub name: String,
    pub address: String,
}

/// The shared Secret.
#[derive(Clone, Default)]
pub struct Record {
    /// The pod that has won the right to create the cluster.
    pub founder: Option<String>,
    /// The cluster's id, once the cluster runs.
    pub cluster: Option<String>,
    pub token: Option<Token>,
    pub peers: Vec<Peer>,
}

pub enum Start {
    /// The pod must first create the shared Secret, unless that names it as the founder.
    Create,
    /// `replaced` is the member of the same name, whose state this host has lost.
    Join {
        token: Token,
        replaced: Option<NodeId>,
    },
    Run,
    Wait(String),
}

/// A pod creates a cluster only if nothing records an earlier cluster, and every eligible node has
/// reported that it has no state. The nodes' annotations outlive the namespace, and the hosts'
/// directories outlive Kubernetes itself.
pub fn decide(name: &str, state: State, record: Option<&Record>, workers: &[Worker]) -> Start {
    match state {
        State::Member => return Start::Run,
        State::Removed => {
            return Start::Wait(format!(
                "{name} was removed from its cluster; label the node {OPT_OUT_LABEL}=false and delete this pod, or \
                 empty storage.stateDir there to join again"
            ));
        }
        State::Empty => {}
    }
    if let Some(Record {
        token: Some(token),
        peers,
        ..
    }) = record
    {
        let mut token = token.clone();
        let others: Vec<&Peer> = peers.iter().filter(|peer| peer.name != name).collect();
        if !others.is_empty() {
            token.addrs = others.iter().map(|peer| peer.address.clone()).collect();
        }
        return Start::Join {
            token,
            replaced: peers
                .iter()
                .find(|peer| peer.name == name)
                .map(|peer| peer.id),
        };
    }
    let annotated = workers.iter().find_map(|worker| match &worker.holds {
        Some(Holds::Cluster(id)) => Some(id),
        _ => None,
    });
    if let Some(id) = record
        .and_then(|record| record.cluster.as_ref())
        .or(annotated)
    {
        return Start::Wait(format!(
            "cluster {id} exists, so this pod waits until its members have a quorum and publish a join token"
        ));
    }
    let is_silent =
        |worker: &&Worker| worker.is_eligible && worker.holds.is_none() && worker.name != name;
    if let Some(silent) = workers.iter().find(is_silent) {
        return Start::Wait(format!(
            "node {} may hold an earlier cluster, and its storage pod has not started; to go on without that node, \
             label it {OPT_OUT_LABEL}=false",
            silent.name
        ));
    }
    match record.map(|record| record.founder.as_deref().unwrap_or("another pod")) {
        Some(founder) if founder != name => {
            Start::Wait(format!("{founder} is creating the cluster"))
        }
        _ => Start::Create,
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::ClusterId;
    use proto_cluster::cluster::{TokenRole, TokenSpec};

    use super::*;

    fn worker(name: &str, holds: Option<Holds>) -> Worker {
        Worker {
            name: name.into(),
            is_eligible: true,
            holds,
        }
    }

    fn founded_by(name: &str) -> Record {
        Record {
            founder: Some(name.into()),
            ..Record::default()
        }
    }

    fn creates(record: Option<&Record>, other: Worker) -> bool {
        matches!(
            decide("a", State::Empty, record, &[worker("a", None), other]),
            Start::Create
        )
    }

    #[test]
    fn cluster_is_created_once_every_eligible_node_is_known_to_be_empty() {
        assert!(creates(None, worker("b", Some(Holds::Nothing))));
        assert!(creates(
            None,
            Worker {
                is_eligible: false,
                ..worker("b", None)
            }
        ));
        assert!(!creates(None, worker("b", None)));
    }

    #[test]
    fn only_the_recorded_founder_resumes_the_creation() {
        assert!(creates(
            Some(&founded_by("a")),
            worker("b", Some(Holds::Nothing))
        ));
        assert!(!creates(
            Some(&founded_by("b")),
            worker("b", Some(Holds::Nothing))
        ));
    }

    #[test]
    fn pod_without_state_never_creates_a_second_cluster() {
        let member = Worker {
            is_eligible: false,
            ..worker("b", Some(Holds::Cluster("id".into())))
        };
        assert!(!creates(None, member.clone()));
        assert!(!creates(Some(&founded_by("a")), member));
        let running = Record {
            cluster: Some("id".into()),
            ..founded_by("a")
        };
        assert!(!creates(Some(&running), worker("b", Some(Holds::Nothing))));
    }

    #[test]
    fn wiped_member_joins_in_its_own_place_through_the_other_members() {
        let token = Token::generate(
            ClusterId::default(),
            [0; 32],
            &TokenSpec::new(TokenRole::Node),
            Vec::new(),
        );
        let peer = |id, name: &str| Peer {
            id: NodeId(id),
            name: name.into(),
            address: format!("{name}:7400"),
        };
        let record = Record {
            token: Some(token),
            peers: vec![peer(1, "a"), peer(2, "b")],
            ..founded_by("a")
        };
        for (name, id, addresses) in [
            ("a", Some(NodeId(1)), "b:7400"),
            ("c", None, "a:7400 b:7400"),
        ] {
            let Start::Join { token, replaced } = decide(name, State::Empty, Some(&record), &[])
            else {
                panic!("{name} does not join")
            };
            assert_eq!((replaced, token.addrs.join(" ").as_str()), (id, addresses));
        }
    }

    #[test]
    fn member_runs_without_any_record_unless_it_was_removed() {
        assert!(matches!(decide("a", State::Member, None, &[]), Start::Run));
        assert!(matches!(
            decide("a", State::Removed, None, &[]),
            Start::Wait(_)
        ));
    }
}
