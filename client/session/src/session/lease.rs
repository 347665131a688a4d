//! Lease renewal (R3). One request renews all the sessions of a gateway, or the one session of a
//! library client.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client_block::clock::now_ms;
use client_control::control::ControlClient;
use client_engine::mirror::MirrorStatus;
use client_engine::volume::VolumeCommand;
use proto_base::id::{Epoch, VolumeId};
use proto_base::limits::LEASE_RENEW_MS;
use proto_cluster::cluster::{
    Reason, RenewalOutcome, RenewalResult, ServedShare, SessionRenewal, SessionReport,
};
use tokio::sync::{Notify, mpsc, watch};

use super::report::{Reporter, SessionSample};
use super::unverified::Unrecorded;
use super::{decide, unix_ms};

/// Deadline of one renewal. A lease outlasts several attempts.
const RENEW_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay after a renewal that got no response.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Delay after a renewal while the leader's report on a session is missing, or about to be
/// outdated.
const REPORT_DELAY: Duration = Duration::from_millis(50);
/// A renewal covers every session, so the next one waits a millisecond per this many sessions, up
/// to [`RETRY_DELAY`].
const SESSIONS_PER_MS: usize = 16;
/// A new session counts as about to serve for this long.
const OPENING_MS: u64 = 1_000;

/// The state that the renewal task shares with an open volume.
#[derive(Clone)]
pub struct Lease {
    pub volume: VolumeId,
    pub epoch: Epoch,
    /// Expiry time on the clock of [`now_ms`]; 0 until the first grant.
    pub until: Arc<AtomicU64>,
    /// The mirrors' last published status. Each renewal reports it to the leader.
    pub status: Arc<Mutex<Vec<MirrorStatus>>>,
    pub commands: mpsc::UnboundedSender<VolumeCommand>,
    /// Problems for `status`. They degrade the cluster's health while they are reported.
    pub warnings: Vec<Reason>,
    /// Why the volume is locked.
    pub locked: Option<Reason>,
    /// Set while the volume's share is served.
    pub share: Option<ServedShare>,
    pub(super) unrecorded: Arc<Mutex<Unrecorded>>,
    /// The leader has left this session out of its last answer, as it does during a hand-over.
    pub(super) is_withheld: watch::Sender<bool>,
    opened_ms: u64,
}

/// A session's part of a renewal request.
struct Renewal {
    request: SessionRenewal,
    /// The session is about to serve.
    is_opening: bool,
}

impl Lease {
    pub(super) fn new(
        volume: VolumeId,
        epoch: Epoch,
        commands: mpsc::UnboundedSender<VolumeCommand>,
    ) -> Self {
        Self {
            volume,
            epoch,
            until: Arc::default(),
            status: Arc::default(),
            commands,
            warnings: Vec::new(),
            locked: None,
            share: None,
            unrecorded: Arc::default(),
            is_withheld: watch::Sender::default(),
            opened_ms: now_ms(),
        }
    }

    /// The session's complete report at `now`, whatever the leader already has.
    pub fn report(&self, now: u64) -> Option<SessionReport> {
        self.renewal(&mut Reporter::new(now, unix_ms()), now)
            .request
            .report
    }

    fn renewal(&self, reporter: &mut Reporter, now: u64) -> Renewal {
        let volume = self.volume;
        let epoch = self.epoch;
        let mirrors = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        let unrecorded = self
            .unrecorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .warning();
        let sample = SessionSample {
            mirrors: &mirrors,
            lease_until: self.until.load(Ordering::Acquire),
            warnings: unrecorded
                .into_iter()
                .chain(self.warnings.iter().cloned())
                .collect(),
            locked: self.locked.clone(),
            share: self.share,
        };
        let waits = mirrors.is_empty() || mirrors.iter().any(|mirror| mirror.waits.is_some());
        let report = reporter.report((volume, epoch), now, sample);
        Renewal {
            request: SessionRenewal {
                volume,
                epoch,
                report,
            },
            is_opening: waits && now < self.opened_ms + OPENING_MS,
        }
    }

