//! Measures the path to one port. The peer's kernel gives every answer, so a busy peer passes.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::future::{BoxFuture, join_all, select_ok, try_join_all};
use futures::{FutureExt, StreamExt};
use proto_cluster::network::{Endpoint, LinkFault, Measurement};
use proto_frame::runtime::{redirect, socket};
use proto_tls::sink::{MAX_PACKET_BYTES, PREAMBLE};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use crate::pace::{Pace, allowed_us};

/// The kernel sends a connection request at least three times in this time.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3_300);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(11);
/// The kernel sends a packet at least three times in this time, or twice in the shorter one. Both
/// grow by [`ROUND_TRIPS`].
const PACKET_TIMEOUT: Duration = Duration::from_secs(1);
const SEARCH_TIMEOUT: Duration = Duration::from_millis(400);
const ROUND_TRIPS: u64 = 8;
const TICK: Duration = Duration::from_millis(100);
const ACK_POLL: Duration = Duration::from_millis(10);
/// A name's further addresses are ignored.
const MAX_ADDRESSES: usize = 4;
/// The sizes that one round of the search tries side by side.
const SEARCH_WIDTH: u32 = 10;
/// Further ports wait for their turn.
const MAX_PARALLEL: usize = 32;
const BANDWIDTH_TIME: Duration = Duration::from_secs(1);
/// A burst has this many connections. Each sends what fits its first congestion window, which the
/// peer's kernel acknowledges without delay.
const BURST_WIDTH: usize = 8;
const BURST_SEGMENTS: u32 = 10;
const MAX_BURST_BYTES_EACH: u32 = 14_000;
const BURST_POLL: Duration = Duration::from_millis(2);

/// Measures everything but the bandwidth.
pub fn measure_all(endpoints: Vec<Endpoint>) -> BoxFuture<'static, Vec<Measurement>> {
    let probes = futures::stream::iter(endpoints).map(measure);
    probes.buffered(MAX_PARALLEL).collect().boxed()
}

async fn measure(to: Endpoint) -> Measurement {
    let mut found = Measurement {
        to,
        fault: None,
        round_trip_us: None,
        packet_bytes: None,
        bytes_per_second: None,
    };
    let size = async {
        let mut path = Path::open(&found.to.addr, None).await?;
        found.round_trip_us = Some(path.facts.round_trip_us);
        path.check_size(None).await
    };
    match size.await {
        Ok(bytes) => found.packet_bytes = Some(bytes),
        Err(fault) => found.fault = Some(fault),
    }
    if let Some(LinkFault::Mtu { passes_bytes, .. }) = found.fault {
        found.packet_bytes = Some(passes_bytes);
    }
    found
}

/// The result of [`burst`].
pub(crate) struct Burst {
    pub pace: Pace,
    pub sent_packets: u64,
    pub lost_packets: u64,
}

/// Sends about 110 kB at once. A pause of either daemon can make the pace unknown, but not slow.
pub(crate) async fn burst(peer: SocketAddr) -> Option<Burst> {
    let connecting = try_join_all((0..BURST_WIDTH).map(|_| Path::connect(peer)));
    let mut paths = within(CONNECT_TIMEOUT, connecting).await?.ok()?;
    let round_trip_us = paths.iter().map(Path::round_trip_us).min()?;
    let segment_bytes = paths[0].facts.segment_bytes.max(1);
    let each = MAX_BURST_BYTES_EACH.min(BURST_SEGMENTS * segment_bytes);
    let total = u64::from(each) * BURST_WIDTH as u64;
    let block = filler(each as usize);
    let began = Instant::now();
    for path in &mut paths {
        within(PACKET_TIMEOUT, path.tcp.write_all(&block))
            .await?
            .ok()?;
    }
    let written = Instant::now();
    let allowed = Duration::from_micros(allowed_us(total, round_trip_us));
    let mut pace = Pace::Unknown;
    // The losses are known only once the packets have been repeated.
    while written.elapsed() < allowed + SEARCH_TIMEOUT {
        let is_overdue = written.elapsed() > allowed;
        let mut left = 0;
        for path in &paths {
            left += socket::unacknowledged(&path.tcp).ok()?;
        }
        // A few lost packets leave a rest, on a fast link too.
        let is_through = 4 * left <= total;
        if is_through && began.elapsed() <= allowed {
            pace = Pace::Fast;
        } else if !is_through && is_overdue {
            pace = Pace::Slow;
        }
        if left == 0 {
            break;
        }
        sleep(BURST_POLL).await;
    }
    Some(Burst {
        pace,
        sent_packets: total.div_ceil(segment_bytes.into()),
        lost_packets: paths.iter().map(Path::lost_packets).sum(),
    })
}

