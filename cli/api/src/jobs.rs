//! Long-running work.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::page;
use crate::values::{MirrorNumber, Name, SizeBytes};

/// `waiting`: something is in the way, and `summary` says what. `done`: no work is left. Only a resize or a job on a
/// repository can be `failed`, and only the latter `cancelled`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    Running,
    Waiting,
    Done,
    Failed,
    Cancelled,
}

/// Long-running work.
#[derive(Serialize, ToSchema)]
pub struct Job {
    /// Such as `drain:node-4` or `flatten:db`.
    pub id: String,
    /// `drain`, `rebalance`, `move`, `replicas`, `resize`, `flatten`, `import` or `enable-tls`; on a repository `backup`, `restore`,
    /// `follow`, `verify`, `verify-repository`, `delete` or `prune`.
    pub kind: &'static str,
    pub title: String,
    pub volume: Option<String>,
    pub state: JobState,
    /// The completed part from 0 to 1, if it is known.
    pub progress: Option<f64>,
    /// The estimated time left.
    pub eta_ms: Option<u64>,
    /// The progress in words.
    pub summary: String,
    pub cancellable: bool,
}

page!(pub JobPage of Job);

/// What to drain.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The default is every pool of the node.
    pub pool: Option<Name>,
}

/// The node that takes another's place.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Replacement {
    pub to: Name,
}

/// Which of a volume's replicas move, and where.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// `NODE` or `NODE/POOL`.
    pub from: String,
    /// `NODE/POOL`, or `NODE` for its emptiest pool.
    pub to: String,
    /// The default is every mirror.
    pub mirror: Option<MirrorNumber>,
}

/// A volume's new size.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resize {
    /// A volume cannot shrink. Its present size withdraws an earlier request.
    pub size_bytes: SizeBytes,
    /// If true, the request fails instead of moving replicas out of pools that lack room. The default is false.
    pub no_move: Option<bool>,
}

/// What a resize would do.
#[derive(Serialize, ToSchema)]
pub struct ResizePlan {
    pub previous_bytes: u64,
    pub size_bytes: u64,
    pub moves: Vec<ResizeMove>,
    /// The volumes in the trash that may be purged for the room. A provisioner sees only its own.
    pub may_purge: Vec<String>,
}

/// A replica that must move before its volume grows.
#[derive(Serialize, ToSchema)]
pub struct ResizeMove {
    pub mirror: usize,
    /// `NODE/POOL`.
    pub from: String,
    /// `NODE/POOL`.
    pub to: String,
    /// The replica's present size. Only its written regions are copied.
    pub size_bytes: u64,
}
