//! The bodies that create and change volumes, and the operations' requests that they stand for.

use std::collections::BTreeSet;

use client::admin::{CloneVolume, CreateVolume, GatewayRequest, SnapshotName};
use proto::cluster::*;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::exports::{Protocol, gateway_request};
use crate::api::values::{
    Bandwidth, BurstMs, ChunkBytes, Iops, Labels, Name, ReplicaCount, SizeBytes, StripeCount, narrow,
};
use crate::api::{Answer, Code, Problem};

/// The defaults of `cluster create-volume`.
const DEFAULT_REPLICAS: u32 = 3;
const DEFAULT_STRIPES: u32 = 5;
const DEFAULT_CHUNK_BYTES: u32 = 256 << 10;

/// New limits on a volume's I/O. A limit that is left out keeps its value.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LimitsChange {
    iops: Option<Iops>,
    read_iops: Option<Iops>,
    write_iops: Option<Iops>,
    bandwidth: Option<Bandwidth>,
    read_bandwidth: Option<Bandwidth>,
    write_bandwidth: Option<Bandwidth>,
    burst_ms: Option<BurstMs>,
}

fn qos_change(change: Option<LimitsChange>) -> QosChange {
    let change = change.unwrap_or_default();
    let iops = [change.iops, change.read_iops, change.write_iops].map(|rate| rate.map(|it| it.0));
    let bytes = [change.bandwidth, change.read_bandwidth, change.write_bandwidth].map(|rate| rate.map(|it| it.0));
    let rates = LimitKind::ALL.into_iter().zip(iops.into_iter().chain(bytes));
    QosChange {
        limits: rates.filter_map(|(kind, rate)| Some((kind, rate?))).collect(),
        burst_ms: change.burst_ms.map(|it| it.0),
    }
}

/// A volume to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"name": "tank", "size_bytes": 1073741824})))]
pub(super) struct NewVolume {
    name: Name,
    size_bytes: SizeBytes,
    /// The default is 3.
    replicas: Option<ReplicaCount>,
    /// The default is 5.
    stripes: Option<StripeCount>,
    /// The default is 262144.
    chunk_size_bytes: Option<ChunkBytes>,
    /// Writes wait while a mirror has fewer replicas in sync. The default is 1.
    min_in_sync: Option<ReplicaCount>,
    /// If false, every write is durable before it is acknowledged. The default is true.
    write_cache: Option<bool>,
    /// Present logical blocks of 4096 bytes instead of 512. The default is false.
    blocks_4k: Option<bool>,
    /// If false, no gateway serves the volume yet. The default is true.
    export: Option<bool>,
    /// The gateway to serve it. The default is the running gateway with the fewest exports.
    gateway: Option<Name>,
    /// Also serve it from a partner gateway, which takes over if the first is lost. The default is false.
    ha: Option<bool>,
    /// The default is `iscsi`.
    protocol: Option<Protocol>,
    /// If true, the volume admits only the initiators on its access list, which is empty at first. A cluster with TLS
    /// restricts every new volume.
    restricted: Option<bool>,
    limits: Option<LimitsChange>,
    labels: Option<Labels>,
}

impl NewVolume {
    pub fn request(self) -> Answer<CreateVolume> {
        let mut options = VolumeOptions {
            qos: QosOptions::default().changed(&qos_change(self.limits)),
            labels: self.labels.map(|it| it.0).unwrap_or_default(),
            protocol: self.protocol.map(Into::into).unwrap_or_default(),
            restricted: self.restricted == Some(true),
            ..VolumeOptions::default()
        };
        options.scsi.logical_block_bytes = (self.blocks_4k == Some(true)).then_some(4096);
        let spec = VolumeSpec {
            name: self.name.0,
            size: self.size_bytes.0,
            replicas: self.replicas.map_or(DEFAULT_REPLICAS, |it| narrow(it.0)),
            stripes: self.stripes.map_or(DEFAULT_STRIPES, |it| narrow(it.0)),
            chunk_size: self.chunk_size_bytes.map_or(DEFAULT_CHUNK_BYTES, |it| narrow(it.0)),
            min_in_sync: self.min_in_sync.map_or(1, |it| narrow(it.0)),
            write_cache: self.write_cache.unwrap_or(true),
            export: None,
            options,
        };
        Ok(CreateVolume { spec, gateways: gateways(self.export, self.gateway, self.ha)?, encrypted: false })
    }
}