/// An open connection of a probe.
pub(crate) struct Path {
    tcp: TcpStream,
    pub peer: SocketAddr,
    facts: socket::PathFacts,
}

impl Path {
    /// `resolved` saves the lookup. [`LinkFault::Other`] means that this host could not probe.
    pub async fn open(addr: &str, resolved: Option<SocketAddr>) -> Result<Self, LinkFault> {
        let peers: Vec<SocketAddr> = match resolved {
            Some(peer) => vec![peer],
            None => match within(RESOLVE_TIMEOUT, lookup_host(addr)).await {
                Some(Ok(found)) => found.take(MAX_ADDRESSES).collect(),
                _ => Vec::new(),
            },
        };
        if peers.is_empty() {
            return Err(LinkFault::Unresolved);
        }
        let connected = within(CONNECT_TIMEOUT, async {
            redirect::until_unblocked(addr).await;
            select_ok(peers.into_iter().map(|peer| Self::connect(peer).boxed())).await
        });
        match connected.await.ok_or(LinkFault::Timeout)? {
            Ok((path, _)) => Ok(path),
            Err(error) => Err(match error.kind() {
                ErrorKind::ConnectionRefused => LinkFault::Refused,
                ErrorKind::TimedOut => LinkFault::Timeout,
                ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable
                | ErrorKind::NetworkDown
                | ErrorKind::PermissionDenied => LinkFault::NoRoute,
                _ => LinkFault::Other,
            }),
        }
    }

    async fn connect(peer: SocketAddr) -> io::Result<Self> {
        let unconnected = if peer.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        // A closed probe then keeps no server from binding its port.
        unconnected.set_reuseaddr(true)?;
        let tcp = unconnected.connect(peer).await?;
        let facts = socket::path_facts(&tcp)?;
        Ok(Self { tcp, peer, facts })
    }

    /// Sends a packet of the largest size that TCP uses here, and returns that size. `known` is the
    /// previous result, which saves a second search.
    pub async fn check_size(&mut self, known: Option<LinkFault>) -> Result<u32, LinkFault> {
        let ip_header_bytes = if self.peer.is_ipv4() { 20 } else { 40 };
        let header_bytes = ip_header_bytes + self.facts.tcp_header_bytes;
        let full = self.facts.segment_bytes;
        let slack = Duration::from_micros(self.facts.round_trip_us * ROUND_TRIPS);
        if let Some(delivered) = within(PACKET_TIMEOUT + slack, self.deliver(full)).await {
            delivered.map_err(|_| LinkFault::Refused)?;
            // A router may have told the kernel of a smaller MTU, which is no fault.
            let now = socket::path_facts(&self.tcp).unwrap_or(self.facts);
            return Ok(full.min(now.segment_bytes) + header_bytes);
        }
        if let Some(fault @ LinkFault::Mtu { .. }) = known {
            return Err(fault);
        }
        let peer = self.peer;
        let passes = |bytes| async move {
            let attempt = async { Self::connect(peer).await?.deliver(bytes).await };
            matches!(within(SEARCH_TIMEOUT + slack, attempt).await, Some(Ok(())))
        };
        let largest = largest_passing(full, passes).await;
        // The kernel has kept retransmitting the first packet.
        if largest == full || self.is_delivered() {
            return Ok(full + header_bytes);
        }
        if largest == 0 {
            return Err(LinkFault::Timeout);
        }
        Err(LinkFault::Mtu {
            passes_bytes: largest + header_bytes,
            mtu_bytes: full + header_bytes,
        })
    }

    /// Completes once the peer has a segment of this length, or has reset the connection.
    async fn deliver(&mut self, bytes: u32) -> io::Result<()> {
        self.tcp.write_all(&filler(bytes as usize)).await?;
        loop {
            // An older daemon resets the connection after its kernel has acknowledged the bytes.
            let connected = self.tcp.peer_addr();
            if self.is_delivered() {
                return Ok(());
            }
            connected?;
            sleep(ACK_POLL).await;
        }
    }

    /// The kernel's measurement of the handshake.
    pub fn round_trip_us(&self) -> u64 {
        self.facts.round_trip_us
    }

    /// The packets that this connection has had to repeat, including its connection request.
    pub fn lost_packets(&self) -> u64 {
        socket::stats(&self.tcp).map_or(0, |stats| stats.losses)
    }

