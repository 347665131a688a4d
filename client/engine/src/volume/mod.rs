//! An open volume: a stripe over mirrors, under one session.
//!
//! - `stripe`: maps volume offsets to mirrors;
//! - `routes`: maps replica slots to nodes and channels;
//! - `nearby`: which nodes are preferred for reads;
//! - `session`: the state machine that splits requests over the mirrors, merges their results, and
//!   completes a request only under a live lease (R3);
//! - `snapshot`, `flatten`: take a snapshot with all mirrors at once, and copy a clone's origin;
//! - `zeroing`: leaves out the blocks of a clone's discard that read as zeroes already;
//! - `flushes`: which flushes need no frame, and which writes get FUA for that reason;
//! - `throttle`: holds requests to the limits on IOPS and bandwidth;
//! - `offload`: the requests that worker threads encrypt, decrypt or checksum;
//! - `distance`: read-ahead and other savings for a remote gateway;
//! - `progress`: whether a mirror's requests complete, for `status`;
//! - `counters`: the statistics of its requests;
//! - `driver`: runs the session on a thread, with its links, requesters and clock.

mod counters;
mod distance;
mod driver;
mod flatten;
mod flushes;
mod nearby;
mod offload;
mod progress;
mod routes;
mod session;
mod snapshot;
mod stripe;
mod throttle;
mod zeroing;

pub use driver::{Volume, VolumeCommand, VolumeConfig, VolumeEvent};

#[doc(hidden)]
pub use self::{nearby::Surroundings, offload::Work};

pub use session::{Ended, SessionInput, SessionOutput, VolumeSession};
pub use stripe::{Piece, Stripe};
