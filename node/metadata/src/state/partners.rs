//! The roles of a volume's two gateways, take-overs between them, and the replacement of a lost
//! gateway.

use proto_base::id::{Epoch, VolumeId};
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartnersCommand {
    /// Swaps the roles, and lets the new owner replace one session without waiting for its lease
    /// (R1).
    TakeOver {
        volume: VolumeId,
        /// The partner.
        gateway: String,
        /// The owner that was found gone. An operator may have replaced it meanwhile.
        from: String,
        /// The session whose owner was found gone. A request that arrives after a newer session is
        /// refused.
        replaces: Epoch,
    },
    /// Gives the role of a lost gateway to another. A new owner waits for the old lease (R1).
    #[doc(hidden)]
    Replace {
        volume: VolumeId,
        /// The owner and any partner, as the leader saw them. An operator or a take-over may have
        /// changed them meanwhile.
        expected: Vec<String>,
        lost: String,
        successor: String,
    },
    /// The owner of the session `epoch` records a step of the volume's share.
    #[doc(hidden)]
    StepShare {
        volume: VolumeId,
        epoch: Epoch,
        step: ShareStep,
    },
}

impl PartnersCommand {
    pub(crate) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::TakeOver { .. } => FeatureLevel::VOLUME_OPTIONS,
            Self::Replace { .. } => FeatureLevel::GATEWAY_REPLACEMENT,
            Self::StepShare { .. } => FeatureLevel::SHARES,
        }
    }
}

/// The partner that a volume keeps when it is exported on `owner`. Naming the partner swaps the
/// roles.
pub(super) fn partner_of(volume: &VolumeInfo, owner: Option<&str>) -> Option<String> {
    let partner = volume.options.failover.partner.clone();
    if partner.is_some() && partner.as_deref() == owner {
        volume.export.clone()
    } else {
        partner
    }
}

/// Sets a volume's gateways. A gateway that stays keeps its portal group tag, because registrations
/// are keyed by it.
pub(super) fn assign(volume: &mut VolumeInfo, owner: Option<String>, partner: Option<String>) {
    let failover = &mut volume.options.failover;
    let is_promoted = owner.is_some() && owner == failover.partner;
    let is_demoted = partner.is_some() && partner == volume.export;
    failover.swapped ^= is_promoted || is_demoted;
    failover.partner = partner;
    if owner != volume.export {
        failover.replaces = None;
    }
    if owner.is_some() {
        // The gateway may export the session that it opened for maintenance.
        volume.healing.maintenance_epoch = None;
    }
    volume.export = owner;
}

impl Metadata {
    pub(super) fn apply_partners(
        &mut self,
        command: PartnersCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        match command {
            PartnersCommand::TakeOver {
                volume,
                gateway,
                from,
                replaces,
            } => self.promote_partner(volume, gateway, from, replaces, change),
            PartnersCommand::Replace {
                volume,
                expected,
                lost,
                successor,
            } => self.replace_gateway(volume, &expected, &lost, successor, change),
            PartnersCommand::StepShare {
                volume,
                epoch,
                step,
            } => self.step_share(volume, epoch, step, change),
        }
    }

    fn step_share(
        &mut self,
        volume: VolumeId,
        epoch: Epoch,
        step: ShareStep,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let any_volume_yields = self.feature_level >= FeatureLevel::JOINT_SHUTDOWN;
        let volume = self.volumes.owned(volume, epoch)?;
        match (step, &mut volume.options.share) {
            (ShareStep::Prepared { checked_ip }, Some(share)) => {
                change.set(&mut share.is_blank, false);
                change.set(&mut share.checked_ip, checked_ip);
            }
            (ShareStep::Yield, share) if share.is_some() || any_volume_yields => {
                // A repeated request must not swap the roles back.
                let is_owner = volume.export.as_deref() == volume.session.owner();
                if is_owner && let Some(partner) = volume.partner().map(str::to_owned) {
                    assign(volume, Some(partner), volume.export.clone());
                    change.mark();
                }
            }
            _ => {
                let volume = volume.name.clone();
                return Err(BadValue::NotAShare { volume }.into());
            }
        }
        Ok(Answer::Done)
    }

    fn replace_gateway(
        &mut self,
        volume: VolumeId,
        expected: &[String],
        lost: &str,
        successor: String,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let id = self.volumes.live(volume)?.id;
        self.gateways.require([&successor])?;
        let volume = self.volumes.get_mut(id)?;
        let is_unchanged = volume.gateways().eq(expected.iter().map(String::as_str));
        if !is_unchanged || !volume.is_served_by(lost) || volume.is_served_by(&successor) {
            return Err(Conflict::GatewaysChanged {
                volume: volume.name.clone(),
                lost: lost.to_owned(),
                successor,
            }
            .into());
        }
        let owner = volume.export.clone();
        let partner = volume.options.failover.partner.clone();
        if owner.as_deref() == Some(lost) {
            assign(volume, Some(successor), partner);
        } else {
            // The owner stays, so its session keeps its kind and its right to replace an older one.
            volume.options.failover.partner = Some(successor);
        }
        change.mark();
        Ok(Answer::Done)
    }