    /// Applies the result of a renewal sent at `sent_ms`. A late result for an earlier session is
    /// ignored (R3).
    fn apply(&self, result: RenewalResult, sent_ms: u64) {
        if result.epoch != self.epoch {
            return;
        }
        match result.outcome {
            RenewalOutcome::Granted { lease_ms } => {
                self.until
                    .fetch_max(decide::lease_until(sent_ms, lease_ms), Ordering::AcqRel);
            }
            RenewalOutcome::Refused { current } => {
                if decide::is_superseded(current.as_ref(), self.epoch) {
                    let _ = self.commands.send(VolumeCommand::Supersede);
                }
            }
        }
    }
}

/// Renews the leases that `leases` lists, periodically and whenever `renew_now` is notified. Never
/// returns.
///
/// The request is also the gateway's heartbeat, so it is sent even if no session is open.
///
/// 1. Reads the clock before it sends the request. However long the response or this process is
///    delayed, a lease then ends here no later than on the leader (R3).
/// 2. Extends each granted lease, and stops each volume whose session is superseded.
/// 3. Without a response, changes no lease and retries. A lease that runs out stops the volume's
///    replies, so a holder that is cut off needs no message to stop.
pub async fn renew(
    control: &ControlClient,
    gateway: &str,
    leases: impl Fn() -> Vec<Lease>,
    renew_now: &Notify,
) {
    let mut last_error = String::new();
    let mut reporter = Reporter::new(now_ms(), unix_ms());
    loop {
        // The lease counts from before the request is sent.
        let sent_ms = now_ms();
        let leases = leases();
        let min_pause =
            Duration::from_millis((leases.len() / SESSIONS_PER_MS) as u64).min(RETRY_DELAY);
        let (renewals, opening): (Vec<_>, Vec<_>) = leases
            .iter()
            .map(|lease| lease.renewal(&mut reporter, sent_ms))
            .map(|renewal| (renewal.request, renewal.is_opening))
            .unzip();
        let pause = match control.renew_leases(gateway, renewals, RENEW_TIMEOUT).await {
            Ok(answer) => {
                last_error.clear();
                let mut results: BTreeMap<_, _> = answer
                    .results
                    .into_iter()
                    .map(|it| (it.volume, it))
                    .collect();
                for lease in &leases {
                    let result = results.remove(&lease.volume);
                    let is_withheld = result.is_none();
                    lease
                        .is_withheld
                        .send_if_modified(|was| std::mem::replace(was, is_withheld) != is_withheld);
                    if let Some(result) = result {
                        lease.apply(result, sent_ms);
                    }
                }
                let is_urgent = reporter.on_renewed(answer.has_reports) || opening.contains(&true);
                if is_urgent {
                    REPORT_DELAY
                } else {
                    Duration::from_millis(LEASE_RENEW_MS)
                }
            }
            Err(error) => {
                reporter.on_renewed(false);
                if last_error != error.to_string() {
                    tracing::warn!(%error, "leases not renewed");
                    last_error = error.to_string();
                }
                RETRY_DELAY
            }
        };
        drop(leases);
        let earliest = tokio::time::Instant::now() + min_pause;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = renew_now.notified() => {}
        }
        tokio::time::sleep_until(earliest).await;
    }
}

#[cfg(test)]
mod tests {
    use proto_base::limits::LEASE_MS;

    use super::*;

    #[test]
    fn renewal_result_applies_only_to_the_session_that_requested_it() {
        let (commands, mut received) = mpsc::unbounded_channel();
        let lease = Lease::new(VolumeId::default(), Epoch(2), commands);
        let result = |epoch, outcome| RenewalResult {
            volume: VolumeId::default(),
            epoch: Epoch(epoch),
            outcome,
        };
        let granted = || RenewalOutcome::Granted { lease_ms: LEASE_MS };
        for outcome in [granted(), RenewalOutcome::Refused { current: None }] {
            lease.apply(result(1, outcome), 1_000);
        }
        assert_eq!(
            lease.until.load(Ordering::Acquire),
            0,
            "the grant was for another session"
        );
        assert!(
            received.try_recv().is_err(),
            "the refusal was for another session"
        );
        lease.apply(result(2, granted()), 1_000);
        let until = lease.until.load(Ordering::Acquire);
        assert_eq!(until, decide::lease_until(1_000, LEASE_MS));
        lease.apply(result(2, granted()), 500);
        assert_eq!(
            lease.until.load(Ordering::Acquire),
            until,
            "a late grant must not shorten the lease"
        );
        lease.apply(result(2, RenewalOutcome::Refused { current: None }), 2_000);
        assert!(matches!(received.try_recv(), Ok(VolumeCommand::Supersede)));
    }
}
