//! Decides when a node counts as lost, and when a fenced node may use volumes again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Two of the kubelet's status periods. Its first report after an outage may still lack the volumes
/// that it has mounted.
const CLEAN_FOR: Duration = Duration::from_secs(20);

/// A node's `Ready` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Ready,
    /// The kubelet reports a problem. It still runs, and stops its pods itself.
    NotReady,
    Unreachable,
}

/// What a node has been fenced from. An annotation of the node stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The boot during which the node had the volumes mounted.
    pub boot_id: String,
    /// Each volume's name, with the uid of its VolumeAttachment.
    pub volumes: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub name: String,
    pub condition: Condition,
    pub boot_id: String,
    /// The driver's volumes that the kubelet reports as in use.
    pub in_use: BTreeSet<String>,
    pub record: Option<Record>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Nothing,
    /// Report that the node is left alone, because most nodes seem lost.
    ReportHold,
    /// Fence and release everything that is attached to the node.
    Fence,
    /// Like `Fence`, for a node whose Node object is deleted and so cannot hold a record.
    FenceDeleted,
    /// Complete the recorded fencing. A pod whose volume may be revoked must go, even if its node
    /// has returned.
    Finish,
    /// Complete the recorded fencing, or else remove the record.
    Reinstate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Held,
    Unreachable { since: Duration },
    Clean { since: Duration },
}

/// Its times are on the caller's monotonic clock, so no other host's clock matters.
pub struct Watch {
    /// Kubernetes notices nodes that fail together up to 10 s apart. This delay lets it notice all
    /// of them.
    fence_after: Duration,
    phases: BTreeMap<String, Phase>,
}

impl Watch {
    pub fn new(fence_after: Duration) -> Self {
        Self {
            fence_after,
            phases: BTreeMap::new(),
        }
    }

    /// Takes all nodes, and returns an action for each.
    pub fn step(&mut self, now: Duration, nodes: &[Node]) -> Vec<Action> {
        let most_seem_lost = 2 * nodes
            .iter()
            .filter(|node| node.condition != Condition::Ready)
            .count()
            > nodes.len();
        let earlier = std::mem::take(&mut self.phases);
        let mut actions = Vec::new();
        for node in nodes {
            let before = earlier.get(&node.name).copied();
            let phase = next_phase(now, node, before, most_seem_lost);
            actions.push(match phase {
                Some(Phase::Held) if before != phase => Action::ReportHold,
                Some(Phase::Unreachable { since }) if now - since >= self.fence_after => {
                    Action::Fence
                }
                Some(Phase::Clean { since }) if now - since >= CLEAN_FOR || has_rebooted(node) => {
                    Action::Reinstate
                }
                _ if node.record.is_some() => Action::Finish,
                _ => Action::Nothing,
            });
            if let Some(phase) = phase {
                self.phases.insert(node.name.clone(), phase);
            }
        }
        actions
    }
}

/// Finds the nodes that still have attachments although their Node objects are deleted, as a cloud
/// controller does with a lost machine.
pub struct Deletions {
    /// A kubelet that restarts may register its node again within this delay.
    fence_after: Duration,
    listed: BTreeSet<String>,
    missing_since: BTreeMap<String, Duration>,
    needs_attachments: bool,
}

impl Deletions {
    pub fn new(fence_after: Duration) -> Self {
        Self {
            fence_after,
            listed: BTreeSet::new(),
            missing_since: BTreeMap::new(),
            needs_attachments: true,
        }
    }

    /// Takes all nodes. Returns true if [`Self::step`] is due, which needs the long list of
    /// attachments.
    pub fn observe(&mut self, nodes: &[Node]) -> bool {
        let listed: BTreeSet<String> = nodes.iter().map(|node| node.name.clone()).collect();
        self.needs_attachments |= !self.listed.is_subset(&listed);
        self.listed = listed;
        self.needs_attachments
    }

    /// Takes the node of each attachment, and returns the nodes to fence.
    pub fn step(&mut self, now: Duration, attached: &[&str]) -> Vec<String> {
        let earlier = std::mem::take(&mut self.missing_since);
        for &name in attached {
            if !self.listed.contains(name) {
                self.missing_since
                    .insert(name.to_owned(), earlier.get(name).copied().unwrap_or(now));
            }
        }
        self.needs_attachments = !self.missing_since.is_empty();
        let due = self
            .missing_since
            .iter()
            .filter(|(_, since)| now - **since >= self.fence_after);
        due.map(|(name, _)| name.clone()).collect()
    }
}