    fn promote_partner(
        &mut self,
        volume: VolumeId,
        gateway: String,
        from: String,
        replaces: Epoch,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let id = self.volumes.live(volume)?.id;
        let volume = self.volumes.get_mut(id)?;
        let epoch = volume.session.epoch;
        if epoch != replaces {
            let gateway = volume.session.owner().unwrap_or_default().to_owned();
            return Err(Refusal::Superseded {
                volume: volume.name.clone(),
                gateway,
                epoch,
            }
            .into());
        }
        if !volume.gateways().eq([from.as_str(), gateway.as_str()]) {
            return Err(Conflict::NotPartner {
                volume: volume.name.clone(),
                owner: from,
                gateway,
            }
            .into());
        }
        // The owner has closed the volume for a library client, which is no failure.
        if let Some(borrower) = volume.borrower() {
            return Err(Refusal::InUse {
                volume: volume.name.clone(),
                gateway: borrower.to_owned(),
                epoch,
            }
            .into());
        }
        assign(volume, Some(gateway), Some(from));
        volume.options.failover.replaces = Some(epoch);
        change.mark();
        Ok(Answer::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::state::tests::{Bench, gateway};

    /// A volume that `a` owns under epoch 1, with the partner `b`.
    fn pair() -> (Bench, VolumeId) {
        let mut bench = Bench::ready();
        let volume = *bench.machine.volumes().keys().next().unwrap();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::VOLUME_OPTIONS,
        });
        bench.ok(Command::RegisterGateway {
            gateway: gateway("c"),
        });
        bench.ok(change(volume, "a", Some("b")));
        bench.open("a", false, true);
        (bench, volume)
    }

    fn change(volume: VolumeId, owner: &str, partner: Option<&str>) -> Command {
        let owner = Some(owner.into());
        let no_partner = partner.is_none();
        let partner = partner.map(Into::into);
        let failover = FailoverChange {
            owner,
            partner,
            no_partner,
            ..Default::default()
        };
        Command::ChangeOptions {
            volume,
            change: Box::new(OptionsChange {
                failover,
                ..Default::default()
            }),
        }
    }

    fn portals(bench: &Bench) -> String {
        let view = bench.machine.view(false);
        view.portals(&view.volumes[0])
            .iter()
            .map(|portal| format!("{}{}", portal.gateway, portal.tag))
            .collect()
    }

    #[test]
    fn gateway_keeps_its_tag_for_as_long_as_it_serves_the_volume() {
        let (mut bench, volume) = pair();
        let export = |gateway: Option<&str>| Command::ExportVolume {
            volume,
            gateway: gateway.map(Into::into),
        };
        for (command, expected) in [
            (export(Some("b")), "b2a1"),
            (export(Some("c")), "c2a1"),
            (change(volume, "b", Some("c")), "b1c2"),
            (export(None), ""),
            (export(Some("a")), "a1c2"),
            (change(volume, "c", None), "c2"),
            (change(volume, "c", Some("a")), "c2a1"),
        ] {
            bench.ok(command);
            assert_eq!(portals(&bench), expected);
        }
    }

    #[test]
    fn successor_inherits_role_and_tag_unless_the_gateways_have_changed() {
        let (mut bench, volume) = pair();
        let replace = |expected: [&str; 2], lost: &str, successor: &str| {
            let expected = expected.map(String::from).into();
            let lost = lost.into();
            let successor = successor.into();
            Command::Partners(PartnersCommand::Replace {
                volume,
                expected,
                lost,
                successor,
            })
        };
        bench.refused(replace(["a", "b"], "b", "c"));
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::GATEWAY_REPLACEMENT,
        });
        bench.refused(replace(["b", "a"], "b", "c"));
        bench.refused(replace(["a", "b"], "b", "a"));
        bench.ok(replace(["a", "b"], "b", "c"));
        assert_eq!(portals(&bench), "a1c2");
        bench.ok(replace(["a", "c"], "a", "b"));
        assert_eq!(portals(&bench), "b1c2");
        assert!(matches!(
            bench.open("b", false, false),
            Answer::Refused(Refusal::InUse { .. })
        ));
    }

    #[test]
    fn take_over_replaces_only_the_epoch_that_it_names() {
        let (mut bench, volume) = pair();
        let take_over = |gateway: &str, epoch| {
            Command::Partners(PartnersCommand::TakeOver {
                volume,
                gateway: gateway.into(),
                from: "a".into(),
                replaces: Epoch(epoch),
            })
        };
        assert!(matches!(
            bench.open("b", false, false),
            Answer::Refused(Refusal::InUse { .. })
        ));
        assert!(matches!(
            bench.refused(take_over("b", 0)),
            Refusal::Superseded { .. }
        ));
        assert!(matches!(
            bench.refused(take_over("c", 1)),
            Refusal::Invalid { .. }
        ));
        bench.ok(take_over("b", 1));
        assert_eq!(portals(&bench), "b2a1");
        assert!(matches!(
            bench.open("c", false, false),
            Answer::Refused(Refusal::InUse { .. })
        ));
        assert!(matches!(
            bench.open("b", false, false),
            Answer::Opened {
                epoch: Epoch(2),
                old_ended: false,
                ..
            }
        ));
        assert!(matches!(
            bench.refused(take_over("a", 1)),
            Refusal::Superseded { .. }
        ));
    }
}
