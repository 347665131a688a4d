//! Commands of library clients: borrowing a volume from its gateways, and marking an unfinished
//! import.

use proto_base::id::{Epoch, VolumeId};
use proto_cluster::cluster::*;
use serde::{Deserialize, Serialize};

use crate::state::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LibraryCommand {
    /// Reserves the volume for `client`, until it has closed its session. The gateways close the
    /// volume, and its export stays.
    Claim { volume: VolumeId, client: String },
    /// Ends the claim and the session of `client`, if it has either. The leader proposes this for a
    /// silent borrower.
    DropClaim { volume: VolumeId, client: String },
    /// The session `epoch` is about to write an image, or has made all of it durable.
    SetIncomplete {
        volume: VolumeId,
        epoch: Epoch,
        incomplete: bool,
    },
    /// An operator accepts what an unfinished import has left.
    AcceptIncomplete { volume: VolumeId },
}

pub(super) fn in_use(volume: &VolumeInfo, owner: &str) -> Refused {
    Refusal::InUse {
        volume: volume.name.clone(),
        gateway: owner.to_owned(),
        epoch: volume.session.epoch,
    }
    .into()
}

impl Metadata {
    pub(in crate::state) fn apply_library(
        &mut self,
        command: LibraryCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        match command {
            LibraryCommand::Claim { volume, client } => {
                let volume = self.volumes.get_mut(self.volumes.live(volume)?.id)?;
                if let Some(other) = volume
                    .lifecycle
                    .claim
                    .as_ref()
                    .filter(|other| **other != client)
                {
                    return Err(in_use(volume, other));
                }
                change.set(&mut volume.lifecycle.claim, Some(client));
            }
            LibraryCommand::DropClaim { volume: id, client } => {
                let volume = self.volumes.get_mut(id)?;
                if volume.lifecycle.claim.as_ref() == Some(&client) {
                    change.set(&mut volume.lifecycle.claim, None);
                }
                if volume.session.library_client() == Some(&client) {
                    change.set(
                        &mut volume.session.state,
                        SessionState::Closed {
                            gateway: client,
                            clean: false,
                        },
                    );
                    // R3: the client may still hold a lease. The next owner must fence it or wait,
                    // under any leader.
                    volume.session.settled = false;
                    self.cancel_if_orphaned(id, change);
                }
            }
            LibraryCommand::SetIncomplete {
                volume,
                epoch,
                incomplete,
            } => {
                change.set(
                    &mut self
                        .volumes
                        .owned(volume, epoch)?
                        .lifecycle
                        .import_incomplete,
                    incomplete,
                );
            }
            LibraryCommand::AcceptIncomplete { volume } => {
                let volume = self.volumes.get_mut(volume)?;
                if let Some(borrower) = volume.borrower() {
                    return Err(in_use(volume, borrower));
                }
                change.set(&mut volume.lifecycle.import_incomplete, false);
            }
        }
        Ok(Answer::Done)
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::{FeatureLevel, Software};

    use super::*;
    use crate::Command;
    use crate::state::tests::Bench;

    const CLIENT: &str = "copy.1@host";

    /// A volume that gateway `a` exports and has open under epoch 1.
    fn exported() -> (Bench, VolumeId) {
        let mut bench = Bench::ready();
        let volume = *bench.machine.volumes().keys().next().unwrap();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::LIBRARY_SESSIONS,
        });
        bench.ok(Command::ExportVolume {
            volume,
            gateway: Some("a".into()),
        });
        bench.open("a", false, true);
        (bench, volume)
    }

    /// The same volume, which [`CLIENT`] has open under epoch 2.
    fn borrowed() -> (Bench, VolumeId) {
        let (mut bench, volume) = exported();
        bench.ok(claim(volume, CLIENT));
        assert!(matches!(
            bench.open(CLIENT, false, true),
            Answer::Opened {
                epoch: Epoch(2),
                ..
            }
        ));
        (bench, volume)
    }

    fn claim(volume: VolumeId, client: &str) -> Command {
        Command::Library(LibraryCommand::Claim {
            volume,
            client: client.into(),
        })
    }

    fn is_in_use(answer: Answer) -> bool {
        matches!(answer, Answer::Refused(Refusal::InUse { .. }))
    }

    #[test]
    fn library_client_needs_level_4() {
        let answer = Bench::ready().open(CLIENT, false, true);
        assert!(
            matches!(answer, Answer::Refused(Refusal::Invalid { .. })),
            "{answer:?}"
        );
    }

    #[test]
    fn claim_reserves_the_next_session_but_cuts_no_lease_short() {
        let (mut bench, volume) = exported();
        bench.ok(claim(volume, CLIENT));
        assert!(matches!(
            bench.refused(claim(volume, "other@host")),
            Refusal::InUse { .. }
        ));
        assert!(is_in_use(bench.open(CLIENT, false, false)));
        bench.ok(Command::CloseSession {
            volume,
            epoch: Epoch(1),
            clean: true,
        });
        assert!(
            is_in_use(bench.open("a", true, true))
                && is_in_use(bench.open("other@host", false, true))
        );
        assert!(matches!(
            bench.open(CLIENT, false, true),
            Answer::Opened { .. }
        ));
        bench.ok(Command::CloseSession {
            volume,
            epoch: Epoch(2),
            clean: true,
        });
        let volume = &bench.machine.volumes()[&volume];
        assert_eq!(
            (volume.export.as_deref(), volume.borrower()),
            (Some("a"), None)
        );
    }

    #[test]
    fn live_borrower_is_not_replaced_even_under_its_own_name() {
        let (mut bench, _) = borrowed();
        assert!(
            ["a", CLIENT, "other@host"]
                .into_iter()
                .all(|owner| is_in_use(bench.open(owner, false, false)))
        );
    }

    #[test]
    fn session_without_a_claim_yields_only_to_an_export() {
        let (mut bench, volume) = exported();
        bench.ok(Command::ExportVolume {
            volume,
            gateway: None,
        });
        assert!(matches!(
            bench.open(CLIENT, false, true),
            Answer::Opened { .. }
        ));
        assert!(
            ["a", CLIENT, "other@host"]
                .into_iter()
                .all(|owner| is_in_use(bench.open(owner, false, false)))
        );
        bench.ok(Command::ExportVolume {
            volume,
            gateway: Some("a".into()),
        });
        assert!(matches!(
            bench.open("a", false, false),
            Answer::Opened {
                old_ended: false,
                ..
            }
        ));
    }

    #[test]
    fn dropped_session_returns_the_volume_and_may_still_have_a_lease() {
        let (mut bench, volume) = borrowed();
        let drop_claim = |client: &str| {
            Command::Library(LibraryCommand::DropClaim {
                volume,
                client: client.into(),
            })
        };
        bench.ok(drop_claim("other@host"));
        assert_eq!(bench.machine.volumes()[&volume].borrower(), Some(CLIENT));
        bench.ok(drop_claim(CLIENT));
        let info = &bench.machine.volumes()[&volume];
        assert!(!info.is_withheld() && !info.session.settled);
        assert!(matches!(
            bench.open("a", false, false),
            Answer::Opened {
                old_ended: false,
                ..
            }
        ));
    }

    #[test]
    fn incomplete_mark_outlasts_its_session_and_excludes_older_gateways() {
        let (mut bench, volume) = borrowed();
        let mark = |incomplete| {
            Command::Library(LibraryCommand::SetIncomplete {
                volume,
                epoch: Epoch(2),
                incomplete,
            })
        };
        let accept = || Command::Library(LibraryCommand::AcceptIncomplete { volume });
        bench.ok(mark(true));
        assert!(matches!(bench.refused(accept()), Refusal::InUse { .. }));
        bench.ok(Command::CloseSession {
            volume,
            epoch: Epoch(2),
            clean: true,
        });
        assert!(matches!(
            bench.refused(mark(false)),
            Refusal::Superseded { .. }
        ));
        let restored = Metadata::decode(&bench.machine.encode()).unwrap();
        let older = Software {
            level: FeatureLevel(3),
            version: "0.3.0".into(),
        };
        assert!(
            restored.volumes()[&volume]
                .admit_gateway("a", &older)
                .is_err()
        );
        bench.ok(accept());
        assert_eq!(
            bench.machine.volumes()[&volume].admit_gateway("a", &older),
            Ok(())
        );
    }
}
