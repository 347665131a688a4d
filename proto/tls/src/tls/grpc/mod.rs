//! gRPC over [`Tls`](super::Tls).
//!
//! - `channel`: the client's connector, and `tcp`: its sockets;
//! - `incoming`: the server's acceptor;
//! - `guard`: authorises each call;
//! - `calls`: the four methods that `renew` and `tunnel` call;
//! - `renew`: gets a new certificate from a storage node;
//! - `tunnel`: connections to a remote gateway.

mod calls;
mod channel;
mod guard;
mod incoming;
mod renew;
mod tcp;
pub mod tunnel;

pub use self::guard::{GuardLayer, caller, denial, describe, is_removal};
pub use self::incoming::Incoming;
