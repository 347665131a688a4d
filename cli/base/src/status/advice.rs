//! The next steps that several findings share.

use proto_base::id::NodeId;
use proto_cluster::cluster::*;

use super::name;

pub(super) fn start_member(view: &ClusterView, id: NodeId) -> String {
    let name = name(view, id);
    match view.member(id).map(|member| member.role) {
        Some(Role::Witness) => {
            format!(
                "run `systemctl start md99-witness@{name}` on its host, or `cluster check-network`"
            )
        }
        _ => format!("run `systemctl start md99-node` on {name}, or `cluster check-network`"),
    }
}

pub(super) fn node_log(view: &ClusterView, id: NodeId) -> String {
    format!("read `journalctl -u md99-node` on {}", name(view, id))
}

pub(super) fn gateway_log(gateway: &str) -> String {
    if is_library_client(gateway) {
        return format!("read the output of the program {gateway}, or end it with `kill`");
    }
    format!("read `journalctl -u md99-gateway` on {gateway}")
}

pub(super) fn start_gateway(gateway: &str) -> String {
    format!("run `systemctl start md99-gateway` on {gateway}")
}

pub(super) fn check_disk(view: &ClusterView, id: NodeId) -> String {
    format!(
        "check the disks of {} with `dmesg` and `iostat -x 1`, and the network to it",
        name(view, id)
    )
}