    fn is_delivered(&self) -> bool {
        matches!(socket::unacknowledged(&self.tcp), Ok(0))
    }

    /// The bytes per second that one connection delivers. `None` if the peer ends it early.
    pub async fn bandwidth(mut self) -> Option<u64> {
        let block = filler(MAX_PACKET_BYTES);
        let began = Instant::now();
        let mut written = 0;
        while let Some(left) = BANDWIDTH_TIME.checked_sub(began.elapsed()) {
            if let Ok(bytes) = timeout(left, self.tcp.write(&block)).await {
                written += bytes.ok()? as u64;
            }
        }
        let delivered = written.saturating_sub(socket::unacknowledged(&self.tcp).ok()?);
        Some((delivered as f64 / began.elapsed().as_secs_f64()) as u64)
    }
}

impl Drop for Path {
    /// Otherwise the kernel would keep sending what is left.
    fn drop(&mut self) {
        if !self.is_delivered() {
            socket::reset_on_close(&self.tcp);
        }
    }
}

fn filler(bytes: usize) -> Vec<u8> {
    let mut filler = vec![0; bytes.clamp(PREAMBLE.len(), MAX_PACKET_BYTES)];
    filler[..PREAMBLE.len()].copy_from_slice(PREAMBLE);
    filler
}

/// A timeout that counts ticks, so that a pause of this process uses up only one of them.
async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    for _ in 0..limit.as_millis().div_ceil(TICK.as_millis()) {
        if let Ok(done) = timeout(TICK, &mut work).await {
            return Some(done);
        }
    }
    None
}

/// The largest size up to `full` that passes, or 0. Every round tries `full` again, so that a spell
/// of losses does not look like a limit.
async fn largest_passing<F: Future<Output = bool>>(full: u32, passes: impl Fn(u32) -> F) -> u32 {
    let mut good = 0;
    let mut bad = full;
    while good + 1 < bad {
        let step = (bad - good).div_ceil(SEARCH_WIDTH);
        let between = (good + step..bad).step_by(step as usize);
        let sizes: Vec<u32> = between.chain([full]).collect();
        let results = join_all(sizes.iter().copied().map(&passes)).await;
        if let Some(last) = results.iter().rposition(|passed| *passed) {
            good = sizes[last];
        }
        bad = bad.min(good + step);
    }
    good
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use proto_cluster::cluster::Principal;
    use proto_cluster::network::Port;

    use super::*;

    fn endpoint(addr: SocketAddr) -> Endpoint {
        Endpoint {
            daemon: Principal::Gateway("g".into()),
            port: Port::Control,
            addr: addr.to_string(),
        }
    }

    #[tokio::test]
    async fn the_search_finds_the_exact_limit() {
        for limit in [0, 1, 894, 895, 1_448, 8_947, 8_948] {
            let found = largest_passing(8_948, |bytes| ready(bytes <= limit)).await;
            assert_eq!(found, limit);
        }
    }

    #[tokio::test]
    async fn a_spell_of_losses_is_no_limit() {
        let sent = Cell::new(0);
        let passes = |_| ready(sent.replace(sent.get() + 1) > SEARCH_WIDTH);
        assert_eq!(largest_passing(1_448, passes).await, 1_448);
    }

    #[tokio::test]
    async fn a_peer_that_gets_no_cpu_time_passes() {
        let never_accepts = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = measure(endpoint(never_accepts.local_addr().unwrap())).await;
        assert_eq!(found.fault, None);
        assert!(found.packet_bytes >= Some(1_500), "{found:?}");
    }

    #[tokio::test]
    async fn a_burst_to_a_peer_that_reads_nothing_is_not_slow() {
        let never_accepts = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = burst(never_accepts.local_addr().unwrap()).await.unwrap();
        assert_ne!(found.pace, Pace::Slow);
        assert_eq!(found.lost_packets, 0);
    }

    #[tokio::test]
    async fn a_pause_of_the_prober_is_no_timeout() {
        let work = async {
            std::thread::sleep(TICK * 4);
            sleep(ACK_POLL).await;
        };
        assert_eq!(within(TICK * 3, work).await, Some(()));
    }

    #[tokio::test]
    async fn a_port_without_a_listener_is_refused() {
        let bound = TcpSocket::new_v4().unwrap();
        bound.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let found = measure(endpoint(bound.local_addr().unwrap())).await;
        assert_eq!(found.fault, Some(LinkFault::Refused));
    }
}
