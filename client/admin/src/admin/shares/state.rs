//! What a status answer says about a share.

use proto_cluster::cluster::*;
pub use proto_placement::stops::ready_partner as ready_share_partner;
use proto_placement::stops::silent;

use crate::admin::state::{self, Owner};

/// Whether a share's clients get answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShareState {
    /// Its server has just answered an NFS request, and its volume accepts I/O.
    Served(ServedShare),
    Starting,
    NotServed(Reason),
    /// Its volume is not exported.
    Stopped,
    /// There is no quorum, or a new leader has no report yet.
    Unknown,
}

impl ShareState {
    pub fn word(&self) -> &'static str {
        match self {
            Self::Served(_) => "served",
            Self::Starting => "starting",
            Self::NotServed(_) => "not-served",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        }
    }

    pub fn served(&self) -> Option<ServedShare> {
        match self {
            Self::Served(served) => Some(*served),
            _ => None,
        }
    }

    pub fn reason(&self) -> Option<&Reason> {
        match self {
            Self::NotServed(reason) => Some(reason),
            _ => None,
        }
    }
}

/// The state of the volume's share. A volume that is not a share counts as stopped.
pub fn share_state(status: &ClusterStatus, volume: &VolumeInfo) -> ShareState {
    if status.stale {
        return ShareState::Unknown;
    }
    let (Some(gateway), Some(_)) = (volume.export.as_deref(), volume.share()) else {
        return ShareState::Stopped;
    };
    if let Some(borrower) = volume.borrower() {
        let cause = format!("the program {borrower} has borrowed its volume");
        return ShareState::NotServed(Reason::new(ReasonCode::VolumeBorrowed, cause));
    }
    if volume.is_incomplete() {
        let cause = "its volume holds an unfinished import or restore";
        return ShareState::NotServed(Reason::new(ReasonCode::ImportIncomplete, cause));
    }
    let has_opened = volume.session.owner() == Some(gateway);
    match state::owner(status, volume) {
        Owner::Heard(session) if has_opened => reported_state(&session.report),
        Owner::Silent(Some(_)) if has_opened => ShareState::NotServed(silent("owner", gateway)),
        _ if state::is_new(status) => ShareState::Unknown,
        _ if state::is_up(status, gateway) => ShareState::Starting,
        _ => ShareState::NotServed(silent("owner", gateway)),
    }
}

/// A server answers from its cache while its volume waits, so the volume's faults come first.
fn reported_state(report: &SessionReport) -> ShareState {
    let fault = report
        .locked_reason()
        .or_else(|| report.blocked_reason())
        .or_else(|| report.mirrors.iter().find_map(mirror_fault))
        .or_else(|| warning(report, ReasonCode::ShareNotServed));
    match (fault, report.share) {
        (Some(fault), _) if fault.code == ReasonCode::MirrorOpening => ShareState::Starting,
        (Some(fault), _) => ShareState::NotServed(fault),
        (None, Some(served)) if !report.mirrors.is_empty() => ShareState::Served(served),
        (None, _) => ShareState::Starting,
    }
}

fn mirror_fault(mirror: &MirrorReport) -> Option<Reason> {
    if let Some(why) = &mirror.waiting {
        let code = mirror.waiting_code.unwrap_or(ReasonCode::Other);
        return Some(Reason::new(code, format!("its volume is waiting: {why}")));
    }
    let stalled = || Reason::new(ReasonCode::IoStalled, "its volume completes no request");
    mirror.io.is_stalled().then(stalled)
}

fn warning(report: &SessionReport, code: ReasonCode) -> Option<Reason> {
    report.warning_reasons().find(|it| it.code == code)
}

pub(in crate::admin) fn is_host_unready(status: &ClusterStatus, gateway: &str) -> bool {
    status
        .share_host_faults(gateway)
        .is_some_and(|faults| !faults.is_empty())
}
