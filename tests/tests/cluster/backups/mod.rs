//! Backups as users meet them. The crate `client_backup` tests the format, the stores and the races
//! between jobs.

mod browse;
mod disaster;
mod identity;
mod live_restore;
mod schedules;
#[allow(dead_code)]
#[path = "../../../../client/backup/src/tests/server.rs"]
pub mod server;
mod standby;
mod verification;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cli::load::Rng;
use proto::cluster::ClusterView;

use crate::snapshots::*;
use crate::support::*;

/// A directory that outlives the clusters. It has the repository's key, and images.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        std::fs::write(files.path("key"), [7; 32]).unwrap();
        files
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    /// The arguments that name the directory repository.
    fn repository(&self) -> String {
        format!(
            "{} --key-file {}",
            self.path("repository"),
            self.path("key")
        )
    }

    fn import(&self, cluster: &TestCluster, image: &[u8], arguments: &str) {
        std::fs::write(self.path("image"), image).unwrap();
        run(
            cluster,
            &format!(
                "import-image {} {arguments} --stripes 1",
                self.path("image")
            ),
        );
    }
}

/// An image in which each 256 KiB begins with `random` incompressible bytes.
fn image(seed: u64, size: usize, random: usize) -> Vec<u8> {
    let mut image = vec![0; size];
    let mut rng = Rng::new(seed);
    for segment in image.chunks_mut(MIB / 4) {
        for word in segment[..random].chunks_mut(8) {
            word.copy_from_slice(&rng.draw().to_le_bytes());
        }
    }
    image
}

/// The entries two levels below a repository's `packs`.
fn packs(repository: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| {
        dir.read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    entries(repository.as_ref().join("packs"))
        .flat_map(entries)
        .collect()
}

/// Waits until `find` returns something for the cluster's metadata.
async fn wait_view<T>(
    cluster: &TestCluster,
    what: &str,
    find: impl Fn(&ClusterView) -> Option<T>,
) -> T {
    let found = cli::config::Cluster::find(Some(&cluster.home("cluster.toml"))).unwrap();
    let admin = client::admin::Admin::new(found.control, found.config.id, &found.config.name);
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let view = admin.status().await.map(|status| status.view);
        if let Some(found) = view.as_ref().ok().and_then(&find) {
            return found;
        }
        assert!(
            Instant::now() < until,
            "timed out waiting for {what}: {:#?}",
            view.map(|view| view.backups)
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until the cluster has made all the backups that it was asked for.
async fn wait_backed_up(cluster: &TestCluster) {
    let is_done = |view: &ClusterView| {
        let mut backups = view
            .backups
            .jobs
            .iter()
            .filter(|job| job.work.kind() == "backup");
        backups
            .all(|job| job.state == proto::cluster::JobState::Done)
            .then_some(())
    };
    wait_view(cluster, "the backups", is_done).await;
}
