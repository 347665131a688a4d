//! Decides whether a storage pod is ready, and answers the kubelet's probe.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use node::control::voters;
use node::healing::Facts;
use proto::cluster::{ClusterStatus, MirrorInfo, VolumeState};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::gateway;

/// A connection is closed after this time at the latest.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(10);
/// The rest of a request is ignored.
const MAX_REQUEST_BYTES: u64 = 8192;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why the pod of node `name` could not stand in for another pod that stops.
///
/// It judges only this node, so a stopped pod leaves the others ready. Kubernetes then disrupts no further pod until
/// every pod is ready.
pub fn obstacle(status: &ClusterStatus, name: &str, was_ready: bool) -> Option<String> {
    let facts = Facts::of(status);
    let own = status.view.members.iter().find(|member| member.name == name && facts.up.contains(&member.id));
    let Some(own) = own else { return Some(format!("the leader does not hear node {name}")) };
    if status.view.pools.iter().all(|pool| pool.node != own.id) {
        return Some(format!("node {name} has not reported a pool"));
    }
    if !gateway::is_up(status, name) {
        return Some(format!("the leader does not hear gateway {name}"));
    }
    for volume in status.view.volumes.iter().filter(|volume| volume.state == VolumeState::Ready) {
        let is_stale = |mirror: &MirrorInfo| {
            mirror.replicas.iter().any(|replica| replica.node == own.id)
                && facts.copies(volume, mirror).iter().all(|copy| copy.node != own.id)
        };
        if volume.mirrors.iter().any(is_stale) {
            return Some(format!("a replica of volume {} on {name} is not in sync", volume.name));
        }
    }
    // A node that returns may have to get its vote back.
    (!was_ready && !voters::is_settled(status)).then(|| "the cluster is still changing its voters".into())
}

/// Answers every HTTP request with status 200, or with 503 and the obstacle. It never waits for the cluster.
pub async fn serve(listener: TcpListener, obstacle: &RefCell<Option<String>>) -> Infallible {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let obstacle = obstacle.borrow().clone();
        tokio::spawn(timeout(CONNECTION_LIFETIME, answer(stream, obstacle)));
    }
}

async fn answer(mut stream: TcpStream, obstacle: Option<String>) -> io::Result<()> {
    // Closing a socket with unread data would reset the connection.
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let status = if obstacle.is_some() { "503 Service Unavailable" } else { "200 OK" };
    let body = obstacle.unwrap_or_else(|| "ready".into());
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await
}
