//! The bodies that create and change volumes, and the operations' requests that they stand for.
//!
//! Each conversion names every field on both sides, so a new setting does not compile until the API offers or declines it.

use client::admin::{CloneVolume, CreateVolume, SnapshotName};
use proto::cluster::*;
use serde::Deserialize;
use utoipa::ToSchema;

use super::choices::{ReadFrom, WritePath};
use crate::api::Answer;
use crate::api::exports::{Protocol, gateways};
use crate::api::keys::Secret;
use crate::api::membership::PoolClass;
use crate::api::values::{
    Bandwidth, BurstMs, ChunkBytes, InitiatorTimeoutSecs, Iops, Labels, Name, NodeTimeoutMs, ReplicaCount, SizeBytes,
    StripeCount, narrow,
};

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
    /// The default is one for each pool of a node, up to 5, or more if the size needs them.
    stripes: Option<StripeCount>,
    /// The default is 1048576.
    chunk_size_bytes: Option<ChunkBytes>,
    /// Writes wait while a mirror has fewer replicas in sync. The default is 1.
    min_in_sync: Option<ReplicaCount>,
    /// If true, the request fails instead of creating a degraded volume while nodes are down. The default is false.
    pub require_all_replicas: Option<bool>,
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
    /// The default is `auto`.
    class: Option<PoolClass>,
    /// The default is `iscsi`.
    protocol: Option<Protocol>,
    /// If true, the volume admits only the initiators on its access list, which is empty at first. A cluster with TLS
    /// restricts every new volume.
    restricted: Option<bool>,
    limits: Option<LimitsChange>,
    /// The default is `auto`.
    write_path: Option<WritePath>,
    /// The default is `nearby`.
    read_from: Option<ReadFrom>,
    /// The default is 1450.
    node_timeout_ms: Option<NodeTimeoutMs>,
    initiator_timeout_secs: Option<InitiatorTimeoutSecs>,
    /// No initiator may write.
    read_only: Option<bool>,
    /// Encrypts the volume. Only the gateways on the server's own host get its key.
    pub secret: Option<Secret>,
    labels: Option<Labels>,
}

