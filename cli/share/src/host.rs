//! Whether this host can run a share's server. The partner's host is checked too, so that a fault
//! shows before a failover needs it.

use std::io;
use std::net::SocketAddr;

use cli_host::nvme::Fabrics;
use cli_host::package::Package;
use cli_host::root::Root;
use cli_host::{Failure, Outcome, module};
use client_gateway::gateway::shares::{FloatingAddress, Order};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpSocket;

use crate::Attempt;

pub async fn check(root: Root, order: &Order) -> Outcome {
    if order.is_portal_private && !order.listen.ip().is_loopback() {
        return Err(Failure::new("its portal is on loopback")
            .next("give it a network address with `cluster set-portal`"));
    }
    bind(order.listen)?;
    floating_address(order).await?;
    Package::NfsServer.tool("nfsdcld")?;
    Package::E2fsprogs.tool("mkfs.ext4")?;
    module::load(root, "nfsd").await?;
    Fabrics::open(root).await.map(drop)
}

pub async fn floating_address(order: &Order) -> Outcome<Option<FloatingAddress>> {
    let Some(ip) = order.floating_ip else {
        return Ok(None);
    };
    FloatingAddress::find(ip)
        .await
        .map(Some)
        .cannot(&format!("take the floating address {ip}"))
}

/// A socket that does not listen yet. The host need not have its address yet.
pub fn bind(address: SocketAddr) -> Outcome<TcpSocket> {
    let bound = || {
        let socket = Socket::new(
            Domain::for_address(address),
            Type::STREAM.nonblocking(),
            None,
        )?;
        socket.set_reuse_address(true)?;
        // The option applies to both families.
        socket.set_freebind_v4(true)?;
        socket.bind(&address.into())?;
        io::Result::Ok(TcpSocket::from_std_stream(socket.into()))
    };
    match bound() {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(Failure::new(format!(
            "another server listens on {address}"
        ))
        .next("stop it; for the host's own NFS server, run `systemctl disable --now nfs-server`")),
        bound => bound.cannot(&format!("listen on {address}")),
    }
}
