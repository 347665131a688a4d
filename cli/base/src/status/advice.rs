//! The next steps that several findings share.

use proto_base::id::NodeId;
use proto_base::supervisor::Supervisor;
use proto_cluster::cluster::*;

use super::name;
use crate::gateway::host_of;

pub(super) fn start_member(view: &ClusterView, id: NodeId) -> String {
    let name = name(view, id);
    let (unit, host) = match view.member(id).map(|member| member.role) {
        Some(Role::Witness) => (format!("md99-witness@{name}"), "its host"),
        _ => ("md99-node".to_owned(), name.as_str()),
    };
    let start = Supervisor::current().start(&unit, host, Some(&name));
    format!("{start}, or `cluster check-network`")
}

pub(super) fn node_log(view: &ClusterView, id: NodeId) -> String {
    Supervisor::current().read_log("md99-node", &name(view, id))
}

/// How to read the log of a unit on a gateway's host. Kubernetes finds the pod by the gateway's name.
fn read_log(view: &ClusterView, unit: &str, gateway: &str) -> String {
    match Supervisor::current() {
        systemd @ Supervisor::Systemd => systemd.read_log(unit, host_of(view, gateway)),
        kubernetes => kubernetes.read_log(unit, gateway),
    }
}

pub(super) fn gateway_log(view: &ClusterView, gateway: &str) -> String {
    if is_library_client(gateway) {
        return format!("read the output of the program {gateway}, or end it with `kill`");
    }
    read_log(view, "md99-gateway", gateway)
}

pub(super) fn start_gateway(view: &ClusterView, gateway: &str) -> String {
    Supervisor::current().start("md99-gateway", host_of(view, gateway), Some(gateway))
}

pub(super) fn start_any_gateway() -> String {
    Supervisor::current().start("md99-gateway", "a client host", None)
}

pub(super) fn check_disk(view: &ClusterView, id: NodeId) -> String {
    format!(
        "check the disks of {} with `dmesg` and `iostat -x 1`, and the network to it",
        name(view, id)
    )
}

pub(super) fn share_log(view: &ClusterView, gateway: &str) -> String {
    read_log(view, "md99-shares", gateway)
}
