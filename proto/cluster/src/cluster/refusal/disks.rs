//! Refusals of a disk's replacement.

use proto_base::size::show;

use super::RefusalCode::*;
use super::explanation::refuse;
use super::{Explanation, RefusalCode};
use crate::cluster::NextStep;

/// Why a node cannot replace a disk. `disk` is the old disk as the user has named it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum DiskRefusal {
    Unknown { disk: String, node: String, others: String },
    NoLvmPool { disk: String, node: String },
    SearchFailed { disk: String, node: String, error: String },
    Ambiguous { disk: String, candidates: String },
    DirectoryPool { disk: String, node: String, pool: String },
    MayHaveTakenName { disk: String, missing: String },
    WouldLoseData { disk: String, loss: String },
    BeingReplaced { disk: String, device: String },
    ReplacementEnded { disk: String },
    NotRecorded { disk: String, error: String },

    // The new device. `finding` is the result of the node's examination.
    DeviceAbsent { device: String, finding: String },
    DeviceInUse { device: String, finding: String },
    DeviceUnusable { device: String, finding: String },
    DeviceTooSmall { device: String, room: u64, needed: u64 },
}

impl DiskRefusal {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::Unknown { disk, node, others } => old(
                NotFound,
                &disk,
                format!("{node} has no such disk; its LVM pools have {others}"),
            )
            .step(NextStep::ShowNode { node }),
            Self::NoLvmPool { disk, node } => {
                old(NotFound, &disk, format!("{node} has no LVM pool"))
                    .step(NextStep::ShowNode { node })
            }
            Self::SearchFailed { disk, node, error } => old(
                NotFound,
                &disk,
                format!("{node} cannot search all of its pools for it: {error}"),
            )
            .step(NextStep::ShowNode { node }),
            Self::Ambiguous { disk, candidates } => old(
                Invalid,
                &disk,
                format!("that name fits several disks; choose one of {candidates}"),
            ),
            Self::DirectoryPool { disk, node, pool } => {
                let why = format!(
                    "pool {pool} is a directory, whose disk the node cannot replace under its replicas"
                );
                let pool = Some(pool);
                old(Invalid, &disk, why).step(NextStep::Drain { node, pool })
            }
            Self::MayHaveTakenName { disk, missing } => old(
                WrongState,
                &disk,
                format!(
                    "that disk is present, and may have taken the name of a missing one; first reconnect or replace {missing}"
                ),
            ),
            Self::WouldLoseData { disk, loss } => old(HoldsReplicas, &disk, loss),
            Self::BeingReplaced { disk, device } => old(
                Busy,
                &disk,
                format!("it is already being replaced by {device}"),
            ),
            Self::ReplacementEnded { disk } => old(
                NotFound,
                &disk,
                "its replacement has ended, because of another request or because its volume group has returned",
            ),
            Self::NotRecorded { disk, error } => old(WrongState, &disk, error),
            Self::DeviceAbsent { device, finding } => refuse(NotFound, device, finding),
            Self::DeviceInUse { device, finding } => refuse(InUse, device, finding),
            Self::DeviceUnusable { device, finding } => refuse(Invalid, device, finding),
            Self::DeviceTooSmall {
                device,
                room,
                needed,
            } => refuse(
                NoSpace,
                device,
                format!(
                    "has room for {}, and the old disk holds {}",
                    show(room),
                    show(needed)
                ),
            ),
        }
    }
}

fn old(code: RefusalCode, disk: &str, why: impl ToString) -> Explanation {
    refuse(code, format!("disk {disk}"), why)
}
