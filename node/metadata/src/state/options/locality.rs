//! The operator's choice of an owner, the condition of an automatic move, and the record of a live
//! migration.

use proto_cluster::check::check_name;
use proto_cluster::cluster::*;

/// Refuses an automatic move that was planned for other gateways or other hosts.
pub(super) fn check_plan(volume: &VolumeInfo, change: &LocalityChange) -> Result<(), Refused> {
    let Some(planned_for) = &change.planned_for else {
        return Ok(());
    };
    if volume.has_fixed_owner() || *planned_for != GatewaysAndHosts::of(volume) {
        let volume = volume.name.clone();
        return Err(Conflict::MoveOvertaken { volume }.into());
    }
    Ok(())
}

/// Applies `change` to a copy of a volume that has its new gateways.
pub(super) fn change(volume: &mut VolumeInfo, change: &LocalityChange) -> Result<(), Refused> {
    let locality = &mut volume.options.locality;
    if let Some(is_fixed) = change.fix_owner {
        // The operator's partner stays too.
        *locality = LocalityOptions {
            chosen_owner: volume.export.clone().filter(|_| is_fixed),
            migration: locality.migration.take().filter(|_| !is_fixed),
        };
    }
    if let Some(migration) = &change.migration {
        check_name("partner", &migration.partner)?;
        check_name("former partner", &migration.former_partner)?;
        if volume.access.entry(&migration.initiator).is_none() {
            let volume = volume.name.clone();
            return Err(Conflict::UnknownInitiator { volume }.into());
        }
        locality.migration = Some(migration.clone());
    }
    Ok(())
}

/// Updates a copy of a volume whose access list has gained or lost a name.
pub(in crate::state) fn follow_hosts(volume: &mut VolumeInfo) {
    let access = &volume.access;
    let locality = &mut volume.options.locality;
    locality.chosen_owner = None;
    locality.migration.take_if(|migration| {
        access.entries.len() < 2 || access.entry(&migration.initiator).is_none()
    });
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::FeatureLevel;
    use serde_json::Value;

    use super::*;
    use crate::Command;
    use crate::state::Metadata;
    use crate::state::access::AccessCommand;
    use crate::state::fixtures::{Bench, VOLUME, gateway};

    const STORED: &str = include_str!("../../../../../tests/fixtures/raft-level-7-locality.json");
    const SOURCE: &str = "iqn.source";
    const TARGET: &str = "iqn.target";

    fn command(change: OptionsChange) -> Command {
        Command::ChangeOptions {
            volume: VOLUME,
            change: Box::new(change),
        }
    }

    fn export(owner: &str, partner: Option<&str>, locality: LocalityChange) -> Command {
        command(OptionsChange {
            failover: FailoverChange {
                owner: Some(owner.into()),
                partner: partner.map(Into::into),
                ..FailoverChange::default()
            },
            locality,
            ..OptionsChange::default()
        })
    }

    fn allow(initiator: &str) -> Command {
        Command::Access(AccessCommand::Allow {
            volume: VOLUME,
            entry: AccessEntry {
                initiator: initiator.into(),
                ..AccessEntry::default()
            },
        })
    }

    fn revoke(initiator: &str) -> Command {
        Command::Access(AccessCommand::Revoke {
            volume: VOLUME,
            initiator: initiator.into(),
        })
    }

    fn volume(bench: &Bench) -> &VolumeInfo {
        &bench.machine.volumes()[&VOLUME]
    }

    /// `a` owns the volume, `b` is the partner, and [`SOURCE`] is admitted.
    fn pair() -> Bench {
        let mut bench = Bench::ready();
        let level = FeatureLevel::LOCAL_OWNERS;
        bench.ok(Command::RaiseFeatureLevel { level });
        let gateway = gateway("c");
        bench.ok(Command::RegisterGateway { gateway });
        bench.ok(export("a", Some("b"), LocalityChange::default()));
        bench.ok(allow(SOURCE));
        bench
    }

    /// The stored changes: the start of a migration to `c`, and then an operator's choice.
    fn stored_change(number: usize) -> OptionsChange {
        let stored: Value = serde_json::from_str(STORED).unwrap();
        let json = &stored["changes"][number];
        let change = proto_cluster::json::from_stored(json.to_string().as_bytes()).unwrap();
        assert_eq!(&serde_json::to_value(&change).unwrap(), json);
        change
    }

    #[test]
    fn changes_and_state_keep_their_stored_form_and_need_level_7() {
        let stored: Value = serde_json::from_str(STORED).unwrap();
        let mut bench = pair();
        bench.ok(allow(TARGET));
        for (number, state) in stored["states"].as_array().unwrap().iter().enumerate() {
            let command = command(stored_change(number));
            assert_eq!(command.needed_level(), FeatureLevel(7));
            bench.ok(command);
            let locality = &volume(&bench).options.locality;
            assert_eq!(&serde_json::to_value(locality).unwrap(), state);
            let mut bytes = bench.machine.encode();
            assert_eq!(Metadata::decode(&bytes).unwrap(), bench.machine);
            bytes[0] = 6;
            assert!(Metadata::decode(&bytes).is_err());
        }
    }

    #[test]
    fn a_migration_ends_when_either_host_leaves() {
        for leaving in [TARGET, SOURCE] {
            let mut bench = pair();
            bench.ok(allow(TARGET));
            bench.ok(command(stored_change(0)));
            bench.ok(revoke(leaving));
            assert_eq!(volume(&bench).partner(), Some("c"));
            assert_eq!(volume(&bench).options.locality, LocalityOptions::default());
        }
    }

    #[test]
    fn a_late_automatic_swap_is_refused() {
        for overtaking in [
            allow(TARGET),
            export("a", Some("c"), LocalityChange::default()),
            command(stored_change(1)),
        ] {
            let mut bench = pair();
            let swap = export("b", None, LocalityChange::automatic(volume(&bench)));
            bench.ok(overtaking);
            bench.refused(swap);
            assert_eq!(volume(&bench).export.as_deref(), Some("a"));
        }
    }

    #[test]
    fn a_choice_outlasts_a_swap_and_new_secrets_but_not_a_new_host() {
        let mut bench = pair();
        bench.ok(command(stored_change(1)));
        bench.ok(export("b", None, LocalityChange::default()));
        bench.ok(allow(SOURCE));
        assert!(volume(&bench).has_fixed_owner());
        bench.ok(allow(TARGET));
        assert!(!volume(&bench).has_fixed_owner());
    }
}