/// A clone to create. It has the snapshot's size and its volume's settings, unless they are given here.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewClone {
    name: Name,
    size_bytes: Option<SizeBytes>,
    replicas: Option<ReplicaCount>,
    min_in_sync: Option<ReplicaCount>,
    /// The default is the fewest that the size allows.
    stripes: Option<StripeCount>,
    write_cache: Option<bool>,
    read_only: Option<bool>,
    protocol: Option<Protocol>,
    /// If true, the clone admits only the initiators on its access list, which is empty at first.
    restricted: Option<bool>,
    /// If false, no gateway serves the clone yet. The default is true.
    export: Option<bool>,
    /// The gateway to serve it. The default is the running gateway with the fewest exports.
    gateway: Option<Name>,
    /// Also serve it from a partner gateway. The default is false.
    ha: Option<bool>,
    limits: Option<LimitsChange>,
    /// A clone inherits no labels.
    labels: Option<Labels>,
}

impl NewClone {
    pub fn request(self, origin: SnapshotName) -> Answer<CloneVolume> {
        let spec = CloneSpec {
            name: self.name.0,
            size: self.size_bytes.map(|it| it.0),
            replicas: self.replicas.map(|it| narrow(it.0)),
            min_in_sync: self.min_in_sync.map(|it| narrow(it.0)),
            stripes: self.stripes.map(|it| narrow(it.0)),
            write_cache: self.write_cache,
            ..CloneSpec::default()
        };
        let options = OptionsChange {
            protocol: self.protocol.map(Into::into),
            restrict: self.restricted == Some(true),
            ..options_change(self.limits, self.read_only, self.labels, BTreeSet::new())
        };
        Ok(CloneVolume { origin, spec, gateways: gateways(self.export, self.gateway, self.ha)?, options })
    }
}

/// Changes of a volume. A setting that is left out keeps its value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct VolumeChange {
    /// A volume cannot shrink.
    pub size_bytes: Option<SizeBytes>,
    /// The job `replicas:VOLUME` then adds or removes replicas.
    pub replicas: Option<ReplicaCount>,
    pub min_in_sync: Option<ReplicaCount>,
    read_only: Option<bool>,
    limits: Option<LimitsChange>,
    /// The labels to add or replace.
    labels: Option<Labels>,
    /// The keys of the labels to remove. They need not exist.
    remove_labels: Option<Vec<String>>,
}

impl VolumeChange {
    pub fn take_options(&mut self) -> OptionsChange {
        let removed = self.remove_labels.take().into_iter().flatten().collect();
        options_change(self.limits.take(), self.read_only, self.labels.take(), removed)
    }
}

fn options_change(
    limits: Option<LimitsChange>,
    read_only: Option<bool>,
    labels: Option<Labels>,
    remove: BTreeSet<String>,
) -> OptionsChange {
    OptionsChange {
        qos: qos_change(limits),
        scsi: ScsiChange { read_only },
        labels: LabelsChange { set: labels.map(|it| it.0).unwrap_or_default(), remove },
        ..OptionsChange::default()
    }
}

fn gateways(export: Option<bool>, gateway: Option<Name>, ha: Option<bool>) -> Answer<Option<GatewayRequest>> {
    let ha = ha.filter(|ha| *ha);
    if export != Some(false) {
        return Ok(Some(gateway_request(gateway, ha)));
    }
    if gateway.is_some() || ha.is_some() {
        return Err(Problem::new(Code::Invalid, "gateway and ha need an export").next("leave them out, or export"));
    }
    Ok(None)
}
