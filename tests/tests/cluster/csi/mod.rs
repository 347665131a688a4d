//! The CSI driver, called as the sidecars and the kubelet call it.
//!
//! `controller` and `node` test the services, and `failures` the ways in which other drivers have
//! lost data. The tests of the node service need root. `tests/vm/csi` repeats their main path with
//! the kernel's initiators.

/// Calls a method of a driver's service, and waits for the result.
macro_rules! call {
    ($driver:expr, $client:ident.$method:ident($request:expr)) => {
        $driver.wait($client::new($driver.channel.clone()).$method($request))
    };
}

mod controller;
mod expansion;
mod failures;
mod kubernetes;
mod moving;
mod node;
mod shares;
mod specification;
mod unattended;
mod worker;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use cli_csi::pb::controller_client::ControllerClient;
use cli_csi::pb::volume_capability::access_mode::Mode;
use cli_csi::pb::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use cli_csi::pb::{self, VolumeCapability, volume_content_source};
use client::initiator::{self, Options, Session};
use proto::cluster::Chap;
use serde_json::{Value, json};
use tokio::runtime::{Handle, Runtime};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::live::Running;
use crate::live::dashboard::dashboard;
use crate::support::*;

const MIB: i64 = 1 << 20;

type Map = BTreeMap<String, String>;
type Reply<T = ()> = Result<T, Status>;

fn map(pairs: &[(&str, &str)]) -> Map {
    pairs
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()))
        .collect()
}

/// Asserts the code of a refusal, and that its message contains `cause`.
#[track_caller]
fn refused<T: Debug>(reply: Reply<T>, code: Code, cause: &str) {
    let status = reply.expect_err("the call is refused");
    assert!(
        status.code() == code && status.message().contains(cause),
        "expected {code:?} with {cause:?}: {status:?}"
    );
}

fn initiator_name(node: &str) -> String {
    format!("iqn.2026-01.example:{node}")
}

/// The id that the node service of `node` reports.
fn node_id(node: &str) -> String {
    format!("{node},{}", initiator_name(node))
}

