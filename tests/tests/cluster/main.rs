//! Whole clusters of real processes on loopback: what users meet, what they do wrong, and what happens when
//! processes die. Each test brings up its own cluster in a temporary directory on free ports; one at a time, since
//! some measure how long an initiator waits. A test that fails keeps its directory and prints the ends of the logs.

mod access;
mod adoption;
mod api_tokens;
mod bad_input;
mod bench;
mod clients;
mod clocks;
mod conformance;
mod drill;
mod encryption;
mod external;
mod failover;
mod fencing;
mod floating;
mod healing;
mod health;
mod hosts;
mod images;
mod initiators;
mod input;
mod join;
mod library;
mod limits;
mod live;
mod logging;
mod manual;
mod membership;
mod monitoring;
mod operations;
mod partners;
mod pools;
mod recovery;
mod relay;
mod remote;
mod remote_backup;
mod reservations;
mod resize;
mod service;
mod slow_link;
mod snapshots;
mod snapshots_faults;
mod support;
mod tls;
mod upgrade;
