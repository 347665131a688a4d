//! What the engine and the front ends share. Programs use these modules through `client`.

pub mod allocation;
pub mod block;
pub mod clock;
