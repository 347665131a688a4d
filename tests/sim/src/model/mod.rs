//! What the cluster must hold, and the checks against it.

mod encryption;
pub(crate) mod images;
pub(crate) mod invariants;
pub(crate) mod medium;
pub(crate) mod volume;
