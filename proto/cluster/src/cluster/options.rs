//! The options of a volume. Any value other than the default needs feature level 3.
//!
//! Each rule about the options is stated here once. It names every field, so a new option does not
//! compile until each rule has decided on it.

use serde::{Deserialize, Serialize};

use super::*;

/// The options of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: QosOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub write_path: WritePathOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub scsi: ScsiOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: FailoverOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionOptions,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: Labels,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Protocol,
    /// Only in a [`VolumeSpec`]: the volume starts with an empty access list, even on a cluster
    /// without TLS. Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub restricted: bool,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: LinkOptions,
    /// The class of the pools that its replicas belong in. Needs feature level 5.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub class: PoolClass,
    /// Needs feature level 6.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub share: Option<ShareOptions>,
    /// Needs feature level 7.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub locality: LocalityOptions,
}

/// Changes of a volume's options, which are applied together or not at all. The default changes
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionsChange {
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: QosChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub write_path: WritePathChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub scsi: ScsiChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: FailoverChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionChange,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: LabelsChange,
    /// Needs feature level 4, and a volume that no gateway serves at the moment.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Option<Protocol>,
    /// From now on, only the initiators on the access list may log in. Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub restrict: bool,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: LinkChange,
    /// Needs feature level 5.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub class: Option<PoolClass>,
    /// Needs feature level 6.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub share: ShareChange,
    /// Needs feature level 7.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub locality: LocalityChange,
}

#[doc(hidden)]
impl VolumeOptions {
    /// The options of a clone or a restored backup.
    ///
    /// A copy inherits what its contents depend on, its protocol and the settings for performance.
    /// It inherits no labels, and nothing about hosts: no access list, reservation, write
    /// protection, second gateway or share.
    #[must_use]
    pub fn inherited(&self) -> Self {
        let Self {
            qos,
            write_path,
            scsi,
            failover: _,
            encryption,
            labels: _,
            protocol,
            restricted: _,
            links,
            class,
            share: _,
            locality: _,
        } = self;
        Self {
            qos: qos.clone(),
            write_path: write_path.clone(),
            scsi: scsi.inherited(),
            failover: FailoverOptions::default(),
            encryption: encryption.clone(),
            labels: Labels::new(),
            protocol: *protocol,
            restricted: false,
            links: *links,
            class: *class,
            share: None,
            locality: LocalityOptions::default(),
        }
    }

    /// The options after `change`, not yet validated.
    ///
    /// The gateways, their locality, the key slots and the access list stay as they are. Their changes depend on
    /// the cluster's state, so only the metadata applies them.
    #[must_use]
    pub fn changed(&self, change: &OptionsChange) -> Self {
        let OptionsChange {
            qos,
            write_path,
            scsi,
            failover,
            encryption: _,
            labels,
            protocol,
            restrict: _,
            links,
            class,
            share,
            locality: _,
        } = change;
        let mut new_labels = self.labels.clone();
        labels.clone().apply(&mut new_labels);
        Self {
            qos: self.qos.changed(qos),
            write_path: self.write_path.changed(write_path),
            scsi: self.scsi.changed(scsi),
            failover: self.failover.changed(failover),
            encryption: self.encryption.clone(),
            labels: new_labels,
            protocol: protocol.unwrap_or(self.protocol),
            restricted: self.restricted,
            links: self.links.changed(*links),
            class: class.unwrap_or(self.class),
            share: share.applied_to(self.share.as_ref()),
            locality: self.locality.clone(),
        }
    }

    /// How these options differ from `wanted`, in one clause for each setting.
    ///
    /// It ignores the state that hosts and take-overs set. It also ignores the gateways, the keys
    /// and the access list, which a request gives apart from its options.
    pub fn differences(&self, wanted: &Self) -> Vec<String> {
        let mut all = Vec::new();
        if self.qos != wanted.qos {
            all.push("it has other I/O limits".to_owned());
        }
        for ((setting, found), (_, wanted)) in self
            .compared_values()
            .into_iter()
            .zip(wanted.compared_values())
        {
            if found != wanted {
                all.push(format!("{setting} is {found}, not {wanted}"));
            }
        }
        let mut labels = self.labels.clone();
        // The leader adds this label by itself.
        labels.retain(|key, _| key != super::UNVERIFIED_LABEL || wanted.labels.contains_key(key));
        all.extend(label_difference(&labels, &wanted.labels));
        all
    }

