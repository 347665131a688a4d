//! A small Ceph cluster with three copies, exported through tgtd, to compare md99 with.
//!
//! One monitor and three OSDs run on loopback, without authentication, encryption or librbd's
//! cache. A write completes when three OSDs have it. The OSDs use Ceph's settings for SSDs,
//! whatever the disk reports.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::peers::{KillOnDrop, Tgtd, free_port, output};

/// The Debian packages that [`Ceph::start`] needs.
const PACKAGES: &str = "ceph-mon, ceph-osd, ceph-common and tgt-rbd";
const OSDS: usize = 3;
const POOL: &str = "rbd";
const IMAGE: &str = "bench";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Where the OSDs store data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    /// In memory (MemStore).
    Memory,
    /// In a file, with durable writes (BlueStore).
    Disk,
}

/// A Ceph cluster with one image. Dropping it stops the cluster.
pub struct Ceph {
    /// Serves the image.
    pub tgtd: Tgtd,
    daemons: Vec<KillOnDrop>,
    _dir: tempfile::TempDir,
}

impl Ceph {
    /// Starts the cluster with an image of `size` bytes.
    ///
    /// # Errors
    /// A program is missing, or a daemon does not start.
    pub fn start(under: &Path, store: Store, size: u64) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("md99-ceph-")
            .tempdir_in(under)?;
        let monitor = format!("v2:127.0.0.1:{}/0", free_port()?);
        let fsid = uuid::Uuid::new_v4();
        let home = dir.path().display();
        let store = match store {
            Store::Memory => format!(
                "osd_objectstore = memstore\nmemstore_device_bytes = {}",
                size * 2
            ),
            Store::Disk => format!(
                "osd_objectstore = bluestore\nbluestore_block_size = {}\nbluestore_debug_enforce_settings = ssd",
                (size * 2).max(4 << 30)
            ),
        };
        let config = format!(
            "[global]
fsid = {fsid}
mon_host = {monitor}
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
keyring = {home}/keyring
run_dir = {home}
admin_socket =
log_file =
osd_pool_default_size = {OSDS}
osd_crush_chooseleaf_type = 0
osd_pool_default_pg_autoscale_mode = off
rbd_cache = false
[mon.a]
mon_data = {home}/mon
[osd]
osd_data = {home}/osd$id
osd_op_num_shards = 8
osd_op_num_threads_per_shard = 2
{store}
"
        );
        std::fs::write(dir.path().join("ceph.conf"), config)?;
        let run = |words: &str| {
            let mut words = words.split(' ');
            let mut command = Command::new(words.next().expect("a program"));
            output(
                command
                    .args(words)
                    .env("CEPH_CONF", dir.path().join("ceph.conf"))
                    .current_dir(dir.path()),
            )
            .with_context(|| format!("Ceph is in Debian's packages {PACKAGES}"))
        };
        let daemon = |program: &str, id: &str| -> anyhow::Result<KillOnDrop> {
            let mut command = Command::new(program);
            command
                .args(["-f", "-i", id])
                .env("CEPH_CONF", dir.path().join("ceph.conf"))
                .current_dir(dir.path());
            KillOnDrop::start(
                &mut command,
                &dir.path().join(format!("{program}-{id}.log")),
            )
        };
        run("ceph-authtool -C keyring --gen-key -n mon. --cap mon allow")?;
        run("ceph-authtool keyring --gen-key -n client.admin --cap mon allow --cap osd allow")?;
        run(&format!(
            "monmaptool --create --fsid {fsid} --addv a [{monitor}] monmap"
        ))?;
        std::fs::create_dir(dir.path().join("mon"))?;
        run("ceph-mon --mkfs -i a --monmap monmap --keyring keyring")?;
        let mut daemons = vec![daemon("ceph-mon", "a")?];
        for id in 0..OSDS {
            std::fs::create_dir(dir.path().join(format!("osd{id}")))?;
            let uuid = uuid::Uuid::new_v4();
            run(&format!("ceph osd new {uuid} {id}"))?;
            run(&format!("ceph-osd -i {id} --mkfs --osd-uuid {uuid}"))?;
            daemons.push(daemon("ceph-osd", &id.to_string())?);
        }
        let until = Instant::now() + START_TIMEOUT;
        while !run("ceph osd stat")?.contains(&format!("{OSDS} up")) {
            ensure!(Instant::now() < until, "not all OSDs of Ceph came up");
            std::thread::sleep(Duration::from_millis(200));
        }
        run(&format!("ceph osd pool create {POOL} 32 32"))?;
        run(&format!(
            "rbd create --image-feature layering --size {}M {POOL}/{IMAGE}",
            size >> 20
        ))?;
        let image =
            format!("--bstype rbd -b {POOL}/{IMAGE} --bsopts conf={home}/ceph.conf;id=admin");
        let tgtd = Tgtd::start(under, |_| Ok(image))?;
        Ok(Self {
            tgtd,
            daemons,
            _dir: dir,
        })
    }

    /// The pids of all its processes.
    pub fn pids(&self) -> Vec<u32> {
        self.daemons
            .iter()
            .map(KillOnDrop::pid)
            .chain([self.tgtd.pid()])
            .collect()
    }
}
