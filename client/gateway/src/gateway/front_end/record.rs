//! Connects a volume's export to the metadata: stores its records in raft, and passes its lease and
//! option changes to it.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client_block::block::BlockDevice;
use client_block::clock::now_ms;
use client_control::control::{ControlClient, ViewReceiver};
use client_export::Export;
use proto_base::id::{Epoch, VolumeId};
use proto_base::limits::LEASE_MS;
use proto_cluster::cluster::{OpenedSession, ScsiOptions, UnitRecord};
use proto_cluster::level::FeatureLevel;
use tokio::sync::mpsc;

/// Delay between attempts to store a record.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The volume thread's end of the connection.
pub(super) struct RecordStore {
    volume: VolumeId,
    /// The options that came with the session, and their revision.
    options: ScsiOptions,
    revision: u64,
    lease_until: Arc<AtomicU64>,
    views: ViewReceiver,
    records: mpsc::UnboundedSender<UnitRecord>,
    stored: mpsc::UnboundedReceiver<bool>,
}

impl RecordStore {
    /// Spawns the task that stores the session's records. It ends when the export does.
    pub(super) fn new(
        control: &ControlClient,
        opened: &OpenedSession,
        lease_until: &Arc<AtomicU64>,
        views: &ViewReceiver,
    ) -> Self {
        let (records, mut to_store) = mpsc::unbounded_channel();
        let (answers, stored) = mpsc::unbounded_channel();
        let control = control.clone();
        let volume = opened.volume.id;
        let epoch = opened.epoch;
        let seen = views.clone();
        tokio::spawn(async move {
            while let Some(record) = to_store.recv().await {
                let allowed = seen
                    .borrow()
                    .feature_level
                    .check_feature(FeatureLevel::RESERVATIONS, "this SCSI command");
                match &allowed {
                    Ok(()) => tokio::select! {
                        () = store(&control, volume, epoch, record) => {}
                        () = answers.closed() => return,
                    },
                    Err(refusal) => tracing::warn!(%volume, "{refusal}"),
                }
                let _ = answers.send(allowed.is_ok());
            }
        });
        let options = opened.volume.options.scsi.clone();
        Self {
            volume,
            options,
            revision: opened.revision,
            lease_until: lease_until.clone(),
            views: views.clone(),
            records,
            stored,
        }
    }

    /// Creates the export on this thread, with a task that serves it until the device is gone.
    pub(super) fn start(self, device: Rc<dyn BlockDevice>) -> Rc<Export> {
        let Self {
            volume,
            options,
            revision,
            lease_until,
            mut views,
            records,
            mut stored,
        } = self;
        let mut state = device.watch();
        let started = Export::new(device, options, Some(records));
        // The first grant follows the open.
        let first_lease_until = now_ms() + LEASE_MS;
        started.follow_lease(Box::new(move || {
            now_ms() < lease_until.load(Ordering::Acquire).max(first_lease_until)
        }));
        let export = started.clone();
        tokio::task::spawn_local(async move {
            loop {
                let view = views.borrow_and_update();
                if let Some(volume) = view.volume(volume)
                    && view.revision >= revision
                {
                    export.set_read_only(volume.options.scsi.read_only);
                }
                tokio::select! {
                    Some(is_stored) = stored.recv() => export.stored(is_stored),
                    () = views.changed() => {}
                    _ = state.wait_for(|state| state.gone) => return,
                }
            }
        });
        started
    }
}

/// Repeats the request until it succeeds. Even a refusal leaves an earlier attempt in doubt, and a
/// superseded session ends by its lease, so the initiator is never told that the command failed.
async fn store(control: &ControlClient, volume: VolumeId, epoch: Epoch, record: UnitRecord) {
    let mut is_logged = false;
    while let Err(error) = control.store_record(volume, epoch, record.clone()).await {
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(%volume, %error, "reservations not stored yet");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
