//! The simulator's tests. Every seed is fixed, so a failure repeats.

mod background;
mod costs;
mod coverage;
mod damage;
mod damaged_metadata;
mod limits;
mod nvme;
mod partitions;
mod raft_state;
mod relay;
mod remote;
mod scattered;
mod scenarios;
mod seeds;
mod shared_links;
mod site_outage;
mod slow_links;
mod snapshots;
mod stops;
mod two_gateways;
