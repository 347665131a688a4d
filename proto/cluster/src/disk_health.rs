//! What a node reports about the physical disks under its pools.

use serde::{Deserialize, Serialize};

use crate::cluster::{Pool, ReasonCode};

/// One disk's health, for the metrics and the dashboard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskHealth {
    /// The first of the pools on it.
    pub pool: String,
    pub device: String,
    /// Empty if it is unknown.
    pub serial: String,
    pub model: Option<String>,
    pub has_smart: bool,
    /// The part of its rated endurance that it has used.
    pub used_percent: Option<u64>,
    /// The reads and writes in its life that it could not correct.
    pub uncorrected_errors: Option<u64>,
    pub celsius: Option<i64>,
    /// The codes of the findings about it.
    pub findings: Vec<ReasonCode>,
}

impl Pool {
    /// Whether a disk under it fails I/O or its own health check.
    #[doc(hidden)]
    pub fn has_failing_disk(&self) -> bool {
        self.detail.as_ref().is_some_and(|detail| {
            detail.on_failing_disk
                || detail
                    .problem_reasons()
                    .any(|it| it.code == ReasonCode::DiskFailing)
        })
    }
}
