//! Socket options for connections that carry block data.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;

/// The congestion control algorithm. Some systems default to BBR, whose pacing timers cost a fifth of a transfer's CPU
/// time on a fast network.
const CONGESTION: &str = "cubic";

/// Disables Nagle's algorithm, selects [`CONGESTION`] and enables keepalives. Without keepalives, a side that only
/// listens would never notice a vanished peer. With them it takes half a minute.
///
/// # Errors
/// A system error. It is not an error if the kernel lacks or restricts the algorithm.
pub fn tune(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(&socket, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(&socket, 3)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    // The connection works with any algorithm.
    let _ = sockopt::set_tcp_congestion(&socket, CONGESTION);
    Ok(())
}
