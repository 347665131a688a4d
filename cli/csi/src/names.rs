//! The ids that the driver gives to volumes, snapshots and workers.

use std::fmt;

use proto_cluster::check::check_name;
use proto_cluster::cluster::{Protocol, initiator_name};
use tonic::Status;
use uuid::Uuid;

use crate::Answer;
use crate::calls::required;

/// CSI's limits.
const MAX_NAME_BYTES: usize = 128;
const MAX_DRIVER_NAME_BYTES: usize = 63;
pub const MAX_NODE_ID_BYTES: usize = 256;
/// Kubernetes' limit.
const MAX_NODE_NAME_BYTES: usize = 253;
/// A longer name of a worker is hashed in its NQN and in labels.
const MAX_SHORT_NODE_BYTES: usize = 63;
const HOST_NQN_PREFIX: &str = "nqn.2026-11.io.md99:node:";

/// 32 hexadecimal digits. Stored ids depend on this function, so it must never change.
pub fn digest(text: &str) -> String {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes())
        .simple()
        .to_string()
}

/// Whether md99 could have a volume or a snapshot of this name.
pub fn is_valid(name: &str) -> bool {
    check_name("name", name).is_ok()
}

/// The md99 name for a CSI name. Target names ignore case and have no `_`, so such names are hashed
/// too.
pub fn object_name(csi_name: &str) -> Answer<String> {
    if required("name", csi_name)?.len() > MAX_NAME_BYTES {
        return Err(Status::invalid_argument(format!(
            "a name has at most {MAX_NAME_BYTES} bytes"
        )));
    }
    let is_usable =
        is_valid(csi_name) && !csi_name.contains(|c: char| c == '_' || c.is_ascii_uppercase());
    Ok(if is_usable {
        csi_name.to_owned()
    } else {
        format!("csi-{}", digest(csi_name))
    })
}

/// CSI allows tabs and line breaks in a name, and a label does not.
pub fn label_value(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Splits a snapshot's id, which is `VOLUME@NAME`.
pub fn split_snapshot_id(id: &str) -> Option<(&str, &str)> {
    id.split_once('@')
        .filter(|(volume, name)| is_valid(volume) && is_valid(name))
}

fn is_domain(text: &str, max_bytes: usize) -> bool {
    let is_edge = |c: char| c.is_ascii_alphanumeric();
    let has_edges = text.starts_with(is_edge) && text.ends_with(is_edge);
    has_edges && text.len() <= max_bytes && text.chars().all(|c| is_edge(c) || c == '.' || c == '-')
}

fn domain(text: &str, max_bytes: usize) -> Result<String, String> {
    if is_domain(text, max_bytes) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "give at most {max_bytes} letters, digits, '.' and '-', with a letter or digit at each end"
    ))
}

/// Checks the name under which the driver registers.
pub fn driver_name(text: &str) -> Result<String, String> {
    domain(text, MAX_DRIVER_NAME_BYTES)
}

/// Checks a worker's name.
pub fn node_name(text: &str) -> Result<String, String> {
    domain(text, MAX_NODE_NAME_BYTES).map(|name| name.to_ascii_lowercase())
}

/// A worker. Its id is `NODE,IQN`, so that the controller can admit and fence it without contacting
/// it.
#[derive(Debug, PartialEq, Eq)]
pub struct Worker {
    pub node: String,
    /// A worker without open-iscsi has none.
    pub iqn: Option<String>,
}

impl Worker {
    pub fn parse(id: &str) -> Option<Self> {
        let (node, iqn) = id.split_once(',')?;
        let iqn = match iqn {
            "" => None,
            name => Some(
                initiator_name(name)
                    .ok()
                    .filter(|name| name != proto_cluster::cluster::ANY_INITIATOR)?,
            ),
        };
        Some(Self {
            node: node_name(node).ok()?,
            iqn,
        })
    }

    /// The name under which the worker logs in.
    pub fn initiator(&self, protocol: Protocol) -> Option<String> {
        match protocol {
            Protocol::Iscsi => self.iqn.clone(),
            Protocol::Nvme => Some(host_nqn(&self.node)),
        }
    }
}

impl fmt::Display for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{},{}",
            self.node,
            self.iqn.as_deref().unwrap_or_default()
        )
    }
}

pub fn short_node_name(node: &str) -> String {
    if node.len() <= MAX_SHORT_NODE_BYTES {
        node.to_owned()
    } else {
        digest(node)
    }
}

/// A worker's NQN. Unlike `/etc/nvme/hostnqn`, it differs between workers that were made from one
/// image.
pub fn host_nqn(node: &str) -> String {
    format!("{HOST_NQN_PREFIX}{}", short_node_name(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_kept_only_if_it_suits_a_target() {
        assert_eq!(object_name("pvc-0b5c").unwrap(), "pvc-0b5c");
        let hashed = ["Pvc", "a_b", "a/b", &"a".repeat(65), &"a".repeat(128)]
            .map(|name| object_name(name).unwrap());
        assert!(
            hashed.iter().all(|name| name.len() == 36 && is_valid(name)),
            "{hashed:?}"
        );
        assert_ne!(hashed[3], hashed[4]);
        assert!(object_name("").is_err() && object_name(&"a".repeat(129)).is_err());
    }

    #[test]
    fn worker_id_round_trips_and_never_names_every_initiator() {
        for id in ["w1,iqn.2026-01.example:w1", "w1.example,"] {
            assert_eq!(Worker::parse(id).unwrap().to_string(), id);
        }
        for bad in [
            "",
            "w1",
            "w1,*",
            ",iqn.2026-01.example:w1",
            "w 1,",
            "w1,tank",
        ] {
            assert_eq!(Worker::parse(bad), None, "{bad}");
        }
        assert!(initiator_name(&host_nqn(&"a".repeat(MAX_NODE_NAME_BYTES))).is_ok());
    }
}
