//! The protocol of a volume's export, as raft stores it.

use proto_cluster::cluster::*;

/// Applies a protocol to a copy of a volume, which [`check`] then validates. Returns true if the
/// protocol is new.
pub(super) fn change(volume: &mut VolumeInfo, protocol: Option<Protocol>) -> Result<bool, Refused> {
    let Some(protocol) = protocol.filter(|protocol| *protocol != volume.protocol()) else {
        return Ok(false);
    };
    // A session keeps the protocol that it opened with.
    check_closed(volume)?;
    volume.options.protocol = protocol;
    // No host of the new protocol could use or release the state that the old one has set. An
    // unfinished sanitize operation is different: it must keep the old data from every host.
    let record = &mut volume.options.scsi.record;
    if record.sanitizing {
        return Err(Refused::volume(&volume.name, VolumeIs::Sanitizing));
    }
    if !is_default(record) {
        *record = UnitRecord {
            version: record.version.saturating_add(1),
            ..UnitRecord::default()
        };
    }
    Ok(true)
}

/// Refuses a volume that is open for hosts or for a library client.
pub(super) fn check_closed(volume: &VolumeInfo) -> Result<(), Refused> {
    if let Some(owner) = volume.session.owner()
        && !volume.is_in_maintenance()
    {
        let gateway = owner.to_owned();
        let epoch = volume.session.epoch;
        return Err(Refusal::InUse {
            volume: volume.name.clone(),
            gateway,
            epoch,
        }
        .into());
    }
    Ok(())
}

/// Validates a volume that is new, changed, or decoded from a snapshot.
pub(super) fn check(volume: &VolumeInfo) -> Result<(), Refused> {
    if volume.protocol() == Protocol::Nvme
        && volume.options.failover.floating_ip.is_some()
        && volume.share().is_none()
    {
        return Err(BadValue::FloatingIpForNvme {
            volume: volume.name.clone(),
        }
        .into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::{FeatureLevel, Software};

    use super::*;
    use crate::state::tests::{Bench, VOLUME, gateway};
    use crate::{Command, Metadata};

    fn bench(level: FeatureLevel) -> Bench {
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel { level });
        bench
    }

    fn change(change: OptionsChange) -> Command {
        Command::ChangeOptions {
            volume: VOLUME,
            change: Box::new(change),
        }
    }

    fn set(protocol: Protocol) -> Command {
        change(OptionsChange {
            protocol: Some(protocol),
            ..Default::default()
        })
    }

    #[test]
    fn nvme_needs_level_4_in_the_cluster_and_in_the_gateway() {
        let mut bench = bench(FeatureLevel::VOLUME_OPTIONS);
        let gateway = GatewayInfo {
            nvme_portal: Some("a:4420".into()),
            ..gateway("a")
        };
        let commands = [set(Protocol::Nvme), Command::RegisterGateway { gateway }];
        for command in commands.clone() {
            assert!(
                bench
                    .refused(command)
                    .to_string()
                    .contains("feature level 4")
            );
        }
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::NVME,
        });
        for command in commands {
            bench.ok(command);
        }
        let old = Software {
            level: FeatureLevel::VOLUME_OPTIONS,
            version: String::new(),
        };
        assert!(
            bench.machine.volumes[&VOLUME]
                .admit_gateway("a", &old)
                .is_err()
        );
        assert_eq!(
            Metadata::decode(&bench.machine.encode()).unwrap(),
            bench.machine
        );
    }

    #[test]
    fn open_volume_keeps_its_protocol() {
        let mut bench = bench(FeatureLevel::NVME);
        bench.open("a", false, true);
        bench.ok(set(Protocol::Iscsi));
        assert!(matches!(
            bench.refused(set(Protocol::Nvme)),
            Refusal::InUse { .. }
        ));
    }

    #[test]
    fn new_protocol_drops_the_registrations_but_not_an_unfinished_sanitize() {
        fn record(bench: &mut Bench) -> &mut UnitRecord {
            &mut bench
                .machine
                .volumes
                .get_mut(VOLUME)
                .unwrap()
                .options
                .scsi
                .record
        }
        let mut bench = bench(FeatureLevel::NVME);
        record(&mut bench)
            .reservations
            .registrations
            .push(Registration {
                nexus: NexusId::default(),
                key: 1,
            });
        record(&mut bench).sanitizing = true;
        assert!(matches!(
            bench.refused(set(Protocol::Nvme)),
            Refusal::WrongState { .. }
        ));
        record(&mut bench).sanitizing = false;
        bench.ok(set(Protocol::Nvme));
        assert_eq!(
            *record(&mut bench),
            UnitRecord {
                version: 1,
                ..UnitRecord::default()
            }
        );
    }

    #[test]
    fn nvme_volume_has_no_floating_address() {
        let mut bench = bench(FeatureLevel::NVME);
        let failover = FailoverChange {
            floating_ip: "10.0.0.9/24".parse().ok(),
            ..Default::default()
        };
        bench.ok(change(OptionsChange {
            failover,
            ..Default::default()
        }));
        assert!(
            bench
                .refused(set(Protocol::Nvme))
                .to_string()
                .contains("only for iSCSI")
        );
    }
}
