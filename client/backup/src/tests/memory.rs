//! The memory of one backup job. `tests/bench/backups` describes how to run it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::support::{Attempt, CLUSTER, Job, Jobs, VOLUME, id, key, noise, record};
use crate::{Access, BackupRequest, Location, Progress, Reply, Repository, Source, VolumeRecord};

const SEGMENT: usize = 256 << 10;
/// The volume ends with so much incompressible data, which fills the upload buffers while the
/// tables are at their largest.
const NOISE_BYTES: u64 = 512 << 20;

/// A volume of this size whose segments all differ. Most of them compress to a few bytes.
struct Synthetic(u64);

impl Source for Synthetic {
    fn read(&self, offset: u64, len: usize) -> Reply<'_, Bytes> {
        let mut data = if offset + NOISE_BYTES >= self.0 {
            noise(offset as usize, len)
        } else {
            vec![0; len]
        };
        for (segment, at) in data
            .chunks_mut(SEGMENT)
            .zip((offset + 1..).step_by(SEGMENT))
        {
            segment[..8].copy_from_slice(&at.to_le_bytes());
        }
        Box::pin(async { Ok(data.into()) })
    }

    fn changes<'a>(
        &'a self,
        _: Option<&'a VolumeRecord>,
        _: Range<u64>,
    ) -> Reply<'a, Option<Vec<Range<u64>>>> {
        Box::pin(async { Ok(None) })
    }
}

#[tokio::test]
#[ignore = "hashes MD99_BACKUP_GIB, which is 1 TiB by default"]
async fn large_backup_needs_less_than_256_mib() {
    let gib: u64 = std::env::var("MD99_BACKUP_GIB").map_or(1024, |text| text.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let location = Location::Directory(directory.path().into());
    let repository = Repository::create(&location, &Access::default(), Some(&key(1)))
        .await
        .unwrap();
    let source: Arc<dyn Source> = Arc::new(Synthetic(gib << 30));
    let volumes = vec![(record(VOLUME, gib << 30, 0), source)];
    let request = BackupRequest {
        id: id(0),
        cluster: CLUSTER,
        is_final: false,
        scheduled: false,
        volumes,
    };
    let jobs = Jobs::default();
    jobs.lock().unwrap().insert(id(0), Job::default());
    let backup = repository
        .backup(request, &Attempt::new(&jobs, id(0)), &Progress::default())
        .await
        .unwrap();
    assert_eq!(backup.read_bytes, gib << 30);

    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    let peak_mib = peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10;
    println!("Peak memory for {gib} GiB: {peak_mib} MiB");
    assert!(peak_mib < 256);
}
