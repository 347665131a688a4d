//! Renames a volume.

use proto_base::id::VolumeId;
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;

use super::{Answer, Change, Metadata};

impl Metadata {
    /// A session keeps the target name that it opened with, so no session may outlast the old name.
    pub(super) fn rename_volume(
        &mut self,
        id: VolumeId,
        name: String,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        check_name("volume name", &name)?;
        let volume = self.volumes.live(id)?;
        if volume.name == name {
            return Ok(Answer::Volume(id));
        }
        // Target names are case-insensitive.
        let has_name =
            |other: &&VolumeInfo| other.id != id && other.name.eq_ignore_ascii_case(&name);
        if let Some(other) = self
            .volumes
            .iter()
            .filter(|other| !other.is_deleted())
            .find(has_name)
        {
            return Err(Refusal::AlreadyExists {
                kind: ObjectKind::Volume,
                name: other.name.clone(),
            }
            .into());
        }
        if volume.state != VolumeState::Ready {
            return Err(Refused::volume(&volume.name, VolumeIs::In(volume.state)));
        }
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
        // A maintenance session would serve hosts once the volume is exported.
        self.volumes.end_session(id);
        self.cancel_if_orphaned(id, change);
        change.set(&mut self.volumes.get_mut(id)?.name, name);
        Ok(Answer::Volume(id))
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::FeatureLevel;
    use uuid::Uuid;

    use super::*;
    use crate::Command;
    use crate::state::tests::{Bench, VOLUME};

    fn rename(name: &str) -> Command {
        Command::RenameVolume {
            volume: VOLUME,
            name: name.into(),
        }
    }

    fn label(key: &str) -> Command {
        let labels = LabelsChange {
            set: [(key.into(), "v".into())].into(),
            ..Default::default()
        };
        Command::ChangeOptions {
            volume: VOLUME,
            change: Box::new(OptionsChange {
                labels,
                ..Default::default()
            }),
        }
    }

    #[test]
    fn renaming_needs_a_closed_volume_and_a_free_target_name() {
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::LABELS,
        });
        bench.ok(bench.create(VolumeId(Uuid::from_u128(9)), "other", 20));
        assert!(matches!(
            bench.refused(rename("OTHER")),
            Refusal::AlreadyExists { .. }
        ));
        assert!(matches!(
            bench.refused(rename("a:b")),
            Refusal::Invalid { .. }
        ));
        bench.ok(rename("Tank"));
        bench.open("a", false, true);
        bench.ok(rename("Tank"));
        assert!(matches!(
            bench.refused(rename("new")),
            Refusal::InUse { .. }
        ));
        assert_eq!(bench.machine.volumes()[&VOLUME].name, "Tank");
    }

    #[test]
    fn labels_and_renaming_need_level_4_but_ask_nothing_of_gateways() {
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::VOLUME_OPTIONS,
        });
        for command in [rename("new"), label("k")] {
            assert!(
                bench
                    .refused(command)
                    .to_string()
                    .contains("feature level 4")
            );
        }
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::LABELS,
        });
        bench.ok(label("k"));
        assert!(matches!(
            bench.refused(label("two words")),
            Refusal::Invalid { .. }
        ));
        assert_eq!(
            bench.machine.volumes()[&VOLUME].gateway_level(),
            FeatureLevel::BASE
        );
        let mut bytes = bench.machine.encode();
        assert_eq!(Metadata::decode(&bytes).unwrap(), bench.machine);
        bytes[0] = FeatureLevel::VOLUME_OPTIONS.0;
        assert!(Metadata::decode(&bytes).is_err());
    }
}
