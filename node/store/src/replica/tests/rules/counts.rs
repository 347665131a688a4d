//! The disk operations that an overwrite costs in layout 5. `tests/bench/costs` counts them on a
//! cluster.

use super::*;

/// A replica whose regions are all written, flushed and dirty.
fn warm() -> Rig {
    let mut rig = Rig::create_as(V5, Create::Clean);
    rig.attach(1, 1);
    for region in 0..7 {
        rig.done(write(region * 256, 256.min(BLOCKS - region * 256), 1));
    }
    rig.flush(1);
    rig.trace.clear();
    rig
}

#[test]
fn an_overwrite_of_up_to_1_mib_is_one_disk_write_and_its_flush_adds_one_map_write() {
    let mut rig = warm();
    for (flush, blocks) in [(2, 1), (3, 256)] {
        rig.done(write(256, blocks, flush));
        assert!(
            rig.trace.len() == 1 && is_data(&rig.trace[0]),
            "{blocks} blocks took {}",
            rig.trace.len()
        );
        rig.trace.clear();
        rig.flush(flush);
        // The store merges the two syncs, because they are submitted together.
        let is_least = matches!(
            &rig.trace[..],
            [
                DiskIo::Write {
                    file: FileKind::Meta,
                    ..
                },
                DiskIo::Sync {
                    file: FileKind::Data,
                    ..
                },
                DiskIo::Sync {
                    file: FileKind::Meta,
                    ..
                },
            ]
        );
        assert!(is_least, "{:?}", rig.trace);
        rig.trace.clear();
    }
}
