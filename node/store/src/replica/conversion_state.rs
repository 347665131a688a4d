//! What a driver learns of the conversion to layout 7.

/// How far a replica is from layout 7.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConversionState {
    /// Layout 3 has no room for a log.
    Impossible,
    NotStarted,
    Running,
    /// The log could not be written. The replica serves in its old layout, and tries again.
    Postponed,
    Done,
}
