//! Conversion of the messages in `healing.proto`.

use super::*;

impl TryFrom<pb::HealingView> for HealingView {
    type Error = BadMessage;
    fn try_from(pb: pb::HealingView) -> Checked<Self> {
        let settings = pb
            .settings
            .map_or_else(HealingSettings::default, |settings| HealingSettings {
                rebuild_after_ms: settings.rebuild_after_ms.and_then(present),
                rebuild_limit: settings.rebuild_limit.and_then(present),
                scrub_every_ms: settings.scrub_every_ms.and_then(present),
                background_share: settings.background_share.and_then(present),
                shutdown_wait_ms: settings.shutdown_wait_ms.and_then(present),
            });
        let zone =
            |(node, zone): (u64, String)| check_name("zone", &zone).map(|()| (NodeId(node), zone));
        Ok(Self {
            settings,
            zones: pb.zones.into_iter().map(zone).collect::<Checked<_>>()?,
            maintenance: pb.maintenance.into_iter().map(NodeId).collect(),
            jobs: all(pb.jobs)?,
            maintenance_since_unix_ms: pb
                .maintenance_since_unix_ms
                .into_iter()
                .map(|(node, since)| (NodeId(node), since))
                .collect(),
            gateway_zones: pb
                .gateway_zones
                .into_iter()
                .map(|(gateway, zone)| check_name("zone", &zone).map(|()| (gateway, zone)))
                .collect::<Checked<_>>()?,
        })
    }
}
impl From<HealingView> for pb::HealingView {
    fn from(view: HealingView) -> Self {
        let HealingSettings {
            rebuild_after_ms,
            rebuild_limit,
            scrub_every_ms,
            background_share,
            shutdown_wait_ms,
        } = view.settings;
        Self {
            settings: Some(pb::HealingSettings {
                rebuild_after_ms,
                rebuild_limit,
                scrub_every_ms,
                background_share,
                shutdown_wait_ms,
            }),
            zones: view
                .zones
                .into_iter()
                .map(|(node, zone)| (node.0, zone))
                .collect(),
            maintenance: view.maintenance.into_iter().map(|node| node.0).collect(),
            jobs: into_all(view.jobs),
            maintenance_since_unix_ms: view
                .maintenance_since_unix_ms
                .into_iter()
                .map(|(node, since)| (node.0, since))
                .collect(),
            gateway_zones: view.gateway_zones.into_iter().collect(),
        }
    }
}

impl From<pb::HealingSettings> for SettingsUpdate {
    fn from(
        pb::HealingSettings {
            rebuild_after_ms,
            rebuild_limit,
            scrub_every_ms,
            background_share,
            shutdown_wait_ms,
        }: pb::HealingSettings,
    ) -> Self {
        Self {
            rebuild_after_ms,
            rebuild_limit,
            scrub_every_ms,
            background_share,
            shutdown_wait_ms,
        }
    }
}
impl From<SettingsUpdate> for pb::HealingSettings {
    fn from(
        SettingsUpdate {
            rebuild_after_ms,
            rebuild_limit,
            scrub_every_ms,
            background_share,
            shutdown_wait_ms,
        }: SettingsUpdate,
    ) -> Self {
        Self {
            rebuild_after_ms,
            rebuild_limit,
            scrub_every_ms,
            background_share,
            shutdown_wait_ms,
        }
    }
}

fn place(pb: Option<pb::Place>) -> Checked<Place> {
    let pb = need("place", pb)?;
    Ok(Place {
        node: NodeId(pb.node),
        pool: filled(text("pool", pb.pool)?),
    })
}
impl From<Place> for pb::Place {
    fn from(place: Place) -> Self {
        Self {
            node: place.node.0,
            pool: place.pool.unwrap_or_default(),
        }
    }
}

