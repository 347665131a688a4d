//! A host with a controller at each of several portals. Like Linux, it reconnects for ever, sends
//! I/O through the best path by ANA state, and moves to another path as soon as one fails.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Controller, Error, Options};

/// The delay between attempts to connect to a portal.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The controller at each portal, or the reason why there is none.
type Paths = Vec<Result<Controller, Error>>;

/// The paths to one namespace. Dropping it closes them without a shutdown.
pub struct Multipath {
    paths: watch::Sender<Paths>,
    reconnects: Arc<AtomicU64>,
    tasks: std::sync::Mutex<JoinSet<()>>,
}

impl Multipath {
    /// Starts connecting to every portal. It must be called within a runtime.
    pub fn new(portals: &[SocketAddr], options: &Options) -> Self {
        let paths = watch::Sender::new(vec![Err(Error::Timeout); portals.len()]);
        let reconnects = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        for (index, portal) in portals.iter().enumerate() {
            tasks.spawn(maintain(
                *portal,
                options.clone(),
                index,
                paths.clone(),
                reconnects.clone(),
            ));
        }
        Self {
            paths,
            reconnects,
            tasks: tasks.into(),
        }
    }

    /// Returns the best usable path, waiting at most `wait` for one.
    ///
    /// # Errors
    /// [`Error::Inaccessible`] if a controller is connected, and otherwise the first portal's last
    /// error.
    pub async fn path(&self, wait: Duration) -> Result<Controller, Error> {
        let mut paths = self.paths.subscribe();
        let usable = async {
            loop {
                let found = best(&paths.borrow_and_update());
                if let Ok(controller) = found {
                    return controller;
                }
                // The sender is a field of `self`, so this cannot fail.
                let _ = paths.changed().await;
            }
        };
        timeout(wait, usable)
            .await
            .or_else(|_| best(&self.paths.borrow()))
    }

    /// Runs a command, and repeats it on the best path after each path error, for at most `limit`.
    ///
    /// # Errors
    /// The command's error, or the last path error.
    pub async fn run<T, F>(
        &self,
        limit: Duration,
        command: impl Fn(Controller) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let deadline = Instant::now() + limit;
        loop {
            match command(
                self.path(deadline.saturating_duration_since(Instant::now()))
                    .await?,
            )
            .await
            {
                Err(error) if error.is_path_error() && Instant::now() < deadline => {}
                outcome => return outcome,
            }
        }
    }

    /// Returns and resets the number of reconnections.
    pub fn take_reconnects(&self) -> u64 {
        self.reconnects.swap(0, Ordering::Relaxed)
    }

    /// Stops reconnecting, and shuts every controller down.
    pub async fn shut_down(&self) {
        let mut tasks = std::mem::take(
            &mut *self
                .tasks
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner),
        );
        tasks.shutdown().await;
        let paths = self.paths.borrow().clone();
        for controller in paths.into_iter().flatten() {
            let _ = controller.shut_down().await;
        }
    }
}

fn best(paths: &Paths) -> Result<Controller, Error> {
    let connected = paths
        .iter()
        .flatten()
        .filter(|controller| !controller.is_closed());
    match connected.min_by_key(|controller| controller.namespace().ana) {
        Some(controller) if controller.namespace().ana.is_usable() => Ok(controller.clone()),
        Some(_) => Err(Error::Inaccessible),
        None => Err(paths
            .iter()
            .find_map(|path| path.as_ref().err().cloned())
            .unwrap_or(Error::ConnectionLost)),
    }
}

/// Keeps one path connected, and announces each change of its state.
async fn maintain(
    portal: SocketAddr,
    options: Options,
    index: usize,
    paths: watch::Sender<Paths>,
    reconnects: Arc<AtomicU64>,
) {
    let mut connected_before = false;
    loop {
        let error = match Controller::connect(portal, &options).await {
            Ok(controller) => {
                reconnects.fetch_add(
                    std::mem::replace(&mut connected_before, true).into(),
                    Ordering::Relaxed,
                );
                let mut namespace = controller.subscribe();
                loop {
                    paths.send_modify(|paths| paths[index] = Ok(controller.clone()));
                    tokio::select! {
                        error = controller.closed() => break error,
                        _ = namespace.changed() => {}
                    }
                }
            }
            Err(error) => error,
        };
        tracing::debug!(%portal, %error, "the path is down");
        paths.send_modify(|paths| paths[index] = Err(error));
        sleep(RECONNECT_DELAY).await;
    }
}
