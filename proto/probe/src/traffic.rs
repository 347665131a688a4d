//! Reads what the kernel has counted for this host's data connections, as `ss -ti` does. The data
//! path takes no part in it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// The kernel sends at most this much of its answer at once.
const BUFFER_BYTES: usize = 32 << 10;
/// The rest of a longer answer is ignored. This suffices for over 50,000 connections.
const MAX_READS: usize = 1_024;
const READ_TIMEOUT: Duration = Duration::from_secs(1);

// From `linux/netlink.h`, `linux/sock_diag.h` and `linux/inet_diag.h`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
const SOCKET_BYTES: usize = 72;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const DUMP_REQUEST: u16 = 0x301;
const INET_DIAG_INFO: u16 = 2;
const IPPROTO_TCP: u8 = 6;
const ESTABLISHED: u32 = 1 << 1;

// Byte offsets in `struct inet_diag_msg`.
const LOCAL_PORT: usize = 4;
const PEER_PORT: usize = 6;
const PEER_ADDRESS: usize = 24;
const COOKIE: usize = 44;

// Byte offsets in `struct tcp_info`.
const TOTAL_RETRANS: usize = 100;
const BYTES_ACKED: usize = 120;
const DATA_SEGS_OUT: usize = 156;
const BUSY_TIME: usize = 168;
const RWND_LIMITED: usize = 176;
const DSACK_DUPS: usize = 216;

/// What this host has sent to another one between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    pub elapsed_us: u64,
    pub acknowledged_bytes: u64,
    /// The longest time for which one connection had unacknowledged data that the peer had room
    /// for.
    pub busy_us: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
}

/// One connection, with its counters since it was opened.
#[derive(Clone, Copy, Debug)]
struct Connection {
    peer: IpAddr,
    acknowledged_bytes: u64,
    busy_us: u64,
    /// The part of `busy_us` in which the peer's buffer was full.
    peer_full_us: u64,
    sent_packets: u32,
    repeated_packets: u32,
    /// The repeated packets that the peer had already.
    duplicate_packets: u32,
}

/// The data connections at one time, by the kernel's identifier.
#[derive(Default)]
pub(crate) struct Sample(BTreeMap<u64, Connection>);

impl Sample {
    /// Reads the connections that have one of these ports at either end. It blocks briefly.
    pub fn read(ports: &BTreeSet<u16>) -> io::Result<Self> {
        let mut sample = Self::default();
        for family in [AddressFamily::INET, AddressFamily::INET6] {
            sample.read_family(family, ports)?;
        }
        Ok(sample)
    }

