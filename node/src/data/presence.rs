//! When this process last heard each gateway on each volume's connection. A partner asks before it takes over.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use proto::id::VolumeId;

use super::now_ms;

static CONNECTIONS: Mutex<Vec<Weak<Presence>>> = Mutex::new(Vec::new());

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
        let presence = Arc::new(Self { volume, peer: peer.to_owned(), heard_ms: now_ms().into() });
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
pub(crate) fn silent_ms(volume: VolumeId, gateway: &str) -> Option<u64> {
    let all = connections();
    let own = all.iter().filter_map(Weak::upgrade).filter(|it| it.volume == volume && it.peer == gateway);
    own.map(|it| now_ms().saturating_sub(it.heard_ms.load(Ordering::Relaxed))).min()
}
