//! Further addresses at which a member without a leader looks for its peers. A Kubernetes pod writes
//! them, because the member's own log cannot name a peer that moved while this member was down.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use proto_cluster::cluster::ClusterDefinition;

use crate::control::driver::ControlHandle;

const FILE: &str = "peer-addresses.json";
const INTERVAL: Duration = Duration::from_secs(1);

/// Replaces the control addresses, by member name, in a member's directory. The member may be running.
///
/// # Errors
/// The file cannot be written.
pub fn store(dir: &Path, addresses: &BTreeMap<String, String>) -> io::Result<()> {
    if read(dir) == *addresses {
        return Ok(());
    }
    proto_base::file::replace(&dir.join(FILE), &serde_json::to_vec(addresses)?, 0o644)
}

/// A missing or damaged file holds no address.
fn read(dir: &Path) -> BTreeMap<String, String> {
    let text = proto_base::file::read(dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// `definition` names the peers of a member whose log is still empty.
pub(super) async fn follow(
    dir: &Path,
    definition: &ClusterDefinition,
    handle: &ControlHandle,
) -> Infallible {
    let shown = handle.shown();
    loop {
        if shown.borrow().leader.is_none() {
            let dir = dir.to_owned();
            let addresses = tokio::task::spawn_blocking(move || read(&dir))
                .await
                .unwrap_or_default();
            let view = shown.borrow().view.clone();
            for peer in view.members.iter().chain(&definition.members) {
                if let Some(address) = addresses.get(&peer.name) {
                    handle.suggest_address(peer.id, address);
                }
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