    fn read_family(&mut self, family: AddressFamily, ports: &BTreeSet<u16>) -> io::Result<()> {
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?;
        set_socket_timeout(&socket, Timeout::Recv, Some(READ_TIMEOUT))?;
        send(&socket, &request(family), SendFlags::empty())?;
        let mut buffer = vec![0; BUFFER_BYTES];
        for _ in 0..MAX_READS {
            let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
            let mut rest = &buffer[..length];
            while let Some(length) = field(rest, 0).map(u32::from_ne_bytes) {
                let length = length as usize;
                let is_socket = field(rest, 4) == Some(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
                // Any other message is the end, or says that the kernel lacks this family.
                let Some(body) = rest.get(HEADER_BYTES..length).filter(|_| is_socket) else {
                    return Ok(());
                };
                self.0.extend(connection(family, body, ports));
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
        Ok(())
    }

    /// The traffic to each host. A connection counts only if it is in both samples.
    pub fn since(&self, earlier: &Self, elapsed: Duration) -> BTreeMap<IpAddr, Traffic> {
        let mut all = BTreeMap::<IpAddr, Traffic>::new();
        for (id, now) in &self.0 {
            let Some(before) = earlier.0.get(id) else {
                continue;
            };
            let added = |of: fn(&Connection) -> u64| of(now).saturating_sub(of(before));
            let counted = |of: fn(&Connection) -> u32| u64::from(of(now).wrapping_sub(of(before)));
            let traffic = all.entry(now.peer).or_default();
            let peer_full_us = added(|it| it.peer_full_us);
            let busy_us = added(|it| it.busy_us).saturating_sub(peer_full_us);
            traffic.elapsed_us = elapsed.as_micros() as u64;
            traffic.acknowledged_bytes += added(|it| it.acknowledged_bytes);
            traffic.busy_us = traffic.busy_us.max(busy_us);
            // A peer whose disk or CPU falls behind may drop what overflows its buffer.
            if peer_full_us == 0 {
                let duplicates = counted(|it| it.duplicate_packets);
                traffic.sent_packets += counted(|it| it.sent_packets);
                traffic.lost_packets +=
                    counted(|it| it.repeated_packets).saturating_sub(duplicates);
            }
        }
        all
    }
}

/// Asks for every established TCP connection of the family, with its `tcp_info`.
fn request(family: AddressFamily) -> Vec<u8> {
    let mut request = Vec::with_capacity(REQUEST_BYTES);
    request.extend((REQUEST_BYTES as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(DUMP_REQUEST.to_ne_bytes());
    request.resize(HEADER_BYTES, 0);
    let extensions = 1 << (INET_DIAG_INFO - 1);
    request.extend([family.as_raw() as u8, IPPROTO_TCP, extensions, 0]);
    request.extend(ESTABLISHED.to_ne_bytes());
    request.resize(REQUEST_BYTES, 0);
    request
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// `None` if the connection has none of the ports, or the kernel is older than Linux 4.19.
fn connection(
    family: AddressFamily,
    body: &[u8],
    ports: &BTreeSet<u16>,
) -> Option<(u64, Connection)> {
    let port = |offset| field(body, offset).map(u16::from_be_bytes);
    if !ports.contains(&port(LOCAL_PORT)?) && !ports.contains(&port(PEER_PORT)?) {
        return None;
    }
    let peer = if family == AddressFamily::INET {
        IpAddr::from(field::<4>(body, PEER_ADDRESS)?)
    } else {
        IpAddr::from(field::<16>(body, PEER_ADDRESS)?)
    };
    let info = attribute(body.get(SOCKET_BYTES..)?, INET_DIAG_INFO)?;
    let short = |offset| field(info, offset).map(u32::from_ne_bytes);
    let long = |offset| field(info, offset).map(u64::from_ne_bytes);
    let connection = Connection {
        peer: peer.to_canonical(),
        acknowledged_bytes: long(BYTES_ACKED)?,
        busy_us: long(BUSY_TIME)?,
        peer_full_us: long(RWND_LIMITED)?,
        sent_packets: short(DATA_SEGS_OUT)?,
        repeated_packets: short(TOTAL_RETRANS)?,
        duplicate_packets: short(DSACK_DUPS)?,
    };
    Some((u64::from_ne_bytes(field(body, COOKIE)?), connection))
}

/// Each attribute begins with its length and its kind, of two bytes each.
fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    while let Some(length) = field(attributes, 0).map(u16::from_ne_bytes) {
        let value = attributes.get(4..usize::from(length))?;
        if field(attributes, 2) == Some(kind.to_ne_bytes()) {
            return Some(value);
        }
        attributes = attributes.get(usize::from(length).next_multiple_of(4)..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_kernel_counts_the_bytes_of_the_named_ports_only() {
        let pair = || {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            (near, listener.accept().unwrap().0)
        };
        let mut pairs = [pair(), pair()];
        let data = pairs[0].1.local_addr().unwrap();
        let ports = BTreeSet::from([data.port()]);
        let before = Sample::read(&ports).unwrap();
        for (near, far) in &mut pairs {
            near.write_all(&[0; 5_000]).unwrap();
            far.read_exact(&mut [0; 5_000]).unwrap();
            // The reply carries the acknowledgement.
            far.write_all(&[0]).unwrap();
            near.read_exact(&mut [0]).unwrap();
        }
        let after = Sample::read(&ports).unwrap();
        let traffic = after.since(&before, Duration::from_secs(1))[&data.ip()];
        assert!(
            (5_000..=5_001).contains(&traffic.acknowledged_bytes) && traffic.sent_packets >= 2,
            "{traffic:?}"
        );
    }

    #[test]
    fn a_peer_that_falls_behind_adds_no_busy_time_and_no_losses() {
        let peer = IpAddr::from([10, 0, 0, 2]);
        let sample = |scale: u32, peer_full_us| {
            let connection = Connection {
                peer,
                acknowledged_bytes: 100_000 * u64::from(scale),
                busy_us: 1_000_000 * u64::from(scale),
                peer_full_us,
                sent_packets: 100 * scale,
                repeated_packets: 9 * scale,
                duplicate_packets: 4 * scale,
            };
            Sample([(1, connection)].into())
        };
        let after = |peer_full_us| {
            let traffic = sample(1, peer_full_us).since(&sample(0, 0), Duration::from_secs(2));
            (traffic[&peer].busy_us, traffic[&peer].lost_packets)
        };
        assert_eq!(after(0), (1_000_000, 5));
        assert_eq!(after(990_000), (10_000, 0));
    }
}
