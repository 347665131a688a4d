//! Interprets and renders a status answer, without I/O.
//!
//! `health` runs the parts that judge the answer, and each adds its findings to a `report`. `finding` merges those with
//! one cause. `summary`, `text` and `json` render the result. The parts decide by reason codes, never by texts.

mod advice;
pub(crate) mod backups;
mod claim;
mod finding;
pub(crate) mod healing;
mod health;
mod hosts;
mod json;
mod library;
mod lookup;
mod membership;
pub(crate) mod overview;
pub mod pools;
mod replicas;
mod report;
mod security;
pub(crate) mod snapshots;
mod summary;
mod text;
mod volumes;

pub(crate) use claim::Claim;
pub use client::admin::state::{is_serving, name, owner_words, place, place_of};
pub(crate) use health::last_report;
pub use health::{Health, Owner, SILENT_AFTER_MS, Verdict, is_provisional, judge, owner};
pub(crate) use hosts::daemon_name;
pub(crate) use json::json_with;
pub use json::{as_json, volume_json};
pub use lookup::{allotted, member_state};
pub(crate) use membership::survival_line;
pub(crate) use snapshots::Areas;
pub use summary::summary;
pub(crate) use summary::summary_with;
pub(crate) use text::text_with;
pub use text::{gateway_table, member_table, mirror_table, text};

// These paths are part of the released API.
#[doc(hidden)]
pub use crate::commands::status::{StatusArgs, run};

#[cfg(test)]
mod tests;

/// A healthy cluster of three nodes with volume `tank`.
#[cfg(test)]
pub(crate) fn example() -> proto::cluster::ClusterStatus {
    tests::status()
}
