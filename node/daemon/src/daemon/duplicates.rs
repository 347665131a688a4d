//! Detects a member that runs twice, as after its state directory or its virtual machine was
//! copied.
//!
//! A process has one raft stream to each peer at a time. Two streams of one member that both keep
//! delivering therefore come from two processes. A copy that the leader does not answer keeps
//! calling all of its peers, so it is always heard.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use node_metadata::Command;
use node_metadata::state::membership::MembershipCommand;
use proto_base::id::NodeId;
use proto_cluster::cluster::DuplicateMember;
use proto_cluster::level::FeatureLevel;

use crate::control::driver::{ControlHandle, now};

/// Two streams must overlap for this long. The last batches of a broken stream may arrive after its
/// successor's first.
const OVERLAP_MS: u64 = 5_000;
/// A stream that is silent for this long no longer counts. A leaderless member of 80 calls each
/// peer every 16 s.
const SILENT_MS: u64 = 20_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What one stream has delivered. Times are on the boot clock.
#[derive(Clone, Debug)]
struct Activity {
    sender: NodeId,
    /// The control address that the sender announces.
    addr: String,
    first_ms: u64,
    last_ms: u64,
}

/// The open raft streams that a member receives.
#[derive(Clone, Default)]
pub(crate) struct InboundStreams(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    last_id: u64,
    /// Oldest first.
    streams: BTreeMap<u64, Activity>,
}

/// One stream's entry, which is removed on drop.
pub(crate) struct InboundStream {
    all: InboundStreams,
    id: u64,
}

impl InboundStreams {
    pub(crate) fn open(&self) -> InboundStream {
        let mut table = self.table();
        table.last_id += 1;
        InboundStream {
            all: self.clone(),
            id: table.last_id,
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("not poisoned")
    }
}

impl InboundStream {
    /// Records a valid batch.
    pub(crate) fn delivered(&self, sender: NodeId, addr: &str) {
        let now_ms = now().boot_ms;
        let new = || {
            let addr = addr
                .chars()
                .filter(char::is_ascii_graphic)
                .take(DuplicateMember::MAX_ADDR_BYTES)
                .collect();
            Activity {
                sender,
                addr,
                first_ms: now_ms,
                last_ms: now_ms,
            }
        };
        self.all
            .table()
            .streams
            .entry(self.id)
            .or_insert_with(new)
            .last_ms = now_ms;
    }
}

impl Drop for InboundStream {
    fn drop(&mut self) {
        self.all.table().streams.remove(&self.id);
    }
}

/// The members with two concurrent streams, by id.
fn find<'a>(
    observer: NodeId,
    streams: impl Iterator<Item = &'a Activity>,
    now_ms: u64,
) -> Vec<DuplicateMember> {
    let live: Vec<&Activity> = streams
        .filter(|stream| now_ms.saturating_sub(stream.last_ms) < SILENT_MS)
        .collect();
    let mut found = BTreeMap::new();
    for (at, a) in live.iter().enumerate() {
        for b in live[at + 1..].iter().filter(|b| b.sender == a.sender) {
            if a.last_ms.min(b.last_ms) >= a.first_ms.max(b.first_ms) + OVERLAP_MS {
                let mut addrs = [a.addr.clone(), b.addr.clone()];
                addrs.sort_unstable();
                found.entry(a.sender).or_insert(DuplicateMember {
                    node: a.sender,
                    observer,
                    addrs,
                });
            }
        }
    }
    found.into_values().collect()
}

/// Logs the members that run twice, and keeps this member's report of them in the metadata. Runs
/// until dropped.
pub(super) async fn report(observer: NodeId, streams: InboundStreams, handle: ControlHandle) {
    let mut logged = Vec::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let view = handle.shown().borrow().view.clone();
        let mut found = find(observer, streams.table().streams.values(), now().boot_ms);
        found.retain(|duplicate| view.member(duplicate.node).is_some());
        for duplicate in found
            .iter()
            .filter(|duplicate| !logged.contains(*duplicate))
        {
            tracing::error!("{}", duplicate.reason(&view));
        }
        let reported = view
            .membership
            .duplicates
            .iter()
            .filter(|known| known.observer == observer);
        if view.feature_level >= FeatureLevel::DUPLICATE_MEMBERS
            && !view.stale
            && reported.ne(&found)
        {
            let command = MembershipCommand::ReportDuplicates {
                observer,
                found: found.clone(),
            };
            // The next round repeats a report that was refused.
            let _ = handle.carry_out(Command::Membership(command)).await;
        }
        logged = found;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_streams_of_one_member_that_keep_overlapping_are_duplicates() {
        for (what, streams, now_s, is_duplicate) in [
            ("a copy", [(2, 0, 60), (2, 50, 60)], 60, true),
            (
                "a copy that has just started",
                [(2, 0, 60), (2, 58, 60)],
                60,
                false,
            ),
            (
                "a restart whose old stream is still open",
                [(2, 0, 50), (2, 51, 60)],
                60,
                false,
            ),
            (
                "a broken stream that delivered late",
                [(2, 0, 52), (2, 50, 60)],
                60,
                false,
            ),
            (
                "a copy that was switched off",
                [(2, 0, 90), (2, 50, 60)],
                90,
                false,
            ),
            ("two members", [(2, 0, 60), (3, 0, 60)], 60, false),
        ] {
            let streams = streams.map(|(sender, first_s, last_s): (u64, u64, u64)| Activity {
                sender: NodeId(sender),
                addr: String::new(),
                first_ms: first_s * 1000,
                last_ms: last_s * 1000,
            });
            assert_eq!(
                find(NodeId(1), streams.iter(), now_s * 1000).len(),
                usize::from(is_duplicate),
                "{what}"
            );
        }
    }
}