fn next_phase(
    now: Duration,
    node: &Node,
    before: Option<Phase>,
    most_seem_lost: bool,
) -> Option<Phase> {
    match (node.condition, before) {
        (Condition::Unreachable, _) if most_seem_lost => Some(Phase::Held),
        (Condition::Unreachable, Some(Phase::Unreachable { .. })) => before,
        (Condition::Unreachable, _) => Some(Phase::Unreachable { since: now }),
        (Condition::Ready, Some(Phase::Clean { .. })) if is_clean(node) => before,
        (Condition::Ready, _) if is_clean(node) => Some(Phase::Clean { since: now }),
        _ => None,
    }
}

fn has_rebooted(node: &Node) -> bool {
    node.record
        .as_ref()
        .is_some_and(|record| record.boot_id != node.boot_id)
}

/// Whether a fenced node has lost the sessions and the cached writes from before its fencing.
fn is_clean(node: &Node) -> bool {
    let is_unmounted = |record: &Record| {
        record
            .volumes
            .keys()
            .all(|volume| !node.in_use.contains(volume))
    };
    has_rebooted(node) || node.record.as_ref().is_some_and(is_unmounted)
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::Condition::*;
    use super::{Action, Condition, Deletions, Duration, Node, Record, Watch};

    fn nodes(conditions: &[Condition]) -> Vec<Node> {
        let node = |(index, condition): (usize, &Condition)| Node {
            name: format!("w{index}"),
            condition: *condition,
            boot_id: "first".into(),
            in_use: ["db".to_owned()].into(),
            record: None,
        };
        conditions.iter().enumerate().map(node).collect()
    }

    fn fenced(conditions: &[Condition]) -> Vec<Node> {
        let mut nodes = nodes(conditions);
        nodes[0].record = Some(Record {
            boot_id: "first".into(),
            volumes: [("db".into(), "uid".into())].into(),
        });
        nodes
    }

    fn watch() -> impl FnMut(u64, &[Node]) -> Action {
        let mut watch = Watch::new(Duration::from_secs(12));
        move |secs: u64, nodes: &[Node]| watch.step(Duration::from_secs(secs), nodes)[0]
    }

    #[test]
    fn node_is_fenced_only_after_it_has_stayed_unreachable() {
        let mut first = watch();
        for (secs, condition, expected) in [
            (0, NotReady, Nothing),
            (50, NotReady, Nothing),
            (60, Unreachable, Nothing),
            (70, Ready, Nothing),
            (80, Unreachable, Nothing),
            (91, Unreachable, Nothing),
            (92, Unreachable, Fence),
        ] {
            assert_eq!(
                first(secs, &nodes(&[condition, Ready])),
                expected,
                "at {secs} s"
            );
        }
    }

    #[test]
    fn deleted_node_is_fenced_after_the_delay_until_its_attachments_are_gone() {
        let mut deletions = Deletions::new(Duration::from_secs(12));
        let all = nodes(&[Ready, Ready]);
        let mut step = |secs: u64, nodes: &[Node], attached: &[&str]| {
            deletions
                .observe(nodes)
                .then(|| deletions.step(Duration::from_secs(secs), attached).concat())
        };
        assert_eq!(step(0, &all, &["w0", "w1"]).as_deref(), Some(""));
        assert_eq!(step(1, &all, &["w0", "w1"]), None);
        assert_eq!(step(2, &all[..1], &["w0", "w1"]).as_deref(), Some(""));
        assert_eq!(step(14, &all[..1], &["w0", "w1"]).as_deref(), Some("w1"));
        assert_eq!(step(15, &all[..1], &["w0"]).as_deref(), Some(""));
        assert_eq!(step(16, &all[..1], &["w0"]), None);
    }

    #[test]
    fn nothing_is_fenced_while_most_nodes_seem_lost() {
        let mut first = watch();
        for (secs, second, expected) in [
            (0, Ready, Nothing),
            (10, Unreachable, ReportHold),
            (500, NotReady, Nothing),
            (510, Ready, Nothing),
            (522, Ready, Fence),
        ] {
            assert_eq!(
                first(secs, &nodes(&[Unreachable, second, Ready])),
                expected,
                "at {secs} s"
            );
        }
    }

    #[test]
    fn returned_node_is_reinstated_once_it_has_unmounted_its_volumes() {
        let mut first = watch();
        let mounted = fenced(&[Ready]);
        let mut unmounted = mounted.clone();
        unmounted[0].in_use.clear();
        assert_eq!(first(0, &unmounted), Finish);
        assert_eq!(first(10, &mounted), Finish);
        assert_eq!(first(100, &mounted), Finish);
        assert_eq!(first(110, &unmounted), Finish);
        assert_eq!(first(130, &unmounted), Reinstate);
    }

    #[test]
    fn rebooted_node_is_reinstated_as_soon_as_it_is_ready() {
        for (condition, expected) in [(NotReady, Finish), (Ready, Reinstate)] {
            let mut nodes = fenced(&[condition]);
            nodes[0].boot_id = "second".into();
            assert_eq!(watch()(0, &nodes), expected);
        }
    }
}
