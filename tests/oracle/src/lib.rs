//! What the simulator, the chaos test, the fuzzer and the other tests share.

pub mod history;
pub mod rng;
pub mod skip;
