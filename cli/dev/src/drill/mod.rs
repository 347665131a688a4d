//! Failover drills: a verifying load runs on a scratch volume while parts of the cluster are broken
//! and restored.
//!
//! | module | job |
//! |---|---|
//! | [`scenario`] | the scenarios and the kinds of fault |
//! | [`facts`] | what runs on which host, and where each volume's replicas are |
//! | [`plan`] | chooses victims and judges whether the cluster survives; no I/O |
//! | [`backend`] | injects and removes faults |
//! | [`scratch`] | the scratch volume and its load |
//! | `manage` | the commands that `manage-volumes` runs during its fault |
//! | `shares` | samples the state of the cluster's shares |
//! | [`run`] | takes one scenario through its phases, and restores the cluster on every way out |
//! | [`wait`] | time limits and Ctrl-C |
//! | [`timeline`], [`results`], [`report`] | measurements, their table and JSON, and the HTML page |

pub mod backend;
pub mod facts;
mod manage;
pub mod plan;
pub mod report;
pub mod results;
pub mod run;
pub mod scenario;
pub mod scratch;
#[doc(hidden)]
pub mod shares;
pub mod timeline;
pub mod wait;

use std::io::Write;

/// Prints a progress line to standard error. A closed terminal must not stop a drill that has
/// faults to remove, so write errors are ignored.
pub fn say(text: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
