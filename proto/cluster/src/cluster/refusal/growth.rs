//! Refusals of a resize for which a pool lacks room, and moving replicas is no remedy.

use proto_base::limits::MAX_REPLICAS;
use proto_base::size;

use super::{Explanation, RefusalCode};
use crate::cluster::{NextStep, Refusal};

/// A volume cannot grow. The other fields are those of [`Refusal::NoSpace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoGrowth {
    pub volume: String,
    pub why: NoMove,
    pub place: String,
    pub wanted: u64,
    pub available: u64,
}

/// Why no replica moves to make room.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum NoMove {
    /// `largest_bytes` is `size_bytes`, the volume's present size, or a whole number of MiB.
    NoPlacement { size_bytes: u64, largest_bytes: u64 },
    MostReplicas,
    NodeDown { node: String },
    NodeInMaintenance { node: String },
    UpgradeUnfinished,
}

impl NoGrowth {
    pub(super) fn explain(self) -> Explanation {
        let volume = self.volume;
        let (why, step) = match self.why {
            NoMove::NoPlacement {
                size_bytes,
                largest_bytes,
            } => (
                limit_words(size_bytes, largest_bytes),
                NextStep::Widen {
                    volume,
                    largest_bytes,
                },
            ),
            NoMove::MostReplicas => (
                format!("a mirror of {MAX_REPLICAS} replicas cannot move"),
                NextStep::LowerReplicas {
                    volume,
                    replicas: MAX_REPLICAS as u32 - 1,
                },
            ),
            NoMove::NodeDown { node } => (
                format!("a replica must move to {node}, which is down"),
                NextStep::StartNode { node },
            ),
            NoMove::NodeInMaintenance { node } => (
                format!("a replica must move to {node}, which is in maintenance"),
                NextStep::EndMaintenance { node },
            ),
            NoMove::UpgradeUnfinished => (
                "a resize moves replicas only once the upgrade is finished".to_owned(),
                NextStep::FinishUpgrade,
            ),
        };
        let cause = format!(
            "{} has {} left, and {} are needed there; {why}",
            self.place,
            size::show(self.available),
            size::show(self.wanted)
        );
        let refusal = Refusal::NoSpace {
            place: self.place,
            wanted: self.wanted,
            available: self.available,
        };
        Explanation {
            bare_cause: Some(cause),
            ..Explanation::new(RefusalCode::NoSpace, refusal).step(step)
        }
    }
}

/// The size is rounded down, so that a request for it succeeds.
fn limit_words(size_bytes: u64, largest_bytes: u64) -> String {
    if largest_bytes <= size_bytes {
        return "even with moves, no larger size fits".to_owned();
    }
    let gib = largest_bytes >> 30;
    let largest = if gib >= 100 && gib << 30 > size_bytes {
        format!("{gib} GiB")
    } else {
        format!("{} MiB", largest_bytes >> 20)
    };
    format!("even with moves, the largest size that fits is {largest}")
}
