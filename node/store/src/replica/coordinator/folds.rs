//! How a driver keeps a sweep within its disk's background budget.

use super::ReplicaCore;
use crate::replica::history::Folds;

#[doc(hidden)]
impl ReplicaCore {
    /// Allows one batch of folds, which ends once it has this many blocks. With 0 no fold starts.
    /// Until the first call, the core folds without a limit.
    pub fn limit_folds(&mut self, blocks: usize) {
        self.history.sweep.set_limit(blocks);
    }

    pub fn folds(&self) -> Folds {
        self.history.sweep.folds()
    }
}
