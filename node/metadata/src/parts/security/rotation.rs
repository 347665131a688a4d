//! Replaces the CA: which generations are accepted, and which identities still lack a certificate
//! from the newest one.

use super::*;
use crate::snapshot::BadSnapshot;

/// A step of a rotation. Repeating one changes nothing.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationCommand {
    /// Adds a CA, unless a rotation runs that can still finish.
    Begin {
        generation: u32,
        successor: Successor,
    },
    /// The identity has used a certificate of this generation.
    Confirm {
        principal: Principal,
        generation: u32,
    },
    /// Refuses older generations from now on, and revokes every join token.
    Finish { generation: u32 },
    /// Uses a token to allow new certificates for identities that missed a rotation.
    Readmit {
        /// SHA-256 of the token's secret, in hexadecimal.
        hash: String,
        unix_ms: u64,
        /// A hash of the principals and their public keys.
        key: String,
        principals: Vec<Principal>,
    },
}

impl RotationCommand {
    /// What the event log says about the step.
    pub fn audit_words(&self) -> Option<String> {
        match self {
            Self::Begin { generation, .. } => Some(format!("created CA generation {generation}")),
            Self::Confirm { .. } => None,
            Self::Finish { generation } => {
                Some(format!("dropped the CAs before generation {generation}"))
            }
            Self::Readmit { principals, .. } => {
                let names: Vec<_> = principals.iter().map(Principal::to_string).collect();
                Some(format!("readmitted {}", names.join(", ")))
            }
        }
    }
}

impl SecurityState {
    pub(crate) fn rotate(
        &mut self,
        command: RotationCommand,
        members: &Members,
        gateways: &Gateways,
        index: u64,
    ) -> Result<(), Refused> {
        let mut rotation = self.rotation(members, gateways).unwrap_or_default();
        match command {
            RotationCommand::Begin {
                generation,
                successor,
            } => {
                if generation <= rotation.generation
                    || (rotation.is_running() && !key_is_lost(&rotation, members))
                {
                    return Ok(());
                }
                let pending = self.identities(members, gateways).into_iter().collect();
                rotation = CaRotation {
                    generation,
                    successor: Some(successor),
                    pending,
                    ..rotation
                };
            }
            RotationCommand::Confirm {
                principal,
                generation,
            } if generation >= rotation.generation => {
                rotation.pending.retain(|pending| *pending != principal);
            }
            RotationCommand::Finish { generation }
                if generation == rotation.generation && rotation.is_running() =>
            {
                check_ready_to_finish(&rotation, members)?;
                rotation.oldest_generation = generation;
                rotation.successor = None;
                // The holder of the old CA's key may have created tokens.
                for token in self.tokens.values_mut() {
                    token.info.revoked = true;
                }
            }
            RotationCommand::Readmit {
                hash,
                unix_ms,
                key,
                principals,
            } => {
                self.readmit(&rotation, hash, unix_ms, key, &principals, index)?;
            }
            RotationCommand::Confirm { .. } | RotationCommand::Finish { .. } => {}
        }
        self.rotation = Some(rotation).filter(|rotation| rotation.generation > 0);
        Ok(())
    }

    /// The last rotation, without the identities that were removed since.
    pub(super) fn rotation(&self, members: &Members, gateways: &Gateways) -> Option<CaRotation> {
        let mut rotation = self.rotation.clone()?;
        let identities = self.identities(members, gateways);
        rotation
            .pending
            .retain(|pending| identities.contains(pending));
        Some(rotation)
    }

    fn identities(&self, members: &Members, gateways: &Gateways) -> BTreeSet<Principal> {
        let gateways = gateways.by_name().keys().cloned().map(Principal::Gateway);
        members
            .iter()
            .map(Principal::from)
            .chain(gateways)
            .chain(self.holders.iter().cloned())
            .collect()
    }

