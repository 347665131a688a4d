//! The fields that the driver reads in the API's responses.

use proto::cluster::Protocol;
use serde::Deserialize;
use uuid::Uuid;

use crate::{Map, labels};

#[derive(Deserialize)]
pub struct Page<T> {
    pub items: Vec<T>,
    pub next: Option<String>,
}

#[derive(Deserialize)]
pub struct Problem {
    pub code: String,
    pub detail: String,
    pub reason: Option<String>,
    pub next: String,
    /// Read separately, because a later server may send an action that this driver does not know.
    #[serde(default)]
    pub step: serde_json::Value,
}

#[derive(Deserialize)]
pub struct Volume {
    pub id: Uuid,
    pub name: String,
    pub size_bytes: u64,
    pub ready: bool,
    pub health: String,
    pub findings: Vec<Finding>,
    pub read_only: bool,
    pub gateway: Option<String>,
    pub partner: Option<String>,
    pub protocol: Protocol,
    pub restricted: bool,
    pub initiators: Vec<String>,
    pub snapshot_count: u32,
    /// It must stay on its gateways. An earlier server does not say.
    #[serde(default)]
    pub pinned: bool,
    /// The rates by their names in the API. 0 is no limit.
    #[serde(default)]
    pub limits: std::collections::BTreeMap<String, u64>,
    #[serde(default)]
    pub encrypted: bool,
    pub labels: Map,
}

impl Volume {
    /// Whether it remains only for its snapshots.
    pub fn is_deleted(&self) -> bool {
        self.labels.contains_key(labels::DELETED)
    }
}

#[derive(Deserialize)]
pub struct Finding {
    pub cause: String,
}

#[derive(Deserialize)]
pub struct Snapshot {
    pub volume: String,
    pub name: String,
    pub created_unix_ms: u64,
    pub size_bytes: u64,
    pub scheduled: bool,
    pub damaged: bool,
    pub pending: bool,
    pub labels: Map,
}

impl Snapshot {
    pub fn id(&self) -> String {
        format!("{}@{}", self.volume, self.name)
    }
}

#[derive(Deserialize)]
pub struct Connection {
    pub protocol: Protocol,
    pub iqn: String,
    pub nqn: Option<String>,
    pub serial: Uuid,
    pub portals: Vec<Portal>,
    /// An earlier server names none.
    #[serde(default)]
    pub possible_gateways: Vec<String>,
}

#[derive(Deserialize)]
pub struct Portal {
    pub gateway: String,
    pub address: String,
    pub tag: u16,
    pub role: String,
    /// An earlier server does not say.
    pub up: Option<bool>,
}

#[derive(Deserialize)]
pub struct AccessList {
    pub initiators: Vec<AccessEntry>,
}

#[derive(Deserialize)]
pub struct AccessEntry {
    pub initiator: String,
    pub read_only: bool,
}

#[derive(Deserialize)]
pub struct Capacity {
    pub available_bytes: u64,
    pub quota_left_bytes: Option<u64>,
}
