//! The cluster's health, capacity and settings.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::compatibility::Word;
use crate::values::{BackgroundShare, Bandwidth, DelayMs, ShutdownWaitMs};

/// `degraded`: something is missing, but I/O continues. `waiting`: some I/O is blocked.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    Healthy,
    Degraded,
    Waiting,
    NoQuorum,
}

/// A problem, or a warning if its health is `healthy`.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct Finding {
    #[serde(default)]
    #[schema(required, value_type = Health)]
    pub health: Word<Health>,
    pub cause: String,
    pub next: Option<String>,
}

/// The cluster's health.
#[derive(Serialize, ToSchema)]
pub struct Status {
    pub id: String,
    pub name: String,
    pub health: Health,
    /// At most 12, the worst first.
    pub findings: Vec<Finding>,
    pub leader: Option<String>,
    /// The leader's clock.
    pub now_unix_ms: u64,
}

/// The space of all pools. Every replica of a volume takes the volume's size.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct Capacity {
    #[serde(default)]
    #[schema(required)]
    pub total_bytes: u64,
    /// What new replicas can still be given, within the token's pool quota.
    pub available_bytes: u64,
    /// What is left of the token's quota, or null if it has none.
    pub quota_left_bytes: Option<u64>,
}

/// The cluster's settings. 0 stands for never, or for no limit.
#[derive(Serialize, ToSchema)]
pub struct Settings {
    /// How long a replica may be absent before it is rebuilt elsewhere.
    pub rebuild_after_ms: u64,
    /// Bytes per second for all rebuilds and moves together.
    pub rebuild_limit: u64,
    /// The percentage of a busy disk's time for background work.
    pub background_share: u64,
    /// The time between two scrubs of a volume.
    pub scrub_every_ms: u64,
    /// How long a host that shuts down may keep serving other hosts.
    pub shutdown_wait_ms: u64,
    /// How long the trash keeps a deleted volume. 0 is off.
    pub trash_ms: u64,
    pub feature_level: u8,
}

/// A setting that is left out keeps its value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingsChange {
    pub rebuild_after_ms: Option<DelayMs>,
    pub rebuild_limit: Option<Bandwidth>,
    pub background_share: Option<BackgroundShare>,
    pub scrub_every_ms: Option<DelayMs>,
    pub shutdown_wait_ms: Option<ShutdownWaitMs>,
    /// At most 366 days. 0 turns the trash off.
    pub trash_ms: Option<DelayMs>,
}
