//! An iSCSI session that logs in again after a lost connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use client_iscsi::initiator::{Error, Options, Session};
use proto_cluster::cluster::Chap;
use tokio::sync::{Mutex, watch};
use tokio::task::AbortHandle;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the first command after a login, in case the target has vanished since.
const FIRST_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(2);

/// A session that logs in on demand. Commands in flight fail when the connection is lost, and the
/// caller decides whether to retry them.
pub struct Line {
    portals: Vec<SocketAddr>,
    options: Options,
    ping: Option<Duration>,
    path_timeout: Duration,
    current: Mutex<Current>,
    reconnects: AtomicU64,
}

#[derive(Default)]
struct Current {
    held: Option<Held>,
    /// The portal to try next.
    portal: usize,
    was_connected: bool,
    /// When the last session was found to have ended.
    lost: Option<Instant>,
}

#[derive(Clone)]
struct Held {
    session: Session,
    pings: Option<Arc<Pings>>,
}

/// The task that pings the target. It ends when a ping fails.
struct Pings {
    task: AbortHandle,
    ended: watch::Receiver<()>,
}

impl Drop for Pings {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Held {
    fn new(session: Session, ping: Option<Duration>) -> Self {
        let pings = ping.map(|every| {
            let (alive, ended) = watch::channel(());
            let session = session.clone();
            let task = tokio::spawn(async move {
                let _alive = alive;
                loop {
                    tokio::time::sleep(every).await;
                    match tokio::time::timeout(every, session.ping(bytes::Bytes::new())).await {
                        Ok(Ok(_)) => {}
                        Ok(Err(_)) | Err(_) => return,
                    }
                }
            });
            Arc::new(Pings {
                task: task.abort_handle(),
                ended,
            })
        });
        Self { session, pings }
    }

    fn is_over(&self) -> bool {
        self.session.is_closed()
            || self
                .pings
                .as_ref()
                .is_some_and(|pings| pings.ended.has_changed().is_err())
    }

    async fn over(&self) {
        match &self.pings {
            Some(pings) => {
                let mut ended = pings.ended.clone();
                while ended.changed().await.is_ok() {}
            }
            None => std::future::pending().await,
        }
    }
}

impl Line {
    /// A session with `target` at any of `portals`. `number` distinguishes the sessions of one
    /// initiator. For `ping` see [`super::LoadSpec::ping`].
    pub fn new(
        portals: Vec<SocketAddr>,
        target: &str,
        initiator: &str,
        number: u8,
        ping: Option<Duration>,
    ) -> Self {
        let mut options = Options::new(target);
        options.initiator = initiator.to_owned();
        options.isid[5] = number;
        options.login_timeout = LOGIN_TIMEOUT;
        Self {
            portals,
            options,
            ping,
            path_timeout: Duration::ZERO,
            current: Mutex::default(),
            reconnects: AtomicU64::new(0),
        }
    }

    /// Logs in with these credentials.
    #[must_use]
    pub fn with_chap(mut self, chap: Option<Chap>) -> Self {
        self.options.chap = chap;
        self
    }

    /// Sets [`super::LoadSpec::path_timeout`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_path_timeout(mut self, timeout: Duration) -> Self {
        self.path_timeout = timeout;
        self
    }

    /// Runs a command once, logging in first if necessary.
    ///
    /// # Errors
    /// If the login or the command fails. After [`Error::ConnectionLost`] the command may have
    /// taken effect.
    pub async fn run<T, F>(&self, command: impl FnOnce(Session) -> F) -> Result<T, LineError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let held = self.held().await.map_err(LineError::Login)?;
        tokio::select! {
            done = command(held.session.clone()) => done.map_err(LineError::Command),
            () = held.over() => Err(LineError::Command(Error::ConnectionLost)),
        }
    }

    /// Returns and resets the number of reconnections.
    pub fn take_reconnects(&self) -> u64 {
        self.reconnects.swap(0, Ordering::Relaxed)
    }

    async fn held(&self) -> Result<Held, Error> {
        let mut current = self.current.lock().await;
        if let Some(held) = current.held.as_ref().filter(|held| !held.is_over()) {
            return Ok(held.clone());
        }
        if current.held.take().is_some() {
            current.lost = Some(Instant::now());
        }
        let portal = self.portals[current.portal % self.portals.len()];
        let limit = LOGIN_TIMEOUT + FIRST_COMMAND_TIMEOUT;
        let login = tokio::time::timeout(limit, Session::connect(portal, &self.options)).await;
        match login.unwrap_or(Err(Error::LoginTimeout)) {
            Ok(session) => {
                if std::mem::replace(&mut current.was_connected, true) {
                    self.reconnects.fetch_add(1, Ordering::Relaxed);
                }
                let held = Held::new(session, self.ping);
                current.held = Some(held.clone());
                Ok(held)
            }
            Err(error) => {
                if current
                    .lost
                    .is_none_or(|lost| lost.elapsed() >= self.path_timeout)
                {
                    current.portal += 1;
                }
                Err(error)
            }
        }
    }

    /// Logs out; the connection is closed either way.
    pub async fn log_out(&self) {
        if let Some(held) = self.current.lock().await.held.take() {
            let _ = tokio::time::timeout(LOGOUT_TIMEOUT, held.session.logout()).await;
        }
    }
}

/// The stage at which a command failed.
#[derive(Debug, thiserror::Error)]
pub enum LineError {
    /// The login failed, so the command was not sent.
    #[error("{0}")]
    Login(Error),
    /// The command was sent and failed.
    #[error("{0}")]
    Command(Error),
}

impl LineError {
    /// Whether a retry may succeed once the target is back.
    pub fn means_away(&self) -> bool {
        match self {
            Self::Login(_) => true,
            Self::Command(error) => {
                matches!(
                    error,
                    Error::ConnectionLost | Error::Connect { .. } | Error::LoginTimeout
                )
            }
        }
    }
}

impl From<LineError> for Error {
    fn from(error: LineError) -> Self {
        match error {
            LineError::Login(error) | LineError::Command(error) => error,
        }
    }
}
