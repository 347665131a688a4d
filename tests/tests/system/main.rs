//! Tests that need root and the whole machine. `tests/run --system` runs them.

mod chaos;
