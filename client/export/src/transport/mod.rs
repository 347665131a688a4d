//! What the front ends over TCP share: the listening socket with its limits, and a connection's
//! data.

mod outbox;
mod portal;
mod segment;
#[cfg(test)]
mod tests;

pub use outbox::Outbox;
pub use portal::{MAX_LOGINS, MAX_PENDING, accept, canonical, listen};
pub use segment::Segment;
