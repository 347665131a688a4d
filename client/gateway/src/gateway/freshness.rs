//! Confirms with the leader that this gateway has the latest metadata, for its front ends and for
//! leases that have lapsed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client_block::clock::now_ms;
use client_export::freshness::Freshness;
use client_session::session::lease::Lease;
use proto_base::limits::LEASE_MS;

use super::Shared;

/// Deadline of one question to the leader.
const ASK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay after a question that got no answer.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A lapsed lease resumes only with metadata that was confirmed this recently.
const MAX_AGE_MS: u64 = LEASE_MS / 2;

/// Runs the rounds of [`Freshness`]. Never returns.
pub(super) async fn run(shared: Arc<Shared>) {
    let freshness = shared.table.freshness();
    let mut applied = shared.applied.subscribe();
    // Before the first view, every login must be retried.
    let _ = applied.wait_for(|revision| *revision > 0).await;
    freshness.enable();
    loop {
        let round = freshness.next_round().await;
        // The leader answers a renewal after a quorum round, and an empty one changes no lease.
        let Ok(answer) = shared
            .control
            .renew_leases(&shared.config.name, Vec::new(), ASK_TIMEOUT)
            .await
        else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let _ = applied
            .wait_for(|revision| *revision >= answer.revision)
            .await;
        shared.table.confirmed(round);
        if shared
            .sessions()
            .values()
            .any(|session| has_lapsed(&session.lease.until))
        {
            shared.renew.notify_one();
        }
    }
}

fn has_lapsed(lease_until: &AtomicU64) -> bool {
    (1..=now_ms()).contains(&lease_until.load(Ordering::Acquire))
}

/// The lease as the next renewal should see it. An administrator may have revoked a host or
/// protected the volume while the lease was lapsed. Until the metadata is confirmed, a grant
/// therefore extends only a copy.
pub(super) fn for_renewal(mut lease: Lease, freshness: &Freshness) -> Lease {
    if has_lapsed(&lease.until) && !freshness.is_confirmed_within(MAX_AGE_MS) {
        freshness.request();
        lease.until = Arc::new(AtomicU64::new(lease.until.load(Ordering::Acquire)));
    }
    lease
}
