//! What a partner asks before it takes over: when this process last heard the owner, and which
//! replicas have lost no writes. The data threads publish both, so that an answer never waits for a
//! disk.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use proto_base::id::{ReplicaId, VolumeId};

use super::now_ms;

static CONNECTIONS: Mutex<Vec<Weak<Presence>>> = Mutex::new(Vec::new());

static REPLICAS: Mutex<Vec<Weak<Intactness>>> = Mutex::new(Vec::new());

fn connections() -> MutexGuard<'static, Vec<Weak<Presence>>> {
    CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One connection, which counts until this is dropped.
pub(super) struct Presence {
    volume: VolumeId,
    peer: String,
    heard_ms: AtomicU64,
}

impl Presence {
    pub(super) fn new(volume: VolumeId, peer: &str) -> Arc<Self> {
        let presence = Arc::new(Self {
            volume,
            peer: peer.to_owned(),
            heard_ms: now_ms().into(),
        });
        let mut all = connections();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&presence));
        presence
    }

    pub(super) fn heard(&self, now_ms: u64) {
        self.heard_ms.store(now_ms, Ordering::Relaxed);
    }
}

/// How long `gateway` has been silent on the volume's connections. `None` if it has none.
pub fn silent_ms(volume: VolumeId, gateway: &str) -> Option<u64> {
    let all = connections();
    let own = all
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|it| it.volume == volume && it.peer == gateway);
    own.map(|it| now_ms().saturating_sub(it.heard_ms.load(Ordering::Relaxed)))
        .min()
}

/// Whether one replica is open and has no suspect region (R8). It counts until this is dropped.
pub(super) struct Intactness {
    volume: VolumeId,
    replica: ReplicaId,
    is_intact: AtomicBool,
}

impl Intactness {
    pub(super) fn new(volume: VolumeId, replica: ReplicaId) -> Arc<Self> {
        let intactness = Arc::new(Self {
            volume,
            replica,
            is_intact: false.into(),
        });
        let mut all = REPLICAS.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&intactness));
        intactness
    }

    pub(super) fn set(&self, is_intact: bool) {
        self.is_intact.store(is_intact, Ordering::Relaxed);
    }
}

/// The volume's intact replicas in this process.
pub fn intact_replicas(volume: VolumeId) -> Vec<ReplicaId> {
    let all = REPLICAS.lock().unwrap_or_else(PoisonError::into_inner);
    let own = all
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|it| it.volume == volume);
    own.filter(|it| it.is_intact.load(Ordering::Relaxed))
        .map(|it| it.replica)
        .collect()
}
