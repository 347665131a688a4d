//! Opens data connections to a `host:port`.
//!
//! Names are resolved in the background, outside the timeout of a connection attempt: a resolver
//! whose first server is dead needs 5 s for every lookup. Attempts use the last good addresses
//! meanwhile, and also after a failed lookup.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// The shortest interval between lookups of one name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// Names that are remembered. At the limit, all are forgotten.
const MAX_NAMES: usize = 1024;
/// The round trips of a handshake, TLS included. A slow network extends its timeout by that many.
const HANDSHAKE_ROUND_TRIPS: u32 = 4;

static NAMES: Names = Names::new(|name| Ok(name.to_socket_addrs()?.collect()));

/// Connects to each address of `addr` in turn, until `handshake` succeeds on one. Each address gets
/// `limit` for both.
///
/// # Errors
/// The name cannot be resolved, or the error of the last address.
pub async fn connect<T, E: From<io::Error>>(
    addr: &str,
    limit: Duration,
    handshake: impl AsyncFn(TcpStream) -> Result<T, E>,
) -> Result<T, E> {
    super::redirect::with(addr, |addr| async move {
        NAMES.connect(&addr, limit, handshake).await
    })
    .await
}

/// What is known about one name.
#[derive(Default)]
struct Name {
    /// The last good addresses. The one that worked last comes first.
    addrs: Vec<SocketAddr>,
    /// Why the last lookup failed.
    error: String,
    resolving: bool,
    resolved_at: Option<Instant>,
}

impl Name {
    /// Returns whether a lookup is due, and marks it as running if so.
    fn start_lookup(&mut self) -> bool {
        let due = !self.resolving
            && self
                .resolved_at
                .is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL);
        self.resolving |= due;
        due
    }

    fn end_lookup(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.resolving = false;
        self.resolved_at = Some(Instant::now());
        match result {
            Ok(addrs) => {
                let preferred = std::mem::replace(&mut self.addrs, addrs).first().copied();
                self.prefer(preferred);
            }
            Err(error) => self.error = error.to_string(),
        }
    }

    fn prefer(&mut self, addr: Option<SocketAddr>) {
        self.addrs.sort_by_key(|known| Some(*known) != addr);
    }
}

/// The names that this process connects to. All its connections share one lookup for each.
struct Names {
    lookup: fn(&str) -> io::Result<Vec<SocketAddr>>,
    known: Mutex<BTreeMap<String, watch::Sender<Name>>>,
}

impl Names {
    const fn new(lookup: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Self {
            lookup,
            known: Mutex::new(BTreeMap::new()),
        }
    }

    async fn connect<T, E: From<io::Error>>(
        &self,
        addr: &str,
        limit: Duration,
        handshake: impl AsyncFn(TcpStream) -> Result<T, E>,
    ) -> Result<T, E> {
        if let Ok(addr) = addr.parse() {
            return attempt(addr, limit, &handshake).await;
        }
        let name = self.refresh(addr);
        // `name` is a sender, so the channel stays open.
        let _ = name
            .subscribe()
            .wait_for(|name| !name.addrs.is_empty() || !name.resolving)
            .await;
        let addrs = name.borrow().addrs.clone();
        let mut result =
            Err(io::Error::other(format!("cannot resolve {addr}: {}", name.borrow().error)).into());
        for addr in addrs {
            result = attempt(addr, limit, &handshake).await;
            if result.is_ok() {
                name.send_modify(|name| name.prefer(Some(addr)));
                break;
            }
        }
        result
    }

    /// Starts a lookup if one is due.
    fn refresh(&self, addr: &str) -> watch::Sender<Name> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_NAMES {
            known.clear();
        }
        let name = known.entry(addr.to_owned()).or_default().clone();
        if name.send_if_modified(Name::start_lookup) {
            let shared = name.clone();
            let addr = addr.to_owned();
            let lookup = self.lookup;
            // A runtime would wait for one of its own blocking threads when it shuts down.
            let thread = std::thread::Builder::new()
                .name("md99-resolve".into())
                .spawn(move || {
                    let result = lookup(&addr);
                    shared.send_modify(|name| name.end_lookup(result));
                });
            if let Err(error) = thread {
                name.send_modify(|name| name.end_lookup(Err(error)));
            }
        }
        name
    }
}

async fn attempt<T, E: From<io::Error>>(
    addr: SocketAddr,
    limit: Duration,
    handshake: &impl AsyncFn(TcpStream) -> Result<T, E>,
) -> Result<T, E> {
    let late = || {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("connection timed out after {} ms", limit.as_millis()),
        )
    };
    let socket = if addr.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    super::socket::tune(&socket)?;
    let began = Instant::now();
    let stream = timeout(limit, socket.connect(addr))
        .await
        .map_err(|_| late())??;
    let until = began + limit + began.elapsed() * HANDSHAKE_ROUND_TRIPS;
    timeout_at(until, handshake(stream))
        .await
        .map_err(|_| late())?
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(500);

    /// A server that greets each connection with one byte.
    async fn start_server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                stream.write_u8(1).await.unwrap();
            }
        });
        addr
    }

    async fn handshake(mut stream: TcpStream) -> io::Result<SocketAddr> {
        stream.read_u8().await?;
        stream.peer_addr()
    }

    /// Resolves a name such as `ports-1-2` to these loopback ports.
    fn ports(name: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(name
            .split('-')
            .skip(1)
            .map(|port| SocketAddr::from(([127, 0, 0, 1], port.parse().unwrap())))
            .collect())
    }

    #[tokio::test]
    async fn a_slow_lookup_is_not_timed_and_its_result_outlives_the_name_server() {
        static LOOKUPS: AtomicU32 = AtomicU32::new(0);
        let names = Names::new(|name| {
            std::thread::sleep(2 * LIMIT);
            if LOOKUPS.fetch_add(1, Ordering::Relaxed) == 0 {
                ports(name)
            } else {
                Err(io::Error::other("no server"))
            }
        });
        let addr = start_server().await;
        let name = format!("ports-{}", addr.port());
        let (first, second) = tokio::join!(
            names.connect(&name, LIMIT, handshake),
            names.connect(&name, LIMIT, handshake)
        );
        assert_eq!(
            (
                first.unwrap(),
                second.unwrap(),
                LOOKUPS.load(Ordering::Relaxed)
            ),
            (addr, addr, 1)
        );
        tokio::time::sleep(LOOKUP_INTERVAL).await;
        names
            .refresh(&name)
            .subscribe()
            .wait_for(|name| name.error == "no server")
            .await
            .unwrap();
        assert_eq!(names.connect(&name, LIMIT, handshake).await.unwrap(), addr);
        let unknown = names.connect("other", LIMIT, handshake).await.unwrap_err();
        assert_eq!(unknown.to_string(), "cannot resolve other: no server");
    }

    #[tokio::test]
    async fn a_silent_address_is_passed_over_and_tried_last_afterwards() {
        let names = Names::new(ports);
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = start_server().await;
        let name = format!(
            "ports-{}-{}",
            silent.local_addr().unwrap().port(),
            addr.port()
        );
        assert_eq!(names.connect(&name, LIMIT, handshake).await.unwrap(), addr);
        assert_eq!(names.refresh(&name).borrow().addrs[0], addr);
    }
}
