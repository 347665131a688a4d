//! A worker with the node service in a container. The script `worker` describes its namespaces.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use cli_csi::pb::node_client::NodeClient;

use super::*;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/csi/worker");

/// The name of every test's worker.
pub(super) const NODE: &str = "w1";

/// Whether this user and this machine can run a worker. In CI, they must.
pub(super) fn can_run_workers() -> bool {
    let has_devices = ["/dev/fuse", "/dev/loop-control"]
        .iter()
        .all(|device| Path::new(device).exists());
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "--pid", "--fork", "true"]);
    have_root()
        && can(has_devices, "FUSE and loop devices")
        && can(
            probe.output().is_ok_and(|it| it.status.success()),
            "mount and pid namespaces",
        )
        && ["qemu-storage-daemon", "iscsi-inq", "mkfs.ext4", "mkfs.xfs"]
            .into_iter()
            .all(have)
}

/// The worker's namespaces.
struct Host {
    dir: PathBuf,
    unshare: Child,
}

impl Host {
    fn boot(dir: PathBuf) -> Self {
        std::fs::create_dir(&dir).unwrap();
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            SCRIPT,
            "boot",
        ]);
        command
            .arg(&dir)
            .arg(initiator_name(NODE))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut host = Self {
            dir,
            unshare: command.spawn().unwrap(),
        };
        assert!(
            BufReader::new(host.unshare.stdout.take().unwrap())
                .lines()
                .next()
                .is_some(),
            "the worker did not boot"
        );
        host
    }

    fn run(&self, script: &str, args: &[String]) -> Output {
        let pid = self.unshare.id();
        let mut command = Command::new("nsenter");
        command.args([
            &format!("--target={pid}"),
            "--mount",
            &format!("--pid=/proc/{pid}/ns/pid_for_children"),
        ]);
        command
            .args([
                "bash",
                "-euo",
                "pipefail",
                "-c",
                &format!("cd \"$DIR/kubelet\"\n{script}"),
                "worker",
            ])
            .args(args);
        command
            .stdin(Stdio::null())
            .env_clear()
            .env("PATH", "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
            .env("DIR", &self.dir)
            .env("IMAGE", self.dir.join("image"))
            .env("STATE", self.dir.join("state"));
        output(command)
    }

    fn start_driver(&self, storage: &Storage) -> Driver {
        let socket = self.dir.join("csi.sock");
        let mut args = vec![
            SCRIPT.into(),
            "container".into(),
            self.dir.display().to_string(),
            PROGRAM.into(),
        ];
        args.extend(storage.driver_args(&socket));
        let started = self.run(
            &format!(r#"setsid -f "$@" --node {NODE} --enter-host >>"$DIR/log" 2>&1"#),
            &args,
        );
        assert!(started.status.success(), "{}", stderr(&started));
        Driver::connect(storage.runtime.handle(), socket, None)
    }
}

impl Drop for Host {
    // `unshare` must outlive the other processes. Otherwise a dying FUSE server would unmount the
    // file system that it serves.
    fn drop(&mut self) {
        drop(self.unshare.stdin.take());
        _ = self.unshare.wait();
    }
}

/// Its kubelet directory has `staging/VOLUME` and `pods/VOLUME` for each volume.
pub(super) struct Worker {
    pub driver: Driver,
    host: Host,
}

impl Worker {
    pub fn boot(storage: &Storage) -> Self {
        let host = Host::boot(storage.cluster.home(NODE));
        let worker = Self {
            driver: host.start_driver(storage),
            host,
        };
        worker.sh("mkdir staging pods");
        worker
    }

    /// Runs a script that must succeed in the kubelet's directory, and returns its trimmed output.
    /// `$IMAGE` holds the container's programs, and `$STATE` the state of the stand-ins.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let output = self.host.run(script, &[]);
        assert!(
            output.status.success(),
            "{script}: {}{}",
            stdout(&output),
            stderr(&output)
        );
        stdout(&output).trim().to_owned()
    }

    pub fn kill_driver(&self) {
        self.sh(r#"pid=$(<"$DIR/container.pid"); kill -KILL $pid; tail -s 0.02 --pid=$pid -f /dev/null"#);
    }

    pub fn start_driver(&mut self, storage: &Storage) {
        self.driver = self.host.start_driver(storage);
    }

    /// The sources of the mounts at a path in the kubelet's directory.
    pub fn mounts(&self, path: &str) -> Vec<String> {
        let list = self.sh(&format!(
            r#"findmnt -rn -o SOURCE --mountpoint "$PWD/{path}" || true"#
        ));
        list.lines().map(str::to_owned).collect()
    }

    pub fn sessions(&self) -> usize {
        self.sh("ls /sys/class/iscsi_session").lines().count()
    }

    pub fn path(&self, kind: &str, claim: &Claim) -> String {
        format!("{}/kubelet/{kind}/{}", self.host.dir.display(), claim.id)
    }

    pub fn staging(&self, claim: &Claim) -> pb::NodeStageVolumeRequest {
        pb::NodeStageVolumeRequest {
            volume_id: claim.id.clone(),
            publish_context: claim.publish_context.clone(),
            staging_target_path: self.path("staging", claim),
            volume_capability: claim.capability.clone(),
            secrets: claim.secrets.clone(),
            volume_context: claim.volume_context.clone(),
        }
    }

    pub fn stage(&self, claim: &Claim) -> Reply {
        self.sh(&format!("mkdir -p staging/{}", claim.id));
        call!(
            self.driver,
            NodeClient.node_stage_volume(self.staging(claim))
        )
        .map(drop)
    }

    pub fn publishing(&self, claim: &Claim) -> pb::NodePublishVolumeRequest {
        pb::NodePublishVolumeRequest {
            volume_id: claim.id.clone(),
            publish_context: claim.publish_context.clone(),
            staging_target_path: self.path("staging", claim),
            target_path: self.path("pods", claim),
            volume_capability: claim.capability.clone(),
            readonly: claim.is_read_only,
            volume_context: claim.volume_context.clone(),
        }
    }

    pub fn publish(&self, claim: &Claim) -> Reply {
        call!(
            self.driver,
            NodeClient.node_publish_volume(self.publishing(claim))
        )
        .map(drop)
    }

    pub fn unpublish(&self, claim: &Claim) -> Reply {
        let request = pb::NodeUnpublishVolumeRequest {
            volume_id: claim.id.clone(),
            target_path: self.path("pods", claim),
        };
        call!(self.driver, NodeClient.node_unpublish_volume(request)).map(drop)
    }

    pub fn unstage(&self, claim: &Claim) -> Reply {
        let staging_target_path = self.path("staging", claim);
        let request = pb::NodeUnstageVolumeRequest {
            volume_id: claim.id.clone(),
            staging_target_path,
        };
        call!(self.driver, NodeClient.node_unstage_volume(request)).map(drop)
    }

    /// Stages and publishes.
    #[track_caller]
    pub fn start_pod(&self, claim: &Claim) {
        self.stage(claim).unwrap();
        self.publish(claim).unwrap();
    }

    /// Unpublishes and unstages.
    #[track_caller]
    pub fn stop_pod(&self, claim: &Claim) {
        self.unpublish(claim).unwrap();
        self.unstage(claim).unwrap();
    }

    /// Returns the new capacity in bytes.
    pub fn expand(&self, claim: &Claim, mib: i64) -> Reply<i64> {
        let request = pb::NodeExpandVolumeRequest {
            volume_id: claim.id.clone(),
            volume_path: self.path("pods", claim),
            capacity_range: at_least(mib),
            staging_target_path: self.path("staging", claim),
            volume_capability: claim.capability.clone(),
        };
        Ok(call!(self.driver, NodeClient.node_expand_volume(request))?.capacity_bytes)
    }

    pub fn stats(&self, claim: &Claim) -> Reply<pb::NodeGetVolumeStatsResponse> {
        let request = pb::NodeGetVolumeStatsRequest {
            volume_id: claim.id.clone(),
            volume_path: self.path("pods", claim),
            staging_target_path: self.path("staging", claim),
        };
        call!(self.driver, NodeClient.node_get_volume_stats(request))
    }

    /// The usage in bytes.
    pub fn bytes(&self, claim: &Claim) -> pb::VolumeUsage {
        let usage = self.stats(claim).unwrap().usage;
        usage
            .into_iter()
            .find(|usage| usage.unit() == pb::volume_usage::Unit::Bytes)
            .unwrap()
    }

    pub fn is_abnormal(&self, claim: &Claim) -> bool {
        self.stats(claim)
            .unwrap()
            .volume_condition
            .unwrap()
            .abnormal
    }
}