    /// The name and the effective value of each setting that has a single value.
    fn compared_values(&self) -> Vec<(&'static str, String)> {
        let Self {
            qos: _,
            write_path: WritePathOptions { path },
            scsi:
                scsi @ ScsiOptions {
                    logical_block_bytes: _,
                    read_only,
                    record: _,
                },
            failover:
                failover @ FailoverOptions {
                    partner: _,
                    swapped: _,
                    replaces: _,
                    initiator_timeout_secs: _,
                    floating_ip,
                },
            encryption: _,
            labels: _,
            protocol,
            restricted: _,
            links:
                links @ LinkOptions {
                    read_from,
                    node_timeout_ms: _,
                },
            class,
            share,
            locality: _,
        } = self;
        vec![
            ("the protocol", protocol.to_string()),
            ("the class", class.to_string()),
            (
                "the share",
                share
                    .as_ref()
                    .map_or("off".to_owned(), ShareOptions::summary),
            ),
            ("the write path", path.to_string()),
            ("read-from", read_from.to_string()),
            ("the node timeout in ms", links.node_timeout().to_string()),
            ("the block size", scsi.block_bytes().to_string()),
            (
                "read-only",
                if *read_only { "on" } else { "off" }.to_owned(),
            ),
            (
                "the floating address",
                floating_ip.map_or("none".to_owned(), |ip| ip.to_string()),
            ),
            (
                "the initiator timeout",
                format!("{} s", failover.initiator_timeout().as_secs()),
            ),
        ]
    }

    /// The lowest feature level that has every option that is set.
    pub fn needed_level(&self) -> FeatureLevel {
        // The ignored fields came with `VOLUME_OPTIONS`. A new field needs a row of its own.
        let Self {
            qos: QosOptions {
                limits: _,
                burst_ms: _,
            },
            write_path: WritePathOptions { path: _ },
            scsi:
                ScsiOptions {
                    logical_block_bytes: _,
                    read_only: _,
                    record: _,
                },
            failover:
                FailoverOptions {
                    partner: _,
                    swapped: _,
                    replaces: _,
                    initiator_timeout_secs: _,
                    floating_ip: _,
                },
            encryption:
                EncryptionOptions {
                    key_id: _,
                    generation: _,
                    slots: _,
                },
            labels,
            protocol,
            restricted,
            links:
                LinkOptions {
                    read_from,
                    node_timeout_ms,
                },
            class,
            share,
            locality,
        } = self;
        highest_used(&[
            (!is_default(locality), FeatureLevel::LOCAL_OWNERS),
            (*protocol != Protocol::Iscsi, FeatureLevel::NVME),
            (*restricted, FeatureLevel::EXCLUSIVE_ACCESS),
            (
                !is_default(read_from) || node_timeout_ms.is_some(),
                FeatureLevel::LINK_OPTIONS,
            ),
            (!is_default(class), FeatureLevel::POOL_CLASSES),
            (
                true,
                share
                    .as_ref()
                    .map(ShareOptions::needed_level)
                    .unwrap_or_default(),
            ),
            (!labels.is_empty(), FeatureLevel::LABELS),
            (!is_default(self), FeatureLevel::VOLUME_OPTIONS),
        ])
    }

    /// The lowest feature level that a gateway must support. An older gateway would ignore an
    /// option: it would serve an NVMe volume over iSCSI, or write plaintext to an encrypted volume.
    /// Only labels, the class and the locality mean nothing to it.
    pub(crate) fn gateway_level(&self) -> FeatureLevel {
        Self {
            labels: Labels::new(),
            class: PoolClass::Auto,
            locality: LocalityOptions::default(),
            ..self.clone()
        }
        .needed_level()
    }
}

impl OptionsChange {
    /// The lowest feature level that has every change that is set.
    #[doc(hidden)]
    pub fn needed_level(&self) -> FeatureLevel {
        // The ignored fields came with `VOLUME_OPTIONS`. A new field needs a row of its own.
        let Self {
            qos: QosChange {
                limits: _,
                burst_ms: _,
            },
            write_path: WritePathChange { path: _ },
            scsi: ScsiChange { read_only: _ },
            failover:
                FailoverChange {
                    owner: _,
                    partner: _,
                    no_partner: _,
                    initiator_timeout_secs: _,
                    floating_ip: _,
                    no_floating_ip: _,
                },
            encryption:
                EncryptionChange {
                    generation: _,
                    add: _,
                    remove: _,
                },
            labels,
            protocol,
            restrict,
            links:
                LinkChange {
                    read_from,
                    node_timeout_ms,
                },
            class,
            share,
            locality,
        } = self;
        highest_used(&[
            (!is_default(locality), FeatureLevel::LOCAL_OWNERS),
            (protocol.is_some(), FeatureLevel::NVME),
            (*restrict, FeatureLevel::EXCLUSIVE_ACCESS),
            (
                read_from.is_some() || node_timeout_ms.is_some(),
                FeatureLevel::LINK_OPTIONS,
            ),
            (class.is_some(), FeatureLevel::POOL_CLASSES),
            (true, share.needed_level()),
            (!is_default(labels), FeatureLevel::LABELS),
            (true, FeatureLevel::VOLUME_OPTIONS),
        ])
    }
}

