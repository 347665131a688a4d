//! Reads a replica from its disk: to open it, and for `read-replicas`, which has no core.
//!
//! Both run the same loader, which only reads. Opening then repairs the disk. The offline reader
//! applies the log in memory instead.
//!
//! | Module | Job |
//! |---|---|
//! | `open` | the procedures that open and create a replica; start here |
//! | `allocations` | their last steps, for the first writes that no flush has covered |
//! | `leftovers` | the last step in a file, which erases the bytes of unallocated blocks |
//! | `offline`, `history_offline` | the blocks and the versions of a replica without a core |
//! | `home` | the loader of the bitmaps and the write log |
//! | `history` | the loader of the catalogue and the snapshot area |
//! | `storage` | lets these procedures wait for the disk, although they do no I/O |

mod allocations;
mod history;
mod history_offline;
pub(crate) mod home;
mod leftovers;
pub(crate) mod offline;
pub(crate) mod open;
pub(crate) mod storage;

pub(crate) use self::history_offline::read_catalogue;
pub use self::history_offline::{Located, Offline};
