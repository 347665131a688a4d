//! The Kubernetes CSI driver. It is not part of md99's public API.
//!
//! The controller service turns calls into requests to the REST API. The node service drives the
//! worker's kernel initiator and its mounts. Neither keeps any state: the controller's is in
//! labels, and the node's is in the kernel. A restart therefore interrupts no I/O, and repeating a
//! call completes it. Only the I/O of shares passes through the node service, and waits for it.
//!
//! | Module | Job |
//! |---|---|
//! | `server`, `identity` | Serves the gRPC services on a Unix socket, and describes the driver |
//! | `controller` | Creates, attaches, snapshots and deletes volumes |
//! | `node`, `transport` | Formats and mounts volumes on a worker, and logs in over iSCSI or NVMe/TCP |
//! | `watchers` | Starts the controller's background work: `fencing` frees the pods of lost nodes, and `encryption` keeps volumes unlocked |
//! | `api` | The client of the REST API, whose bodies are in `cli_api` |
//! | `kubernetes`, `events` | The client of Kubernetes' API, and the events that the controller reports there |
//! | `calls`, `locks` | Runs each call to its end, and one call at a time for each volume |
//! | `capability`, `credentials` | Checks a request's access mode and its CHAP secrets |
//! | `names`, `labels`, `target`, `share` | What outlives a driver: ids, labels and the publish context |

mod api;
mod calls;
mod capability;
mod controller;
mod credentials;
mod encryption;
mod events;
mod fencing;
mod identity;
pub mod kubernetes;
mod labels;
mod locks;
mod names;
mod node;
mod server;
mod share;
mod target;
mod transport;
mod watchers;

pub use self::api::{Address, ApiConfig};
pub use self::labels::ENCRYPTED as ENCRYPTED_LABEL;
pub use self::names::{driver_name, node_name};
pub use self::server::{Config, connect, probe, serve, socket_path};
pub use self::transport::Host;

/// The messages, clients and servers of `csi.proto`.
#[allow(clippy::all)]
pub mod pb {
    tonic::include_proto!("csi.v1");
}

/// The result of a call, or of one of its steps.
type Answer<T = ()> = Result<T, tonic::Status>;

/// Parameters, secrets, contexts and labels.
type Map = std::collections::BTreeMap<String, String>;