impl NewVolume {
    pub fn request(self) -> Answer<CreateVolume> {
        let Self {
            name,
            size_bytes,
            replicas,
            stripes,
            chunk_size_bytes,
            min_in_sync,
            write_cache,
            blocks_4k,
            // The handler passes it to `Admin`.
            require_all_replicas: _,
            export,
            gateway,
            ha,
            protocol,
            restricted,
            limits,
            write_path,
            class,
            read_from,
            node_timeout_ms,
            initiator_timeout_secs,
            read_only,
            secret: _,
            labels,
        } = self;
        let block_bytes = if blocks_4k == Some(true) { 4096 } else { ScsiOptions::DEFAULT_BLOCK_BYTES };
        let options = VolumeOptions {
            qos: QosOptions::default().changed(&qos_change(limits)),
            write_path: WritePathOptions::default().changed(&write_path_change(write_path)),
            scsi: ScsiOptions::new(block_bytes, read_only == Some(true)),
            labels: labels.map(|it| it.0).unwrap_or_default(),
            protocol: protocol.map(Into::into).unwrap_or_default(),
            restricted: restricted == Some(true),
            links: LinkOptions::default().changed(link_change(read_from, node_timeout_ms)),
            class: class.map(Into::into).unwrap_or_default(),
            // `ha` chooses the partner.
            failover: FailoverOptions {
                initiator_timeout_secs: initiator_timeout_secs.map(|it| narrow(it.0)),
                ..FailoverOptions::default()
            },
            // The handler makes the first slot from the secret.
            encryption: EncryptionOptions::default(),
        };
        let spec = VolumeSpec {
            name: name.0,
            size: size_bytes.0,
            replicas: replicas.map_or(VolumeSpec::DEFAULT_REPLICAS, |it| narrow(it.0)),
            stripes: stripes.map_or(VolumeSpec::AUTO, |it| narrow(it.0)),
            chunk_size: chunk_size_bytes.map_or(VolumeSpec::AUTO, |it| narrow(it.0)),
            min_in_sync: min_in_sync.map_or(VolumeSpec::DEFAULT_MIN_IN_SYNC, |it| narrow(it.0)),
            write_cache: write_cache.unwrap_or(VolumeSpec::DEFAULT_WRITE_CACHE),
            export: None,
            options,
        };
        Ok(CreateVolume { spec, gateways: gateways(export, gateway, ha)?, encrypted: false })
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
    /// If true, the request fails instead of creating a degraded volume while nodes are down. The default is false.
    pub require_all_replicas: Option<bool>,
    /// The default is the fewest that the size allows.
    stripes: Option<StripeCount>,
    chunk_size_bytes: Option<ChunkBytes>,
    class: Option<PoolClass>,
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
    write_path: Option<WritePath>,
    read_from: Option<ReadFrom>,
    node_timeout_ms: Option<NodeTimeoutMs>,
    initiator_timeout_secs: Option<InitiatorTimeoutSecs>,
    /// Unlocks the clone of an encrypted volume, on the gateways on the server's own host.
    pub secret: Option<Secret>,
    /// A clone inherits no labels.
    labels: Option<Labels>,
}

impl NewClone {
    pub fn request(self, origin: SnapshotName) -> Answer<CloneVolume> {
        let Self {
            name,
            size_bytes,
            replicas,
            min_in_sync,
            // The handler passes it to `Admin`.
            require_all_replicas: _,
            stripes,
            chunk_size_bytes,
            write_cache,
            read_only,
            protocol,
            restricted,
            export,
            gateway,
            ha,
            limits,
            write_path,
            class,
            read_from,
            node_timeout_ms,
            initiator_timeout_secs,
            secret: _,
            labels,
        } = self;
        let spec = CloneSpec {
            name: name.0,
            size: size_bytes.map(|it| it.0),
            replicas: replicas.map(|it| narrow(it.0)),
            min_in_sync: min_in_sync.map(|it| narrow(it.0)),
            stripes: stripes.map(|it| narrow(it.0)),
            write_cache,
            chunk_size: chunk_size_bytes.map(|it| narrow(it.0)),
            // `plan_clone` fills these in.
            export: None,
            options: OptionsChange::default(),
        };
        let options = OptionsChange {
            qos: qos_change(limits),
            write_path: write_path_change(write_path),
            scsi: ScsiChange { read_only },
            labels: labels_change(labels, None),
            protocol: protocol.map(Into::into),
            restrict: restricted == Some(true),
            links: link_change(read_from, node_timeout_ms),
            class: class.map(Into::into),
            failover: failover_change(initiator_timeout_secs),
            encryption: EncryptionChange::default(),
        };
        Ok(CloneVolume { origin, spec, gateways: gateways(export, gateway, ha)?, options })
    }
}

/// Changes of a volume. A setting that is left out keeps its value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct VolumeChange {
    /// A volume cannot shrink.
    size_bytes: Option<SizeBytes>,
    /// The job `replicas:VOLUME` then adds or removes replicas.
    replicas: Option<ReplicaCount>,
    min_in_sync: Option<ReplicaCount>,
    read_only: Option<bool>,
    limits: Option<LimitsChange>,
    write_path: Option<WritePath>,
    read_from: Option<ReadFrom>,
    node_timeout_ms: Option<NodeTimeoutMs>,
    initiator_timeout_secs: Option<InitiatorTimeoutSecs>,
    /// The replicas then move to pools of this class, while the volume stays in service.
    class: Option<PoolClass>,
    /// Limits what a resync compares.
    resync_limit: Option<Bandwidth>,
    /// Refuse to delete, roll back or overwrite the volume. Only an admin may change it.
    pub protect: Option<bool>,
    /// The labels to add or replace.
    labels: Option<Labels>,
    /// The keys of the labels to remove. They need not exist.
    remove_labels: Option<Vec<String>>,
}

/// The operations that a [`VolumeChange`] stands for, in their order.
pub(super) struct Steps {
    pub size: Option<u64>,
    pub replicas: Option<u32>,
    pub min_in_sync: Option<u32>,
    /// 0 is no limit.
    pub resync_limit: Option<u64>,
    pub options: OptionsChange,
}

