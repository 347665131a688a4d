//! Detecting, formatting and describing replicas, and direct I/O.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto_base::id::{BlockIndex, ReplicaId};
use proto_frame::frame::Request;
use uuid::Uuid;

use super::rig::*;
use crate::replica::{Create, DiskData, DiskIo, FileKind};
use crate::store::container::{DATA_OFFSET, DESCRIPTORS, SUPERBLOCKS};
use crate::store::descriptor::SIDE_FILE_COPIES;
use crate::store::*;

const BLOCKS: u64 = 1000;
const BLANK: Found = Found {
    data: false,
    meta: false,
};

fn in_directory(dir: &Path, io: IoMode, layout: LayoutVersion) -> Replica {
    Replica::start(
        open_in_directory(dir, &spec(BLOCKS), io, Some(layout)).unwrap(),
        &spec(BLOCKS),
    )
    .unwrap()
}

fn on_device(path: &Path, state: DeviceState) -> Replica {
    Replica::start(
        open_device(path, &spec(BLOCKS), state, LayoutVersion::V5).unwrap(),
        &spec(BLOCKS),
    )
    .unwrap()
}

/// A used device that now holds a replica whose block 5 is full of ones.
fn written_device() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lv");
    used_device(&path, BLOCKS);
    on_device(&path, DeviceState::New).write(5, 1, 1);
    (dir, path)
}

fn descriptors(path: &Path, offsets: [u64; 2]) -> [Option<VolumeDescriptor>; 2] {
    offsets.map(|offset| {
        descriptor::read(&File::open(path).unwrap(), offset)
            .unwrap()
            .map(|copy| copy.volume)
    })
}

