//! What the front ends over TCP share: the listening socket with its limits, and a connection's output.

mod outbox;
mod portal;

pub use outbox::Outbox;
pub use portal::{MAX_LOGINS, MAX_PENDING, accept, canonical, listen};
