//! Growing a container, with a crash after every step.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use proto_base::limits::MAX_MIRROR_SIZE;

use super::rig::*;
use crate::replica::OpenError;
use crate::replica::layout::Layout;
use crate::store::container::{DATA_OFFSET, map_offset};
use crate::store::medium::Medium;
use crate::store::*;

/// One page that was written; `None` is a sync.
type Step = Option<(u64, Vec<u8>)>;

/// Records the steps, and what each page held before its first write.
struct Recorder {
    file: File,
    steps: RefCell<Vec<Step>>,
    before: RefCell<BTreeMap<u64, Vec<u8>>>,
}

impl Medium for Recorder {
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        Medium::read(&self.file, offset, len)
    }
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        for (offset, page) in (offset..).step_by(4096).zip(bytes.chunks(4096)) {
            self.before
                .borrow_mut()
                .entry(offset)
                .or_insert(self.read(offset, 4096)?);
            self.steps.borrow_mut().push(Some((offset, page.to_vec())));
        }
        self.file.write_all_at(bytes, offset)
    }
    fn sync(&self) -> io::Result<()> {
        self.steps.borrow_mut().push(None);
        Ok(())
    }
}

impl Recorder {
    /// Leaves the file as a power cut just before step `cut` may: `keeps` selects the unsynced
    /// sectors that survive.
    fn crash(&self, cut: usize, keeps: fn(usize) -> bool) {
        for (offset, page) in self.before.borrow().iter() {
            self.file.write_all_at(page, *offset).unwrap();
        }
        let steps = &self.steps.borrow()[..cut];
        let synced = steps.iter().rposition(Option::is_none).unwrap_or(0);
        for (index, step) in steps.iter().enumerate() {
            let Some((offset, page)) = step else { continue };
            for sector in (0..8).filter(|sector| index < synced || keeps(*sector)) {
                self.file
                    .write_all_at(&page[sector * 512..][..512], offset + sector as u64 * 512)
                    .unwrap();
            }
        }
    }
}

fn start(path: &Path, blocks: u64) -> Result<Replica, OpenError> {
    let (files, found) =
        open_device(path, &spec(blocks), DeviceState::Made, LayoutVersion::V5).unwrap();
    assert!(found.meta);
    Replica::start((files, found), &spec(blocks))
}

fn crash_at_every_step(old: u64, new: u64) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lv");
    used_device(&path, old + 1024);
    let mut replica = Replica::start(
        open_device(&path, &spec(old), DeviceState::New, LayoutVersion::V5).unwrap(),
        &spec(old),
    )
    .unwrap();
    replica.write(0, 1, 1);
    replica.write(old - 1, 1, 2);
    let format = replica.files.disk_format();
    drop(replica);

    let file = File::options().read(true).write(true).open(&path).unwrap();
    let len = container_bytes(new).max(file.metadata().unwrap().len());
    file.set_len(len).unwrap();
    let recorder = Recorder {
        file,
        steps: RefCell::default(),
        before: RefCell::default(),
    };
    crate::store::grow::grow(&recorder, len, format, &spec(new)).unwrap();
    let steps = recorder.steps.borrow().clone();
    let mut sizes = Vec::new();
    for cut in (0..steps.len()).filter(|step| steps[*step].is_none()) {
        for keeps in [
            |_| false,
            |sector| sector == 0,
            |sector| sector > 0,
            |_| true,
        ] {
            recorder.crash(cut, keeps);
            let (mut replica, size) = match start(&path, old) {
                Err(OpenError::Size { found, .. }) => (start(&path, found).unwrap(), found),
                other => (other.unwrap(), old),
            };
            assert_eq!(
                [0, 1, old - 1].map(|block| replica.read(block)),
                [1, 0, 2],
                "cut at {cut}"
            );
            sizes.push(size);
            drop(replica);

            recorder.crash(cut, keeps);
            open_device(&path, &spec(new), DeviceState::Made, LayoutVersion::V5)
                .unwrap()
                .0
                .grow(&spec(new))
                .unwrap();
            let mut replica = start(&path, new).unwrap();
            assert_eq!(
                [0, old - 1, old, new - 1].map(|block| replica.read(block)),
                [1, 2, 0, 0],
                "cut at {cut}"
            );
        }
    }
    sizes.dedup();
    assert_eq!(sizes, [old, new]);

    let mut replica = start(&path, new).unwrap();
    replica.write(new - 1, 1, 3);
    drop(replica);
    assert_eq!(start(&path, new).unwrap().read(new - 1), 3);
}

#[test]
fn a_crash_while_the_map_moves_leaves_the_old_size_or_the_new_one() {
    // 100 GiB needs more pages in both bitmaps.
    crash_at_every_step(1000, 100 << 18);
}

#[test]
fn a_crash_while_the_map_stays_leaves_the_old_size_or_the_new_one() {
    assert_eq!(
        map_offset(&Layout::new(1000)),
        map_offset(&Layout::new(1020))
    );
    crash_at_every_step(1000, 1020);
}

#[test]
fn a_moved_map_never_overlaps_the_old_one_and_the_overhead_is_small() {
    let sizes =
        (0..=32).flat_map(|bits| [(1 << bits) - 1, 1 << bits, (1 << bits) + 1, 3 << bits >> 1]);
    for blocks in sizes.filter(|blocks| (1..=MAX_MIRROR_SIZE / 4096).contains(blocks)) {
        let layout = Layout::new(blocks);
        let first_to_move = Layout::new((map_offset(&layout) - DATA_OFFSET) / 4096 + 1);
        assert!(
            map_offset(&first_to_move) >= map_offset(&layout) + layout.map_pages * 4096,
            "{blocks} blocks"
        );
        assert!(
            container_bytes(blocks) <= layout.data_len() + layout.data_len() / 189 + (11 << 20),
            "{blocks} blocks"
        );
    }
}

#[test]
fn a_file_grows_but_does_not_shrink() {
    let dir = tempfile::tempdir().unwrap();
    let open = |blocks| {
        open_in_directory(
            dir.path(),
            &spec(blocks),
            IoMode::Buffered,
            Some(LayoutVersion::V4),
        )
        .unwrap()
    };
    Replica::start(open(600), &spec(600))
        .unwrap()
        .write(599, 1, 7);
    open(5000).0.grow(&spec(5000)).unwrap();
    assert!(
        open(600)
            .0
            .grow(&spec(600))
            .unwrap_err()
            .to_string()
            .contains("cannot shrink")
    );
    let mut replica = Replica::start(open(5000), &spec(5000)).unwrap();
    assert_eq!([599, 768, 4999].map(|block| replica.read(block)), [7, 0, 0]);
}

#[test]
fn growing_ends_the_page_cache_generation() {
    if !cache_generation::has_directory() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let open = |blocks| {
        open_in_directory(
            dir.path(),
            &spec(blocks),
            IoMode::Buffered,
            Some(LayoutVersion::V4),
        )
        .unwrap()
    };
    drop(Replica::start(open(600), &spec(600)).unwrap());
    let (files, _) = open(5000);
    let before = cache_generation::current(files.cache_key());
    files.grow(&spec(5000)).unwrap();
    assert_ne!(cache_generation::current(files.cache_key()), before);
    cache_generation::end(files.cache_key());
}