#[test]
fn the_layout_is_detected_and_deleting_removes_every_file() {
    use LayoutVersion::{V3, V4};
    for (layout, other, version) in [(V3, V4, 3), (V4, V3, 4)] {
        let dir = tempfile::tempdir().unwrap();
        let missing = open_in_directory(dir.path(), &spec(BLOCKS), IoMode::Buffered, None);
        assert!(matches!(missing, Err(FileProblem::Missing { .. })));
        in_directory(dir.path(), IoMode::Buffered, layout).write(5, 1, 1);
        let mut replica = in_directory(dir.path(), IoMode::Direct, other);
        assert_eq!(
            (replica.files.disk_format().version(), replica.read(5)),
            (version, 1)
        );
        assert!((4096..512 << 10).contains(&file::usage(dir.path()).unwrap().taken));
        assert!(file::delete(dir.path(), spec(BLOCKS).ids.replica).unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

#[test]
fn opening_repairs_and_updates_the_descriptor() {
    let replica = spec(BLOCKS).ids.replica;
    for layout in [LayoutVersion::V3, LayoutVersion::V4] {
        let dir = tempfile::tempdir().unwrap();
        drop(in_directory(dir.path(), IoMode::Buffered, layout));
        let (path, offsets) = match layout {
            LayoutVersion::V3 => (file::side_file_path(dir.path(), replica), SIDE_FILE_COPIES),
            LayoutVersion::V4 | LayoutVersion::V5 => {
                (file::container_path(dir.path(), replica), DESCRIPTORS)
            }
        };
        let mut spec = spec(BLOCKS);
        overwrite(&path, 144, b"x");
        assert_eq!(
            descriptors(&path, offsets),
            [None, Some(spec.volume.clone())]
        );
        spec.volume.name = "renamed".to_owned();
        open_in_directory(dir.path(), &spec, IoMode::Buffered, None).unwrap();
        assert_eq!(
            descriptors(&path, offsets),
            [Some(spec.volume.clone()), Some(spec.volume)]
        );
    }
}

#[test]
fn a_layout_3_replica_without_a_side_file_gets_one() {
    let dir = tempfile::tempdir().unwrap();
    drop(in_directory(
        dir.path(),
        IoMode::Buffered,
        LayoutVersion::V3,
    ));
    let path = file::side_file_path(dir.path(), spec(BLOCKS).ids.replica);
    std::fs::remove_file(&path).unwrap();
    drop(in_directory(
        dir.path(),
        IoMode::Buffered,
        LayoutVersion::V4,
    ));
    assert_eq!(
        descriptors(&path, SIDE_FILE_COPIES)[1],
        Some(spec(BLOCKS).volume)
    );
}

#[test]
fn formatting_erases_both_ends_of_a_device_but_not_its_data_extent() {
    let (_dir, path) = written_device();
    let bytes = std::fs::read(&path).unwrap();
    let data = &bytes[DATA_OFFSET as usize..];
    assert_eq!(
        (&bytes[..8], data[4 * 4096], data[5 * 4096]),
        (&b"md99desc"[..], OLD, 1)
    );
    for end in [&bytes[..1 << 20], &bytes[bytes.len() - (1 << 20)..]] {
        assert!(!end.chunks(512).any(|sector| sector == [OLD; 512]));
    }
    let mut replica = on_device(&path, DeviceState::Made);
    assert_eq!([4, 5, 999].map(|block| replica.read(block)), [0, 1, 0]);
}

#[test]
fn an_earlier_replica_on_the_device_is_blank_only_during_creation() {
    let (_dir, path) = written_device();
    let mut other = spec(BLOCKS);
    other.ids.replica = ReplicaId(Uuid::from_u128(9));
    assert!(matches!(
        open_device(&path, &other, DeviceState::Made, LayoutVersion::V5),
        Err(FileProblem::Foreign { .. })
    ));
    assert_eq!(
        open_device(&path, &other, DeviceState::Unfinished, LayoutVersion::V5)
            .unwrap()
            .1,
        BLANK
    );
    assert_eq!(on_device(&path, DeviceState::Unfinished).read(5), 1);
    assert_eq!(on_device(&path, DeviceState::New).read(5), 0);
}

#[test]
fn a_half_created_container_is_blank() {
    let (_dir, path) = written_device();
    open_device(&path, &spec(BLOCKS), DeviceState::New, LayoutVersion::V5)
        .unwrap()
        .0
        .format(&spec(BLOCKS), Create::Clean)
        .unwrap();
    assert_eq!(
        open_device(
            &path,
            &spec(BLOCKS),
            DeviceState::Unfinished,
            LayoutVersion::V5
        )
        .unwrap()
        .1,
        BLANK
    );
}

#[test]
fn data_outlives_the_loss_of_both_superblocks_or_both_descriptors() {
    for (offsets, meta) in [(SUPERBLOCKS, false), (DESCRIPTORS, true)] {
        let (_dir, path) = written_device();
        for offset in offsets.iter() {
            overwrite(&path, *offset, b"damage");
        }
        assert_eq!(
            open_device(&path, &spec(BLOCKS), DeviceState::Made, LayoutVersion::V5)
                .unwrap()
                .1,
            Found { data: true, meta }
        );
        let mut replica = on_device(&path, DeviceState::Made);
        assert_eq!([4, 5].map(|block| replica.read(block)), [0, 1]);
    }
}

#[test]
fn a_shrunk_device_is_refused_and_an_extended_one_works() {
    let (_dir, path) = written_device();
    let resize = |len| {
        File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_len(len)
            .unwrap()
    };
    resize(container_bytes(BLOCKS) - 4096);
    assert!(matches!(
        open_device(&path, &spec(BLOCKS), DeviceState::Made, LayoutVersion::V5),
        Err(FileProblem::TooShort { .. })
    ));
    resize(container_bytes(BLOCKS) + (4 << 20));
    assert_eq!(on_device(&path, DeviceState::Made).read(5), 1);
}

/// The fixture lists the non-zero sectors of a container: an offset (u64, little-endian), then 512
/// bytes.
#[test]
fn the_layout_4_fixture_opens_whole() {
    let dir = tempfile::tempdir().unwrap();
    let path = file::container_path(dir.path(), spec(BLOCKS).ids.replica);
    File::create(&path).unwrap().set_len(14 << 20).unwrap();
    for record in include_bytes!("layout4.sectors").chunks(520) {
        overwrite(
            &path,
            u64::from_le_bytes(record[..8].try_into().unwrap()),
            &record[8..],
        );
    }
    assert_eq!(
        descriptors(&path, DESCRIPTORS),
        [Some(spec(BLOCKS).volume), Some(spec(BLOCKS).volume)]
    );
    let mut replica = in_directory(dir.path(), IoMode::Buffered, LayoutVersion::V3);
    let written: Vec<_> = (0..BLOCKS)
        .map(|block| (block, replica.read(block)))
        .filter(|(_, fill)| *fill != 0)
        .collect();
    assert_eq!(written, [(5, 1), (999, 3)]);
}

/// Writes, syncs, reads and punches through both engines, none of it on the calling thread.
async fn exercise_engines(files: FilePair) {
    let files = Arc::new(files);
    let file = FileKind::Data;
    for (kind, fill) in [(EngineKind::Blocking, 7), (EngineKind::Auto, 8)] {
        let mut engine = Engine::start(kind).unwrap();
        let unaligned = Bytes::from(vec![fill; 3 * 4096 + 1]).slice(1..);
        for (io, expected) in [
            (
                DiskIo::Write {
                    file,
                    offset: 4096,
                    bytes: unaligned.clone(),
                },
                DiskData::None,
            ),
            (DiskIo::Sync { file, map: true }, DiskData::None),
            (
                DiskIo::Read {
                    file,
                    offset: 4096,
                    len: 3 * 4096,
                },
                DiskData::Read(unaligned.to_vec()),
            ),
            (
                DiskIo::Punch {
                    offset: 4096,
                    len: 4096,
                },
                DiskData::None,
            ),
            (
                DiskIo::Read {
                    file,
                    offset: 4096,
                    len: 4096,
                },
                DiskData::Read(vec![0; 4096]),
            ),
        ] {
            assert!(
                engine
                    .run_inline(&ReplicaFiles::File(files.clone()), &io)
                    .is_none()
            );
            engine.submit(1, &files, io);
            engine.kick();
            let waiter = engine.waiter();
            let mut ended = Vec::new();
            let finished = async {
                while ended.is_empty() {
                    waiter.wait().await.unwrap();
                    engine.reap(&mut ended);
                }
            };
            tokio::time::timeout(Duration::from_secs(60), finished)
                .await
                .expect("the operation ends");
            assert_eq!(ended, [(1, Ok(expected))], "{kind:?}");
        }
    }
}

#[tokio::test]
async fn both_engines_do_direct_io_on_files() {
    for layout in [LayoutVersion::V3, LayoutVersion::V4] {
        let dir = tempfile::tempdir().unwrap();
        exercise_engines(in_directory(dir.path(), IoMode::Direct, layout).files).await;
    }
}

struct LoopDevice(PathBuf);

impl LoopDevice {
    fn attach(file: &Path, sector_bytes: &str) -> Option<Self> {
        let output = Command::new("losetup")
            .args(["--find", "--show", "--sector-size", sector_bytes])
            .arg(file)
            .output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(Self(String::from_utf8_lossy(&output.stdout).trim().into()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup")
            .arg("--detach")
            .arg(&self.0)
            .status();
    }
}

#[tokio::test]
async fn a_block_device_is_exclusive_returns_space_and_has_a_cache_generation_per_activation() {
    let (_dir, backing) = written_device();
    let mut cache_keys = Vec::new();
    for sector_bytes in ["512", "4096"] {
        let Some(device) = LoopDevice::attach(&backing, sector_bytes) else {
            return oracle::skip::skip("a loop device");
        };
        cache_keys.push(
            on_device(&device.0, DeviceState::Made)
                .files
                .cache_key()
                .to_owned(),
        );
        let mut replica = on_device(&device.0, DeviceState::Made);
        assert_eq!(
            replica.files.cache_key(),
            cache_keys.last().unwrap(),
            "the next process keeps the cache generation"
        );
        assert!(matches!(
            open_device(
                &device.0,
                &spec(BLOCKS),
                DeviceState::Made,
                LayoutVersion::V5
            ),
            Err(FileProblem::Locked { .. })
        ));
        replica.convert();
        replica.write(5, 1, 1);
        replica.write(256, 256, 2);
        let taken = || backing.metadata().unwrap().blocks() * 512;
        let before = taken();
        replica.ask(Request::Discard {
            block: BlockIndex(256),
            count: 256,
        });
        assert!(
            taken() + (900 << 10) < before,
            "the discard did not reach the backing file"
        );
        assert_eq!([5, 256].map(|block| replica.read(block)), [1, 0]);
        exercise_engines(replica.files).await;
    }
    assert_ne!(cache_keys[0], cache_keys[1]);
}

#[test]
fn an_unreadable_descriptor_is_not_overwritten() {
    let (_dir, path) = written_device();
    let write_only = File::options().write(true).open(&path).unwrap();
    let mut renamed = spec(BLOCKS);
    renamed.volume.name = "renamed".to_owned();
    let format = crate::replica::Format::V4(Uuid::from_u128(7));
    assert!(
        descriptor::store(
            &write_only,
            DESCRIPTORS,
            format,
            renamed.ids,
            &renamed.volume
        )
        .is_err()
    );
    assert_eq!(
        descriptors(&path, DESCRIPTORS),
        [Some(spec(BLOCKS).volume), Some(spec(BLOCKS).volume)]
    );
}

#[test]
fn a_sync_of_dirty_bits_covers_only_the_header_of_a_buffered_container() {
    let dir = tempfile::tempdir().unwrap();
    let files = in_directory(dir.path(), IoMode::Buffered, LayoutVersion::V4).files;
    let range = |file, map| files.sync_range_bytes(files.sync_step(file, map));
    files
        .execute(&DiskIo::Write {
            file: FileKind::Data,
            offset: 0,
            bytes: Bytes::from(vec![1; 4096]),
        })
        .unwrap();
    let header_bytes = range(FileKind::Meta, false).expect("the sync is limited");
    assert!(
        !files.has_unsynced_at_most(0),
        "the data still counts as unsynced"
    );
    assert_eq!(
        [range(FileKind::Meta, true), range(FileKind::Data, false)],
        [None, None]
    );
    let layout = crate::replica::layout::Layout::new(proto_base::limits::MAX_MIRROR_SIZE / 4096);
    for offset in (0..layout.map(0)).step_by(4096) {
        assert!(
            container::place(&layout, FileKind::Meta, offset, 4096) + 4096
                <= u64::from(header_bytes)
        );
    }
}
