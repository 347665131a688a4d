//! What the log and `status` say about initiators.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use client::initiator::{Options, Session};
use client::iscsi::iqn;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn shared_initiator_name_is_reported_once_and_probes_not_at_all() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create("tank", "8MiB");
    let portal = cluster.portal("gateway-1");
    let http = b"GET /health HTTP/1.1\r\nHost: gateway\r\nUser-Agent: load-balancer\r\n\r\n";
    for request in [&b""[..], b"\r\n", http] {
        let mut probe = TcpStream::connect(portal).unwrap();
        probe.write_all(request).unwrap();
        probe.shutdown(std::net::Shutdown::Write).unwrap();
        let _ = probe.read_to_end(&mut Vec::new());
    }
    // Load balancers end their checks with a reset.
    rustix::net::sockopt::set_socket_linger(TcpStream::connect(portal).unwrap(), Some(Duration::ZERO)).unwrap();

    let clone = Options { initiator: "iqn.2026-01.example:clone".into(), ..Options::new(iqn("tank")) };
    let mut sessions = Vec::new();
    for _ in 0..30 {
        sessions.push(Session::connect(portal, &clone).await.unwrap());
    }
    let warning = "share the initiator name iqn.2026-01.example:clone";
    cluster.wait_status_says(warning);
    let log = cluster.wait_log("gateway-1", warning);
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("WARN") && line.contains("iscsi")).collect();
    assert!(matches!(warnings[..], [line] if line.contains(warning)), "{log}");
}
