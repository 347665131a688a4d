//! Interprets and renders a status answer, without I/O. `health` and [`pools`] judge it; `text` and `json` render it.

mod health;
mod json;
mod lookup;
pub mod pools;
mod text;

pub(crate) use health::last_report;
pub use health::{Health, Owner, SILENT_AFTER_MS, Verdict, judge, owner};
pub use json::{as_json, volume_json};
pub use lookup::{allotted, member_state, name, place, place_of};
pub use text::{gateway_table, member_table, mirror_table, owner_words, text};

// These paths are part of the released API.
#[doc(hidden)]
pub use crate::commands::status::{StatusArgs, run};

#[cfg(test)]
mod tests;
