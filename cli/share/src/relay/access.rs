//! What a share's settings let a client do.

use std::net::{Ipv4Addr, SocketAddr};

use proto_cluster::cluster::ShareOptions;

/// Only root can send from a lower port. Any other user could claim to be anyone.
const FIRST_USER_PORT: u16 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Address,
    Port,
}

impl Access {
    pub fn of(options: &ShareOptions, peer: SocketAddr) -> Result<Self, Refusal> {
        if !options.admits(peer.ip()) {
            Err(Refusal::Address)
        } else if peer.port() >= FIRST_USER_PORT && !options.any_port {
            Err(Refusal::Port)
        } else if options.may_write(peer.ip()) {
            Ok(Self::Write)
        } else {
            Ok(Self::Read)
        }
    }

    /// The address from which the relay connects for such a client. nfsd has an export for each,
    /// and so refuses a reader's writes itself (F11).
    pub fn source(self) -> Ipv4Addr {
        match self {
            Self::Write => Ipv4Addr::LOCALHOST,
            Self::Read => Ipv4Addr::new(127, 0, 0, 2),
        }
    }
}

impl Refusal {
    pub fn cause(self) -> &'static str {
        match self {
            Self::Address => "its address is not on the share's list; see `cluster set-share`",
            Self::Port => {
                "its source port is not privileged; mount without noresvport, or behind NAT, see \
                 `cluster set-share --any-port`"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrowest_entry_decides_and_a_read_only_share_overrides_it() {
        let networks = |all: &[&str]| all.iter().map(|it| it.parse().unwrap()).collect();
        let mut options = ShareOptions {
            allow: networks(&["10.0.0.0/8", "10.1.0.0/16", "10.1.0.7/32"]),
            allow_read_only: networks(&["10.1.0.0/16"]),
            ..ShareOptions::default()
        };
        let of = |options: &ShareOptions, peer: &str| Access::of(options, peer.parse().unwrap());
        for (peer, expected) in [
            ("10.0.0.1:1023", Ok(Access::Write)),
            ("10.1.0.1:1023", Ok(Access::Read)),
            ("[::ffff:10.1.0.1]:1023", Ok(Access::Read)),
            ("10.1.0.7:1023", Ok(Access::Write)),
            ("10.0.0.1:1024", Err(Refusal::Port)),
            ("11.0.0.1:1023", Err(Refusal::Address)),
        ] {
            assert_eq!(of(&options, peer), expected, "{peer}");
        }
        options.read_only = true;
        options.any_port = true;
        assert_eq!(of(&options, "10.1.0.7:1024"), Ok(Access::Read));
        assert_eq!(of(&options, "11.0.0.1:1024"), Err(Refusal::Address));
    }
}
