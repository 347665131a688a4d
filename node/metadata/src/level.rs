//! The feature level that each command needs, and the rule that admits a command at the cluster's
//! level.

use proto_cluster::cluster::{Pool, Refused, is_library_client};
use proto_cluster::level::FeatureLevel;

use super::state::healing::HealingCommand;
use super::state::resize::ResizeCommand;
use super::state::security::SecurityCommand;
use super::{Command, Metadata};

impl Command {
    /// The lowest feature level that understands this command with the fields that it has set. It
    /// is also the version byte of the log entry.
    pub fn needed_level(&self) -> FeatureLevel {
        // No wildcard: a new command must state its level.
        match self {
            Self::RenameVolume { .. } => FeatureLevel::LABELS,
            Self::CreateVolume { spec, .. } => spec.options.needed_level(),
            Self::ChangeOptions { change, .. } => change.needed_level(),
            Self::RegisterGateway { gateway } if gateway.nvme_portal.is_some() => {
                FeatureLevel::NVME
            }
            Self::OpenSession { gateway, .. } if is_library_client(gateway) => {
                FeatureLevel::LIBRARY_SESSIONS
            }
            Self::Library(_) => FeatureLevel::LIBRARY_SESSIONS,
            Self::Snapshots(command) => command.needed_level(),
            Self::Init { .. }
            | Self::UpdateMember { .. }
            | Self::RegisterGateway { .. }
            | Self::ReplicaReady { .. }
            | Self::ReplicaFailed { .. }
            | Self::ReplicaDeleted { .. }
            | Self::DeleteVolume { .. }
            | Self::ExportVolume { .. }
            | Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::ChangeSet { .. }
            | Self::RecoverVolume { .. }
            | Self::FinishRecovery { .. }
            | Self::ChangeSetting { .. }
            | Self::SetVolume { .. }
            | Self::RemoveGateway { .. } => FeatureLevel::BASE,
            Self::ReportPools { pools, .. } => pools
                .iter()
                .map(Pool::needed_level)
                .max()
                .unwrap_or_default(),
            Self::SetIqnPrefix { .. } => FeatureLevel::IQN_PREFIX,
            Self::Events(command) => command.needed_level(),
            Self::Notifiers(command) => command.needed_level(),
            Self::Reservations(_) => FeatureLevel::RESERVATIONS,
            Self::Partners(command) => command.needed_level(),
            Self::Backups(command) => command.needed_level(),
            Self::Remote(_) => FeatureLevel::REMOTE_GATEWAYS,
            Self::ApiTokens(command) => command.needed_level(),
            Self::Access(command) => command.needed_level(),
            Self::Healing(
                HealingCommand::Relocate { .. } | HealingCommand::StartDegraded { .. },
            ) => FeatureLevel::DEGRADED_CREATION,
            Self::Healing(HealingCommand::Configure(update))
                if update.shutdown_wait_ms.is_some() =>
            {
                FeatureLevel::JOINT_SHUTDOWN
            }
            Self::Healing(HealingCommand::Configure(update))
                if update.background_share.is_some() =>
            {
                FeatureLevel::BACKGROUND_SHARE
            }
            Self::Healing(HealingCommand::DateMaintenance { .. }) => {
                FeatureLevel::MAINTENANCE_DATES
            }
            Self::Healing(HealingCommand::SetGatewayZone { .. }) => FeatureLevel::GATEWAY_ZONES,
            Self::Healing(HealingCommand::StepResize { .. })
            | Self::Resize(ResizeCommand::Want { .. }) => FeatureLevel::RESIZE_MOVES,
            Self::Healing(_) | Self::Resize(_) => FeatureLevel::HEALING,
            Self::Membership(command) => command.needed_level(),
            Self::Security(SecurityCommand::Rotation(_)) => FeatureLevel::CA_ROTATION,
            Self::Security(_) => FeatureLevel::TLS,
            // Level 2 introduced the command. A member that lacks the new level must stop at this
            // entry.
            Self::RaiseFeatureLevel { level } => FeatureLevel(2).max(*level),
        }
    }
}