impl VolumeChange {
    pub fn steps(self) -> Steps {
        let Self {
            size_bytes,
            replicas,
            min_in_sync,
            read_only,
            limits,
            write_path,
            class,
            read_from,
            node_timeout_ms,
            initiator_timeout_secs,
            resync_limit,
            labels,
            remove_labels,
            protect: _,
        } = self;
        let options = OptionsChange {
            qos: qos_change(limits),
            write_path: write_path_change(write_path),
            scsi: ScsiChange { read_only },
            labels: labels_change(labels, remove_labels),
            links: link_change(read_from, node_timeout_ms),
            class: class.map(Into::into),
            // The routes for the export and the access list change these.
            protocol: None,
            restrict: false,
            failover: failover_change(initiator_timeout_secs),
            // The routes for keys change these.
            encryption: EncryptionChange::default(),
        };
        Steps {
            size: size_bytes.map(|it| it.0),
            replicas: replicas.map(|it| narrow(it.0)),
            min_in_sync: min_in_sync.map(|it| narrow(it.0)),
            resync_limit: resync_limit.map(|it| it.0),
            options,
        }
    }
}

fn write_path_change(path: Option<WritePath>) -> WritePathChange {
    WritePathChange { path: path.map(Into::into) }
}

fn link_change(read_from: Option<ReadFrom>, node_timeout_ms: Option<NodeTimeoutMs>) -> LinkChange {
    LinkChange { read_from: read_from.map(Into::into), node_timeout_ms: node_timeout_ms.map(|it| narrow(it.0)) }
}

fn failover_change(timeout: Option<InitiatorTimeoutSecs>) -> FailoverChange {
    FailoverChange { initiator_timeout_secs: timeout.map(|it| narrow(it.0)), ..FailoverChange::default() }
}

fn labels_change(set: Option<Labels>, remove: Option<Vec<String>>) -> LabelsChange {
    LabelsChange { set: set.map(|it| it.0).unwrap_or_default(), remove: remove.into_iter().flatten().collect() }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use utoipa::PartialSchema;

    use super::*;

    fn tuned<T: DeserializeOwned>(mut body: Value) -> T {
        body["write_path"] = json!("relay");
        body["read_from"] = json!("any");
        body["class"] = json!("hdd");
        body["node_timeout_ms"] = json!(700);
        serde_json::from_value(body).unwrap()
    }

    #[test]
    fn every_body_carries_the_settings_of_the_data_path() {
        let origin = SnapshotName { volume: "tank".into(), name: "monday".into() };
        let volume = tuned::<NewVolume>(json!({"name": "tank", "size_bytes": 4096})).request().unwrap();
        let clone = tuned::<NewClone>(json!({"name": "test"})).request(origin).unwrap();
        let change = tuned::<VolumeChange>(json!({})).steps();
        let plain = VolumeOptions::default();
        let expected = [
            "the class is hdd, not auto",
            "the write path is relay, not auto",
            "read-from is any, not nearby",
            "the node timeout in ms is 700, not 1450",
        ];
        for options in [volume.spec.options, plain.changed(&clone.options), plain.changed(&change.options)] {
            assert_eq!(options.differences(&plain), expected);
        }
    }

    #[test]
    fn values_outside_a_setting_are_refused() {
        for body in [json!({"node_timeout_ms": 599}), json!({"node_timeout_ms": 4001}), json!({"read_from": "far"})] {
            assert!(serde_json::from_value::<VolumeChange>(body.clone()).is_err(), "{body}");
        }
    }

    #[test]
    fn document_states_the_real_defaults() {
        let body: NewVolume = serde_json::from_value(json!({"name": "tank", "size_bytes": 4096})).unwrap();
        let spec = body.request().unwrap().spec;
        let schema = json!(NewVolume::schema());
        for (field, default) in [
            ("replicas", spec.replicas.to_string()),
            ("chunk_size_bytes", VolumeSpec::DEFAULT_CHUNK_BYTES.to_string()),
            ("min_in_sync", spec.min_in_sync.to_string()),
            ("write_cache", spec.write_cache.to_string()),
            ("protocol", format!("`{}`", spec.options.protocol)),
            ("write_path", format!("`{}`", spec.options.write_path.path)),
            ("read_from", format!("`{}`", spec.options.links.read_from)),
            ("node_timeout_ms", spec.options.links.node_timeout().to_string()),
        ] {
            let described = schema["properties"][field].to_string();
            assert!(described.contains(&format!("The default is {default}.")), "{field}: {described}");
        }
    }
}
