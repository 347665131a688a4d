//! The roles of a volume's two gateways, and take-overs between them.

use proto::cluster::*;
use proto::id::{Epoch, VolumeId};
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartnersCommand {
    /// Swaps the roles, and lets the new owner replace one session without waiting for its lease (R1).
    TakeOver {
        volume: VolumeId,
        /// The partner.
        gateway: String,
        /// The owner that was found gone. An operator may have replaced it meanwhile.
        from: String,
        /// The session whose owner was found gone. A request that arrives after a newer session is refused.
        replaces: Epoch,
    },
}

/// The partner that a volume keeps when it is exported on `owner`. Naming the partner swaps the roles.
pub(super) fn partner_of(volume: &VolumeInfo, owner: Option<&str>) -> Option<String> {
    let partner = volume.options.failover.partner.clone();
    if partner.is_some() && partner.as_deref() == owner { volume.export.clone() } else { partner }
}

/// Sets a volume's gateways. A gateway that stays keeps its portal group tag, because registrations are keyed by it.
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
    ) -> Result<Answer, CodedRefusal> {
        let PartnersCommand::TakeOver { volume, gateway, from, replaces } = command;
        let id = self.volumes.live(volume)?.id;
        let volume = self.volumes.get_mut(id)?;
        let epoch = volume.session.epoch;
        if epoch != replaces {
            let gateway = volume.session.owner().unwrap_or_default().to_owned();
            return Err(Refusal::Superseded { volume: volume.name.clone(), gateway, epoch }.into());
        }
        if !volume.gateways().eq([from.as_str(), gateway.as_str()]) {
            let why = format!("{gateway} is not the partner of {from} for volume {}", volume.name);
            return Err(CodedRefusal::new(RefusalCode::Outdated, "gateway", why));
        }
        // The owner has closed the volume for a library client, which is no failure.
        if let Some(borrower) = volume.borrower() {
            return Err(Refusal::InUse { volume: volume.name.clone(), gateway: borrower.to_owned(), epoch }.into());
        }
        assign(volume, Some(gateway), Some(from));
        volume.options.failover.replaces = Some(epoch);
        change.0 = true;
        Ok(Answer::Done)
    }
}

#[cfg(test)]
mod tests {
    use proto::level::FeatureLevel;

    use super::*;
    use crate::metadata::Command;
    use crate::metadata::state::tests::{Bench, gateway};

    /// A volume that `a` owns under epoch 1, with the partner `b`.
    fn pair() -> (Bench, VolumeId) {
        let mut bench = Bench::ready();
        let volume = *bench.machine.volumes().keys().next().unwrap();
        bench.ok(Command::RaiseFeatureLevel { level: FeatureLevel::VOLUME_OPTIONS });
        bench.ok(Command::RegisterGateway { gateway: gateway("c") });
        bench.ok(change(volume, "a", Some("b")));
        bench.open("a", false, true);
        (bench, volume)
    }

    fn change(volume: VolumeId, owner: &str, partner: Option<&str>) -> Command {
        let (owner, no_partner, partner) = (Some(owner.into()), partner.is_none(), partner.map(Into::into));
        let failover = FailoverChange { owner, partner, no_partner, ..Default::default() };
        Command::ChangeOptions { volume, change: Box::new(OptionsChange { failover, ..Default::default() }) }
    }

    fn portals(bench: &Bench) -> String {
        let view = bench.machine.view(false);
        view.portals(&view.volumes[0]).iter().map(|portal| format!("{}{}", portal.gateway, portal.tag)).collect()
    }

    #[test]
    fn gateway_keeps_its_tag_for_as_long_as_it_serves_the_volume() {
        let (mut bench, volume) = pair();
        let export = |gateway: Option<&str>| Command::ExportVolume { volume, gateway: gateway.map(Into::into) };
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
        assert!(matches!(bench.open("b", false, false), Answer::Refused(Refusal::InUse { .. })));
        assert!(matches!(bench.refused(take_over("b", 0)), Refusal::Superseded { .. }));
        assert!(matches!(bench.refused(take_over("c", 1)), Refusal::Invalid { .. }));
        bench.ok(take_over("b", 1));
        assert_eq!(portals(&bench), "b2a1");
        assert!(matches!(bench.open("c", false, false), Answer::Refused(Refusal::InUse { .. })));
        assert!(matches!(bench.open("b", false, false), Answer::Opened { epoch: Epoch(2), old_ended: false, .. }));
        assert!(matches!(bench.refused(take_over("a", 1)), Refusal::Superseded { .. }));
    }
}