    /// Checks the rotation of a decoded snapshot.
    pub(super) fn check_rotation(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        let Some(rotation) = &self.rotation else {
            return Ok(());
        };
        if level < FeatureLevel::CA_ROTATION || rotation.oldest_generation > rotation.generation {
            return Err(BadSnapshot::senseless("invalid rotation of the CA"));
        }
        rotation
            .pending
            .iter()
            .try_for_each(|principal| principal.path().parse::<Principal>().map(drop))
            .map_err(BadSnapshot::senseless)
    }
}

fn has_confirmed_node(rotation: &CaRotation, members: &Members) -> bool {
    members
        .iter()
        .any(|member| member.role == Role::Node && !rotation.pending.contains(&member.into()))
}

/// Whether the node that made the new key was removed before another node had confirmed.
fn key_is_lost(rotation: &CaRotation, members: &Members) -> bool {
    let creator = rotation
        .successor
        .as_ref()
        .and_then(|successor| members.get(successor.creator));
    creator.is_none() && !has_confirmed_node(rotation, members)
}

/// The identities that remain must have a quorum and the CA's key.
fn check_ready_to_finish(rotation: &CaRotation, members: &Members) -> Result<(), Refused> {
    let has_confirmed = |id| {
        rotation
            .pending
            .iter()
            .all(|pending| pending.member_id() != Some(id))
    };
    if !members.is_quorum(has_confirmed) {
        return Err(SecurityRefusal::RotationLacksQuorum.into());
    }
    if !has_confirmed_node(rotation, members) {
        return Err(SecurityRefusal::RotationLacksNode.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proto_base::id::NodeId;

    use super::*;
    use crate::state::security::SecurityCommand;
    use crate::state::tests::Bench;
    use crate::{Answer, Command, Metadata};

    fn begin(generation: u32, creator: u64) -> RotationCommand {
        RotationCommand::Begin {
            generation,
            successor: Successor {
                creator: NodeId(creator),
                ..Successor::default()
            },
        }
    }

    fn rotate(bench: &mut Bench, command: RotationCommand) -> Result<(), Refusal> {
        match bench.run(Command::Security(SecurityCommand::Rotation(command))) {
            Answer::Refused(refusal) => Err(refusal),
            _ => Ok(()),
        }
    }

    fn bench() -> Bench {
        let mut bench = Bench::ready();
        assert!(
            bench
                .machine
                .admit(&Command::Security(SecurityCommand::Rotation(begin(1, 1))))
                .is_err()
        );
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::CA_ROTATION,
        });
        bench
    }

    #[test]
    fn rotation_finishes_only_with_a_quorum_on_the_new_ca() {
        let mut bench = bench();
        rotate(&mut bench, begin(1, 1)).unwrap();
        let members: Vec<Principal> = bench
            .machine
            .members()
            .values()
            .map(Principal::from)
            .collect();
        for principal in members[..=members.len() / 2].iter().cloned() {
            rotate(
                &mut bench,
                RotationCommand::Confirm {
                    principal: principal.clone(),
                    generation: 0,
                },
            )
            .unwrap();
            assert!(
                bench
                    .machine
                    .view(false)
                    .security
                    .rotation
                    .unwrap()
                    .pending
                    .contains(&principal)
            );
            assert!(rotate(&mut bench, RotationCommand::Finish { generation: 1 }).is_err());
            rotate(
                &mut bench,
                RotationCommand::Confirm {
                    principal,
                    generation: 1,
                },
            )
            .unwrap();
        }
        rotate(&mut bench, RotationCommand::Finish { generation: 1 }).unwrap();
        assert_eq!(
            bench
                .machine
                .view(false)
                .security
                .rotation
                .unwrap()
                .oldest_generation,
            1
        );
        assert_eq!(
            Metadata::decode(&bench.machine.encode()).unwrap(),
            bench.machine
        );
    }

    #[test]
    fn rotation_starts_over_only_if_the_new_key_is_lost() {
        for (creator, generation) in [(1, 1), (99, 2)] {
            let mut bench = bench();
            rotate(&mut bench, begin(1, creator)).unwrap();
            rotate(&mut bench, begin(2, 2)).unwrap();
            assert_eq!(
                bench
                    .machine
                    .view(false)
                    .security
                    .rotation
                    .unwrap()
                    .generation,
                generation
            );
        }
    }
}
