//! Tests that need root or virtual machines, and the whole machine. `tests/run --system` runs them.

mod chaos;
mod power_cuts;
