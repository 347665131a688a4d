//! Tests of the core on an in-memory disk that loses unsynced writes, tears them and flips bits.

mod allocation_journal;
mod awaiting_space;
mod conversion;
mod crash;
mod fence;
mod full;
mod history;
mod layout4;
mod layout7;
mod leftovers;
mod legacy_log;
mod loader;
mod rig;
mod rules;
mod scattered;
mod stamps;
mod structures;
mod write_log;
