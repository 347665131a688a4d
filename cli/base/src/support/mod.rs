//! Support bundles. Each daemon offers a `report`, `collect` gathers the reports into an archive,
//! and `select` decides what may enter it.

mod collect;
mod report;
mod select;

pub use collect::{Bundle, Missing, collect};
pub use report::offer_report;
