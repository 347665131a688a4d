//! A gateway's decisions on the cluster's responses. There is no clock and no I/O, so the simulator
//! runs this code too.

pub(super) use client_session::session::decide::limit_to_session;
pub use client_session::session::decide::{
    Recovery, Want, decided_before, desired, device_info, is_forgotten, is_superseded, lease_until,
    mirror_configs, old_lease_until, set_decision, wants,
};
#[doc(hidden)]
pub use client_session::session::decide::{
    catalogue_version, ends_report, is_ended, origin_sources, report_answer, suspects_itself,
    withdrawn,
};