impl TryFrom<pb::Goal> for Goal {
    type Error = BadMessage;
    fn try_from(pb: pb::Goal) -> Checked<Self> {
        use pb::goal::Kind;
        Ok(match need("goal", pb.kind)? {
            Kind::Drain(drain) => Self::Drain {
                from: place(drain.from)?,
                to: present(drain.to).map(NodeId),
            },
            Kind::MoveReplica(it) => Self::Move {
                replica: replica_id("replica", &it.replica)?,
                to: place(it.to)?,
            },
            Kind::Rebalance(_) => Self::Rebalance,
        })
    }
}
impl From<Goal> for pb::Goal {
    fn from(goal: Goal) -> Self {
        use pb::goal::{Drain, Kind, Move, Rebalance};
        let kind = match goal {
            Goal::Drain { from, to } => Kind::Drain(Drain {
                from: Some(from.into()),
                to: to.map_or(0, |to| to.0),
            }),
            Goal::Move { replica, to } => Kind::MoveReplica(Move {
                replica: replica.into(),
                to: Some(to.into()),
            }),
            Goal::Rebalance => Kind::Rebalance(Rebalance {}),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<pb::Job> for Job {
    type Error = BadMessage;
    fn try_from(
        pb::Job {
            goal,
            started_unix_ms,
            total_bytes,
        }: pb::Job,
    ) -> Checked<Self> {
        Ok(Self {
            goal: need("goal", goal)?.try_into()?,
            started_unix_ms,
            total_bytes,
        })
    }
}
impl From<Job> for pb::Job {
    fn from(
        Job {
            goal,
            started_unix_ms,
            total_bytes,
        }: Job,
    ) -> Self {
        Self {
            goal: Some(goal.into()),
            started_unix_ms,
            total_bytes,
        }
    }
}

impl TryFrom<pb::MirrorChange> for MirrorChange {
    type Error = BadMessage;
    fn try_from(pb: pb::MirrorChange) -> Checked<Self> {
        let cause = pb.cause().try_into()?;
        let replica =
            |id: Option<Vec<u8>>| id.map(|id| replica_id("changed replica", &id)).transpose();
        Ok(Self {
            add: replica(pb.add)?,
            remove: replica(pb.remove)?,
            cause,
        })
    }
}
impl From<MirrorChange> for pb::MirrorChange {
    fn from(change: MirrorChange) -> Self {
        let cause = pb::Cause::from(change.cause).into();
        Self {
            add: change.add.map(Into::into),
            remove: change.remove.map(Into::into),
            cause,
        }
    }
}

impl From<pb::Scrub> for Scrub {
    fn from(
        pb::Scrub {
            started_unix_ms,
            finished_unix_ms,
            regions,
            damaged,
            repaired,
        }: pb::Scrub,
    ) -> Self {
        Self {
            started_unix_ms,
            finished_unix_ms,
            regions,
            damaged,
            repaired,
        }
    }
}
impl From<Scrub> for pb::Scrub {
    fn from(
        Scrub {
            started_unix_ms,
            finished_unix_ms,
            regions,
            damaged,
            repaired,
        }: Scrub,
    ) -> Self {
        Self {
            started_unix_ms,
            finished_unix_ms,
            regions,
            damaged,
            repaired,
        }
    }
}

impl From<pb::VolumeHealing> for VolumeHealing {
    fn from(pb: pb::VolumeHealing) -> Self {
        Self {
            caretaker: filled(pb.caretaker).map(|gateway| Caretaker {
                gateway,
                epoch: Epoch(pb.caretaker_epoch),
            }),
            maintenance_epoch: pb.maintenance_epoch.map(Epoch),
            scrub: pb.scrub.map(Into::into),
            last_scrub: pb.last_scrub.map(Into::into),
        }
    }
}
impl From<VolumeHealing> for pb::VolumeHealing {
    fn from(healing: VolumeHealing) -> Self {
        let (caretaker, caretaker_epoch) = healing
            .caretaker
            .map(|c| (c.gateway, c.epoch.0))
            .unwrap_or_default();
        Self {
            caretaker,
            caretaker_epoch,
            maintenance_epoch: healing.maintenance_epoch.map(|epoch| epoch.0),
            scrub: healing.scrub.map(Into::into),
            last_scrub: healing.last_scrub.map(Into::into),
            // The volume's conversion fills these in from its life cycle.
            claim: String::new(),
            incomplete: false,
        }
    }
}
