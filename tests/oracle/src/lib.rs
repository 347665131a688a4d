//! What the simulator, the chaos test and the fuzzer share.

pub mod history;
pub mod rng;
