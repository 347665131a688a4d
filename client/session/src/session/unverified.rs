//! Tells the leader where the volume has recomputed checksums. The leader records an event, and
//! labels the volume.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client_control::control::ControlClient;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{Reason, UnverifiedBytes};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Delay after each request. The extents of a large recovery therefore share a few events.
const PAUSE: Duration = Duration::from_secs(3);
/// How long the end of a session waits for the last request, because the process may exit next.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts after the end of the session. Only the log has the offsets if all of them fail.
const MAX_LATE_ATTEMPTS: u32 = 20;

/// The bytes of one session that are not in the volume's label.
#[derive(Default)]
pub(super) struct Unrecorded {
    /// Not sent yet.
    new: UnverifiedBytes,
    /// Sent without success. They are sent again.
    failed: UnverifiedBytes,
    /// Recorded as an event only, because the volume cannot have the label.
    unlabelled: UnverifiedBytes,
}

impl Unrecorded {
    /// The warning by which the session's report stands in for the label.
    pub(super) fn warning(&self) -> Option<Reason> {
        let mut bytes = self.failed.clone();
        bytes.merge(&self.unlabelled);
        if bytes.is_empty() {
            None
        } else {
            Some(bytes.reason())
        }
    }

    /// Returns the bytes to send, which may be none.
    fn begin_request(&mut self) -> UnverifiedBytes {
        let mut bytes = std::mem::take(&mut self.new);
        bytes.merge(&self.failed);
        bytes
    }

    fn end_request(&mut self, sent: UnverifiedBytes, outcome: Outcome) {
        self.failed = UnverifiedBytes::default();
        match outcome {
            Outcome::Labelled => {}
            Outcome::EventOnly => self.unlabelled.merge(&sent),
            Outcome::Failed => self.failed = sent,
        }
    }
}

#[derive(Clone, Copy)]
enum Outcome {
    Labelled,
    EventOnly,
    Failed,
}

/// Runs a task that sends a session's unverified bytes. Dropping it tells the task that the session
/// has ended.
pub(super) struct Recorder {
    unrecorded: Arc<Mutex<Unrecorded>>,
    wake: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Recorder {
    pub(super) fn start(
        control: &ControlClient,
        volume: VolumeId,
        unrecorded: &Arc<Mutex<Unrecorded>>,
    ) -> Self {
        let (wake, woken) = watch::channel(());
        let task = tokio::spawn(run(control.clone(), volume, unrecorded.clone(), woken));
        Self {
            unrecorded: unrecorded.clone(),
            wake,
            task,
        }
    }

    pub(super) fn add(&self, bytes: &UnverifiedBytes) {
        self.unrecorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .new
            .merge(bytes);
        self.wake.send_replace(());
    }

    /// Sends the remaining bytes at once. The task continues if that takes long.
    pub(super) async fn finish(self) {
        drop(self.wake);
        let _ = timeout(FINISH_TIMEOUT, self.task).await;
    }
}

async fn run(
    control: ControlClient,
    volume: VolumeId,
    unrecorded: Arc<Mutex<Unrecorded>>,
    mut woken: watch::Receiver<()>,
) {
    let lock = || unrecorded.lock().unwrap_or_else(PoisonError::into_inner);
    let mut late_attempts = 0;
    while late_attempts < MAX_LATE_ATTEMPTS {
        let has_ended = woken.has_changed().is_err();
        let bytes = lock().begin_request();
        if bytes.is_empty() {
            if has_ended {
                return;
            }
            let _ = woken.changed().await;
            continue;
        }
        let outcome = match control.record_unverified(volume, &bytes).await {
            Ok(true) => Outcome::Labelled,
            Ok(false) => Outcome::EventOnly,
            Err(error) => {
                tracing::warn!(%volume, %bytes, %error, "recomputed checksums not recorded yet");
                Outcome::Failed
            }
        };
        lock().end_request(bytes, outcome);
        if !has_ended {
            let _ = timeout(PAUSE, async { while woken.changed().await.is_ok() {} }).await;
        } else if matches!(outcome, Outcome::Failed) {
            late_attempts += 1;
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(unrecorded: &mut Unrecorded, new: &str, outcome: Outcome) -> String {
        unrecorded.new.merge(&new.parse().unwrap());
        let sent = unrecorded.begin_request();
        unrecorded.end_request(sent.clone(), outcome);
        sent.to_string()
    }

    fn warning_about(bytes: &str) -> Reason {
        bytes.parse::<UnverifiedBytes>().unwrap().reason()
    }

    #[test]
    fn bytes_are_a_warning_and_are_sent_again_until_the_leader_has_them() {
        let mut unrecorded = Unrecorded::default();
        send(&mut unrecorded, "0-9", Outcome::Failed);
        assert_eq!(unrecorded.warning(), Some(warning_about("0-9")));
        assert_eq!(
            send(&mut unrecorded, "20-29", Outcome::Labelled),
            "0-9,20-29"
        );
        assert_eq!(unrecorded.warning(), None);
        assert!(unrecorded.begin_request().is_empty());
    }

    #[test]
    fn bytes_without_a_label_stay_a_warning_and_make_no_second_event() {
        let mut unrecorded = Unrecorded::default();
        send(&mut unrecorded, "0-9", Outcome::EventOnly);
        assert_eq!(send(&mut unrecorded, "20-29", Outcome::Labelled), "20-29");
        assert_eq!(unrecorded.warning(), Some(warning_about("0-9")));
    }
}