fn capability(access_type: AccessType, mode: Mode) -> VolumeCapability {
    VolumeCapability {
        access_type: Some(access_type),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

fn block(mode: Mode) -> VolumeCapability {
    capability(AccessType::Block(BlockVolume {}), mode)
}

fn file_system(fs_type: &str) -> VolumeCapability {
    capability(
        AccessType::Mount(MountVolume {
            fs_type: fs_type.into(),
            ..Default::default()
        }),
        Mode::SingleNodeWriter,
    )
}

fn at_least(mib: i64) -> Option<pb::CapacityRange> {
    Some(pb::CapacityRange {
        required_bytes: mib * MIB,
        limit_bytes: 0,
    })
}

/// A claim of 16 MiB with one replica.
fn request(
    name: &str,
    capability: VolumeCapability,
    parameters: &[(&str, &str)],
) -> pb::CreateVolumeRequest {
    pb::CreateVolumeRequest {
        name: name.into(),
        capacity_range: at_least(16),
        volume_capabilities: vec![capability],
        parameters: map(&[&[("replicas", "1")], parameters].concat()),
        ..Default::default()
    }
}

fn from_snapshot(snapshot_id: &str) -> Option<pb::VolumeContentSource> {
    let source = volume_content_source::SnapshotSource {
        snapshot_id: snapshot_id.into(),
    };
    Some(pb::VolumeContentSource {
        r#type: Some(volume_content_source::Type::Snapshot(source)),
    })
}

fn from_volume(volume_id: &str) -> Option<pb::VolumeContentSource> {
    let source = volume_content_source::VolumeSource {
        volume_id: volume_id.into(),
    };
    Some(pb::VolumeContentSource {
        r#type: Some(volume_content_source::Type::Volume(source)),
    })
}

/// What Kubernetes remembers of a volume and its attachment.
#[derive(Clone, Debug, Default)]
struct Claim {
    id: String,
    capacity_bytes: i64,
    capability: Option<VolumeCapability>,
    volume_context: Map,
    publish_context: Map,
    secrets: Map,
    is_read_only: bool,
}

/// A cluster with its API, and a provisioner's token in a file.
struct Storage {
    api_url: String,
    dashboard: Option<Running>,
    controllers: AtomicU32,
    runtime: Runtime,
    cluster: TestCluster,
}

impl Storage {
    fn new(cluster: TestCluster) -> Self {
        let token = cluster.ok(&["create-api-token", "kubernetes", "--role", "provisioner"]);
        let (dashboard, address) = dashboard(&cluster, &[]);
        Self::with_api(cluster, &token, &address, Some(dashboard))
    }

    /// Only a directory for the driver's files. No cluster runs, and nothing listens at the API's
    /// address.
    fn unreachable() -> Self {
        let cluster = TestCluster::empty();
        std::fs::create_dir(cluster.dir()).unwrap();
        Self::with_api(
            cluster,
            "unused",
            &format!("127.0.0.1:{}", free_ports(1)),
            None,
        )
    }

    fn with_api(
        cluster: TestCluster,
        token: &str,
        address: &str,
        dashboard: Option<Running>,
    ) -> Self {
        std::fs::write(cluster.home("token"), token).unwrap();
        let api_url = format!("http://{}", address.trim_end_matches('/'));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Self {
            api_url,
            dashboard,
            controllers: AtomicU32::new(0),
            runtime,
            cluster,
        }
    }

    fn one_node() -> Self {
        Self::new(TestCluster::one_node(&[]))
    }

    fn two_gateways() -> Self {
        Self::new(TestCluster::one_node(&["--gateways", "2"]))
    }

    fn stop_api(&mut self) {
        self.dashboard = None;
    }

    /// The arguments of `cluster` that all drivers share.
    fn driver_args(&self, socket: &Path) -> Vec<String> {
        let (endpoint, token) = (
            format!("unix://{}", socket.display()),
            self.cluster.home("token"),
        );
        let args = [
            "csi",
            "--endpoint",
            &endpoint,
            "--api",
            &self.api_url,
            "--token-file",
            token.to_str().unwrap(),
        ];
        args.map(str::to_owned).into()
    }

    /// Starts a further controller.
    fn controller(&self) -> Driver {
        let name = format!(
            "controller-{}",
            self.controllers.fetch_add(1, Ordering::Relaxed)
        );
        let socket = self.cluster.home(&format!("{name}.sock"));
        let log = std::fs::File::create(self.cluster.home(&format!("{name}.log"))).unwrap();
        let process = program(&[])
            .args(self.driver_args(&socket))
            .arg("--controller")
            .stderr(log)
            .spawn()
            .unwrap();
        Driver::connect(self.runtime.handle(), socket, Some(process))
    }

    /// The names of all volumes.
    fn volumes(&self) -> Vec<String> {
        let list = self.cluster.json(&["list-volumes", "--json"]);
        let names = list["volumes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|volume| volume["name"].as_str().unwrap().into());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    fn label(&self, claim: &Claim, key: &str) -> Value {
        self.cluster.volume(&claim.id)["labels"][key].clone()
    }

    /// Logs in at a gateway as the initiator of `node`.
    fn log_in(
        &self,
        gateway: &str,
        claim: &Claim,
        node: &str,
        chap: Option<Chap>,
    ) -> Result<Disk, initiator::Error> {
        let options = Options {
            initiator: initiator_name(node),
            chap,
            ..Options::new(client::iscsi::iqn(&claim.id))
        };
        let session = self
            .runtime
            .block_on(Session::connect(self.cluster.portal(gateway), &options))?;
        Ok(Disk {
            session,
            runtime: self.runtime.handle().clone(),
        })
    }

    /// The volume as `node` sees it through its owner.
    fn disk(&self, claim: &Claim, node: &str) -> Disk {
        let owner = self.cluster.volume(&claim.id)["export"]
            .as_str()
            .expect("an export")
            .to_owned();
        self.log_in(&owner, claim, node, None).unwrap()
    }
}

/// The first sector of a volume, over iSCSI.
struct Disk {
    session: Session,
    runtime: Handle,
}

impl Disk {
    fn write(&self, byte: u8) -> Result<(), initiator::Error> {
        self.runtime
            .block_on(self.session.write(0, Bytes::from(vec![byte; 512]), true))
    }

    /// Reads the capacity first, as a host does that has found a new disk.
    fn identified(self) -> Self {
        self.runtime
            .block_on(self.session.read_capacity16())
            .unwrap();
        self
    }

    fn read(&self) -> u8 {
        self.runtime.block_on(self.session.read(0, 1)).unwrap()[0]
    }
}

/// A client of one driver process.
struct Driver {
    channel: Channel,
    socket: PathBuf,
    runtime: Handle,
    /// `None` in a worker, which ends its processes itself.
    process: Option<Child>,
}

impl Driver {
    fn connect(runtime: &Handle, socket: PathBuf, process: Option<Child>) -> Self {
        let connect = || {
            runtime
                .block_on(cli_csi::connect(&socket))
                .map_err(|error| format!("{error:?}"))
        };
        let channel = wait_until("the driver to listen", connect);
        Self {
            channel,
            socket,
            runtime: runtime.clone(),
            process,
        }
    }

    fn wait<T>(&self, call: impl Future<Output = Reply<Response<T>>>) -> Reply<T> {
        let reply = self
            .runtime
            .block_on(async { tokio::time::timeout(WAIT_TIMEOUT, call).await });
        reply.expect("the driver answers").map(Response::into_inner)
    }

    fn create(&self, request: pb::CreateVolumeRequest) -> Reply<Claim> {
        let capability = request.volume_capabilities.first().cloned();
        let source = request.volume_content_source.clone();
        let volume = call!(self, ControllerClient.create_volume(request))?
            .volume
            .unwrap();
        assert_eq!(volume.content_source, source);
        let pb::Volume {
            volume_id: id,
            capacity_bytes,
            volume_context,
            ..
        } = volume;
        Ok(Claim {
            id,
            capacity_bytes,
            capability,
            volume_context,
            ..Claim::default()
        })
    }

    fn delete(&self, claim: &Claim) -> Reply {
        call!(
            self,
            ControllerClient.delete_volume(pb::DeleteVolumeRequest {
                volume_id: claim.id.clone()
            })
        )
        .map(drop)
    }

    /// Returns the claim with the context of its attachment.
    fn attach(&self, claim: &Claim, node_id: &str) -> Reply<Claim> {
        let request = pb::ControllerPublishVolumeRequest {
            volume_id: claim.id.clone(),
            node_id: node_id.into(),
            volume_capability: claim.capability.clone(),
            readonly: claim.is_read_only,
            secrets: claim.secrets.clone(),
            volume_context: claim.volume_context.clone(),
        };
        let publish_context =
            call!(self, ControllerClient.controller_publish_volume(request))?.publish_context;
        Ok(Claim {
            publish_context,
            ..claim.clone()
        })
    }

    /// Creates a volume, and attaches it to `node`.
    fn attached(&self, request: pb::CreateVolumeRequest, node: &str) -> Claim {
        self.attach(&self.create(request).unwrap(), &node_id(node))
            .unwrap()
    }

    fn detach(&self, claim: &Claim, node_id: &str) -> Reply {
        let request = pb::ControllerUnpublishVolumeRequest {
            volume_id: claim.id.clone(),
            node_id: node_id.into(),
        };
        call!(self, ControllerClient.controller_unpublish_volume(request)).map(drop)
    }

    fn expand(&self, claim: &Claim, mib: i64) -> Reply<pb::ControllerExpandVolumeResponse> {
        let request = pb::ControllerExpandVolumeRequest {
            volume_id: claim.id.clone(),
            capacity_range: at_least(mib),
            volume_capability: claim.capability.clone(),
        };
        call!(self, ControllerClient.controller_expand_volume(request))
    }

    fn snapshot(&self, claim: &Claim, name: &str) -> Reply<pb::Snapshot> {
        let request = pb::CreateSnapshotRequest {
            source_volume_id: claim.id.clone(),
            name: name.into(),
            parameters: Map::new(),
        };
        Ok(call!(self, ControllerClient.create_snapshot(request))?
            .snapshot
            .unwrap())
    }

    fn delete_snapshot(&self, snapshot_id: &str) -> Reply {
        let request = pb::DeleteSnapshotRequest {
            snapshot_id: snapshot_id.into(),
        };
        call!(self, ControllerClient.delete_snapshot(request)).map(drop)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            _ = process.kill();
            _ = process.wait();
        }
    }
}

/// Runs `work` for all items in parallel.
fn at_once<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items
            .iter()
            .map(|item| scope.spawn(|| work(item)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}