fn highest_used(levels: &[(bool, FeatureLevel)]) -> FeatureLevel {
    levels
        .iter()
        .filter(|(is_used, _)| *is_used)
        .map(|(_, level)| *level)
        .max()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes every setting that a copy inherits.
    fn tuning() -> OptionsChange {
        OptionsChange {
            qos: QosChange {
                limits: [(LimitKind::Iops, 100)].into(),
                burst_ms: None,
            },
            write_path: WritePathChange {
                path: Some(WritePath::Relay),
            },
            protocol: Some(Protocol::Nvme),
            links: LinkChange {
                read_from: Some(ReadFrom::Any),
                node_timeout_ms: Some(700),
            },
            ..OptionsChange::default()
        }
    }

    /// Changes every setting that a copy does not inherit.
    fn hosts_and_labels() -> OptionsChange {
        let floating_ip = "10.0.0.9/24".parse().ok();
        OptionsChange {
            scsi: ScsiChange {
                read_only: Some(true),
            },
            failover: FailoverChange {
                initiator_timeout_secs: Some(20),
                floating_ip,
                ..FailoverChange::default()
            },
            labels: LabelsChange {
                set: [("team".into(), "db".into())].into(),
                ..LabelsChange::default()
            },
            ..OptionsChange::default()
        }
    }

    #[test]
    fn copy_inherits_tuning_and_format_but_nothing_about_hosts() {
        let mut expected = VolumeOptions::default().changed(&tuning());
        expected.scsi.logical_block_bytes = Some(4096);
        expected.encryption.key_id = Some(Hex([1; 32]));
        let mut origin = expected.changed(&hosts_and_labels());
        origin.restricted = true;
        origin.failover.partner = Some("b".into());
        origin.scsi.record.write_protect = true;
        assert_eq!(origin.inherited(), expected);
    }

    #[test]
    fn empty_change_keeps_every_option() {
        let options = VolumeOptions::default()
            .changed(&tuning())
            .changed(&hosts_and_labels());
        assert_eq!(options.changed(&OptionsChange::default()), options);
    }

    #[test]
    fn every_changed_setting_is_a_difference() {
        let plain = VolumeOptions::default();
        let expected = [
            "it has other I/O limits",
            "the protocol is nvme, not iscsi",
            "the write path is relay, not auto",
            "read-from is any, not nearby",
            "the node timeout in ms is 700, not 1450",
            "read-only is on, not off",
            "the floating address is 10.0.0.9/24, not none",
            "the initiator timeout is 20 s, not 9 s",
            "the labels are team=db, not none",
        ];
        assert_eq!(
            plain
                .changed(&tuning())
                .changed(&hosts_and_labels())
                .differences(&plain),
            expected
        );
    }

    #[test]
    fn explicit_default_and_state_from_hosts_are_no_difference() {
        let mut found = VolumeOptions::default();
        found.failover.initiator_timeout_secs = Some(DEFAULT_INITIATOR_TIMEOUT_SECS);
        found.failover.swapped = true;
        found.scsi.record.version = 3;
        assert!(found.differences(&VolumeOptions::default()).is_empty());
    }

    #[test]
    fn labels_need_a_level_of_the_cluster_but_not_of_the_gateway() {
        let levels = |options: &VolumeOptions| (options.needed_level(), options.gateway_level());
        let mut options = VolumeOptions::default();
        assert_eq!(levels(&options), (FeatureLevel::BASE, FeatureLevel::BASE));
        options.labels.insert("team".into(), "db".into());
        assert_eq!(levels(&options), (FeatureLevel::LABELS, FeatureLevel::BASE));
        options.scsi.read_only = true;
        assert_eq!(
            levels(&options),
            (FeatureLevel::LABELS, FeatureLevel::VOLUME_OPTIONS)
        );
        options.links.read_from = ReadFrom::Any;
        assert_eq!(options.gateway_level(), FeatureLevel::LINK_OPTIONS);
    }
}
