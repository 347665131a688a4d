//! Why the gateway cannot take a floating address.

use std::io;
use std::net::{IpAddr, SocketAddr};

#[derive(Debug, thiserror::Error)]
pub enum FloatingError {
    /// `errors` is the start of the program's error output.
    #[error("{program} failed ({status}): {errors}")]
    ProgramFailed {
        program: String,
        status: std::process::ExitStatus,
        errors: String,
    },
    #[error("{program} {why}")]
    ProgramNotRun { program: String, why: String },
    #[error("`ip -json address`: {0}")]
    BadListing(#[from] serde_json::Error),
    #[error(
        "it lacks CAP_NET_ADMIN; install the drop-in floating-ip.conf, as the manual describes"
    )]
    NotPermitted,
    #[error("it is the host's own address on {interface}; choose an unused one")]
    OwnAddress { interface: String },
    #[error("its portal is on loopback; give `portal` a network address")]
    LoopbackPortal,
    #[error("no interface is on its network; choose another address")]
    NoInterface,
    #[error("cannot listen on {addr}: {why}")]
    Listen { addr: SocketAddr, why: String },
    #[error(
        "cannot listen on {ip}: {why}; floating_nat_addresses must list secondary addresses of this host"
    )]
    NatAddress { ip: IpAddr, why: String },
    #[error("the host {mac} already answers at it; choose an unused address")]
    InUse { mac: String },
    #[error("cannot announce it: {0}")]
    Announce(io::Error),
}