impl Metadata {
    /// Checks that the cluster's level allows `command`. A member checks this before it proposes a
    /// command, so that older members never see it, and again when it applies the command.
    ///
    /// # Errors
    /// A refusal that names the level that is needed.
    #[doc(hidden)]
    pub fn check_level(&self, command: &Command) -> Result<(), Refused> {
        let needed = command.needed_level();
        match command {
            Command::RaiseFeatureLevel { .. } if needed.is_supported() => Ok(()),
            Command::ReportPools { .. } => self
                .feature_level()
                .check_feature(needed, "this pool report"),
            _ => self.feature_level().check_feature(needed, "this request"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;
    use proto_cluster::cluster::RequestId;
    use uuid::Uuid;

    use super::*;
    use crate::state::tests::{Bench, pool};
    use crate::{Answer, Proposal};

    const RAISE: Command = Command::RaiseFeatureLevel {
        level: FeatureLevel(2),
    };

    fn proposal(n: u128, command: Command) -> Proposal {
        Proposal {
            request: RequestId {
                id: Uuid::from_u128(n),
                since: 0,
            },
            command,
        }
    }

    fn lvm_report() -> Command {
        Command::ReportPools {
            node: NodeId(1),
            pools: vec![Pool {
                detail: Some(Default::default()),
                ..pool(1, "p1", 1 << 30)
            }],
        }
    }

    fn with_field(bytes: &[u8], before: &str) -> Vec<u8> {
        let text = std::str::from_utf8(bytes).unwrap();
        text.replacen(before, &format!(r#""colour":1,{before}"#), 1)
            .into_bytes()
    }

    #[test]
    fn a_command_is_refused_until_the_cluster_reaches_its_level() {
        let mut machine = Bench::ready().machine;
        let mut apply = |n, command| machine.apply(machine.applied() + 1, 1, proposal(n, command));
        let Answer::Refused(refusal) = apply(1, lvm_report()) else {
            panic!("accepted at level 1")
        };
        assert!(
            refusal.to_string().contains("cluster finish-upgrade"),
            "{refusal}"
        );
        assert_eq!(apply(2, RAISE), Answer::Done);
        assert_eq!(
            apply(
                3,
                Command::RaiseFeatureLevel {
                    level: FeatureLevel::BASE
                }
            ),
            Answer::Done
        );
        assert_eq!(
            apply(4, lvm_report()),
            Answer::Done,
            "the level never decreases"
        );
    }

    #[test]
    fn an_entry_has_the_version_of_the_level_that_it_needs() {
        let stored =
            b"\x02{\"request\":{\"id\":\"00000000-0000-0000-0000-000000000001\",\"since\":0},\
                       \"command\":{\"RaiseFeatureLevel\":{\"level\":2}}}";
        assert_eq!(proposal(1, RAISE).encode().unwrap(), stored);
        assert_eq!(Proposal::decode(stored).unwrap(), proposal(1, RAISE));
        let mut report = proposal(1, lvm_report()).encode().unwrap();
        assert_eq!(report[0], 2);
        report[0] = 1;
        assert!(
            Proposal::decode(&report).is_err(),
            "md99 0.1.0 would misread it"
        );
    }

    #[test]
    fn a_snapshot_has_the_version_of_the_cluster_level() {
        let mut bench = Bench::ready();
        assert_eq!(bench.machine.encode()[0], 1);
        bench.ok(RAISE);
        bench.ok(lvm_report());
        let mut bytes = bench.machine.encode();
        assert_eq!(bytes[0], 2);
        assert_eq!(Metadata::decode(&bytes).unwrap(), bench.machine);
        bytes[0] = 1;
        assert!(
            Metadata::decode(&bytes).is_err(),
            "level 1 has no pool detail"
        );
        bytes[0] = FeatureLevel::SUPPORTED.0 + 1;
        assert!(
            Metadata::decode(&bytes)
                .unwrap_err()
                .to_string()
                .contains("install")
        );
    }

    #[test]
    fn unknown_fields_are_refused_and_named() {
        let entry = proposal(1, lvm_report()).encode().unwrap();
        for before in [r#""request""#, r#""pools""#, r#""capacity""#] {
            let error = Proposal::decode(&with_field(&entry, before))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("colour") && error.contains("install"),
                "{error}"
            );
        }
        let snapshot = with_field(&Bench::ready().machine.encode(), r#""chunk_size""#);
        let error = Metadata::decode(&snapshot).unwrap_err().to_string();
        assert!(error.contains("volumes.0.colour"), "{error}");
    }
}
