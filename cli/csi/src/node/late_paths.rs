//! Adds the path through a gateway that was down when its volume was staged.
//!
//! The kernel reconnects only sessions that once existed. Without this, the volume would not
//! survive the loss of its other gateway. The attempts end with the driver, because only a staging
//! request has the secrets.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use proto_cluster::cluster::Chap;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::locks::Locks;
use crate::target::Target;
use crate::transport::{self, Host};
use crate::{Answer, calls};

const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// About a week. The volume then keeps its single path.
const MAX_ATTEMPTS: u32 = 40_000;
const REACH_TIMEOUT: Duration = Duration::from_secs(5);

/// A volume that lacks a path.
pub struct Incomplete {
    pub volume: String,
    pub host: Host,
    pub target: Target,
    pub chap: Option<Chap>,
    pub io_timeout: Option<Duration>,
}

/// The staged volumes that lacked a path, by name. The caller of each method holds the volume's
/// lock.
#[derive(Default)]
pub struct LatePaths(Mutex<HashMap<String, Arc<Incomplete>>>);

impl LatePaths {
    pub fn start(&self, locks: Arc<Locks>, incomplete: Incomplete) {
        let incomplete = Arc::new(incomplete);
        tokio::spawn(persist(
            locks,
            incomplete.volume.clone(),
            incomplete.target.clone(),
            Arc::downgrade(&incomplete),
        ));
        self.volumes().insert(incomplete.volume.clone(), incomplete);
    }

    /// No login for the volume follows.
    pub fn stop(&self, volume: &str) {
        self.volumes().remove(volume);
    }

    fn volumes(&self) -> MutexGuard<'_, HashMap<String, Arc<Incomplete>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn persist(locks: Arc<Locks>, volume: String, target: Target, wanted: Weak<Incomplete>) {
    for _ in 0..MAX_ATTEMPTS {
        sleep(RETRY_INTERVAL).await;
        if wanted.strong_count() == 0 {
            return;
        }
        // A login at a silent portal would hold the volume's lock for a long time.
        if !all_answer(&target).await {
            continue;
        }
        let locks = locks.clone();
        let volume = volume.clone();
        let wanted = wanted.clone();
        let work = move || async move { attempt(&locks, &volume, &wanted).await };
        if calls::run("add_path", work)
            .await
            .is_ok_and(|next| next.into_inner() == Next::Stop)
        {
            return;
        }
    }
}

async fn all_answer(target: &Target) -> bool {
    for portal in &target.portals {
        if !matches!(
            timeout(REACH_TIMEOUT, TcpStream::connect(portal.address.as_str())).await,
            Ok(Ok(_))
        ) {
            return false;
        }
    }
    true
}

#[derive(PartialEq, Eq)]
enum Next {
    Retry,
    Stop,
}

async fn attempt(locks: &Locks, volume: &str, wanted: &Weak<Incomplete>) -> Answer<Next> {
    let _lock = locks.take(&[volume]).await?;
    let Some(wanted) = wanted.upgrade() else {
        return Ok(Next::Stop);
    };
    let transport = transport::for_target(&wanted.host, &wanted.target);
    if !transport.serves(wanted.target.id) {
        return Ok(Next::Stop);
    }
    transport
        .connect(&wanted.target, wanted.chap.as_ref())
        .await
        .map_err(calls::internal)?;
    transport
        .raise_io_timeout(wanted.io_timeout)
        .await
        .map_err(calls::internal)?;
    if transport.paths().all < wanted.target.portals.len() {
        return Ok(Next::Retry);
    }
    tracing::info!(volume, "missing path added");
    Ok(Next::Stop)
}
